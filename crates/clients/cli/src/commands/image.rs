//! `shoal image`. Archives are streamed to the daemon, never read into memory.

pub(crate) mod import;
pub(super) mod prune;
pub(crate) mod registry;
pub(super) mod save;

use std::collections::BTreeMap;
use std::fs::File;
use std::io::{self, IsTerminal, Read};
use std::path::PathBuf;

use base::Timestamp;
use base64::Engine as _;
use base64::engine::general_purpose::URL_SAFE;
use bytes::Bytes;
use clap::Subcommand;
use docker_api::object::{History as Step, ImageSummary, ProgressLine};
use docker_api::percent_encode;
use http::{HeaderValue, Method, Response, header};
use indicatif::{MultiProgress, ProgressBar, ProgressStyle};
use serde_json::json;
use tokio::sync::mpsc;
use tokio_stream::wrappers::ReceiverStream;
use types::ImageName;

use super::batch;
use super::{Failures, now, print, print_line, unknown_filter};
use crate::args::InspectFormat;
use crate::args::{Filters, ListFormat};
use crate::client::{Daemon, JsonLines, ListFilters, query, request};
use crate::credentials::{self, Credentials};
use crate::error::CliError;
use crate::output::{ListLayout, Row, human, row_of};

#[derive(Subcommand, Debug)]
pub(crate) enum Command {
    /// Build an image from a Dockerfile
    Build(Box<super::build::Build>),
    /// Load images from a tar archive in Docker or OCI format
    Load(Load),
    /// Create an image from a tar archive of a filesystem
    Import(import::Import),
    /// List the images on this node
    #[command(visible_alias = "list")]
    Ls(Ls),
    /// Pull an image from a registry to this node
    ///
    /// Shoal uses the credentials stored by `shoal login` or `docker login`: `auths`, `credHelpers`
    /// and `credsStore` in config.json, in $DOCKER_CONFIG or ~/.docker. The daemon uses them for
    /// this pull and does not store them.
    Pull(Pull),
    /// Push an image to a registry
    Push(registry::Push),
    /// Remove images from this node
    #[command(visible_alias = "remove")]
    Rm(Rm),
    /// Save images to a tar archive for `shoal image load` or `docker load`
    ///
    /// A name without a tag saves all of that repository's tags on this node.
    Save(Save),
    /// Add a name and tag to an image
    Tag(Tag),
    /// Show the history of an image's layers
    History(History),
    /// Show detailed information about images
    Inspect(Inspect),
    /// Remove unused images
    Prune(super::system_disk::Prune),
}

#[derive(clap::Args, Debug)]
pub(crate) struct Save {
    /// Write to this file instead of standard output
    #[arg(short, long, value_name = "FILE")]
    pub(crate) output: Option<PathBuf>,
    /// Only save the variants for these platforms, such as linux/amd64,linux/arm64
    #[arg(long, value_delimiter = ',')]
    pub(crate) platform: Vec<String>,
    /// Image names or IDs
    #[arg(value_name = "IMAGE", required = true)]
    pub(crate) images: Vec<String>,
}

#[derive(clap::Args, Debug)]
pub(crate) struct Tag {
    /// Image name or ID
    #[arg(value_name = "IMAGE")]
    pub(crate) image: String,
    /// New name for the image
    #[arg(value_name = "NAME[:TAG]")]
    pub(crate) name: String,
}

#[derive(clap::Args, Debug)]
pub(crate) struct History {
    #[command(flatten)]
    pub(crate) format: ListFormat,
    /// Do not truncate the output
    #[arg(long)]
    pub(crate) no_trunc: bool,
    /// Image name or ID
    #[arg(value_name = "IMAGE")]
    pub(crate) image: String,
}

#[derive(clap::Args, Debug)]
pub(crate) struct Inspect {
    /// Output format: `json` or a Go template
    #[arg(short, long, value_name = "TEMPLATE")]
    pub(crate) format: Option<String>,
    /// Image names or IDs
    #[arg(value_name = "IMAGE", required = true)]
    pub(crate) images: Vec<String>,
}

#[derive(clap::Args, Debug)]
pub(crate) struct Load {
    /// Read from this file instead of standard input
    #[arg(short, long, value_name = "FILE")]
    pub(crate) input: Option<PathBuf>,
    /// Do not show progress
    #[arg(short, long)]
    pub(crate) quiet: bool,
}

#[derive(clap::Args, Debug)]
pub(crate) struct Ls {
    #[command(flatten)]
    pub(crate) filters: Filters,
    #[command(flatten)]
    pub(crate) format: ListFormat,
    /// Do not truncate the output
    #[arg(long)]
    pub(crate) no_trunc: bool,
    /// Accepted for compatibility with Docker; Shoal has no intermediate images
    #[arg(short, long)]
    pub(crate) all: bool,
    /// Show registry digests
    #[arg(long)]
    pub(crate) digests: bool,
    /// Only list images with this repository name or tag
    #[arg(value_name = "REPOSITORY[:TAG]")]
    pub(crate) reference: Option<String>,
}

#[derive(clap::Args, Debug)]
pub(crate) struct Pull {
    /// Pull all of the repository's tags
    #[arg(short, long)]
    pub(crate) all_tags: bool,
    /// Do not show progress
    #[arg(short, long)]
    pub(crate) quiet: bool,
    /// Platform of the image, such as linux/arm64 [default: this node's]
    #[arg(long)]
    pub(crate) platform: Option<String>,
    /// Image to pull
    #[arg(value_name = "NAME[:TAG|@DIGEST]")]
    pub(crate) reference: String,
}

#[derive(clap::Args, Debug)]
pub(crate) struct Rm {
    /// Accepted for compatibility with Docker; Shoal has no parent images
    #[arg(long)]
    pub(crate) no_prune: bool,
    /// Remove an image even if it has other tags or a container uses it
    #[arg(short, long)]
    pub(crate) force: bool,
    /// Image names or IDs
    #[arg(value_name = "IMAGE", required = true)]
    pub(crate) images: Vec<String>,
}

pub(super) async fn run(daemon: &mut Daemon, command: Command) -> Result<(), CliError> {
    match command {
        Command::Build(args) => super::build::run(daemon, *args).await,
        Command::Load(args) => load(daemon, &args).await,
        Command::Import(args) => import::run(daemon, &args).await,
        Command::Ls(args) => ls(daemon, &args).await,
        Command::Pull(args) => pull(daemon, &args).await,
        Command::Push(args) => registry::push(daemon, &args).await,
        Command::Rm(args) => rm(daemon, &args).await,
        Command::Save(args) => save::run(daemon, &args).await,
        Command::Tag(args) => tag(daemon, &args).await,
        Command::History(args) => history(daemon, &args).await,
        Command::Inspect(args) => inspect(daemon, &args).await,
        Command::Prune(args) => prune::run(daemon, &args).await,
    }
}

async fn load(daemon: &mut Daemon, args: &Load) -> Result<(), CliError> {
    let source: Box<dyn Read + Send> = match &args.input {
        Some(path) => {
            let file = File::open(path).map_err(|source| {
                CliError::failed(format!("--input: cannot open {}: {source}", path.display()))
            })?;
            Box::new(file)
        }
        None if io::stdin().is_terminal() => {
            return Err(CliError::usage(
                "--input",
                "requested load from stdin, but stdin is empty: specify an archive with --input",
            ));
        }
        None => Box::new(io::stdin()),
    };
    let path = format!("/images/load?quiet={}", args.quiet);
    upload(daemon, &path, source, args.quiet).await?.iter().try_for_each(|line| print(line))
}

/// Sends an archive, and returns the result lines.
pub(super) async fn upload(
    daemon: &mut Daemon,
    path: &str,
    source: Box<dyn Read + Send>,
    quiet: bool,
) -> Result<Vec<String>, CliError> {
    let (sender, receiver) = mpsc::channel(CHUNKS_AHEAD);
    let reader = tokio::task::spawn_blocking(move || send_chunks(source, &sender));
    let archive =
        docker_api::stream("application/x-tar", ReceiverStream::new(receiver)).into_body();
    let mut request = request(Method::POST, path, archive)?;
    let kind = HeaderValue::from_static("application/x-tar");
    request.headers_mut().insert(header::CONTENT_TYPE, kind);
    let loaded = match daemon.send(request).await {
        Ok(response) => show_progress(response, quiet).await,
        Err(error) => Err(error),
    };
    // An unreadable archive aborts the request, and its own error is more useful.
    if loaded.as_ref().err().is_none_or(|error| error.is_disconnected) {
        let read = reader
            .await
            .unwrap_or_else(|_| Err(io::Error::other("the reader stopped unexpectedly")));
        read.map_err(|source| CliError::failed(format!("cannot read the archive: {source}")))?;
    }
    loaded
}

/// Returns at the end of the archive, or when the receiver is gone.
fn send_chunks(
    mut source: Box<dyn Read + Send>,
    sender: &mpsc::Sender<io::Result<Bytes>>,
) -> io::Result<()> {
    loop {
        let mut chunk = vec![0; CHUNK_BYTES];
        let length = match source.read(&mut chunk) {
            Ok(length) => length,
            Err(error) if error.kind() == io::ErrorKind::Interrupted => continue,
            Err(error) => {
                // Abort the request, so that the daemon doesn't accept a partial archive.
                let _ = sender.blocking_send(Err(error.kind().into()));
                return Err(error);
            }
        };
        chunk.truncate(length);
        if length == 0 || sender.blocking_send(Ok(chunk.into())).is_err() {
            return Ok(());
        }
    }
}

/// Shows progress until the stream ends, and returns the result lines.
pub(super) async fn show_progress(
    response: Response<docker_api::Body>,
    quiet: bool,
) -> Result<Vec<String>, CliError> {
    let mut lines = JsonLines::new(response);
    let mut bars = Bars::new(quiet);
    let mut output = Vec::new();
    while let Some(line) = lines.next::<ProgressLine>().await? {
        match line {
            ProgressLine { error, .. } if !error.is_empty() => return Err(CliError::failed(error)),
            ProgressLine { stream, .. } if !stream.is_empty() => output.push(stream),
            ProgressLine { status, .. } if status.is_empty() => {}
            ProgressLine { detail: Some(_), .. } => bars.show(&line),
            ProgressLine { status, id, .. } if id.is_empty() => output.push(status),
            ProgressLine { status, id, .. } => output.push(format!("{id}: {status}")),
        }
    }
    Ok(output)
}

/// One bar per layer on a terminal, otherwise one line per status change.
struct Bars {
    bars: Option<MultiProgress>,
    layers: BTreeMap<String, (ProgressBar, String)>,
    quiet: bool,
}

impl Bars {
    fn new(quiet: bool) -> Self {
        let is_terminal = io::stderr().is_terminal();
        let bars = (is_terminal && !quiet).then(MultiProgress::new);
        Self { bars, layers: BTreeMap::new(), quiet }
    }

    fn show(&mut self, progress: &ProgressLine) {
        let detail = progress.detail.unwrap_or_default();
        let is_new = !self.layers.contains_key(&progress.id);
        if self.quiet || (is_new && self.layers.len() >= LAYERS_MAX) {
            return;
        }
        let short = human::short_id(progress.id.strip_prefix("sha256:").unwrap_or(&progress.id));
        let bars = &self.bars;
        let (bar, status) = self.layers.entry(progress.id.clone()).or_insert_with(|| {
            let bar = bars.as_ref().map_or_else(ProgressBar::hidden, |bars| {
                bars.add(ProgressBar::new(detail.total).with_style(style()))
            });
            (bar.with_prefix(short.clone()), String::new())
        });
        bar.set_length(detail.total);
        bar.set_position(detail.current);
        if *status != progress.status {
            status.clone_from(&progress.status);
            bar.set_message(status.clone());
            if self.bars.is_none() {
                let id = if short.is_empty() { String::new() } else { format!("{short}: ") };
                eprintln!("{id}{status}");
            }
        }
    }
}

fn style() -> ProgressStyle {
    ProgressStyle::with_template("{prefix}: {msg} [{wide_bar}] {bytes}/{total_bytes}")
        .map(|style| style.progress_chars("=> "))
        .unwrap_or_else(|_| ProgressStyle::default_bar())
}

async fn pull(daemon: &mut Daemon, args: &Pull) -> Result<(), CliError> {
    if args.all_tags {
        return registry::pull_all_tags(daemon, args).await;
    }
    let reference = tagged(&args.reference);
    if reference != args.reference && !args.quiet {
        print_line("Using default tag: latest")?;
    }
    for line in fetch(daemon, &reference, args.platform.as_deref(), args.quiet).await? {
        if line.starts_with("Digest: ") && !args.quiet {
            print_line(line)?;
        }
    }
    print_line(reference)
}

/// Adds `latest` to a name without tag and digest, which to the API means all tags.
pub(super) fn tagged(reference: &str) -> String {
    let name = reference.rsplit('/').next().unwrap_or_default();
    if name.contains([':', '@']) { reference.to_owned() } else { format!("{reference}:latest") }
}

/// Pulls with the user's credentials, and returns the result lines.
pub(super) async fn fetch(
    daemon: &mut Daemon,
    reference: &str,
    platform: Option<&str>,
    quiet: bool,
) -> Result<Vec<String>, CliError> {
    let query = query([("fromImage", Some(reference)), ("platform", platform)]);
    let path = format!("/images/create?{query}");
    show_progress(registry::send_with_login(daemon, Method::POST, &path, reference).await?, quiet)
        .await
}

/// Returns the user's login for the image's registry, in the form that Docker's API takes.
pub(super) async fn login(reference: &str) -> Result<Option<HeaderValue>, CliError> {
    let name = ImageName::parse(reference).map_err(|fault| {
        let hint = fault.hint.clone();
        CliError::usage(&fault.field, &fault.message).hint(hint)
    })?;
    let login = match credentials::find(&name.registry).await? {
        Some(Credentials::Password { username, password }) => {
            json!({ "username": username, "password": password })
        }
        Some(Credentials::IdentityToken(token)) => json!({ "identitytoken": token }),
        Some(Credentials::RegistryToken(token)) => json!({ "registrytoken": token }),
        None => return Ok(None),
    };
    let mut login = HeaderValue::try_from(URL_SAFE.encode(login.to_string()))
        .map_err(|_| CliError::failed("cannot encode the registry credentials"))?;
    login.set_sensitive(true);
    Ok(Some(login))
}

const IMAGES: ListLayout = ListLayout {
    table: "{{.Repository}}\t{{.Tag}}\t{{.ID}}\t{{.CreatedSince}}\t{{.Size}}",
    headers: HEADS,
    id: "ID",
};
const IMAGES_WITH_DIGESTS: ListLayout = ListLayout {
    table: "{{.Repository}}\t{{.Tag}}\t{{.Digest}}\t{{.ID}}\t{{.CreatedSince}}\t{{.Size}}",
    headers: HEADS,
    id: "ID",
};
const HEADS: &[(&str, &str)] = &[
    ("Repository", "REPOSITORY"),
    ("Tag", "TAG"),
    ("Digest", "DIGEST"),
    ("ID", "IMAGE ID"),
    ("CreatedSince", "CREATED"),
    ("CreatedAt", "CREATED AT"),
    ("Size", "SIZE"),
];

async fn ls(daemon: &mut Daemon, args: &Ls) -> Result<(), CliError> {
    let mut reference = args.reference.clone().unwrap_or_default();
    for (key, value) in &args.filters.filters {
        match key.as_str() {
            "reference" if reference.is_empty() => reference.clone_from(value),
            "reference" => {
                return Err(CliError::usage("--filter", "only one reference can be given"));
            }
            other => return Err(unknown_filter(other, "reference")),
        }
    }
    let mut wanted = ListFilters::default();
    if !reference.is_empty() {
        wanted.add("reference", reference);
    }
    let images: Vec<ImageSummary> = daemon.get(&wanted.append_to("/images/json")).await?;
    let now = now();
    let rows: Vec<Row> = images.iter().flat_map(|image| rows(image, args.no_trunc, now)).collect();
    let list = if args.digests { &IMAGES_WITH_DIGESTS } else { &IMAGES };
    list.print(&args.format, &rows)
}

/// One row per reference, as in Docker. An untagged image gets a row too.
pub(super) fn rows(image: &ImageSummary, in_full: bool, now: Timestamp) -> Vec<Row> {
    let none = ["<none>".to_owned()];
    let references = match (image.repo_tags.as_slice(), image.repo_digests.as_slice()) {
        ([], []) => &none,
        // An image that a service pulled by digest.
        ([], digests) => digests,
        (tags, _) => tags,
    };
    let bare = image.id.strip_prefix("sha256:").unwrap_or(&image.id);
    let created = Timestamp(image.created * 1_000);
    let row = |reference: &String| {
        let (repository, tag) = split_tag(reference);
        let digests = image.repo_digests.iter();
        let digest = digests
            .clone()
            .find_map(|digest| digest.strip_prefix(&format!("{repository}@")))
            .or_else(|| digests.clone().next().and_then(|digest| digest.rsplit('@').next()));
        row_of(json!({
            "Repository": repository, "Tag": tag, "Digest": digest.unwrap_or("<none>"),
            "ID": if in_full { image.id.clone() } else { human::short_id(bare) },
            "CreatedSince": human::ago(now, created), "CreatedAt": created.to_string(),
            "Size": human::size(image.size), "SizeBytes": image.size, "CreatedAtMs": created.0,
        }))
    };
    references.iter().map(row).collect()
}

pub(super) fn split_tag(reference: &str) -> (&str, &str) {
    let name = reference.split('@').next().unwrap_or(reference);
    match name.rsplit_once(':') {
        Some((repository, tag)) if !tag.contains('/') => (repository, tag),
        _ => (name, "<none>"),
    }
}

async fn rm(daemon: &mut Daemon, args: &Rm) -> Result<(), CliError> {
    let mut failures = Failures::default();
    for name in &args.images {
        let path = format!("/images/{}?force={}", percent_encode(name), args.force);
        if let Some(removed) = failures.collect(daemon.delete::<RemovedImages>(&path).await) {
            print_removed(removed)?;
        }
    }
    failures.finish()
}

/// Images that were untagged and deleted, in that order.
type RemovedImages = Vec<BTreeMap<String, String>>;

fn print_removed(removed: RemovedImages) -> Result<(), CliError> {
    let lines = removed.into_iter().flatten();
    lines.map(|(what, name)| format!("{what}: {name}")).try_for_each(print_line)
}

async fn tag(daemon: &mut Daemon, args: &Tag) -> Result<(), CliError> {
    let (repository, tag) = match split_tag(&args.name) {
        (repository, "<none>") => (repository, "latest"),
        split => split,
    };
    let image = percent_encode(&args.image);
    let path = format!(
        "/images/{image}/tag?repo={}&tag={}",
        percent_encode(repository),
        percent_encode(tag)
    );
    daemon.post(&path, &()).await
}

const HISTORY: ListLayout = ListLayout {
    table: "{{.ID}}\t{{.CreatedSince}}\t{{.CreatedBy}}\t{{.Size}}\t{{.Comment}}",
    headers: &[
        ("ID", "IMAGE"),
        ("CreatedSince", "CREATED"),
        ("CreatedAt", "CREATED AT"),
        ("CreatedBy", "CREATED BY"),
        ("Size", "SIZE"),
        ("Comment", "COMMENT"),
    ],
    id: "ID",
};

async fn history(daemon: &mut Daemon, args: &History) -> Result<(), CliError> {
    let path = format!("/images/{}/history", percent_encode(&args.image));
    let steps = daemon.get::<Vec<Step>>(&path).await?;
    let now = now();
    let row = |step: &Step| {
        let bare = step.id.strip_prefix("sha256:").unwrap_or(&step.id);
        let by = step.created_by.replace('\t', " ");
        let created = Timestamp(step.created * 1_000);
        row_of(json!({
            "ID": if args.no_trunc { step.id.clone() } else { human::short_id(bare) },
            "CreatedSince": if step.created == 0 { "N/A".into() } else { human::ago(now, created) },
            "CreatedAt": created.to_string(),
            "CreatedBy": if args.no_trunc {
                by
            } else {
                human::truncate(&by, CREATED_BY_CHARS_MAX)
            },
            "Size": human::size(step.size), "Comment": step.comment,
            "SizeBytes": step.size, "CreatedAtMs": created.0,
        }))
    };
    let rows: Vec<Row> = steps.iter().map(row).collect();
    HISTORY.print(&args.format, &rows)
}

async fn inspect(daemon: &mut Daemon, args: &Inspect) -> Result<(), CliError> {
    let format = InspectFormat { format: args.format.clone(), pretty: false };
    batch::inspect_all(daemon, &args.images, &format, &|name| format!("/images/{name}/json")).await
}

/// Docker's width of a step.
const CREATED_BY_CHARS_MAX: usize = 45;
const CHUNK_BYTES: usize = 256 * 1024;
/// Chunks read ahead of what the daemon takes.
const CHUNKS_AHEAD: usize = 4;
/// More bars than any terminal has lines.
const LAYERS_MAX: usize = 256;

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn each_reference_has_a_row() {
        let image = ImageSummary {
            id: "sha256:0123456789abcdef".into(),
            repo_tags: vec!["reg.local:5000/app:1".into(), "app".into()],
            repo_digests: vec!["app@sha256:ff".into()],
            size: 4_260_000,
            ..ImageSummary::default()
        };
        let rows = rows(&image, false, Timestamp(1_000));
        let of = |row: usize, name: &str| rows[row][name].as_str().unwrap().to_owned();
        assert_eq!((of(0, "Repository"), of(0, "Tag")), ("reg.local:5000/app".into(), "1".into()));
        assert_eq!((of(1, "Repository"), of(1, "Tag")), ("app".into(), "<none>".into()));
        assert_eq!((of(0, "ID"), of(0, "Size")), ("0123456789ab".into(), "4.26MB".into()));
        assert_eq!(of(1, "Digest"), "sha256:ff");
        let untagged = ImageSummary { repo_tags: Vec::new(), ..image };
        let row = &super::rows(&untagged, false, Timestamp(1_000))[0];
        assert_eq!((&row["Repository"], &row["Tag"]), (&json!("app"), &json!("<none>")));
    }
}
