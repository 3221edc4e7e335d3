//! Assembles the parts of a node, and starts and stops them in the right order.
//!
//! [`Node`] has no behaviour of its own. The API reaches each part through a field, and the parts
//! get only the handles they use, so none of them depends on this crate.

mod background;
mod csi_volumes;
mod load;
mod machine;
mod plugins;
mod usage;

use std::net::SocketAddr;
use std::path::PathBuf;
use std::sync::Arc;

use anyhow::{Context as _, Result};
use builder::BuildHost;
use csi::CsiMounts;
use events::{EventLog, JoinedNetwork};
use image_sharing::ImageSharing;
use interfaces::{Clock as _, SharedIds};
use managed_plugins::ManagedPlugins;
use membership::{MemberParts, Membership, MembershipOptions, StatusWatch};
use node_network::{NetworkAttacher, NodeNetwork};
use node_volumes::VolumeService;
use peers::Peers;
use runtime::ContainerRuntime;
use standalone::Supervisor;
use tokio::sync::watch;

pub use crate::background::NodeTasks;
pub use crate::machine::HostInfo;
pub use crate::usage::{UsageSampler, working_set};

/// The daemon's settings for this node.
#[derive(Clone, Debug)]
pub struct NodeOptions {
    /// The ID of the daemon's data directory.
    pub id: String,
    pub data_dir: PathBuf,
    pub hostname: String,
    pub labels: types::Labels,
    /// Generic resources, such as GPUs.
    pub resources: types::GenericResources,
    pub raft_timing: store::RaftTiming,
    pub disk: DiskThresholds,
    /// The host checks whose findings are not reported to the managers.
    pub accepted_findings: Vec<doctor::Check>,
    /// The address of the Prometheus endpoint.
    pub metrics_addr: Option<SocketAddr>,
    /// The program that publishes DNS challenges for certificates.
    pub acme_dns_hook: Option<PathBuf>,
    /// The program that routes a floating IP to a node in a cloud.
    pub floating_ip_hook: Option<PathBuf>,
    /// The commit that this binary was built from.
    pub commit: &'static str,
}

/// How full the data directory's disk may get, in percent. 100 turns a threshold off.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct DiskThresholds {
    /// Above this, the node removes unused images that it fetched for tasks.
    pub image_gc: u8,
    /// Above this, the node reports a problem.
    pub warning: u8,
}

impl Default for DiskThresholds {
    fn default() -> Self {
        Self { image_gc: 85, warning: 90 }
    }
}

/// All parts of a running node.
pub struct Node {
    pub options: NodeOptions,
    pub machine: HostInfo,
    pub ids: SharedIds,
    pub events: EventLog,
    pub runtime: ContainerRuntime,
    /// The standalone containers.
    pub containers: Supervisor,
    pub plugins: ManagedPlugins,
    pub image_sharing: Arc<ImageSharing>,
    pub network: NodeNetwork,
    pub attacher: Arc<NetworkAttacher>,
    pub volumes: Arc<VolumeService>,
    pub csi: CsiMounts,
    pub status: Arc<StatusWatch>,
    pub membership: Arc<Membership>,
    pub usage: Arc<UsageSampler>,
}

fn joined_networks(network: &NodeNetwork, container: &str) -> Vec<JoinedNetwork> {
    let endpoints = network.inspect(container).into_iter().flat_map(|info| info.endpoints);
    let joined = endpoints.map(|endpoint| JoinedNetwork {
        id: endpoint.network.for_clients(),
        driver: network.driver_of(endpoint.network),
        name: endpoint.network_name,
    });
    joined.collect()
}

impl Node {
    /// Takes over the standalone containers of an earlier daemon, and starts the background tasks.
    /// The caller resumes the membership once the API can respond to the managers.
    ///
    /// # Errors
    /// Fails if the stored containers cannot be listed.
    pub async fn start(
        options: NodeOptions,
        ids: SharedIds,
        runtime: ContainerRuntime,
        network: NodeNetwork,
    ) -> Result<(Arc<Self>, NodeTasks)> {
        let machine = HostInfo::read();
        let status = Arc::new(StatusWatch::default());
        runtime.set_remote_holders(status.clone());
        let peers = Arc::new(Peers::new(status.clone()).with_tunnel(Arc::new(network.clone())));
        let attacher = Arc::new(NetworkAttacher::new(network.clone(), status.clone(), ids.clone()));
        let volumes = Arc::new(VolumeService::new(runtime.clone(), Arc::clone(&peers)));
        let csi = csi_volumes::open(&runtime);
        let image_sharing = Arc::new(ImageSharing::open(
            &options.data_dir,
            machine.platform(),
            runtime.clone(),
            status.clone(),
            Arc::clone(&peers),
        ));
        let conditions = watch::Sender::new(Vec::new());
        // Containers that restart with the daemon need the network's loops already.
        let mut tasks = NodeTasks::start_network(network.clone(), conditions.clone());
        let parts = MemberParts {
            runtime: runtime.clone(),
            networks: Arc::clone(&attacher),
            image_sharing: Arc::clone(&image_sharing),
            volumes: Arc::clone(&volumes),
            csi: Arc::new(csi.clone()),
            peers,
            ids: ids.clone(),
            conditions,
        };
        let mut description = machine.description(&options, &runtime, Vec::new(), Vec::new());
        description.csi = csi.reports().borrow().clone();
        let membership =
            Membership::new(options.membership(), parts, Arc::clone(&status), description);
        let events = EventLog::default();
        let observed = network.clone();
        events.subscribe_to(&runtime, move |container| joined_networks(&observed, container));
        // Containers that restart with the daemon may need them.
        let plugins =
            ManagedPlugins::open(runtime.clone(), network.clone(), csi.clone(), events.clone())
                .await
                .context("plugins")?;
        let containers =
            Supervisor::open(runtime.clone(), Arc::clone(&attacher), events.clone(), ids.clone())
                .await
                .context("standalone containers")?;
        let node = Arc::new(Self {
            usage: Arc::new(UsageSampler::open(runtime.clone(), options.data_dir.clone())),
            membership: Arc::new(membership),
            options,
            machine,
            ids,
            events,
            runtime,
            containers,
            plugins,
            image_sharing,
            network,
            attacher,
            volumes,
            csi,
            status,
        });
        tasks.start_reporting(&node);
        Ok((node, tasks))
    }

    #[must_use]
    pub fn now(&self) -> base::Timestamp {
        clock::SystemClock.now()
    }

    /// Returns the handles that the builder needs.
    #[must_use]
    pub fn build_host(&self) -> BuildHost {
        BuildHost {
            runtime: self.runtime.clone(),
            networks: Arc::clone(&self.attacher),
            image_sharing: Arc::clone(&self.image_sharing),
            events: self.events.clone(),
            ids: self.ids.clone(),
            architecture: self.machine.architecture.clone(),
            cpus: self.machine.cpus,
        }
    }
}

impl NodeOptions {
    fn membership(&self) -> MembershipOptions {
        MembershipOptions {
            data_dir: self.data_dir.clone(),
            hostname: self.hostname.clone(),
            raft_timing: self.raft_timing,
            disk_warning_percent: self.disk.warning,
        }
    }
}
