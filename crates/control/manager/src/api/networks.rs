//! Creates, removes and prunes cluster networks, and lists the nodes on them.
//!
//! A subnet that collides with a host route is rejected, naming the route and the node.

use std::net::IpAddr;
use std::sync::Arc;
use std::time::Duration;

use base::Millis;
use interfaces::Clock;
use ipnet::IpNet;
use state::{Change, Snapshot, StateEvent};
use types::{
    Attachment, ErrorCode, Fault, Network, NetworkId, NetworkSpec, Node, NodeEncryption, NodeId,
    PluginKind, PluginRef, PruneFilter, Task, TaskState, nets_overlap,
};

use super::{ClusterApi, ClusterRequest};

/// A node may have yet to report a plugin that was just installed.
const PLUGIN_REPORT_WAIT: Duration = Duration::from_secs(5);

/// Node on a network, with the faults of its paths there.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct NetworkPeer {
    pub node: NodeId,
    pub name: String,
    /// Its data path address, or the address that the managers see until it has reported one.
    pub address: String,
    pub tasks: u32,
    pub problems: Vec<String>,
    /// Only on encrypted networks.
    pub encryption: Option<NodeEncryption>,
}

impl ClusterRequest {
    /// Returns the new network's ID.
    pub async fn create_network(&self, spec: NetworkSpec) -> Result<NetworkId, Fault> {
        self.await_driver(&spec).await?;
        let is_by_size = spec.ipam.iter().any(|pool| pool.size_request().is_some());
        let retries = if is_by_size { SUBNET_RETRIES_MAX } else { 0 };

        // A concurrent request may take the subnet that was chosen for this one.
        for _ in 0..retries {
            match self.try_create_network(spec.clone()).await {
                Err(fault) if fault.code == ErrorCode::Conflict && fault.field == "--subnet" => {}
                result => return result,
            }
        }
        self.try_create_network(spec).await
    }

    /// A network with a misspelled driver would take its name, and never get a task.
    async fn await_driver(&self, spec: &NetworkSpec) -> Result<(), Fault> {
        let Some(name) = spec.plugins.driver_plugin() else { return Ok(()) };
        let plugin = PluginRef { kind: PluginKind::Network, name: name.to_owned() };
        let is_installed =
            |view: &Snapshot| view.nodes().any(|node| plugin.is_among(&node.description.plugins));

        let mut changes = self.api.watch();
        let reported = async {
            while !is_installed(&self.api.snapshot()) {
                changes.wait_for(|event| matches!(event, StateEvent::Node(_))).await;
            }
        };
        tokio::time::timeout(PLUGIN_REPORT_WAIT, reported).await.map_err(|_| {
            Fault::invalid("--driver", format!("no node has a network plugin named {name}"))
                .hint("use overlay, bridge, macvlan or ipvlan, or install the plugin first")
        })
    }

    async fn try_create_network(&self, mut spec: NetworkSpec) -> Result<NetworkId, Fault> {
        allocator::resolve_size_requests(&self.latest(), &mut spec)?;
        types::validate_network_spec(&spec)?;
        types::validate_labels("--ipam-opt", &spec.plugins.ipam_options)?;

        check_routes(&self.view, &spec)?;
        // A repeated request must still learn that the name is taken.
        if self.view.network_by_name(&spec.name).is_none() {
            allocator::check_new_network(&self.view, &spec)?;
        }
        let id = self.api.new_id();
        let change = Change::CreateNetwork { id: NetworkId(id), spec: Arc::new(spec) };
        self.write(vec![change]).await.map(|()| NetworkId(id))
    }

    pub async fn remove_network(&self, id: NetworkId) -> Result<(), Fault> {
        let is_free = self.view.services_on_network(id).next().is_none();
        if let Some((stack, network)) =
            self.view.deploy_needing_network(id).filter(|_| is_free).zip(self.view.network(id))
        {
            let user = access::FileUser::Deploy(stack);
            let message = format!("network {} is in use by {user}", network.spec.name);
            let hint = user.way_to_release().unwrap_or_default();
            return Err(Fault::new(ErrorCode::FailedPrecondition, message).hint(hint));
        }

        let clock = &self.api.clock;
        let mut deadline = Millis::ZERO;
        let mut fewest = usize::MAX;
        loop {
            match self.write(vec![Change::RemoveNetwork(id)]).await {
                Err(fault) if fault.code == ErrorCode::Conflict => {
                    let Some(left) = leaving_tasks(&self.latest(), id) else {
                        return Err(fault);
                    };
                    // No task ever leaves the copy of a dry run.
                    if let Some(state) = &self.dry_state {
                        state.lock().writes.push(vec![Change::RemoveNetwork(id)]);
                        return Ok(());
                    }

                    // A rolling update replaces its tasks one after the other.
                    let now = clock.monotonic();
                    if left < fewest {
                        fewest = left;
                        deadline = Millis(now.0 + STOPPING_WAIT_MAX.0);
                    } else if now >= deadline {
                        return Err(fault);
                    }
                    self.wait_for_a_task_to_leave(id, left).await;
                }
                removed => return removed.map(drop),
            }
        }
    }

    /// Even a rejected removal is written to the log, so this polls the state instead. It returns
    /// after a while anyway, because a task on a node that is lost stops blocking without leaving.
    async fn wait_for_a_task_to_leave(&self, id: NetworkId, left: usize) {
        let clock = &self.api.clock;
        for _ in 0..POLLS_PER_ATTEMPT_MAX {
            clock.sleep_until(Millis(clock.monotonic().0 + STOPPING_POLL_PERIOD.0)).await;
            if left == 0 || leaving_tasks(&self.api.snapshot(), id) != Some(left) {
                return;
            }
        }
    }

    /// Removes unused networks and returns their names. Each is removed separately, so one that
    /// comes into use meanwhile doesn't block the others.
    pub async fn prune_networks(&self, filter: &PruneFilter) -> Result<Vec<String>, Fault> {
        let mut names = Vec::new();
        for network in self.view.networks().filter(|item| is_pruned(&self.view, filter, item)) {
            match self.write(vec![Change::RemoveNetwork(network.id)]).await {
                Ok(_) => names.push(network.spec.name.clone()),
                Err(fault) if matches!(fault.code, ErrorCode::Conflict | ErrorCode::NotFound) => {}
                Err(fault) => return Err(fault),
            }
        }
        Ok(names)
    }
}

impl ClusterApi {
    /// The nodes on a network, with their path problems. Only the leader knows those.
    #[must_use]
    pub fn peers(&self, view: &Snapshot, network: &Network) -> Vec<NetworkPeer> {
        let mut peers = peers(view, network);
        let bad = self.dispatcher.bad_paths();
        for peer in &mut peers {
            if dispatch::is_down(view, peer.node) {
                peer.problems.push("the node is down".to_owned());
            } else if let Some(bad) = bad.get(&peer.node) {
                peer.problems = dispatch::paths_on(view, network, peer.node, bad);
            }
        }
        peers
    }
}

/// Counts the tasks on a network if all of them are about to stop, as after `docker stack rm`,
/// `--network-rm` or `--publish-rm`. Returns `None` if anything else uses it.
fn leaving_tasks(view: &Snapshot, network: NetworkId) -> Option<usize> {
    let is_leaving = |task: &Arc<Task>| {
        task.desired > TaskState::Running
            || view.service(task.service).is_none_or(|service| service.revision != task.revision)
    };
    let is_unwanted = view.services_on_network(network).next().is_none()
        && view.external_endpoints_on_network(network).next().is_none()
        && view.tasks_on_network(network).all(is_leaving);
    is_unwanted.then(|| view.tasks_on_network(network).count())
}

/// One request wins each round, so this many can ask for a subnet by size at once.
const SUBNET_RETRIES_MAX: usize = 64;

/// How long a removal waits for the next such task: the usual stop grace period plus a margin.
const STOPPING_WAIT_MAX: Millis = Millis::from_secs(20);
const STOPPING_POLL_PERIOD: Millis = Millis(50);
const POLLS_PER_ATTEMPT_MAX: usize = 20;

/// Rejects subnets that would capture traffic for a node's own neighbours.
fn check_routes(view: &Snapshot, spec: &NetworkSpec) -> Result<(), Fault> {
    for net in spec.ipam.iter().filter_map(|pool| pool.subnet) {
        if let Some((route, node)) = colliding_route(view, net) {
            let host = node.hostname();
            let message = format!("subnet {net} overlaps with route {route} on node {host}");
            return Err(Fault::invalid("--subnet", message)
                .hint("choose a subnet that no node has a route to"));
        }
    }
    Ok(())
}

fn colliding_route(view: &Snapshot, net: IpNet) -> Option<(IpNet, &Arc<Node>)> {
    view.nodes().find_map(|node| {
        let mut routes = node.description.data_path.routes.iter();
        routes.find(|route| nets_overlap(**route, net)).map(|route| (*route, node))
    })
}

fn is_pruned(view: &Snapshot, filter: &PruneFilter, network: &Network) -> bool {
    !network.spec.ingress
        && !view.is_network_used(network.id)
        && filter.matches(&network.spec.labels, network.meta.created)
}

/// Every node is on the ingress network, since each publishes its ports.
fn peers(view: &Snapshot, network: &Network) -> Vec<NetworkPeer> {
    let peer = |id: NodeId, tasks: u32| {
        let node = view.node(id)?;
        let output = node.description.data_path.encryption.as_ref();
        Some(NetworkPeer {
            node: id,
            name: node.hostname().to_owned(),
            address: data_path_address(node),
            tasks,
            problems: Vec::new(),
            encryption: output.filter(|_| network.spec.is_encrypted()).cloned(),
        })
    };
    if !network.spec.ingress {
        return view
            .nodes_on_network(network.id)
            .filter_map(|(id, tasks)| peer(id, tasks))
            .collect();
    }
    let present: std::collections::BTreeMap<_, _> = view.nodes_on_network(network.id).collect();
    let tasks = |node: &Arc<Node>| present.get(&node.id).copied().unwrap_or(0);
    view.nodes().filter_map(|node| peer(node.id, tasks(node))).collect()
}

/// The node's data path address, or the address that the managers see until it has reported one.
pub fn data_path_address(node: &Node) -> String {
    let address = node.description.data_path.address;
    address.map_or_else(|| node.status.address.clone(), |address| address.to_string())
}

/// Addresses as Docker writes them: with the prefix length of their subnet.
#[must_use]
pub fn with_prefix(network: &Network, item: &Attachment) -> Vec<String> {
    let prefixed = |address: IpAddr| match network.subnet_of(address) {
        Some(subnet) => format!("{address}/{}", subnet.net.prefix_len()),
        None => address.to_string(),
    };
    item.addresses().map(prefixed).collect()
}
