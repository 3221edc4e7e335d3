//! `shoal network`. Removals that need confirmation never happen without it.

mod spec;

use std::io;
use std::net::IpAddr;

use clap::Subcommand;
use docker_api::object::{self, Network, NetworkRequest};
use docker_api::percent_encode;
use ipnet::IpNet;
use serde::Deserialize;
use serde_json::json;
use types::ErrorCode;

use super::batch;
use super::{Failures, confirm, print_inspected, print_line, prompt, unknown_filter};
use crate::args::InspectFormat;
use crate::args::{Filters, ListFormat, Pruning};
use crate::client::{Daemon, ListFilters};
use crate::error::CliError;
use crate::flags::create::network::Endpoint;
use crate::flags::values::parse_label;
use crate::output::{ListLayout, Row, human, row_of};

#[derive(Subcommand, Debug)]
pub(crate) enum Command {
    /// Create a network
    Create(Box<Create>),
    /// List networks
    #[command(visible_alias = "list")]
    Ls(Ls),
    /// Show detailed information about networks
    Inspect(Inspect),
    /// Test connectivity between all nodes on overlay networks
    Check(Check),
    /// Remove networks
    #[command(visible_alias = "remove")]
    Rm(Rm),
    /// Remove all unused networks
    Prune(Prune),
    /// Connect a container on this node to a network
    Connect(Connect),
    /// Disconnect a container on this node from a network
    Disconnect(Disconnect),
}

#[derive(clap::Args, Debug)]
pub(crate) struct Create {
    /// Network driver: overlay for a cluster network; bridge, macvlan, ipvlan or a plugin for a
    /// local network
    #[arg(short, long, value_name = "DRIVER", default_value = "bridge")]
    pub(crate) driver: String,
    /// Network scope: swarm or local [default: depends on the driver]
    #[arg(long, value_name = "SCOPE")]
    pub(crate) scope: Option<String>,
    /// Allow standalone containers to attach to the network
    #[arg(long)]
    pub(crate) attachable: bool,
    /// Block traffic to and from outside the network
    #[arg(long)]
    pub(crate) internal: bool,
    /// Create the ingress network for the routing mesh
    #[arg(long)]
    pub(crate) ingress: bool,
    /// Create a configuration-only network, for use with --config-from
    #[arg(long)]
    pub(crate) config_only: bool,
    /// Use this configuration-only network's settings on each node
    #[arg(long, value_name = "NETWORK")]
    pub(crate) config_from: Option<String>,
    /// Enable IPv4 (default true)
    #[arg(long, value_name = "BOOL", action = clap::ArgAction::Set,
          num_args = 0..=1, require_equals = true, default_missing_value = "true")]
    pub(crate) ipv4: Option<bool>,
    /// Enable IPv6
    #[arg(long, value_name = "BOOL", action = clap::ArgAction::Set,
          num_args = 0..=1, require_equals = true, default_missing_value = "true")]
    pub(crate) ipv6: Option<bool>,
    /// Subnet in CIDR notation; can be given once for IPv4 and once for IPv6
    #[arg(long, value_name = "CIDR", value_parser = crate::flags::values::parse_subnet)]
    pub(crate) subnet: Vec<IpNet>,
    /// Allocate container addresses from this part of the subnet
    #[arg(long, value_name = "CIDR", value_parser = crate::flags::values::parse_subnet)]
    pub(crate) ip_range: Vec<IpNet>,
    /// Gateway address for a subnet
    #[arg(long, value_name = "ADDRESS")]
    pub(crate) gateway: Vec<IpAddr>,
    /// Reserve an address so that no container gets it (local networks only)
    #[arg(long, value_name = "NAME=ADDRESS", value_parser = parse_label)]
    pub(crate) aux_address: Vec<(String, String)>,
    /// IP address management (IPAM) driver: default, null or the name of a plugin
    #[arg(long, value_name = "DRIVER", default_value = "default")]
    pub(crate) ipam_driver: String,
    /// IPAM driver option; the default driver has none
    #[arg(long, value_name = "KEY=VALUE", value_parser = parse_label)]
    pub(crate) ipam_opt: Vec<(String, String)>,
    /// Driver option, such as com.docker.network.driver.mtu=1400
    #[arg(short, long = "opt", value_name = "KEY=VALUE", value_parser = parse_label)]
    pub(crate) opt: Vec<(String, String)>,
    /// Set a label on the network
    #[arg(long, value_name = "KEY=VALUE", value_parser = parse_label)]
    pub(crate) label: Vec<(String, String)>,
    /// Network name
    #[arg(value_name = "NETWORK")]
    pub(crate) name: String,
}

#[derive(clap::Args, Debug)]
pub(crate) struct Ls {
    #[command(flatten)]
    pub(crate) filters: Filters,
    #[command(flatten)]
    pub(crate) format: ListFormat,
    /// Do not truncate the output
    #[arg(long)]
    pub(crate) no_trunc: bool,
}

#[derive(clap::Args, Debug)]
pub(crate) struct Inspect {
    /// Output format: `json` or a Go template
    #[arg(short, long, value_name = "TEMPLATE")]
    pub(crate) format: Option<String>,
    /// Include peers, services and tasks
    #[arg(short, long)]
    pub(crate) verbose: bool,
    /// Network names or IDs
    #[arg(value_name = "NETWORK", required = true)]
    pub(crate) networks: Vec<String>,
}

#[derive(clap::Args, Debug, Default)]
pub(crate) struct Check {
    /// Output format: `table`, `json`, a Go template, or `table TEMPLATE`
    #[arg(long, value_name = "TEMPLATE")]
    pub(crate) format: Option<String>,
    /// Only print problems
    #[arg(short, long)]
    pub(crate) quiet: bool,
    /// Cluster networks to check [default: all]
    #[arg(value_name = "NETWORK")]
    pub(crate) networks: Vec<String>,
}

#[derive(clap::Args, Debug)]
pub(crate) struct Rm {
    #[command(flatten)]
    pub(crate) dry_run: super::preview::DryRun,
    /// Ignore networks that do not exist
    #[arg(short, long)]
    pub(crate) force: bool,
    /// Network names or IDs
    #[arg(value_name = "NETWORK", required = true)]
    pub(crate) networks: Vec<String>,
}

#[derive(clap::Args, Debug)]
pub(crate) struct Prune {
    #[command(flatten)]
    pub(crate) pruning: Pruning,
}

#[derive(clap::Args, Debug)]
pub(crate) struct Connect {
    #[command(flatten)]
    pub(crate) endpoint: Endpoint,
    /// Network name or ID
    #[arg(value_name = "NETWORK")]
    pub(crate) network: String,
    /// Container name or ID
    #[arg(value_name = "CONTAINER")]
    pub(crate) container: String,
}

#[derive(clap::Args, Debug)]
pub(crate) struct Disconnect {
    /// Ignore a container or connection that does not exist
    #[arg(short, long)]
    pub(crate) force: bool,
    /// Network name or ID
    #[arg(value_name = "NETWORK")]
    pub(crate) network: String,
    /// Container name or ID
    #[arg(value_name = "CONTAINER")]
    pub(crate) container: String,
}

pub(super) async fn run(daemon: &mut Daemon, command: Command) -> Result<(), CliError> {
    match command {
        Command::Create(args) => create(daemon, &args).await,
        Command::Ls(args) => ls(daemon, &args).await,
        Command::Inspect(args) => inspect(daemon, &args).await,
        Command::Check(args) => super::network_check::run(daemon, &args).await,
        Command::Rm(args) => rm(daemon, &args).await,
        Command::Prune(args) => prune(daemon, &args).await,
        Command::Connect(args) => connect(daemon, &args).await,
        Command::Disconnect(args) => disconnect(daemon, &args).await,
    }
}

async fn create(daemon: &mut Daemon, args: &Create) -> Result<(), CliError> {
    let (spec, side) = spec::from_args(args)?;
    let scope = match side {
        NetworkScope::Cluster => "swarm",
        NetworkScope::Node => "local",
    };
    let mut request = NetworkRequest {
        scope: scope.into(),
        enable_ipv4: args.ipv4,
        enable_ipv6: args.ipv6,
        ..NetworkRequest::from(&spec)
    };
    if let Some(ipam) = request.ipam.as_mut().filter(|_| !args.ipam_opt.is_empty()) {
        ipam.options = Some(args.ipam_opt.iter().cloned().collect());
    }
    let created: CreatedNetwork = daemon.post("/networks/create", &request).await?;
    if !created.warning.is_empty() {
        eprintln!("WARNING: {}", created.warning);
    }
    print_line(created.id)
}

#[derive(Default, serde::Deserialize)]
#[serde(rename_all = "PascalCase", default)]
struct CreatedNetwork {
    id: String,
    warning: String,
}

/// Owner of a network: the cluster or a node.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum NetworkScope {
    Cluster,
    Node,
}

async fn ls(daemon: &mut Daemon, args: &Ls) -> Result<(), CliError> {
    let networks: Vec<Network> =
        daemon.list("/networks", &list_filters(&args.filters.filters)?).await?;
    let rows: Vec<Row> = networks.iter().map(|network| row(network, args.no_trunc)).collect();
    NETWORKS.print(&args.format, &rows)
}

const NETWORKS: ListLayout = ListLayout {
    table: "{{.ID}}\t{{.Name}}\t{{.Driver}}\t{{.Scope}}",
    headers: &[
        ("ID", "NETWORK ID"),
        ("Name", "NAME"),
        ("Driver", "DRIVER"),
        ("Scope", "SCOPE"),
        ("Labels", "LABELS"),
    ],
    id: "ID",
};

fn row(network: &Network, full: bool) -> Row {
    let id = if full { network.id.clone() } else { human::short_id(&network.id) };
    row_of(json!({
        "ID": id, "Name": network.name, "Driver": network.driver, "Scope": network.scope,
        "Labels": human::labels(&network.labels),
    }))
}

fn list_filters(filters: &[(String, String)]) -> Result<ListFilters, CliError> {
    let mut wanted = ListFilters::default();
    for (key, value) in filters {
        match key.as_str() {
            "id" | "name" | "driver" | "scope" | "type" | "label" | "dangling" => {
                wanted.add(key, value);
            }
            other => {
                let known = "dangling, driver, id, label, name, scope, type";
                return Err(unknown_filter(other, known));
            }
        }
    }
    Ok(wanted)
}

async fn inspect(daemon: &mut Daemon, args: &Inspect) -> Result<(), CliError> {
    let path = |name: &str| format!("/networks/{name}?verbose={}", args.verbose);
    let (found, failures) = batch::fetch_all(daemon, &args.networks, &path).await;
    print_inspected(&InspectFormat { format: args.format.clone(), pretty: false }, &found)?;
    failures.finish()
}

async fn rm(daemon: &mut Daemon, args: &Rm) -> Result<(), CliError> {
    if args.dry_run.is_set {
        let path = |name: &str| format!("/networks/{name}");
        return super::preview::delete_all(daemon, &args.networks, &path).await;
    }

    let mut failures = Failures::default();
    for name in &args.networks {
        let result = match remove(daemon, name).await {
            Ok(removed) => Ok(removed),
            Err(error) if args.force && error.code == Some(ErrorCode::NotFound) => Ok(false),
            Err(error) => Err(error),
        };
        if failures.collect(result) == Some(true) {
            print_line(name)?;
        }
    }
    failures.finish()
}

/// Returns `false` if the user declined.
async fn remove(daemon: &mut Daemon, name: &str) -> Result<bool, CliError> {
    // Inspecting `bridge` would set it up, only for the daemon to refuse its removal.
    if types::NetworkId::from_predefined_name(name).is_some() {
        return daemon.delete::<()>(&format!("/networks/{name}")).await.map(|()| true);
    }

    let network: Network = daemon.get(&format!("/networks/{}", percent_encode(name))).await?;
    if network.ingress && !prompt(INGRESS_WARNING, &mut io::stdin().lock())? {
        return Ok(false);
    }
    daemon.delete::<()>(&format!("/networks/{}", network.id)).await?;
    Ok(true)
}

async fn connect(daemon: &mut Daemon, args: &Connect) -> Result<(), CliError> {
    let request = json!({ "Container": args.container, "EndpointConfig": args.endpoint.config() });
    daemon.post(&format!("/networks/{}/connect", percent_encode(&args.network)), &request).await
}

async fn disconnect(daemon: &mut Daemon, args: &Disconnect) -> Result<(), CliError> {
    let request = object::Disconnect { container: args.container.clone(), force: args.force };
    daemon.post(&format!("/networks/{}/disconnect", percent_encode(&args.network)), &request).await
}

#[derive(Default, Deserialize)]
#[serde(rename_all = "PascalCase", default)]
struct PruneReport {
    networks_deleted: Vec<String>,
}

async fn prune(daemon: &mut Daemon, args: &Prune) -> Result<(), CliError> {
    let mut wanted = ListFilters::default();
    for (key, value) in args.pruning.filters() {
        match key.as_str() {
            "label" | "label!" => wanted.add(key, value),
            other => return Err(unknown_filter(other, "label, label!")),
        }
    }
    let warning = "WARNING! This will remove all networks that no service or container uses.";
    if !args.pruning.is_forced() && !confirm(warning)? {
        return Ok(());
    }
    remove_unused(daemon, &wanted).await
}

pub(super) async fn remove_unused(
    daemon: &mut Daemon,
    wanted: &ListFilters,
) -> Result<(), CliError> {
    let names = daemon
        .post::<PruneReport>(&wanted.append_to("/networks/prune"), &())
        .await?
        .networks_deleted;
    if !names.is_empty() {
        print_line("Deleted Networks:")?;
    }
    names.iter().try_for_each(print_line)
}

/// As Docker's.
const INGRESS_WARNING: &str = "WARNING! Before removing the routing-mesh network, make sure all \
    the nodes in your swarm run the same version. Otherwise, removal may not be effective and \
    functionality of newly created ingress networks will be impaired.";
