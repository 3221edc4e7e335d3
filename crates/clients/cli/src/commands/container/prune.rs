//! `shoal container prune`, which asks for confirmation unless `--force` is given.

use serde::Deserialize;

use crate::args::Pruning;
use crate::client::{Daemon, ListFilters};
use crate::commands::{confirm, print_line};
use crate::error::CliError;
use crate::output::human;

#[derive(Default, Deserialize)]
#[serde(rename_all = "PascalCase", default)]
struct PruneReport {
    containers_deleted: Vec<String>,
    space_reclaimed: u64,
}

pub(super) async fn run(daemon: &mut Daemon, args: &Pruning) -> Result<(), CliError> {
    if !args.is_forced() && !confirm("WARNING! This will remove all stopped containers.")? {
        return Ok(());
    }
    let mut wanted = ListFilters::default();
    args.filters().for_each(|(key, value)| wanted.add(key, value));
    let reclaimed = remove_stopped(daemon, &wanted).await?;
    print_line(format!("Total reclaimed space: {}", human::size(reclaimed)))
}

/// Returns the bytes reclaimed.
pub(crate) async fn remove_stopped(
    daemon: &mut Daemon,
    wanted: &ListFilters,
) -> Result<u64, CliError> {
    let pruned: PruneReport = daemon.post(&wanted.append_to("/containers/prune"), &()).await?;
    if !pruned.containers_deleted.is_empty() {
        print_line(format!("Deleted Containers:\n{}\n", pruned.containers_deleted.join("\n")))?;
    }
    Ok(pruned.space_reclaimed)
}
