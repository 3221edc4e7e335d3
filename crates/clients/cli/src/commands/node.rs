//! `shoal node`. Wherever a node is named, `self` means the node that the CLI is connected to.

use clap::Subcommand;
use docker_api::object::{Info, Node};
use docker_api::percent_encode;
use serde_json::{Value as Json, json};
use types::site::{DEFAULT_SITE, PeerPath};
use types::{ErrorCode, NodeRole, NodeSpec};

use super::batch::{self, IfMissing};
use super::swarm::{ATTEMPTS_MAX, Availability, Role, availability};
use super::task::{self, PsOptions};
use super::{Failures, print, print_inspected, print_line, unknown_filter};
use crate::args::{Filters, InspectFormat, ListFormat};
use crate::client::{Daemon, ListFilters};
use crate::error::CliError;
use crate::flags::values::parse_label;
use crate::output::{ListLayout, Row, human, pretty, row_of};

#[derive(Subcommand, Debug)]
pub(crate) enum Command {
    /// Install Shoal on a host over ssh and join it to the cluster, or repair or upgrade it
    Add(super::node_add::Add),
    /// List the nodes in the cluster
    #[command(visible_alias = "list")]
    Ls(Ls),
    /// Show detailed information about nodes
    Inspect(Inspect),
    /// List the tasks on nodes
    Ps(Ps),
    /// Update a node's availability, labels or role
    Update(Update),
    /// Move a node's tasks, volumes and images elsewhere, and wait until it can be switched off
    Drain(super::node_drain::Drain),
    /// Drain and reboot nodes one after another
    ///
    /// If it is interrupted, run it again.
    Reboot(super::maintenance::Reboot),
    /// Promote workers to managers
    Promote(Names),
    /// Demote managers to workers
    Demote(Names),
    /// Remove nodes that are down from the cluster
    #[command(visible_alias = "remove")]
    Rm(Rm),
}

#[derive(clap::Args, Debug)]
pub(crate) struct Ls {
    #[command(flatten)]
    pub(crate) filters: Filters,
    #[command(flatten)]
    pub(crate) format: ListFormat,
}

#[derive(clap::Args, Debug)]
pub(crate) struct Inspect {
    #[command(flatten)]
    pub(crate) format: InspectFormat,
    /// Node names or IDs, or `self` for this node
    #[arg(value_name = "NODE", required = true)]
    pub(crate) nodes: Vec<String>,
}

#[derive(clap::Args, Debug)]
pub(crate) struct Ps {
    #[command(flatten)]
    pub(crate) filters: Filters,
    #[command(flatten)]
    pub(crate) format: ListFormat,
    /// Show IDs instead of names
    #[arg(long)]
    pub(crate) no_resolve: bool,
    /// Do not truncate the output
    #[arg(long)]
    pub(crate) no_trunc: bool,
    /// Node names or IDs, or `self` for this node
    #[arg(value_name = "NODE", default_value = "self")]
    pub(crate) nodes: Vec<String>,
}

#[derive(clap::Args, Debug)]
pub(crate) struct Update {
    /// Whether the node accepts tasks
    #[arg(long, value_enum)]
    pub(crate) availability: Option<Availability>,
    /// Add or update a node label
    #[arg(long, value_name = "KEY=VALUE", value_parser = parse_label)]
    pub(crate) label_add: Vec<(String, String)>,
    /// Remove a node label
    #[arg(long, value_name = "KEY")]
    pub(crate) label_rm: Vec<String>,
    /// New role for the node
    #[arg(long, value_enum)]
    pub(crate) role: Option<Role>,
    /// Node name or ID
    #[arg(value_name = "NODE")]
    pub(crate) node: String,
}

#[derive(clap::Args, Debug)]
pub(crate) struct Names {
    /// Node names or IDs
    #[arg(value_name = "NODE", required = true)]
    pub(crate) nodes: Vec<String>,
}

#[derive(clap::Args, Debug)]
pub(crate) struct Rm {
    #[command(flatten)]
    pub(crate) dry_run: super::preview::DryRun,
    /// Remove the node even if it is not down
    #[arg(short, long)]
    pub(crate) force: bool,
    /// Node names or IDs
    #[arg(value_name = "NODE", required = true)]
    pub(crate) nodes: Vec<String>,
}

pub(super) async fn run(daemon: &mut Daemon, command: Command) -> Result<(), CliError> {
    match command {
        Command::Add(args) => super::node_add::run(Some(daemon), &args).await,
        Command::Ls(args) => ls(daemon, &args).await,
        Command::Inspect(args) => inspect(daemon, &args).await,
        Command::Ps(args) => ps(daemon, args).await,
        Command::Update(args) => update(daemon, &args).await,
        Command::Drain(args) => super::node_drain::run(daemon, &args).await,
        Command::Reboot(args) => Box::pin(super::maintenance::reboot(daemon, &args)).await,
        Command::Promote(args) => change_roles(daemon, &args, NodeRole::Manager).await,
        Command::Demote(args) => change_roles(daemon, &args, NodeRole::Worker).await,
        Command::Rm(args) => rm(daemon, &args).await,
    }
}

/// Only a cluster with several sites gets the extra columns, so other output stays as Docker's.
const TABLE_WITH_SITES: &str = "{{.ID}}{{if .Self}} *{{else}}  {{end}}\t{{.Hostname}}\t\
                                {{.Status}}\t{{.Availability}}\t{{.ManagerStatus}}\t\
                                {{.EngineVersion}}\t{{.Site}}\t{{.Path}}\t{{.RoundTrip}}";

const NODES: ListLayout = ListLayout {
    table: "{{.ID}}{{if .Self}} *{{else}}  {{end}}\t{{.Hostname}}\t{{.Status}}\t\
            {{.Availability}}\t{{.ManagerStatus}}\t{{.EngineVersion}}",
    headers: &[
        ("ID", "ID"),
        ("Self", ""),
        ("Hostname", "HOSTNAME"),
        ("Status", "STATUS"),
        ("Availability", "AVAILABILITY"),
        ("ManagerStatus", "MANAGER STATUS"),
        ("EngineVersion", "ENGINE VERSION"),
        ("TLSStatus", "TLS STATUS"),
        ("Tasks", "TASKS"),
        ("Conditions", "CONDITIONS"),
        ("Site", "SITE"),
        ("Path", "PATH"),
        ("RoundTrip", "ROUND TRIP"),
        ("Reason", "WHY NOT DIRECT"),
        ("FloatingIPs", "FLOATING IP"),
    ],
    id: "ID",
};

/// `paths` are those from the node that the CLI is connected to.
fn row(node: &Node, own: &str, paths: &[PeerPath]) -> Row {
    let path = paths.iter().find(|path| path.peer_id == node.id).cloned().unwrap_or_default();
    let site = if node.site.is_empty() { DEFAULT_SITE } else { &node.site };
    let manager = match &node.manager_status {
        None => String::new(),
        Some(manager) if manager.leader => "Leader".to_owned(),
        Some(manager) => human::title(&manager.reachability),
    };
    let mut status = human::title(&node.status.state);
    let conditions = node.conditions.join(", ");
    if !conditions.is_empty() {
        status = format!("{status} ({conditions})");
    }
    row_of(json!({
        "Self": node.id == own, "ID": node.id, "Hostname": node.description.hostname,
        "Status": status, "Availability": human::title(node.spec.availability.name()),
        "ManagerStatus": manager, "EngineVersion": node.description.engine.engine_version,
        "TLSStatus": node.tls_status, "Tasks": node.tasks, "Conditions": conditions,
        "Site": site, "Path": path.path, "Reason": path.reason,
        "FloatingIPs": node.floating_ips.join(", "),
        "RoundTripMs": path.round_trip_ms,
        "RoundTrip": path.round_trip_ms.map(|time| format!("{time}ms")).unwrap_or_default(),
    }))
}

/// The filters of `node ls`.
fn list_filters(args: &Ls) -> Result<ListFilters, CliError> {
    let mut wanted = ListFilters::default();
    for (key, value) in &args.filters.filters {
        match (key.as_str(), value.as_str()) {
            ("id" | "name" | "label" | "node.label", _)
            | ("role", "manager" | "worker")
            | ("membership", "accepted" | "pending") => wanted.add(key, value),
            ("engine.label", _) => wanted.add("label", value),
            ("role", other) => {
                let text = format!("role `{other}`: use manager or worker");
                return Err(CliError::usage("--filter", text));
            }
            ("membership", other) => {
                let text = format!("membership `{other}`: use accepted or pending");
                return Err(CliError::usage("--filter", text));
            }
            (other, _) => {
                return Err(unknown_filter(other, "id, label, membership, name, node.label, role"));
            }
        }
    }
    Ok(wanted)
}

async fn ls(daemon: &mut Daemon, args: &Ls) -> Result<(), CliError> {
    let wanted = list_filters(args)?;
    let own = own_id(daemon).await?;
    let mut nodes: Vec<Node> = daemon.list("/nodes", &wanted).await?;
    nodes.sort_by(|a, b| human::natural_cmp(&a.description.hostname, &b.description.hostname));
    // A token may not ask for the paths, and the list is useful without them.
    let paths: Vec<PeerPath> = match nodes.iter().any(|node| !node.site.is_empty()) {
        true => daemon.get("/shoal/node/paths").await.unwrap_or_default(),
        false => Vec::new(),
    };
    let rows: Vec<Row> = nodes.iter().map(|node| row(node, &own, &paths)).collect();

    let mut table = if paths.is_empty() { NODES.table } else { TABLE_WITH_SITES };
    if nodes.iter().any(|node| !node.floating_ips.is_empty()) {
        // Layouts are static, and the command prints only one.
        table = [table, "{{.FloatingIPs}}"].join("\t").leak();
    }
    ListLayout { table, ..NODES }.print(&args.format, &rows)
}

async fn own_id(daemon: &mut Daemon) -> Result<String, CliError> {
    Ok(daemon.get::<Info>("/info").await?.swarm.node_id)
}

/// The API path of the named node.
async fn path(daemon: &mut Daemon, name: &str) -> Result<String, CliError> {
    let reference = if name == "self" { own_id(daemon).await? } else { name.to_owned() };
    Ok(format!("/nodes/{}", percent_encode(&reference)))
}

pub(super) async fn find(daemon: &mut Daemon, name: &str) -> Result<Node, CliError> {
    let path = path(daemon, name).await?;
    daemon.get(&path).await
}

async fn inspect(daemon: &mut Daemon, args: &Inspect) -> Result<(), CliError> {
    let mut failures = Failures::default();
    let mut found: Vec<Json> = Vec::new();
    for name in &args.nodes {
        if args.format.pretty {
            if let Some(node) = failures.collect(find(daemon, name).await) {
                print(&pretty::node(&node))?;
            }
            continue;
        }
        let shown = match path(daemon, name).await {
            Ok(path) => daemon.get_raw(&path).await,
            Err(error) => Err(error),
        };
        found.extend(failures.collect(shown));
    }
    if !args.format.pretty {
        print_inspected(&args.format, &found)?;
    }
    failures.finish()
}

async fn ps(daemon: &mut Daemon, args: Ps) -> Result<(), CliError> {
    let mut failures = Failures::default();
    let mut nodes = Vec::new();
    for name in &args.nodes {
        nodes.extend(failures.collect(find(daemon, name).await).map(|node| node.id));
    }
    if !nodes.is_empty() {
        let wanted = task::list_filters("node", nodes, &args.filters)?;
        let options = PsOptions { no_resolve: args.no_resolve, no_trunc: args.no_trunc };
        task::ps(daemon, &wanted, &args.format, options).await?;
    }
    failures.finish()
}

async fn update(daemon: &mut Daemon, args: &Update) -> Result<(), CliError> {
    change(daemon, &args.node, |spec| edit(spec, args).map(|()| true)).await?;
    print_line(&args.node)
}

fn edit(spec: &mut NodeSpec, args: &Update) -> Result<(), CliError> {
    for key in &args.label_rm {
        if spec.labels.remove(key).is_none() {
            return Err(CliError::failed(format!("key {key} doesn't exist in node's labels"))
                .hint("pass only the label's key; `shoal node inspect NODE` lists the labels"));
        }
    }
    spec.labels.extend(args.label_add.iter().cloned());
    match args.availability {
        Some(Availability::Drain) => _ = super::node_drain::set_drained(spec),
        Some(other) => spec.availability = availability(other),
        None => {}
    }
    spec.role = match args.role {
        None => spec.role,
        Some(Role::Worker) => NodeRole::Worker,
        Some(Role::Manager) => NodeRole::Manager,
    };
    Ok(())
}

/// Changes a node's spec, retrying on a concurrent update. Returns whether anything changed.
pub(super) async fn change(
    daemon: &mut Daemon,
    name: &str,
    edit: impl Fn(&mut NodeSpec) -> Result<bool, CliError>,
) -> Result<bool, CliError> {
    let mut attempt = 1;
    loop {
        let mut node = find(daemon, name).await?;
        if !edit(&mut node.spec)? {
            return Ok(false);
        }
        let path = format!("/nodes/{}/update?version={}", node.id, node.version.index);
        match daemon.post::<()>(&path, &node.spec).await {
            Err(error) if error.code == Some(ErrorCode::OutOfDate) && attempt < ATTEMPTS_MAX => {
                attempt += 1;
            }
            result => return result.map(|()| true),
        }
    }
}

async fn change_roles(daemon: &mut Daemon, args: &Names, role: NodeRole) -> Result<(), CliError> {
    let mut failures = Failures::default();
    for name in &args.nodes {
        let changed = change(daemon, name, |spec| {
            let differs = spec.role != role;
            spec.role = role;
            Ok(differs)
        })
        .await;
        let text = match (failures.collect(changed), role) {
            (None, _) => continue,
            (Some(true), NodeRole::Manager) => {
                format!("Node {name} promoted to a manager in the swarm.")
            }
            (Some(true), NodeRole::Worker) => format!("Manager {name} demoted in the swarm."),
            (Some(false), role) => format!("Node {name} is already a {}.", role.name()),
        };
        print_line(text)?;
    }
    failures.finish()
}

async fn rm(daemon: &mut Daemon, args: &Rm) -> Result<(), CliError> {
    let path = |name: &str| format!("/nodes/{name}?force={}", args.force);
    match args.dry_run.is_set {
        true => super::preview::delete_all(daemon, &args.nodes, &path).await,
        false => batch::remove_all(daemon, &args.nodes, IfMissing::Fail, &path).await,
    }
}
