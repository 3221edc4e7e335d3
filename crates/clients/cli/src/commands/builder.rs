//! `shoal builder`: lists and prunes a node's build cache.

use base::Timestamp;
use serde_json::{Value as Json, json};

use super::{confirm, now, print_line};
use crate::args::{ListFormat, Pruning};
use crate::client::{Daemon, ListFilters};
use crate::error::CliError;
use crate::output::{ListLayout, Row, human, printable, row_of};

#[derive(clap::Subcommand, Debug)]
pub(crate) enum Command {
    /// List the build cache records and their sizes
    Du(ListFormat),
    /// Remove build cache records
    Prune(Prune),
}

#[derive(clap::Args, Debug)]
pub(crate) struct Prune {
    /// Also remove records whose layers are part of an image
    #[arg(short, long)]
    all: bool,
    /// Amount of build cache to keep
    #[arg(long, visible_alias = "keep-storage", value_name = "BYTES", default_value = "0")]
    #[arg(value_parser = crate::flags::values::parse_bytes)]
    reserved_space: u64,
    #[command(flatten)]
    pruning: Pruning,
}

pub(super) async fn run(daemon: &mut Daemon, command: Command) -> Result<(), CliError> {
    match command {
        Command::Du(format) => du(daemon, &format).await,
        Command::Prune(args) => prune(daemon, &args).await,
    }
}

async fn du(daemon: &mut Daemon, format: &ListFormat) -> Result<(), CliError> {
    let usage = daemon.get_raw("/system/df?type=build-cache").await?;
    let mut records = usage["BuildCache"].as_array().cloned().unwrap_or_default();
    records.sort_by_key(|record| std::cmp::Reverse(size(record)));
    RECORDS.print(format, &records.iter().map(row).collect::<Vec<_>>())?;
    if format.quiet || format.format.is_some() {
        return Ok(());
    }
    print_line(format!("Total: {}", human::size(records.iter().map(size).sum())))
}

fn size(record: &Json) -> u64 {
    record["Size"].as_u64().unwrap_or_default()
}

pub(super) fn row(record: &Json) -> Row {
    let text = |key: &str| record[key].as_str().unwrap_or_default();
    let used = base::time::parse_rfc3339_ns(text("LastUsedAt"));
    let used = used.map(|ns| Timestamp(ns / 1_000_000));
    row_of(json!({
        "ID": text("ID"), "Type": text("Type"), "Size": human::size(size(record)),
        "Shared": record["Shared"] == true, "InUse": record["InUse"] == true,
        "LastUsedAt": used.map(|at| human::ago(now(), at)).unwrap_or_default(),
        "LastUsedAtMs": used.map(|at| at.0), "SizeBytes": size(record),
        "Description": human::truncate(&printable(text("Description")), 50),
    }))
}

async fn prune(daemon: &mut Daemon, args: &Prune) -> Result<(), CliError> {
    if !args.pruning.is_forced() && !confirm("WARNING! This will remove unused build cache.")? {
        return Ok(());
    }
    let mut wanted = ListFilters::default();
    args.pruning.filters().for_each(|(key, value)| wanted.add(key, value));
    let path = format!("/build/prune?all={}&reserved-space={}", args.all, args.reserved_space);
    let report: Json = daemon.post(&wanted.append_to(&path), &json!({})).await?;
    let removed = report["CachesDeleted"].as_array().into_iter().flatten();
    removed.filter_map(Json::as_str).try_for_each(print_line)?;
    let bytes = report["SpaceReclaimed"].as_u64().unwrap_or_default();
    print_line(format!("Total reclaimed space: {}", human::size(bytes)))
}

pub(super) const RECORDS: ListLayout = ListLayout {
    table: "{{.ID}}\t{{.Size}}\t{{.Shared}}\t{{.LastUsedAt}}\t{{.Description}}",
    headers: &[
        ("ID", "ID"),
        ("Type", "TYPE"),
        ("Size", "SIZE"),
        ("Shared", "SHARED"),
        ("InUse", "IN USE"),
        ("LastUsedAt", "LAST USED"),
        ("Description", "DESCRIPTION"),
    ],
    id: "ID",
};
