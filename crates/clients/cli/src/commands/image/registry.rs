//! `shoal push`, `shoal pull --all-tags` and `shoal search`. A request only carries the credentials
//! of the registry that it names.

use docker_api::percent_encode;
use http::{Method, Response};
use serde_json::{Value, json};

use super::{Pull, login, show_progress, tagged};
use crate::args::{Filters, ListFormat};
use crate::client::{Daemon, JsonLines, ListFilters, REGISTRY_LOGIN, query, request};
use crate::commands::print_line;
use crate::error::CliError;
use crate::output::{ListLayout, Row, human, printable, row_of};

#[derive(clap::Args, Debug)]
pub(crate) struct Push {
    /// Push all of the repository's tags on this node
    #[arg(short, long)]
    pub(crate) all_tags: bool,
    /// Only push the variant for this platform, such as linux/arm64
    #[arg(long)]
    pub(crate) platform: Option<String>,
    /// Only print the image name
    #[arg(short, long)]
    pub(crate) quiet: bool,
    /// Image to push
    #[arg(value_name = "NAME[:TAG]")]
    pub(crate) reference: String,
}

#[derive(clap::Args, Debug)]
pub(crate) struct Search {
    #[command(flatten)]
    pub(crate) filters: Filters,
    #[command(flatten)]
    pub(crate) format: ListFormat,
    /// Maximum number of results, up to 100
    #[arg(long, value_name = "NUMBER", default_value_t = 25)]
    pub(crate) limit: u32,
    /// Do not truncate the output
    #[arg(long)]
    pub(crate) no_trunc: bool,
    /// Search term, optionally prefixed with a registry
    #[arg(value_name = "[REGISTRY/]TERM")]
    pub(crate) term: String,
}

pub(crate) async fn push(daemon: &mut Daemon, args: &Push) -> Result<(), CliError> {
    let mut reference = tagged(&args.reference);
    match (args.all_tags, reference == args.reference) {
        (true, true) => {
            return Err(CliError::usage("--all-tags", "specify the name without a tag"));
        }
        (true, false) => reference.clone_from(&args.reference),
        (false, false) if !args.quiet => print_line("Using default tag: latest")?,
        (false, _) => {}
    }
    let digests = send(daemon, &reference, args.platform.as_deref(), args.quiet).await?;
    if args.quiet { print_line(reference) } else { digests.iter().try_for_each(print_line) }
}

/// Pushes one image, and returns the line with its digest.
pub(crate) async fn upload(
    daemon: &mut Daemon,
    name: &str,
    quiet: bool,
) -> Result<Vec<String>, CliError> {
    send(daemon, &tagged(name), None, quiet).await
}

async fn send(
    daemon: &mut Daemon,
    reference: &str,
    platform: Option<&str>,
    quiet: bool,
) -> Result<Vec<String>, CliError> {
    let mut path = format!("/images/{}/push", percent_encode(reference));
    path.extend(platform.map(|platform| format!("?platform={}", percent_encode(platform))));
    let lines =
        show_progress(send_with_login(daemon, Method::POST, &path, reference).await?, quiet)
            .await?;
    for warning in lines.iter().filter(|line| line.starts_with("WARNING: ")) {
        eprintln!("{warning}");
    }
    Ok(lines.into_iter().filter(|line| line.contains(": digest: ")).collect())
}

pub(super) async fn pull_all_tags(daemon: &mut Daemon, args: &Pull) -> Result<(), CliError> {
    let name = args.reference.as_str();
    if tagged(name) == name {
        return Err(CliError::usage("--all-tags", "specify the name without a tag"));
    }
    let platform = args.platform.as_deref();
    let query = query([("fromImage", Some(name)), ("platform", platform), ("allTags", Some("1"))]);
    let path = format!("/images/create?{query}");
    show_progress(send_with_login(daemon, Method::POST, &path, name).await?, args.quiet).await?;
    print_line(name)
}

pub(crate) async fn search(daemon: &mut Daemon, args: &Search) -> Result<(), CliError> {
    let mut wanted = ListFilters::default();
    for (key, value) in &args.filters.filters {
        wanted.add(key, value.clone());
    }
    let term = percent_encode(&args.term);
    let limit = args.limit;
    let path = wanted.append_to(&format!("/images/search?term={term}&limit={limit}"));
    // A term need not be a name; its registry is that of any name with the same beginning.
    let is_host = |first: &&str| *first == "localhost" || first.contains(['.', ':']);
    let host = args.term.split_once('/').map(|(first, _)| first).filter(is_host);
    let name = format!("{}/any", host.unwrap_or("docker.io"));
    let mut response = JsonLines::new(send_with_login(daemon, Method::GET, &path, &name).await?);
    let row = |item: &Value| {
        let words = printable(item["description"].as_str().unwrap_or_default());
        row_of(json!({
            "Name": item["name"], "StarCount": item["star_count"].to_string(),
            "Description": if args.no_trunc {
                words
            } else {
                human::truncate(&words, DESCRIPTION_CHARS_MAX)
            },
            "IsOfficial": if item["is_official"] == true { "[OK]" } else { "" },
        }))
    };
    let rows: Vec<Row> = response.next::<Vec<Value>>().await?.iter().flatten().map(row).collect();
    RESULTS.print(&args.format, &rows)
}

/// Asks the image's registry for the digest that the name has now.
pub(crate) async fn digest(daemon: &mut Daemon, image: &str) -> Result<String, CliError> {
    let path = format!("/distribution/{}/json", docker_api::percent_encode(image));
    let response = send_with_login(daemon, Method::GET, &path, image).await?;
    let found: docker_api::object::Distribution = crate::client::read_json(response).await?;
    Ok(found.descriptor.digest)
}

/// Sends a request with the user's login for the registry of `image`.
pub(crate) async fn send_with_login(
    daemon: &mut Daemon,
    method: Method,
    path: &str,
    image: &str,
) -> Result<Response<docker_api::Body>, CliError> {
    let mut request = request(method, path, docker_api::Body::default())?;
    if let Some(login) = login(image).await? {
        request.headers_mut().insert(REGISTRY_LOGIN, login);
    }
    daemon.send(request).await
}

const RESULTS: ListLayout = ListLayout {
    table: "{{.Name}}\t{{.Description}}\t{{.StarCount}}\t{{.IsOfficial}}",
    headers: &[
        ("Name", "NAME"),
        ("Description", "DESCRIPTION"),
        ("StarCount", "STARS"),
        ("IsOfficial", "OFFICIAL"),
    ],
    id: "Name",
};

/// Docker's width of a description.
const DESCRIPTION_CHARS_MAX: usize = 45;
