//! `shoal system df`, `system prune` and `system stop`. Pruning asks for confirmation unless
//! `--force` is given.

use std::collections::BTreeSet;

use clap::Subcommand;
use docker_api::object::{ContainerSummary, DiskUsageTotals, ImageSummary, StoppedNode};
use serde::Deserialize;
use serde_json::json;

use super::{confirm, container, image, network, print_line, volume};
use crate::args::ListFormat;
use crate::client::{Daemon, ListFilters};
use crate::error::CliError;
use crate::output::{ListLayout, Row, human, row_of};

#[derive(clap::Args, Debug)]
pub(crate) struct Df {
    /// Output format: `table`, `json`, a Go template, or `table TEMPLATE`
    #[arg(long, value_name = "TEMPLATE")]
    pub(crate) format: Option<String>,
    /// Show one line for each node of the cluster
    #[arg(long)]
    cluster: bool,
    /// List every image, container, volume and build cache record
    #[arg(short, long, conflicts_with = "cluster")]
    verbose: bool,
}

#[derive(clap::Args, Debug)]
pub(crate) struct Prune {
    /// Remove all unused images, not just untagged ones
    #[arg(short, long)]
    pub(crate) all: bool,
    /// Do not ask for confirmation
    #[arg(short, long)]
    pub(crate) force: bool,
    /// Only remove objects that match this filter: label, label! or until
    #[arg(long, value_name = "KEY=VALUE", value_parser = crate::flags::values::parse_filter)]
    pub(crate) filter: Vec<(String, String)>,
}

#[derive(clap::Args, Debug)]
pub(crate) struct SystemPrune {
    #[command(flatten)]
    common: Prune,
    /// Also remove unused anonymous volumes
    #[arg(long)]
    volumes: bool,
    /// Prune every node of the cluster
    #[arg(long)]
    cluster: bool,
}

#[derive(Subcommand, Debug)]
pub(crate) enum System {
    /// Show disk usage
    Df(Df),
    /// Stream events from this node and, on a manager, from the cluster
    Events(super::events::Events),
    /// Show information about this node and its cluster
    Info(super::system::InfoArgs),
    /// Remove stopped containers and unused images, networks and build cache
    Prune(SystemPrune),
    /// Stop this node's containers and tasks in dependency order before the host shuts down
    ///
    /// Each container is stopped before the containers it depends on. Restart policies stay in
    /// effect, so they start standalone containers again after the next boot. The cluster replaces
    /// the tasks, and this node gets no new ones until its daemon restarts.
    Stop,
    /// Connect standard input and output to the daemon's socket (for -H ssh://)
    #[command(hide = true)]
    DialStdio,
}

const SPACE: ListLayout = ListLayout {
    table: "{{.Type}}\t{{.TotalCount}}\t{{.Active}}\t{{.Size}}\t{{.Reclaimable}}",
    headers: &[
        ("Type", "TYPE"),
        ("TotalCount", "TOTAL"),
        ("Active", "ACTIVE"),
        ("Size", "SIZE"),
        ("Reclaimable", "RECLAIMABLE"),
    ],
    id: "Type",
};

#[derive(Default, Deserialize)]
#[serde(rename_all = "PascalCase", default)]
struct Usage {
    images: Vec<ImageSummary>,
    containers: Vec<ContainerSummary>,
    image_usage: DiskUsageTotals,
    build_cache_usage: DiskUsageTotals,
}

pub(super) async fn df(daemon: &mut Daemon, args: &Df) -> Result<(), CliError> {
    let format = ListFormat { format: args.format.clone(), quiet: false };
    if args.cluster {
        return super::cluster_disk::df(daemon, &format).await;
    }
    if args.verbose {
        return super::disk_details::run(daemon, args.format.as_deref()).await;
    }
    let usage: Usage = daemon.get("/system/df").await?;
    let mut rows = vec![images(&usage)];
    let cache = &usage.build_cache_usage;
    if cache.total_count > 0 {
        rows.push(row_of(json!({
            "Type": "Build Cache", "TotalCount": cache.total_count, "Active": cache.active_count,
            "Size": human::size(cache.total_size), "Reclaimable": human::size(cache.reclaimable),
            "SizeBytes": cache.total_size, "ReclaimableBytes": cache.reclaimable,
        })));
    }
    SPACE.print(&format, &rows)
}

fn images(usage: &Usage) -> Row {
    let used: BTreeSet<&str> = usage.containers.iter().map(|item| item.image_id.as_str()).collect();
    let is_used = |image: &&ImageSummary| used.contains(image.id.as_str());
    let DiskUsageTotals { total_size: all, reclaimable: free, .. } = usage.image_usage;
    let share = free.saturating_mul(100).checked_div(all).unwrap_or(0);
    row_of(json!({
        "Type": "Images", "TotalCount": usage.images.len(),
        "Active": usage.images.iter().filter(is_used).count(), "Size": human::size(all),
        "Reclaimable": format!("{} ({share}%)", human::size(free)),
        "SizeBytes": all, "ReclaimableBytes": free,
    }))
}

pub(super) async fn stop(daemon: &mut Daemon) -> Result<(), CliError> {
    match daemon.post::<StoppedNode>("/shoal/node/stop", &()).await {
        Ok(stopped) if stopped.in_cluster => {
            eprintln!("This node gets no new tasks until its daemon restarts.");
            Ok(())
        }
        Ok(_) => Ok(()),
        Err(error) => Err(error),
    }
}

pub(super) async fn prune(daemon: &mut Daemon, args: &SystemPrune) -> Result<(), CliError> {
    let mut wanted = ListFilters::default();
    for (key, value) in &args.common.filter {
        if args.volumes && key == "until" {
            return Err(CliError::usage("--filter", "until cannot be combined with --volumes"));
        }
        wanted.add(key, value);
    }
    let images = if args.common.all { "that no container uses" } else { "without a name" };
    let volumes = if args.volumes { " and anonymous volumes" } else { "" };
    let place = if args.cluster { " on every node of the swarm" } else { "" };
    let warning = format!(
        "WARNING! This will remove all stopped containers, all networks{volumes} that no service \
         or container uses, all images {images}, and unused build cache{place}."
    );
    if !args.common.force && !confirm(&warning)? {
        return Ok(());
    }
    if args.cluster {
        return super::cluster_disk::prune(daemon, (args.common.all, args.volumes), &wanted).await;
    }
    // Containers go first, since they keep the other objects in use.
    let mut reclaimed = container::prune::remove_stopped(daemon, &wanted).await?;
    network::remove_unused(daemon, &wanted).await?;
    if args.volumes {
        reclaimed += volume::remove_unused(daemon, &wanted).await?;
    }
    let cache = wanted.append_to(&format!("/build/prune?all={}", args.common.all));
    reclaimed += image::prune::remove_unused(daemon, args.common.all, wanted).await?;
    let pruned: serde_json::Value = daemon.post(&cache, &()).await?;
    reclaimed += pruned["SpaceReclaimed"].as_u64().unwrap_or(0);
    print_line(format!("Total reclaimed space: {}", human::size(reclaimed)))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn images_without_a_container_can_be_reclaimed() {
        let image = |id: &str, size| ImageSummary { id: id.into(), size, ..Default::default() };
        let container = ContainerSummary { image_id: "a".into(), ..Default::default() };
        let usage = Usage {
            images: vec![image("a", 3_000), image("b", 1_000)],
            containers: vec![container],
            ..Usage::default()
        };
        assert_eq!(images(&usage)["Active"], 1);
        let output =
            DiskUsageTotals { total_size: 3_500, reclaimable: 500, ..DiskUsageTotals::default() };
        let row = images(&Usage { image_usage: output, ..usage });
        assert_eq!((&row["Size"], &row["Reclaimable"]), (&json!("3.5kB"), &json!("500B (14%)")));
        assert_eq!(images(&Usage::default())["Reclaimable"], "0B (0%)");
    }
}
