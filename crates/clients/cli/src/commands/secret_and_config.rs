//! `shoal secret` and `shoal config`. A secret's content is only ever sent to the daemon.

use std::io::{Read, Write};

use base64::Engine as _;
use base64::engine::general_purpose::STANDARD;
use clap::Subcommand;
use docker_api::object::{Created, Driver, SecretOrConfigObject, SecretOrConfigRequest};
use docker_api::percent_encode;
use serde_json::json;

use super::batch::{self, IfMissing};
use super::{list_filters, now, preview, print_inspected, print_line};
use crate::args::service_options::Waiting;
use crate::args::{Filters, InspectFormat, ListFormat};
use crate::client::Daemon;
use crate::error::CliError;
use crate::flags::values::parse_label;
use crate::output::{ListLayout, Row, human, row_of};
use crate::service_progress::wait_with;

#[derive(Subcommand, Debug)]
pub(crate) enum Command {
    /// Create a secret or config from a file or standard input
    Create(Create),
    /// Replace the content, and wait until the services that use it are updated
    Update(Update),
    /// List secrets or configs
    #[command(visible_alias = "list")]
    Ls(Ls),
    /// Show detailed information; a secret's content is never shown
    Inspect(Inspect),
    /// Remove secrets or configs that no service uses
    #[command(visible_alias = "remove")]
    Rm(Rm),
}

#[derive(clap::Args, Debug)]
pub(crate) struct Create {
    /// Set a label
    #[arg(short, long, value_name = "KEY=VALUE", value_parser = parse_label)]
    pub(crate) label: Vec<(String, String)>,
    /// Set to golang to expand the content as a Go template for each task
    #[arg(long, value_name = "DRIVER")]
    pub(crate) template_driver: Option<String>,
    /// Plugin that provides the value to each task, instead of FILE (secrets only)
    #[arg(short, long, value_name = "DRIVER")]
    pub(crate) driver: Option<String>,
    /// Name of the new secret or config
    #[arg(value_name = "NAME")]
    pub(crate) name: String,
    /// File to read the content from, or - for standard input
    #[arg(value_name = "FILE")]
    pub(crate) file: Option<String>,
}

#[derive(clap::Args, Debug)]
pub(crate) struct Update {
    /// Name or ID of the secret or config
    #[arg(value_name = "NAME")]
    pub(crate) name: String,
    /// File to read the content from, or - for standard input
    #[arg(value_name = "FILE")]
    pub(crate) file: String,
    /// Change nothing unless its `Version.Index` still has this value
    #[arg(long, value_name = "N")]
    pub(crate) if_version: Option<u64>,
    #[command(flatten)]
    pub(crate) dry_run: preview::DryRun,
    #[command(flatten)]
    pub(crate) waiting: Waiting,
}

#[derive(clap::Args, Debug)]
pub(crate) struct Ls {
    #[command(flatten)]
    pub(crate) filters: Filters,
    #[command(flatten)]
    pub(crate) format: ListFormat,
}

#[derive(clap::Args, Debug)]
pub(crate) struct Inspect {
    #[command(flatten)]
    pub(crate) format: InspectFormat,
    /// Names or IDs of the secrets or configs
    #[arg(value_name = "NAME", required = true)]
    pub(crate) names: Vec<String>,
}

#[derive(clap::Args, Debug)]
pub(crate) struct Rm {
    #[command(flatten)]
    pub(crate) dry_run: preview::DryRun,
    /// Names or IDs of the secrets or configs
    #[arg(value_name = "NAME", required = true)]
    pub(crate) names: Vec<String>,
}

/// `kind` is `secret` or `config`.
pub(super) async fn run(
    daemon: &mut Daemon,
    kind: &'static str,
    command: Command,
) -> Result<(), CliError> {
    match command {
        Command::Create(args) => create(daemon, kind, &args).await,
        Command::Update(args) => update(daemon, kind, &args).await,
        Command::Ls(args) => ls(daemon, kind, &args).await,
        Command::Inspect(args) => inspect(daemon, kind, &args).await,
        Command::Rm(args) => rm(daemon, kind, &args).await,
    }
}

fn content(kind: &str, file: &str) -> Result<String, CliError> {
    let mut bytes = Vec::new();
    let read = match file {
        "-" => std::io::stdin().lock().take(CONTENT_BYTES_MAX).read_to_end(&mut bytes),
        path => std::fs::File::open(path)
            .and_then(|file| file.take(CONTENT_BYTES_MAX).read_to_end(&mut bytes)),
    };
    read.map_err(|error| {
        let hint = format!(
            "the name comes first, and then a file; to give the value itself, use `printf %s VALUE \
             | shoal {kind} create NAME -`"
        );
        CliError::usage("FILE", format!("Error reading content from {file:?}: {error}")).hint(hint)
    })?;
    Ok(STANDARD.encode(bytes))
}

async fn create(daemon: &mut Daemon, kind: &str, args: &Create) -> Result<(), CliError> {
    let driver = |name: &String| Driver { name: name.clone(), ..Driver::default() };
    let file = args.file.as_deref();
    if file.is_some() && args.driver.is_some() && kind == "secret" {
        return Err(CliError::usage("FILE", "leave it out, because --driver provides the value"));
    }

    let spec = SecretOrConfigRequest {
        name: args.name.clone(),
        labels: args.label.iter().cloned().collect(),
        data: file.map(|file| content(kind, file)).transpose()?,
        driver: args.driver.as_ref().map(driver),
        templating: args.template_driver.as_ref().map(driver),
    };
    if spec.data.is_none() && spec.driver.is_none() {
        return Err(CliError::usage("FILE", "specify the file to read, or - for standard input"));
    }
    print_line(daemon.post::<Created>(&format!("/{kind}s/create"), &spec).await?.id)
}

async fn update(daemon: &mut Daemon, kind: &str, args: &Update) -> Result<(), CliError> {
    let known: SecretOrConfigObject =
        daemon.get(&format!("/{kind}s/{}", percent_encode(&args.name))).await?;
    let spec = SecretOrConfigRequest { data: Some(content(kind, &args.file)?), ..known.spec };
    let version = args.if_version.unwrap_or(known.version.index);
    let path = format!("/{kind}s/{}/update?version={version}", known.id);
    if args.dry_run.is_set {
        return preview::post(daemon, &path, &spec).await;
    }

    let mut users: Vec<docker_api::object::Service> = Vec::new();
    if !args.waiting.detach {
        users = daemon.get("/services").await?;
    }
    users.retain(|service| {
        let mut files = service.spec.task.container.files();
        !service.spec.mode.is_job() && files.any(|it| it.id.to_string() == known.id && !it.in_place)
    });
    let mut versions = Vec::new();
    for service in &users {
        versions.push(current_version(daemon, &service.id).await);
    }
    let since = now();
    daemon.post::<()>(&path, &spec).await?;
    print_line(&args.name)?;
    // Scripts read the name from standard output, so no progress is printed there.
    let waiting = Waiting { quiet: true, ..args.waiting };
    let mut failures = super::Failures::default();
    for (service, before) in users.iter().zip(versions) {
        // A service that the update has not changed may have problems of its own.
        if current_version(daemon, &service.id).await != before {
            let watch = crate::wait::ServiceWatch::new(since, types::delivery::WaitIntent::Update);
            let name = &service.spec.name;
            failures.collect(wait_with(watch, daemon, &service.id, name, &waiting).await);
        }
    }
    let name = &args.name;
    failures.finish().inspect_err(|_| {
        eprintln!("The {kind} {name} was replaced, but not every service runs with it.");
    })
}

/// Returns `None` if the daemon keeps no history.
async fn current_version(daemon: &mut Daemon, service: &str) -> Option<u64> {
    let history = daemon.get(&format!("/shoal/services/{service}/history")).await;
    let docker_api::object::ServiceHistory { versions, .. } = history.ok()?;
    versions.last().map(|version| version.number)
}

const ALL: ListLayout = ListLayout {
    table: "{{.ID}}\t{{.Name}}\t{{.CreatedAt}}\t{{.UpdatedAt}}",
    headers: &[
        ("ID", "ID"),
        ("Name", "NAME"),
        ("Driver", "DRIVER"),
        ("CreatedAt", "CREATED"),
        ("UpdatedAt", "UPDATED"),
        ("Labels", "LABELS"),
    ],
    id: "ID",
};

const WITH_DRIVERS: ListLayout =
    ListLayout { table: "{{.ID}}\t{{.Name}}\t{{.Driver}}\t{{.CreatedAt}}\t{{.UpdatedAt}}", ..ALL };

async fn ls(daemon: &mut Daemon, kind: &str, args: &Ls) -> Result<(), CliError> {
    let mut all: Vec<SecretOrConfigObject> =
        daemon.list(&format!("/{kind}s"), &list_filters(&args.filters)).await?;
    all.sort_by(|a, b| human::natural_cmp(&a.spec.name, &b.spec.name));
    let row = |item: &SecretOrConfigObject| -> Row {
        row_of(json!({
            "ID": item.id, "Name": item.spec.name,
            "Driver": item.spec.driver.as_ref().map_or("", |driver| &driver.name),
            "CreatedAt": human::ago(now(), item.created_at),
            "UpdatedAt": human::ago(now(), item.updated_at),
            "CreatedAtMs": item.created_at.0, "UpdatedAtMs": item.updated_at.0,
            "Labels": human::labels(&item.spec.labels),
        }))
    };
    let rows: Vec<Row> = all.iter().map(row).collect();

    // The default columns are released output, so they only grow once a secret has a driver.
    let has_driver = all.iter().any(|item| item.spec.driver.is_some());
    if has_driver { WITH_DRIVERS } else { ALL }.print(&args.format, &rows)
}

async fn inspect(daemon: &mut Daemon, kind: &str, args: &Inspect) -> Result<(), CliError> {
    let path = |name: &str| format!("/{kind}s/{name}");
    let (found, failures) = batch::fetch_all(daemon, &args.names, &path).await;
    if args.format.pretty && kind == "config" {
        for item in &found {
            let text = item["Spec"]["Data"].as_str().and_then(|data| STANDARD.decode(data).ok());
            let mut out = std::io::stdout().lock();
            writeln!(out, "ID:\t{}\nName:\t{}\nData:", item["ID"], item["Spec"]["Name"])?;
            out.write_all(&text.unwrap_or_default())?;
            writeln!(out)?;
        }
        return failures.finish();
    }
    print_inspected(&args.format, &found)?;
    failures.finish()
}

async fn rm(daemon: &mut Daemon, kind: &str, args: &Rm) -> Result<(), CliError> {
    let path = |name: &str| format!("/{kind}s/{name}");
    match args.dry_run.is_set {
        true => preview::delete_all(daemon, &args.names, &path).await,
        false => batch::remove_all(daemon, &args.names, IfMissing::Fail, &path).await,
    }
}

/// More than any config may have, so that the daemon reports the real limit.
const CONTENT_BYTES_MAX: u64 = 2 * 1024 * 1024;
