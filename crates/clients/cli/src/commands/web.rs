//! `shoal web`: the host names that the cluster serves, and their certificates.

use std::collections::BTreeSet;
use std::time::{Duration, Instant};

use docker_api::object::{WebCa, WebRouteSummary};
use docker_api::percent_encode;
use http::Method;
use serde_json::json;

use super::{print_line, web_keys, web_logs, web_migration};
use crate::args::ListFormat;
use crate::client::Daemon;
use crate::error::CliError;
use crate::output::{ListLayout, Row, row_of};

/// A little longer than the leader waits for one order.
pub(super) const RENEWAL_TIMEOUT: Duration = Duration::from_secs(16 * 60);
pub(super) const POLL_PERIOD: Duration = Duration::from_millis(200);

#[derive(clap::Subcommand, Debug)]
pub(crate) enum Command {
    /// List host names, with their services and certificates
    #[command(visible_alias = "list")]
    Ls(ListFormat),
    /// Show recent requests from all nodes, with the reason for each error
    Logs(web_logs::Logs),
    /// Print the CA certificate that browsers need to trust for private names
    Ca,
    /// Get a new certificate for a name now, and wait for the result
    Renew {
        /// Host name
        #[arg(required_unless_present = "failed")]
        name: Option<String>,
        /// Renew every certificate whose last attempt has failed
        #[arg(long, conflicts_with = "name")]
        failed: bool,
    },
    /// Show which Traefik routers would be served, without changing anything
    Preview(web_migration::Preview),
    /// Import the certificates in Traefik's acme.json
    Import(web_migration::Import),
    /// Replace the private keys of all names, and wait until every node has switched
    RotateKeys(web_keys::RotateKeys),
}

const ROUTES: ListLayout = ListLayout {
    table: "{{.Name}}\t{{.Service}}\t{{.Target}}\t{{.Issuer}}\t{{.Status}}",
    headers: &[
        ("Name", "NAME"),
        ("Service", "SERVICE"),
        ("Target", "TARGET"),
        ("Issuer", "ISSUER"),
        ("Status", "CERTIFICATE"),
    ],
    id: "Name",
};

pub(super) async fn run(daemon: &mut Daemon, command: Command) -> Result<(), CliError> {
    match command {
        Command::Ls(format) => {
            let routes: Vec<WebRouteSummary> = daemon.get("/shoal/web").await?;
            ROUTES.print(&format, &routes.iter().map(row).collect::<Vec<_>>())
        }
        Command::Logs(args) => web_logs::run(daemon, &args).await,
        Command::Ca => {
            let WebCa { certificate } = daemon.get("/shoal/web/ca").await?;
            print_line(certificate.trim_end())
        }
        Command::Renew { name: Some(name), failed: false } => {
            let name = name.to_ascii_lowercase();
            start_renewal(daemon, &name).await?;
            wait_for_renewal(daemon, &name).await
        }
        Command::Renew { .. } => renew_failed(daemon).await,
        Command::Preview(args) => web_migration::preview(daemon, args).await,
        Command::Import(args) => web_migration::import(daemon, args).await,
        Command::RotateKeys(args) => web_keys::rotate(daemon, args).await,
    }
}

async fn renew_failed(daemon: &mut Daemon) -> Result<(), CliError> {
    let mut routes: Vec<WebRouteSummary> = daemon.get("/shoal/web").await?;
    let mut seen = BTreeSet::new();
    routes.retain(|route| !route.error.is_empty() && seen.insert(route.certificate.clone()));
    if routes.is_empty() {
        return print_line("No certificate has failed.");
    }

    let mut failures = Vec::new();
    let mut started = Vec::new();
    for route in &routes {
        match start_renewal(daemon, &route.host).await {
            Ok(()) => started.push(&route.host),
            Err(error) => failures.push(error.message),
        }
    }
    for name in started {
        failures.extend(wait_for_renewal(daemon, name).await.err().map(|error| error.message));
    }
    if failures.is_empty() { Ok(()) } else { Err(CliError::failed(failures.join("\n"))) }
}

async fn start_renewal(daemon: &mut Daemon, name: &str) -> Result<(), CliError> {
    daemon.execute(Method::POST, &format!("/shoal/web/{}/renew", percent_encode(name))).await
}

async fn wait_for_renewal(daemon: &mut Daemon, name: &str) -> Result<(), CliError> {
    let deadline = Instant::now() + RENEWAL_TIMEOUT;
    while Instant::now() < deadline {
        let routes: Vec<WebRouteSummary> = daemon.get("/shoal/web").await?;
        match routes.iter().find(|route| route.host == name) {
            None => return Err(CliError::failed(format!("{name} is no longer served"))),
            Some(route) if route.is_pending => tokio::time::sleep(POLL_PERIOD).await,
            Some(route) if route.error.is_empty() => {
                return print_line(format!(
                    "The certificate for {name} is valid until {}.",
                    route.expires_at
                ));
            }
            Some(route) => {
                return Err(CliError::failed(format!("cannot renew {name}: {}", route.error)));
            }
        }
    }
    Err(CliError::failed(format!("the renewal of {name} has not finished"))
        .hint("see `shoal web ls`"))
}

fn row(route: &WebRouteSummary) -> Row {
    let status = match route {
        _ if route.is_pending => "pending".to_owned(),
        _ if !route.error.is_empty() => format!("failed: {}", route.error),
        _ if route.issuer.is_empty() => "none".to_owned(),
        _ => format!("valid until {}", route.expires_at),
    };
    // An ACME directory is shown by its host.
    let issuer = route.issuer.trim_start_matches("https://").split('/').next();
    row_of(json!({
        "Name": format!("{}{}", route.host, route.path),
        "Service": route.service,
        "Target": route.target,
        "Issuer": issuer,
        "Status": status,
        "ExpiresAtMs": (!route.issuer.is_empty()).then_some(route.expires_at.0),
        "IsPending": route.is_pending,
        "Error": route.error,
    }))
}
