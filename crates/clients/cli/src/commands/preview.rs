//! `--dry-run`: has the leader try a request on a copy of its state, and prints what would change.

use docker_api::object::{PREVIEW_ROOT, PlannedChange, Preview};
use docker_api::percent_encode;
use serde::Serialize;

use super::service::warn;
use super::{Failures, print_line};
use crate::client::Daemon;
use crate::error::CliError;
use crate::output::printable;

#[derive(clap::Args, Clone, Copy, Debug, Default)]
pub(crate) struct DryRun {
    /// Show what would change, and change nothing
    #[arg(long = "dry-run", id = "dry_run")]
    pub(crate) is_set: bool,
}

pub(super) async fn post(
    daemon: &mut Daemon,
    path: &str,
    body: &impl Serialize,
) -> Result<(), CliError> {
    show(daemon.post(&format!("{PREVIEW_ROOT}{path}"), body).await)
}

pub(super) async fn delete(daemon: &mut Daemon, path: &str) -> Result<(), CliError> {
    show(daemon.delete(&format!("{PREVIEW_ROOT}{path}")).await)
}

/// `path` gets a name that is already URL-escaped.
pub(super) async fn delete_all(
    daemon: &mut Daemon,
    names: &[String],
    path: &dyn Fn(&str) -> String,
) -> Result<(), CliError> {
    let mut failures = Failures::default();
    for name in names {
        failures.collect(delete(daemon, &path(&percent_encode(name))).await);
    }
    failures.finish()
}

fn show(response: Result<Preview, CliError>) -> Result<(), CliError> {
    let Preview { changes, warnings } = response?;
    warn(&Vec::from_iter(warnings.iter().map(|it| format!("WARNING: {}", printable(it)))));
    print_changes(&changes)
}

pub(super) fn print_changes(changes: &[PlannedChange]) -> Result<(), CliError> {
    if changes.is_empty() {
        return print_line("No changes.");
    }
    changes.iter().flat_map(PlannedChange::lines).try_for_each(|line| print_line(printable(&line)))
}
