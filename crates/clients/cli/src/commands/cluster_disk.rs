//! `system df --cluster` and `system prune --cluster`. A node that can't be asked is named at the
//! end, and doesn't keep the others from being measured or pruned.

use docker_api::object::{Node, NodeDiskUsage, PrunedSpace};
use serde_json::json;

use super::{Failures, print_line};
use crate::args::ListFormat;
use crate::client::{Daemon, ListFilters};
use crate::error::CliError;
use crate::output::{ListLayout, Row, human, row_of};

const NODES: ListLayout = ListLayout {
    table: "{{.Node}}\t{{.DiskUsed}}\t{{.DiskFree}}\t{{.Images}}\t{{.Containers}}\t{{.Volumes}}\t\
            {{.BuildCache}}\t{{.Reclaimable}}",
    headers: &[
        ("Node", "NODE"),
        ("DiskUsed", "DISK USED"),
        ("DiskFree", "FREE"),
        ("Images", "IMAGES"),
        ("Containers", "CONTAINERS"),
        ("Volumes", "VOLUMES"),
        ("BuildCache", "BUILD CACHE"),
        ("Reclaimable", "UNUSED"),
    ],
    id: "Node",
};

async fn nodes(daemon: &mut Daemon) -> Result<Vec<Node>, CliError> {
    let mut nodes: Vec<Node> = daemon.get("/nodes").await?;
    nodes.sort_by(|a, b| human::natural_cmp(&a.description.hostname, &b.description.hostname));
    Ok(nodes)
}

fn on_node(node: &Node) -> impl Fn(CliError) -> CliError {
    move |error| {
        let message = format!("node {}: {}", node.description.hostname, error.message);
        CliError { message, ..error }
    }
}

pub(super) async fn df(daemon: &mut Daemon, format: &ListFormat) -> Result<(), CliError> {
    let mut failures = Failures::default();
    let mut rows = Vec::new();
    for node in nodes(daemon).await? {
        let usage = daemon.get(&format!("/shoal/nodes/{}/df", node.id)).await;
        rows.extend(failures.collect(usage.map_err(on_node(&node))).map(|it| row(&node, &it)));
    }
    NODES.print(format, &rows)?;
    failures.finish()
}

fn row(node: &Node, usage: &NodeDiskUsage) -> Row {
    let prunable = [&usage.image_usage, &usage.container_usage, &usage.build_cache_usage];
    let unused = prunable.iter().fold(0_u64, |sum, kind| sum.saturating_add(kind.reclaimable));
    let mut row = row_of(json!({
        "Node": node.description.hostname,
        "DiskUsed": format!("{}%", usage.disk.percent),
        "DiskUsedPercent": usage.disk.percent,
    }));

    for (field, bytes) in [
        ("DiskFree", usage.disk.free),
        ("Images", usage.image_usage.total_size),
        ("Containers", usage.container_usage.total_size),
        ("Volumes", usage.volume_usage.total_size),
        ("BuildCache", usage.build_cache_usage.total_size),
        ("Reclaimable", unused),
    ] {
        row.insert(field.to_owned(), human::size(bytes).into());
        row.insert(format!("{field}Bytes"), bytes.into());
    }
    row
}

pub(super) async fn prune(
    daemon: &mut Daemon,
    (all, volumes): (bool, bool),
    filters: &ListFilters,
) -> Result<(), CliError> {
    let mut image_filters = filters.clone();
    image_filters.add("dangling", (!all).to_string());
    // Containers go first, since they keep the other objects in use.
    let mut queries =
        vec![filters.append_to("?kind=containers"), filters.append_to("?kind=networks")];
    queries.extend(volumes.then(|| filters.append_to("?kind=volumes")));
    queries.push(image_filters.append_to("?kind=images"));
    queries.push(filters.append_to(&format!("?kind=build&all={all}")));
    let mut failures = Failures::default();
    let mut total = 0_u64;
    for node in nodes(daemon).await? {
        let pruned = prune_node(daemon, &node, &queries).await.map_err(on_node(&node));
        if let Some(bytes) = failures.collect(pruned) {
            print_line(format!("{}: {} reclaimed", node.description.hostname, human::size(bytes)))?;
            total = total.saturating_add(bytes);
        }
    }
    print_line(format!("Total reclaimed space: {}", human::size(total)))?;
    failures.finish()
}

async fn prune_node(daemon: &mut Daemon, node: &Node, queries: &[String]) -> Result<u64, CliError> {
    let mut reclaimed = 0_u64;
    for query in queries {
        let pruned: PrunedSpace =
            daemon.post(&format!("/shoal/nodes/{}/prune{query}", node.id), &()).await?;
        reclaimed = reclaimed.saturating_add(pruned.space_reclaimed);
    }
    Ok(reclaimed)
}
