//! The interface through which the agent sets up container networking on its node.
//!
//! Every call is idempotent, so an agent that has restarted can simply repeat it. Until the first
//! full update, nothing that an earlier daemon set up is removed.

use std::collections::BTreeMap;
use std::future::Future;
use std::net::IpAddr;
use std::path::PathBuf;

use base::Millis;
use tokio::sync::watch;
pub use types::HostPort;
use types::delivery::{LoadReport, ServiceUse};
use types::floating_ip::{FloatingOrder, FloatingReport};
use types::port_access::PortAccess;
use types::{Attachment, BadPath, DnsConfig, NetworkCheck, NetworkId, NetworkMapUpdate};

use crate::runtime::RuntimeError;

/// Managers keep this much of the text of a condition that a node reports.
pub const CONDITION_BYTES_MAX: usize = 256;

/// Network settings that one container needs.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct ContainerNetwork {
    /// The container's id: letters, digits, `-` and `_`, at most 64. Unique on the node.
    pub id: String,
    /// By which others on the node's own networks find it; the first one is its name.
    pub names: Vec<String>,
    pub hostname: String,
    /// One interface each, eth0, eth1… in this order. `NetworkId::HOST` and `NetworkId::NONE` can't
    /// be combined with others. On local networks, missing addresses are allocated.
    pub attachments: Vec<Attachment>,
    /// The service's driver options on each network.
    pub driver_options: BTreeMap<NetworkId, BTreeMap<String, String>>,
    /// Cluster networks that it was connected to later. Connections to local networks are not
    /// affected by this list.
    pub connected: Vec<Attachment>,
    /// Its address on the ingress network, when one of its ports is published by the mesh.
    pub mesh: Option<Attachment>,
    /// Ports of this node that lead to this container.
    pub host_ports: Vec<HostPort>,
    /// Who may connect to those ports.
    pub access: PortAccess,
    /// Lines for `/etc/hosts`, as Docker's users write them: `name:address`; the address may be
    /// `host-gateway`.
    pub hosts: Vec<String>,
    pub dns: DnsConfig,
}

/// The result of attaching a container to its networks.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct NetworkSandbox {
    /// The network namespace to join.
    pub netns: PathBuf,
    /// Lines for `/etc/hosts` after those of the loopback.
    pub hosts: Vec<(IpAddr, String)>,
    /// The container's `/etc/resolv.conf`; `None`: the host's.
    pub resolv_conf: Option<String>,
    /// As asked for, the chosen ones filled in.
    pub host_ports: Vec<HostPort>,
}

/// How long a container may keep its open connections after it has left the load balancers.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct DrainLimits {
    /// Wait at least this long, because clients may have cached DNS records that point to it.
    pub min: Millis,
    pub max: Millis,
    /// The container mounts a named volume, which its replacement may be waiting for.
    pub holds_volume: bool,
}

/// Channels between an agent and the network of its node.
#[derive(Clone, Debug)]
pub struct PathLinks {
    /// Faulty paths to peers, which are reported to the managers.
    pub bad: watch::Receiver<Vec<BadPath>>,
    /// The requests that fail in the HTTP proxy, which are reported too.
    pub failed_requests: watch::Receiver<Vec<types::web::FailedRequests>>,
    /// The services that containers have lately looked up. Their changes are sent here first.
    pub used_services: watch::Receiver<Vec<types::ServiceId>>,
    /// `true` while a manager is reachable.
    pub contact: watch::Sender<bool>,
    pub floating: FloatingLinks,
    pub load: LoadLinks,
}

/// Carries the node's measurements for canaries, autoscaling and sleep to the agent.
#[derive(Clone, Debug)]
pub struct LoadLinks {
    pub reports: watch::Receiver<LoadReport>,
    pub uses: watch::Receiver<ServiceUse>,
}

impl Default for LoadLinks {
    /// Returns channels that lead nowhere.
    fn default() -> Self {
        Self {
            reports: watch::channel(LoadReport::default()).1,
            uses: watch::channel(ServiceUse::new()).1,
        }
    }
}

/// Carries the managers' orders for floating IPs to the network, and its reports back.
#[derive(Clone, Debug)]
pub struct FloatingLinks {
    /// `None` until a manager has been reached. The node keeps what it holds until then.
    pub orders: watch::Sender<Option<Vec<FloatingOrder>>>,
    pub reports: watch::Receiver<Vec<FloatingReport>>,
}

impl Default for FloatingLinks {
    /// Returns channels that lead nowhere.
    fn default() -> Self {
        Self { orders: watch::Sender::new(None), reports: watch::channel(Vec::new()).1 }
    }
}

/// Container networking on one node. Calls may run concurrently, even for the same container, and
/// each returns within a minute.
pub trait NodeNetworking: Send + Sync + 'static {
    /// Applies a network map update from the managers, and returns once the data path and DNS
    /// reflect it. Updates must not overlap.
    fn update(
        &self,
        update: NetworkMapUpdate,
    ) -> impl Future<Output = Result<(), RuntimeError>> + Send;

    /// Creates or repairs the container's network namespace and interfaces. Does nothing if they
    /// are already in place.
    fn attach(
        &self,
        wanted: &ContainerNetwork,
    ) -> impl Future<Output = Result<NetworkSandbox, RuntimeError>> + Send;

    /// Changes who may connect to the host ports of a container, if it is attached.
    fn set_port_access(
        &self,
        id: &str,
        access: PortAccess,
    ) -> impl Future<Output = Result<(), RuntimeError>> + Send;

    /// Waits until the container has no open connections, or the limit is reached.
    fn drain(&self, id: &str, limit: DrainLimits) -> impl Future<Output = ()> + Send;

    /// Waits briefly until the peers of an exited container know that its TCP connections have
    /// ended. Returns `false` if some may not.
    fn wait_until_closed(&self, id: &str) -> impl Future<Output = bool> + Send;

    /// Removes the namespace and everything that routes to it. A missing namespace is not an error.
    fn detach(&self, id: &str) -> impl Future<Output = Result<(), RuntimeError>> + Send;

    /// Returns the cluster networks that the container was connected to later, as recorded on this
    /// node.
    fn connections(&self, id: &str) -> impl Future<Output = Vec<NetworkId>> + Send;

    /// Checks one network's setup on this node, and probes the paths to its peers. Takes several
    /// seconds.
    fn diagnose(
        &self,
        network: NetworkId,
    ) -> impl Future<Output = Result<NetworkCheck, RuntimeError>> + Send;

    /// Lists the containers that have a namespace on this node.
    fn list_attached(&self) -> impl Future<Output = Result<Vec<String>, RuntimeError>> + Send;
}
