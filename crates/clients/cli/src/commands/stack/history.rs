//! `stack history`: lists a stack's deploys and rollbacks, the newest first.

use base::Timestamp;
use docker_api::object::{StackAction, StackHistoryEntry};
use serde_json::json;

use super::record;
use crate::args::ListFormat;
use crate::client::Daemon;
use crate::commands::now;
use crate::error::CliError;
use crate::output::{ListLayout, Row, human, printable, row_of};

#[derive(clap::Args, Debug)]
pub(crate) struct History {
    #[command(flatten)]
    format: ListFormat,
    /// Do not truncate the output
    #[arg(long)]
    no_trunc: bool,
    /// Stack name
    stack: String,
}

const ENTRIES: ListLayout = ListLayout {
    table: "{{.Number}}{{if .Current}} *{{end}}\t{{.CreatedSince}}\t{{.Caller}}\t{{.Result}}\t\
            {{.Changes}}",
    headers: &[
        ("Number", "DEPLOY"),
        ("Current", ""),
        ("CreatedAt", "CREATED AT"),
        ("CreatedSince", "CREATED"),
        ("Caller", "BY"),
        ("Action", "ACTION"),
        ("Result", "RESULT"),
        ("Changes", "CHANGES"),
    ],
    id: "Number",
};

/// The changes of further services are only counted.
const SERVICES_SHOWN_MAX: usize = 3;

pub(super) async fn run(daemon: &mut Daemon, args: &History) -> Result<(), CliError> {
    let stack = &args.stack;
    let entries: Vec<StackHistoryEntry> = daemon.get(&record::path(stack, "/history")).await?;
    if entries.is_empty() {
        eprintln!("WARNING: only `shoal stack deploy` adds to a stack's history");
    }

    let is_full = args.no_trunc || args.format.format.is_some();
    let rows = Vec::from_iter(entries.iter().rev().map(|entry| row(entry, is_full)));
    ENTRIES.print(&args.format, &rows)
}

fn row(entry: &StackHistoryEntry, is_full: bool) -> Row {
    let mut parts = entry.changes.clone();
    if !is_full && parts.len() > SERVICES_SHOWN_MAX + 1 {
        let hidden = parts.split_off(SERVICES_SHOWN_MAX);
        parts.push(format!("and {} more services", hidden.len()));
    }
    let changes = if parts.is_empty() { "no changes".to_owned() } else { parts.join("; ") };
    let changes = match (entry.action, entry.restored_from) {
        (StackAction::Deploy, _) => changes,
        (StackAction::Rollback, Some(number)) => format!("rollback to {number} ({changes})"),
        (StackAction::Rollback, None) => format!("rollback ({changes})"),
    };

    let known = Some(entry.created_at).filter(|at| *at > Timestamp::ZERO);
    row_of(json!({
        "Number": entry.number,
        "Current": entry.is_current,
        "CreatedAt": known.map(|at| at.to_string()).unwrap_or_default(),
        "CreatedSince": known.map_or_else(|| "unknown".to_owned(), |at| human::ago(now(), at)),
        "Caller": entry.caller,
        "Action": entry.action,
        "Result": entry.result,
        "Changes": printable(&changes),
    }))
}
