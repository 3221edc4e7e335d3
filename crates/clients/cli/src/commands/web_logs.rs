//! `shoal web logs`: prints the requests that the proxies of all nodes have handled.

use std::time::{Duration, Instant};

use types::ErrorCode;
use types::request_log::ClusterRequests;

use super::print_line;
use super::service_logs::time_param;
use crate::client::{Daemon, query};
use crate::error::CliError;
use crate::output::printable;

const POLL_PERIOD: Duration = Duration::from_millis(500);
/// How long `--follow` waits for the cluster to have a leader again.
const OUTAGE_MAX: Duration = Duration::from_secs(60);

#[derive(clap::Args, Debug)]
pub(crate) struct Logs {
    /// Service or host name (default: all requests)
    name: Option<String>,
    /// Keep printing new requests
    #[arg(short, long)]
    follow: bool,
    /// Number of recent requests to show, at most 1000
    #[arg(short = 'n', long, default_value_t = 100)]
    tail: usize,
    /// Show requests since a timestamp (2026-01-31T12:00:00) or a relative time (10m)
    #[arg(long)]
    since: Option<String>,
    /// Only show requests that got a 5xx status, were rejected by the proxy or were cut off
    #[arg(long)]
    errors: bool,
    /// Only show requests with this status, such as 404 or 5xx
    #[arg(long)]
    status: Option<String>,
    /// Output format; json prints one object per line
    #[arg(long, default_value = "text", value_parser = ["text", "json"])]
    format: String,
}

pub(super) async fn run(daemon: &mut Daemon, args: &Logs) -> Result<(), CliError> {
    let since = time_param("since", args.since.as_deref().unwrap_or_default())?;
    let filters = query([
        ("name", args.name.as_deref()),
        ("status", args.status.as_deref()),
        ("errors", args.errors.then_some("1")),
    ]);
    let path = format!("/shoal/web/logs?tail={}&{filters}{since}", args.tail);

    let mut page: ClusterRequests = daemon.get(&path).await?;
    let mut reported = Vec::new();
    loop {
        print_page(&page, args, &reported)?;
        if !args.follow {
            return Ok(());
        }
        let next = next_page(daemon, &format!("{path}&cursor={}", page.cursor)).await?;
        reported = std::mem::replace(&mut page, next).missing;
    }
}

async fn next_page(daemon: &mut Daemon, path: &str) -> Result<ClusterRequests, CliError> {
    let started = Instant::now();
    loop {
        tokio::time::sleep(POLL_PERIOD).await;
        let may_retry = started.elapsed() < OUTAGE_MAX;
        match daemon.get(path).await {
            Err(error) if may_retry && error.code == Some(ErrorCode::Unavailable) => {}
            result => return result,
        }
    }
}

fn print_page(page: &ClusterRequests, args: &Logs, reported: &[String]) -> Result<(), CliError> {
    for entry in &page.entries {
        match args.format.as_str() {
            "json" => print_line(printable(&serde_json::json!(entry).to_string()))?,
            _ => print_line(entry)?,
        }
    }

    for node in page.missing.iter().filter(|node| !reported.contains(node)) {
        eprintln!("WARNING: cannot read the requests of node {}", printable(node));
    }
    for gap in &page.gaps {
        eprintln!("WARNING: {}", printable(gap));
    }
    Ok(())
}
