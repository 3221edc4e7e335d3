//! `shoal volume`. Removals that need confirmation never happen without it.

mod any_node;
pub(crate) mod cluster;
mod csi;
mod targets;

use std::collections::BTreeMap;

use clap::Subcommand;
use serde::Deserialize;
use serde_json::json;
use types::Labels;

use super::{confirm, list_filters, print_line, unknown_filter};
use crate::args::{Filters, InspectFormat, ListFormat, Pruning};
use crate::client::{Daemon, ListFilters};
use crate::error::CliError;
use crate::flags::values::parse_label;
use crate::output::{ListLayout, Row, human, row_of};

#[derive(Subcommand, Debug)]
pub(crate) enum Command {
    /// Create a volume on this node, or a CSI volume with a storage plugin
    Create(Box<Create>),
    /// List the volumes on this node, and on a manager the CSI volumes too
    #[command(visible_alias = "list")]
    Ls(Ls),
    /// Show detailed information about volumes
    ///
    /// If this node has no volume with the name, a manager looks for it on the other nodes.
    Inspect(Inspect),
    /// Pause, drain or activate a CSI volume
    Update(csi::Update),
    /// Remove volumes and their data
    ///
    /// If this node has no volume with the name, a manager removes it from the one node that has
    /// it. If several nodes have one, or with --force, name the node with --node.
    #[command(visible_alias = "remove")]
    Rm(Rm),
    /// Remove unused volumes
    Prune(Prune),
    /// Manage the named backup targets that stacks may use
    #[command(subcommand)]
    Target(targets::Command),
    #[command(flatten)]
    Cluster(cluster::Command),
}

#[derive(clap::Args, Debug)]
pub(crate) struct Create {
    /// Volume driver: local, or the name of a plugin
    #[arg(short, long, value_name = "DRIVER", default_value = "local")]
    pub(crate) driver: String,
    /// Set a label on the volume
    #[arg(long, value_name = "KEY=VALUE", value_parser = parse_label)]
    pub(crate) label: Vec<(String, String)>,
    /// Driver option; those of the local driver are type, device and o, as for mount(8)
    #[arg(short, long = "opt", value_name = "KEY=VALUE", value_parser = parse_label)]
    pub(crate) opt: Vec<(String, String)>,
    /// Volume name [default: a random name]
    #[arg(value_name = "VOLUME")]
    pub(crate) name: Option<String>,
    #[command(flatten)]
    pub(crate) csi: csi::CsiOptions,
}

#[derive(clap::Args, Debug)]
pub(crate) struct Ls {
    /// List the volumes of all nodes, with replication and backup status; filter by name or node
    #[arg(long)]
    pub(crate) cluster: bool,
    #[command(flatten)]
    pub(crate) filters: Filters,
    #[command(flatten)]
    pub(crate) format: ListFormat,
}

#[derive(clap::Args, Debug)]
pub(crate) struct Inspect {
    #[command(flatten)]
    pub(crate) format: InspectFormat,
    #[command(flatten)]
    pub(crate) node: cluster::CurrentNode,
    /// Volume names
    #[arg(value_name = "VOLUME", required = true)]
    pub(crate) names: Vec<String>,
}

#[derive(clap::Args, Debug)]
pub(crate) struct Rm {
    /// Ignore volumes that do not exist, and forget those whose plugin is gone. A CSI volume is
    /// only forgotten, and keeps its data
    #[arg(short, long)]
    pub(crate) force: bool,
    #[command(flatten)]
    pub(crate) node: cluster::CurrentNode,
    /// Volume names
    #[arg(value_name = "VOLUME", required = true)]
    pub(crate) names: Vec<String>,
}

#[derive(clap::Args, Debug)]
pub(crate) struct Prune {
    /// Remove named volumes too, not just anonymous ones
    #[arg(short, long)]
    pub(crate) all: bool,
    #[command(flatten)]
    pub(crate) pruning: Pruning,
}

pub(super) async fn run(daemon: &mut Daemon, command: Command) -> Result<(), CliError> {
    match command {
        Command::Create(args) => create(daemon, &args).await,
        Command::Cluster(command) => cluster::run(daemon, command).await,
        Command::Target(command) => targets::run(daemon, command).await,
        Command::Ls(args) if args.cluster => cluster::ls(daemon, &args).await,
        Command::Ls(args) => ls(daemon, &args).await,
        Command::Inspect(args) => any_node::inspect(daemon, &args).await,
        Command::Update(args) => csi::update(daemon, &args).await,
        Command::Rm(args) => any_node::rm(daemon, &args).await,
        Command::Prune(args) => prune(daemon, &args).await,
    }
}

#[derive(Default, Deserialize)]
#[serde(rename_all = "PascalCase", default)]
struct Volume {
    name: String,
    driver: String,
    mountpoint: String,
    scope: String,
    labels: Labels,
}

#[derive(Default, Deserialize)]
#[serde(rename_all = "PascalCase", default)]
struct Volumes {
    volumes: Vec<Volume>,
    warnings: Vec<String>,
}

async fn create(daemon: &mut Daemon, args: &Create) -> Result<(), CliError> {
    let mut request = json!({
        "Name": args.name.clone().unwrap_or_default(),
        "Driver": args.driver,
        "DriverOpts": args.opt.iter().cloned().collect::<BTreeMap<_, _>>(),
        "Labels": args.label.iter().cloned().collect::<Labels>(),
    });
    if let Some(spec) = args.csi.spec() {
        request["ClusterVolumeSpec"] = json!(spec);
    }
    print_line(daemon.post::<Volume>("/volumes/create", &request).await?.name)
}

const VOLUMES: ListLayout = ListLayout {
    table: "{{.Driver}}\t{{.Name}}",
    headers: &[
        ("Driver", "DRIVER"),
        ("Name", "VOLUME NAME"),
        ("Mountpoint", "MOUNTPOINT"),
        ("Scope", "SCOPE"),
        ("Labels", "LABELS"),
    ],
    id: "Name",
};

pub(super) async fn ls(daemon: &mut Daemon, args: &Ls) -> Result<(), CliError> {
    let path = list_filters(&args.filters).append_to("/volumes");
    let Volumes { volumes: mut all, warnings } = daemon.get(&path).await?;
    warnings.iter().for_each(|warning| eprintln!("WARNING: {warning}"));
    all.sort_by(|a, b| human::natural_cmp(&a.name, &b.name));
    let row = |volume: &Volume| -> Row {
        row_of(json!({
            "Driver": volume.driver, "Name": volume.name, "Mountpoint": volume.mountpoint,
            "Scope": volume.scope, "Labels": human::labels(&volume.labels),
        }))
    };
    let rows: Vec<Row> = all.iter().map(row).collect();
    VOLUMES.print(&args.format, &rows)
}

#[derive(Default, Deserialize)]
#[serde(rename_all = "PascalCase", default)]
struct PruneReport {
    volumes_deleted: Vec<String>,
    space_reclaimed: u64,
}

async fn prune(daemon: &mut Daemon, args: &Prune) -> Result<(), CliError> {
    let mut wanted = ListFilters::default();
    for (key, value) in args.pruning.filters() {
        match key.as_str() {
            "label" | "label!" | "all" => wanted.add(key, value),
            other => return Err(unknown_filter(other, "all, label, label!")),
        }
    }
    let which = if args.all { "local volumes" } else { "anonymous local volumes" };
    let warning = format!("WARNING! This will remove {which} not used by at least one container.");
    if !args.pruning.is_forced() && !confirm(&warning)? {
        return Ok(());
    }
    if args.all {
        wanted.add("all", "true");
    }
    let reclaimed = remove_unused(daemon, &wanted).await?;
    print_line(format!("\nTotal reclaimed space: {}", human::size(reclaimed)))
}

/// Returns the bytes reclaimed.
pub(super) async fn remove_unused(
    daemon: &mut Daemon,
    wanted: &ListFilters,
) -> Result<u64, CliError> {
    let pruned = daemon.post::<PruneReport>(&wanted.append_to("/volumes/prune"), &()).await?;
    if !pruned.volumes_deleted.is_empty() {
        print_line("Deleted Volumes:")?;
    }
    pruned.volumes_deleted.iter().try_for_each(print_line)?;
    Ok(pruned.space_reclaimed)
}
