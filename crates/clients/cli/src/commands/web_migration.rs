//! The commands for moving from Traefik to the built-in proxy, and back.

use std::collections::BTreeMap;
use std::fs::File;
use std::io::Read as _;
use std::time::{Duration, Instant};

use docker_api::object::{WebImport, WebPorts, WebRouteSummary};
use docker_api::percent_encode;
use serde_json::json;
use types::web::{
    ImportOutcome, ImportedName, TRAEFIK_CONSTRAINT, TRAEFIK_FILE, TRAEFIK_LABELS,
    TRAEFIK_MIDDLEWARES, WebPreview,
};

use super::print_line;
use super::service::warn;
use super::swarm::Settings;
use super::web::POLL_PERIOD;
use crate::args::ListFormat;
use crate::client::Daemon;
use crate::error::CliError;
use crate::output::{ListLayout, row_of};

/// Leaves room for escaping within the API's limit on a request.
const FILE_BYTES_MAX: u64 = 7 << 20;
const RELEASE_TIMEOUT: Duration = Duration::from_secs(30);

const TABLE: ListFormat = ListFormat { format: None, quiet: false };
const ROUTERS: ListLayout = ListLayout {
    table: "{{.Service}}\t{{.Router}}\t{{.Names}}\t{{.Served}}",
    headers: &[
        ("Service", "SERVICE"),
        ("Router", "ROUTER"),
        ("Names", "NAMES"),
        ("Served", "SERVED"),
    ],
    id: "Router",
};
const CERTIFICATES: ListLayout = ListLayout {
    table: "{{.Name}}\t{{.Source}}",
    headers: &[("Name", "NAME"), ("Source", "CERTIFICATE")],
    id: "Name",
};

#[derive(clap::Args, Debug)]
pub(crate) struct Preview {
    /// Assume that Traefik's labels are read, which is the default
    #[arg(long, value_name = "MODE", value_parser = ["on"])]
    traefik_labels: Option<String>,
    /// Assume that only services with one of these comma-separated labels are served
    #[arg(long, value_name = "LABEL=VALUE")]
    traefik_constraint: Option<String>,
    /// Assume that this config has Traefik's dynamic configuration, for `@file`
    #[arg(long, value_name = "CONFIG")]
    traefik_file: Option<String>,
    /// Assume that these comma-separated middlewares come first on every router
    #[arg(long, value_name = "NAMES")]
    traefik_middlewares: Option<String>,
    /// Output format
    #[arg(long, value_name = "FORMAT", value_parser = ["table", "json"], default_value = "table")]
    format: String,
}

#[derive(clap::Args, Debug)]
pub(crate) struct Import {
    /// The acme.json of Traefik 2 or 3, or - to read it from standard input
    file: String,
    /// Check the file and show the result, without importing anything
    #[arg(long)]
    dry_run: bool,
}

pub(super) async fn preview(daemon: &mut Daemon, args: Preview) -> Result<(), CliError> {
    let mut labels = BTreeMap::from([
        (TRAEFIK_LABELS, args.traefik_labels),
        (TRAEFIK_CONSTRAINT, args.traefik_constraint),
        (TRAEFIK_FILE, args.traefik_file),
        (TRAEFIK_MIDDLEWARES, args.traefik_middlewares),
    ]);
    labels.retain(|_, value| value.is_some());
    let path = format!("/shoal/web/preview?labels={}", percent_encode(&json!(labels).to_string()));
    let report: WebPreview = daemon.get(&path).await?;

    if args.format == "json" {
        print_line(json!(report).to_string())?;
    } else {
        print_tables(&report)?;
    }

    let total = report.routers.len();
    match report.routers.iter().filter(|it| !it.is_served).count() {
        0 => Ok(()),
        count => Err(CliError::failed(format!("{count} of {total} routers would not be served"))),
    }
}

fn print_tables(report: &WebPreview) -> Result<(), CliError> {
    let routers = report.routers.iter().map(|it| {
        row_of(json!({
            "Service": it.service,
            "Router": it.router,
            "Names": it.names.join(", "),
            "Served": if it.is_served { "yes".to_owned() } else { format!("no: {}", it.reason) },
        }))
    });
    ROUTERS.print(&TABLE, &routers.collect::<Vec<_>>())?;
    print_line("")?;

    let certificates: Vec<_> = report.certificates.iter().map(|it| row_of(json!(it))).collect();
    CERTIFICATES.print(&TABLE, &certificates)?;
    warn(&report.warnings);
    Ok(())
}

const OWN_CERTIFICATE: &str = "to serve your own certificate, run `cat cert.pem key.pem | shoal \
                               secret create NAME -`, then `shoal service update --label-add \
                               shoal.http-cert=NAME SERVICE`";

pub(super) async fn import(daemon: &mut Daemon, args: Import) -> Result<(), CliError> {
    let content = read_text(&args.file)
        .map_err(|reason| CliError::failed(format!("cannot read {}: {reason}", args.file)))?;
    if content.trim_start().starts_with("-----BEGIN ") {
        let message = format!("{} is a PEM file, not Traefik's acme.json", args.file);
        return Err(CliError::failed(message).hint(OWN_CERTIFICATE));
    }

    let request = WebImport { content, dry_run: args.dry_run };
    let report: Vec<ImportedName> = daemon.post("/shoal/web/import", &request).await?;

    for entry in &report {
        let verb = match entry.outcome {
            ImportOutcome::Imported if args.dry_run => "Would import",
            ImportOutcome::Imported => "Imported",
            ImportOutcome::Kept => "Kept",
            ImportOutcome::Skipped => "Skipped",
            ImportOutcome::Invalid => "Cannot import",
        };
        print_line(format!("{verb} {}: {}", entry.name, entry.detail))?;
    }

    let problem = if report.iter().any(|it| it.outcome == ImportOutcome::Invalid) {
        "some certificates in the file are damaged"
    } else if report.iter().all(|it| it.outcome == ImportOutcome::Skipped) {
        "the file has no usable certificate"
    } else {
        return Ok(());
    };
    Err(CliError::failed(problem).hint("copy the file from Traefik again, or let Shoal order them"))
}

fn read_text(path: &str) -> Result<String, String> {
    let mut bytes = Vec::new();
    let read = match path {
        "-" => std::io::stdin().take(FILE_BYTES_MAX + 1).read_to_end(&mut bytes),
        _ => File::open(path).and_then(|it| it.take(FILE_BYTES_MAX + 1).read_to_end(&mut bytes)),
    };
    if read.map_err(|error| error.to_string())? as u64 > FILE_BYTES_MAX {
        return Err(format!("it is larger than {} MiB, so split it", FILE_BYTES_MAX >> 20));
    }
    base::decode_text(&bytes).map_err(|error| error.to_string())
}

/// Checks the effect of the Traefik settings that `swarm update` has changed.
pub(super) async fn follow_up(daemon: &mut Daemon, changed: &Settings) -> Result<(), CliError> {
    if changed.traefik_labels.as_deref() == Some("off") {
        return wait_for_ports(daemon).await;
    }

    if changed.traefik_file.is_some() || changed.traefik_middlewares.is_some() {
        super::web_blocked::warn(daemon, &[]).await;
    }
    Ok(())
}

/// Returns once Traefik can have ports 80 and 443 again, or says why it can't.
async fn wait_for_ports(daemon: &mut Daemon) -> Result<(), CliError> {
    let routes: Vec<WebRouteSummary> = daemon.get("/shoal/web").await?;
    if let Some(route) = routes.first() {
        warn(&[format!(
            "the proxy keeps ports 80 and 443, because it still serves {}",
            route.host
        )]);
        return Ok(());
    }

    let started = Instant::now();
    loop {
        let ports: WebPorts = daemon.get("/shoal/web/ports").await?;
        if ports.listening.is_empty() {
            for node in &ports.missing {
                warn(&[format!("cannot confirm that ports 80 and 443 are free on {node}")]);
            }
            return Ok(());
        }

        if started.elapsed() >= RELEASE_TIMEOUT {
            let nodes = ports.listening.join(", ");
            let error = CliError::failed(format!("the proxy still has port 80 or 443 on {nodes}"));
            return Err(error.hint("check the daemon's log there, and run this command again"));
        }
        tokio::time::sleep(POLL_PERIOD).await;
    }
}
