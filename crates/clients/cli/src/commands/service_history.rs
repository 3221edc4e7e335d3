//! `service history`, `service promote` and `service rollback`.

use docker_api::object::{Created, FileRevision, ServiceHistory, ServiceVersion};
use http::Method;
use serde_json::json;

use super::service::{find, wait, warn};
use super::{now, preview, print_line};
use crate::args::ListFormat;
use crate::args::service_options::Waiting;
use crate::client::Daemon;
use crate::error::CliError;
use crate::output::{ListLayout, Row, human, row_of};

#[derive(clap::Args, Debug)]
pub(crate) struct History {
    #[command(flatten)]
    format: ListFormat,
    /// Do not truncate the output
    #[arg(long)]
    no_trunc: bool,
    /// Service name or ID
    #[arg(value_name = "SERVICE")]
    service: String,
}

#[derive(clap::Args, Debug)]
pub(crate) struct Rollback {
    #[command(flatten)]
    pub(crate) waiting: Waiting,
    /// Return to this version from `shoal service history`, and keep the number of replicas
    #[arg(long, value_name = "VERSION")]
    pub(crate) to: Option<u64>,
    #[command(flatten)]
    pub(crate) dry_run: preview::DryRun,
    /// Service name or ID
    #[arg(value_name = "SERVICE")]
    pub(crate) service: String,
}

#[derive(clap::Args, Debug)]
pub(crate) struct Promote {
    #[command(flatten)]
    waiting: Waiting,
    /// Service name or ID
    #[arg(value_name = "SERVICE")]
    service: String,
}

const VERSIONS: ListLayout = ListLayout {
    table: "{{.Version}}{{if .Current}} *{{end}}\t{{.CreatedSince}}\t{{.Caller}}\t{{.Image}}\t\
            {{.Files}}\t{{.Changes}}",
    headers: &[
        ("Version", "VERSION"),
        ("Current", ""),
        ("CreatedAt", "CREATED AT"),
        ("CreatedSince", "CREATED"),
        ("Caller", "BY"),
        ("Image", "IMAGE"),
        ("Files", "SECRETS AND CONFIGS"),
        ("Changes", "CHANGES"),
    ],
    id: "Version",
};

/// As many digits of a digest as Docker shows of an image's ID.
const DIGEST_CHARS: usize = 12;

fn history_path(id: &str) -> String {
    format!("/shoal/services/{id}/history")
}

pub(super) async fn history(daemon: &mut Daemon, args: &History) -> Result<(), CliError> {
    let id = find(daemon, &args.service).await?.id;
    let ServiceHistory { versions, last_scaling, .. } = daemon.get(&history_path(&id)).await?;
    let newest_first = versions.iter().rev().enumerate();
    let rows: Vec<Row> = newest_first.map(|(age, it)| row(it, age == 0, args.no_trunc)).collect();
    VERSIONS.print(&args.format, &rows)?;

    if let Some(decision) =
        last_scaling.filter(|_| args.format.format.is_none() && !args.format.quiet)
    {
        print_line(format!("\nLast scaling decision: {decision}"))?;
    }
    Ok(())
}

fn row(version: &ServiceVersion, is_current: bool, in_full: bool) -> Row {
    let image = match version.image.split_once("@sha256:") {
        Some((name, digest)) if !in_full => {
            format!("{name}@{}", digest.get(..DIGEST_CHARS).unwrap_or(digest))
        }
        _ => version.image.clone(),
    };
    let file = |file: &FileRevision| match file.revision {
        Some(revision) => format!("{}:{revision}", file.name),
        None => format!("{}:latest", file.name),
    };
    let known = Some(version.created_at).filter(|at| *at > base::Timestamp::ZERO);
    let outcome = match (version.failed, version.outcome.replace(['\n', '\t'], " ").as_str()) {
        (false, "") => String::new(),
        (true, "") => " (failed)".to_owned(),
        (false, outcome) => format!(" ({outcome})"),
        (true, outcome) => format!(" (failed: {outcome})"),
    };
    let crashes = match version.crashes {
        0 => String::new(),
        1 => ", 1 crash".to_owned(),
        count => format!(", {count} crashes"),
    };
    row_of(json!({
        "Version": version.number,
        "Current": is_current,
        "CreatedAt": known.map(|at| at.to_string()).unwrap_or_default(),
        "CreatedAtMs": known.map(|at| at.0),
        "Failed": version.failed,
        "Crashes": version.crashes,
        "CreatedSince": known.map_or_else(|| "unknown".to_owned(), |at| human::ago(now(), at)),
        "Caller": version.caller,
        "Image": image,
        "Files": version.files.iter().map(file).collect::<Vec<_>>().join(", "),
        "Changes": format!("{}{outcome}{crashes}", version.changes),
    }))
}

pub(super) async fn promote(daemon: &mut Daemon, args: &Promote) -> Result<(), CliError> {
    let service = find(daemon, &args.service).await?;
    let path = format!("/shoal/services/{}/promote?version={}", service.id, service.version.index);
    daemon.execute(Method::POST, &path).await?;

    print_line(&args.service)?;
    wait(daemon, &service.id, &args.service, &args.waiting).await
}

/// Returns to version `to`, or undoes the last change as Docker does.
pub(super) async fn roll_back(daemon: &mut Daemon, args: &Rollback) -> Result<(), CliError> {
    let Rollback { waiting, to, dry_run, service: name } = args;
    let service = find(daemon, name).await?;
    let id = &service.id;
    let version = service.version.index;
    let path = match to {
        Some(to) => format!("/shoal/services/{id}/rollback?to={to}&version={version}"),
        None => format!("/services/{id}/update?version={version}&rollback=previous"),
    };
    if dry_run.is_set {
        return preview::post(daemon, &path, &*service.spec).await;
    }

    if to.is_some() {
        daemon.execute(Method::POST, &path).await?;
    } else {
        let history: ServiceHistory = daemon.get(&history_path(id)).await?;
        let response: Created = daemon.post(&path, &*service.spec).await?;
        let warnings = response.warnings.unwrap_or_default();
        if warnings.is_empty() && !history.rollback_undoes.is_empty() && !waiting.quiet {
            eprintln!("Undoing the last change: {}", history.rollback_undoes.join(", "));
        }
        warn(&warnings);
    }
    print_line(name)?;
    if waiting.detach {
        return Ok(());
    }
    let watch = crate::wait::ServiceWatch::new(now(), types::delivery::WaitIntent::Rollback);
    crate::service_progress::wait_with(watch, daemon, id, name, waiting).await
}
