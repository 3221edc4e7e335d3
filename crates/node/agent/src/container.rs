//! Builds a task's container configuration: its name, labels, environment and limits, as Docker
//! users expect them.

use std::sync::Arc;

use base::Millis;
use interfaces::network::{ContainerNetwork, DrainLimits, HostPort, NetworkSandbox};
use interfaces::runtime::ContainerConfig;
use template::TemplateContext;
use types::{
    Attachment, ContainerSpec, Fault, Labels, NetworkId, NodeId, Platform, ResourceClaims,
    ServiceId, Slot, TaskId, TaskNetwork, TaskSpec,
};
use wire::v1;

/// Number of ID characters in a default host name, as in Docker.
const HOSTNAME_CHARS: usize = 12;

/// IDs and names of a task, its service and its node.
#[derive(Clone, Debug)]
pub(crate) struct TaskIdentity {
    pub id: TaskId,
    pub service: ServiceId,
    pub service_name: String,
    pub slot: Slot,
    pub revision: u64,
    pub node: NodeId,
    pub node_name: String,
    /// Host name from the kernel. The managers may know the node by another name.
    pub host_name: String,
}

/// Returns the values for the placeholders in a task's templates.
pub(crate) fn scope(
    task: &TaskIdentity,
    service_labels: Labels,
    platform: &Platform,
) -> TemplateContext {
    let id = task.id.to_string();
    TemplateContext {
        service_id: task.service.to_string(),
        service_name: task.service_name.clone(),
        service_labels,
        node_id: task.node.to_string(),
        node_hostname: task.node_name.clone(),
        architecture: platform.architecture.clone(),
        os: platform.os.clone(),
        task_name: format!("{}.{id}", task.name()),
        task_id: id,
        // As in Docker, a task without a slot number uses its node's name instead.
        slot: match task.slot {
            Slot::Replica(number) => number.to_string(),
            Slot::Node => task.node.to_string(),
        },
    }
}

impl TaskIdentity {
    /// Returns `web.1`, or `web.<node>` for a global service.
    pub(crate) fn name(&self) -> String {
        match self.slot {
            Slot::Replica(number) => format!("{}.{number}", self.service_name),
            Slot::Node => format!("{}.{}", self.service_name, self.node),
        }
    }
}

/// Network configuration of a task's container, and how connections to it are drained.
#[derive(Clone, Debug, Default)]
pub(crate) struct TaskNetworking {
    pub container: ContainerNetwork,
    /// `None` if no traffic is routed to the task, so it can be stopped at once.
    pub drain: Option<DrainLimits>,
    /// Host ports that forward to the task, if known.
    pub ports: Option<Arc<Vec<HostPort>>>,
}

impl TaskNetworking {
    /// # Errors
    /// When the assignment is not one that this version understands.
    pub(crate) fn new(
        task: &TaskIdentity,
        spec: &TaskSpec,
        assigned: Option<&v1::AssignedNetwork>,
    ) -> Result<Self, Fault> {
        let with_options = spec.networks.iter().filter(|it| !it.driver_options.is_empty());
        let options =
            with_options.filter_map(|it| Some((it.network()?, it.driver_options.clone())));
        let mut container = ContainerNetwork {
            id: task.id.to_string(),
            names: names(task, spec),
            hostname: hostname(task, spec, &[]),
            driver_options: options.collect(),
            hosts: spec.container.hosts.clone(),
            dns: spec.container.dns.clone().unwrap_or_default(),
            ..ContainerNetwork::default()
        };
        let Some(assigned) = assigned else { return Ok(Self::of(container, None)) };
        let given = assigned.network.clone().unwrap_or_default();
        let given: TaskNetwork = given.try_into()?;
        container.connected = given.connected.iter().map(|item| item.attachment).collect();
        container.attachments = given.attachments;
        container.mesh = given.mesh;
        container.hostname = hostname(task, spec, &container.attachments);
        let ports = assigned.host_ports.iter().cloned().map(TryInto::try_into);
        container.host_ports = ports.collect::<Result<_, Fault>>()?;
        container.access = wire::port_access(assigned.access.clone())?;
        let min = Millis(assigned.drain_min_ms);
        let max = Millis(assigned.drain_max_ms);
        let mut mounts = spec.container.mounts.iter();
        let holds_volume = mounts.any(|it| it.is_named_volume()) || spec.container.has_csi_mounts();
        let drain =
            (max > Millis::ZERO).then_some(DrainLimits { min: min.min(max), max, holds_volume });
        Ok(Self::of(container, drain))
    }

    fn of(container: ContainerNetwork, drain: Option<DrainLimits>) -> Self {
        Self { container, drain, ports: None }
    }

    /// Records the ports that were allocated.
    pub(crate) fn learn_ports(&mut self, attached: &[HostPort]) {
        self.ports = (!attached.is_empty()).then(|| Arc::new(attached.to_vec()));
    }

    /// Returns `true` if the task joins networks that the managers have to describe first.
    pub(crate) fn needs_network_map(&self) -> bool {
        let cluster = |attachment: &Attachment| !attachment.network.is_predefined();
        let mut all = self.container.attachments.iter().chain(&self.container.connected);
        self.container.mesh.is_some() || all.any(cluster)
    }
}

/// Reads from an assignment the attachments that were added to a running task. Returns `None` if
/// they are invalid.
pub(crate) fn connected(assigned: Option<&v1::AssignedNetwork>) -> Option<Vec<Attachment>> {
    let given = assigned.and_then(|assigned| assigned.network.clone()).unwrap_or_default();
    let given: TaskNetwork = given.try_into().ok()?;
    Some(given.connected.into_iter().map(|item| item.attachment).collect())
}

/// Returns the task's DNS names on local networks, with the container name first as in Docker.
fn names(task: &TaskIdentity, spec: &TaskSpec) -> Vec<String> {
    let id = task.id.to_string();
    let name = task.name();
    let short = id[..HOSTNAME_CHARS].to_owned();
    let container = types::short_container_id(task.id);

    let mut names = vec![format!("{name}.{id}"), name, container, short];
    if types::is_valid_endpoint_name(&spec.container.hostname) {
        names.push(spec.container.hostname.clone());
    }
    names
}

/// Returns the container's host name, as Docker does (`newContainer` in moby's
/// `daemon/container.go`). The service's setting wins. Otherwise it is the host's name on the host
/// network, where programs identify the host by it, and a prefix of the task ID elsewhere.
fn hostname(task: &TaskIdentity, spec: &TaskSpec, attachments: &[Attachment]) -> String {
    let is_on_host = attachments.iter().any(|item| item.network == NetworkId::HOST);
    match spec.container.hostname.as_str() {
        "" if is_on_host => task.host_name.clone(),
        "" => task.id.to_string()[..HOSTNAME_CHARS].to_owned(),
        wanted => wanted.to_owned(),
    }
}

/// Builds the container configuration for a task.
pub(crate) fn container_config(
    task: &TaskIdentity,
    spec: &TaskSpec,
    hostname: &str,
    claims: &ResourceClaims,
    network: NetworkSandbox,
) -> ContainerConfig {
    let container = &spec.container;
    let id = task.id.to_string();
    let name = format!("{}.{id}", task.name());
    let mut labels = container.labels.clone();
    for (key, value) in [
        ("com.docker.swarm.task", String::new()),
        ("com.docker.swarm.task.id", id.clone()),
        ("com.docker.swarm.task.name", name.clone()),
        ("com.docker.swarm.node.id", task.node.to_string()),
        ("com.docker.swarm.service.id", task.service.to_string()),
        ("com.docker.swarm.service.name", task.service_name.clone()),
    ] {
        labels.insert(key.to_owned(), value);
    }
    let mut env =
        vec![format!("SHOAL_TASK_NAME={}", task.name()), format!("SHOAL_NODE={}", task.node_name)];
    env.extend(resources(spec, claims));
    let (log_file_bytes, log_files) = spec.log_driver.clone().unwrap_or_default().rotation();
    ContainerConfig {
        id,
        name,
        spec: ContainerSpec { hostname: hostname.to_owned(), ..container.clone() },
        resources: spec.resources.clone(),
        labels,
        env,
        netns: network.netns,
        hosts: network.hosts,
        resolv_conf: network.resolv_conf,
        log_file_bytes,
        log_files,
        log_driver: spec.log_driver.clone(),
        runs_once: spec.restart.condition == types::RestartCondition::None,
        revision: task.revision,
        data_targets: Vec::new(),
    }
}

/// Formats the task's generic resources as Docker's environment variables, by name or by count.
fn resources(spec: &TaskSpec, claims: &ResourceClaims) -> impl Iterator<Item = String> {
    spec.resources.reservations.generic.iter().map(|(kind, count)| {
        let value = claims.get(kind).map_or_else(|| count.to_string(), |names| names.join(","));
        format!("DOCKER_RESOURCE_{}={value}", kind.to_uppercase())
    })
}

#[cfg(test)]
mod tests {
    use base::Id;

    use super::*;

    #[test]
    fn a_container_on_the_host_network_has_the_host_name() {
        let task = TaskIdentity {
            id: TaskId(Id::from_u128(7).unwrap()),
            service: ServiceId(Id::from_u128(8).unwrap()),
            service_name: "exporter".into(),
            slot: Slot::Node,
            revision: 1,
            node: NodeId(Id::from_u128(9).unwrap()),
            node_name: "as-managers-say".into(),
            host_name: "h1".into(),
        };
        let on = |network| {
            let attachments = vec![Attachment::without_addresses(network)];
            let network = TaskNetwork { attachments, ..TaskNetwork::default() };
            v1::AssignedNetwork {
                network: Some((&network).into()),
                ..v1::AssignedNetwork::default()
            }
        };
        let mut spec = TaskSpec::default();
        let name = |spec: &TaskSpec, assigned: Option<&v1::AssignedNetwork>| {
            TaskNetworking::new(&task, spec, assigned).unwrap().container.hostname
        };
        let short = task.id.to_string()[..HOSTNAME_CHARS].to_owned();
        assert_eq!(name(&spec, Some(&on(NetworkId::HOST))), "h1");
        assert_eq!(name(&spec, Some(&on(NetworkId::BRIDGE))), short);
        assert_eq!(name(&spec, None), short);
        spec.container.hostname = "own".into();
        assert_eq!(name(&spec, Some(&on(NetworkId::HOST))), "own");
        assert_eq!(names(&task, &spec).last().unwrap(), "own");
    }
}
