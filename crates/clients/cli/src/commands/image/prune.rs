//! `shoal image prune`, and the part of `system prune` that removes images.

use serde::Deserialize;

use super::{RemovedImages, print_removed};
use crate::client::{Daemon, ListFilters};
use crate::commands::system_disk::Prune;
use crate::commands::{confirm, print_line};
use crate::error::CliError;
use crate::output::human;

#[derive(Default, Deserialize)]
#[serde(rename_all = "PascalCase", default)]
struct PruneReport {
    images_deleted: RemovedImages,
    space_reclaimed: u64,
}

pub(super) async fn run(daemon: &mut Daemon, args: &Prune) -> Result<(), CliError> {
    let mut wanted = ListFilters::default();
    let mut all = args.all;
    for (key, value) in &args.filter {
        match (key.as_str(), value.as_str()) {
            ("dangling", "true" | "1") => all = false,
            ("dangling", "false" | "0") => all = true,
            ("dangling", _) => {
                return Err(CliError::usage("--filter", "dangling must be true or false"));
            }
            _ => wanted.add(key, value),
        }
    }
    let which = if all { "that no container uses" } else { "without a name" };
    let scope = if wanted.is_empty() { "" } else { ", if they match the filters" };
    if !args.force && !confirm(&format!("WARNING! This will remove all images {which}{scope}."))? {
        return Ok(());
    }
    let reclaimed = remove_unused(daemon, all, wanted).await?;
    print_line(format!("Total reclaimed space: {}", human::size(reclaimed)))
}

/// Returns the bytes reclaimed.
pub(crate) async fn remove_unused(
    daemon: &mut Daemon,
    all: bool,
    mut wanted: ListFilters,
) -> Result<u64, CliError> {
    wanted.add("dangling", (!all).to_string());
    let pruned: PruneReport = daemon.post(&wanted.append_to("/images/prune"), &()).await?;
    if !pruned.images_deleted.is_empty() {
        print_line("Deleted Images:")?;
        print_removed(pruned.images_deleted)?;
    }
    Ok(pruned.space_reclaimed)
}
