//! The daemon's client for netd.
//!
//! Each call goes to the supervisor task, which owns the connection, and finishes within a bounded
//! time.

use std::collections::BTreeMap;
use std::path::PathBuf;
use std::time::Duration;

use supervision::FailingRepairs;
use tokio::sync::{mpsc, oneshot, watch};
use tokio::time::timeout;
use types::floating_ip::{FloatingOrder, FloatingReport};
use types::{NetworkMapUpdate, PortBinding, PortProtocol, ServiceId};

use crate::counters::Counters;
use crate::part::MapChange;
use crate::supervisor::{Call, CallResult, Command, NetdSupervisor};
use crate::{DnsClient, MapSource, TunnelConfig, TunnelStatus};

/// How to find and start netd.
#[derive(Clone, Debug)]
pub struct NetdOptions {
    /// The run directory. There is one netd per directory.
    pub dir: PathBuf,
    /// The program whose `main` calls [`crate::run_if_netd`].
    pub executable: PathBuf,
    /// Identifies the build. A netd that was started with another one is replaced.
    pub build: String,
    /// How long a replaced netd keeps running, unless [`NetdClient::settled`] is called first.
    pub handover: Duration,
    /// Records failures to restart netd.
    pub repairs: FailingRepairs,
}

impl NetdOptions {
    /// Runs netd from the current executable.
    #[must_use]
    pub fn new(dir: PathBuf, build: String) -> Self {
        let executable = PathBuf::from("/proc/self/exe");
        Self { dir, executable, build, handover: Duration::from_secs(10), repairs: <_>::default() }
    }
}

/// Why netd did not carry out a call.
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
pub enum NetdError {
    /// netd can't be started or reached, and the next call tries again. The reason is in `netd.log`
    /// in the run directory.
    #[error("netd cannot be reached: {0}")]
    Unreachable(String),
    /// It did not respond in time, and is being restarted.
    #[error("netd is not responding")]
    TimedOut,
    /// The container's namespace is gone, or the system is out of sockets.
    #[error("cannot serve DNS to container {id}: {reason}")]
    Container { id: String, reason: String },
    /// [`NetdClient::stop`] was called.
    #[error("netd was stopped")]
    Stopped,
}

/// The port on 127.0.0.11 at which each container's resolver listens, inside its namespace.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct ResolverPorts {
    /// Counts the netd processes that have held the ports. When it changes, all ports are new.
    pub epoch: u64,
    pub by_container: BTreeMap<String, u16>,
}

/// The status that netd reports about itself.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct NetdStatus {
    pub pid: u32,
    /// The index of the last update of the cluster's network map.
    pub index: u64,
    pub counters: Counters,
    pub containers: Vec<(String, u16)>,
}

/// A handle to netd. Clones talk to the same process.
#[derive(Clone, Debug)]
pub struct NetdClient {
    commands: mpsc::Sender<Command>,
    ports: watch::Receiver<ResolverPorts>,
    used_services: watch::Receiver<Vec<ServiceId>>,
}

impl NetdClient {
    /// Connects to the netd of the run directory, or starts one.
    pub async fn connect_or_start(options: NetdOptions) -> Result<Self, NetdError> {
        let (commands, receiver) = mpsc::channel(COMMANDS_MAX);
        let (ports, watched) = watch::channel(ResolverPorts::default());
        let (reports, used_services) = watch::channel(Vec::new());
        NetdSupervisor::start(options, receiver, ports, reports).await?;
        Ok(Self { commands, ports: watched, used_services })
    }

    /// Applies an update of the managers' network map, and returns once DNS reflects it.
    pub async fn update(&self, update: &NetworkMapUpdate) -> Result<(), NetdError> {
        self.update_scope(MapSource::Cluster, update).await
    }

    /// Like [`Self::update`], for the given source. Cluster and local networks never replace each
    /// other's entries.
    pub async fn update_scope(
        &self,
        scope: MapSource,
        update: &NetworkMapUpdate,
    ) -> Result<(), NetdError> {
        let full = update.full;
        let index = update.index;
        let change = MapChange::of(update);
        self.call(Call::Update { scope, full, index, change }).await.map(drop)
    }

    /// Starts or updates a container's resolver, and returns its port on 127.0.0.11. The port stays
    /// the same until the namespace or netd is replaced: see [`NetdClient::ports`].
    pub async fn serve(&self, container: DnsClient) -> Result<u16, NetdError> {
        match self.call(Call::Serve(Box::new(container))).await? {
            CallResult::Port(port) => Ok(port),
            _ => Err(NetdError::TimedOut),
        }
    }

    /// Closes a container's sockets. It is not an error if it has none.
    pub async fn release(&self, id: &str) -> Result<(), NetdError> {
        self.call(Call::Release(id.to_owned())).await.map(drop)
    }

    /// Reserves exactly these ports against the host's other processes, and returns those that are
    /// taken. netd retries those every second, and the next call reports the result.
    pub async fn reserve(&self, bindings: &[PortBinding]) -> Result<Vec<PortBinding>, NetdError> {
        match self.call(Call::Reserve(bindings.iter().copied().collect())).await? {
            CallResult::Missing(missing) => Ok(missing),
            _ => Err(NetdError::TimedOut),
        }
    }

    /// Forwards exactly these ports from ::1 to 127.0.0.1.
    pub async fn forward_loopback6(&self, ports: &[(PortProtocol, u16)]) -> Result<(), NetdError> {
        self.call(Call::Loopback6(ports.iter().copied().collect())).await.map(drop)
    }

    /// The ports of all containers, and their changes: after a change of `epoch` the rules of
    /// every container must lead to its new port. Call [`NetdClient::settled`] then.
    #[must_use]
    pub fn ports(&self) -> watch::Receiver<ResolverPorts> {
        self.ports.clone()
    }

    /// The services that containers have lately looked up.
    #[must_use]
    pub fn used_services(&self) -> watch::Receiver<Vec<ServiceId>> {
        self.used_services.clone()
    }

    /// Reports that all containers use the ports of this epoch, so a replaced netd may exit.
    pub async fn settled(&self, epoch: u64) -> Result<(), NetdError> {
        self.call(Call::Settled(epoch)).await.map(drop)
    }

    /// Runs exactly these tunnels. A tunnel that fails is retried until it works, and
    /// [`NetdClient::tunnels`] reports its state. The tunnels keep running after this daemon exits.
    pub async fn set_tunnels(&self, tunnels: Vec<TunnelConfig>) -> Result<(), NetdError> {
        self.call(Call::Tunnels(tunnels)).await.map(drop)
    }

    /// Returns the state of netd's tunnels.
    pub async fn tunnels(&self) -> Result<Vec<TunnelStatus>, NetdError> {
        match self.call(Call::TunnelsSeen).await? {
            CallResult::Tunnels(tunnels) => Ok(tunnels),
            _ => Err(NetdError::TimedOut),
        }
    }

    /// Holds exactly these floating IPs, or with `None` keeps the present ones, and returns their
    /// state. Repeat the call, because a netd that restarts only remembers those that it held.
    pub async fn floating_ips(
        &self,
        orders: Option<Vec<FloatingOrder>>,
    ) -> Result<Vec<FloatingReport>, NetdError> {
        match self.call(Call::FloatingIps(orders)).await? {
            CallResult::FloatingIps(reports) => Ok(reports),
            _ => Err(NetdError::TimedOut),
        }
    }

    pub async fn status(&self) -> Result<NetdStatus, NetdError> {
        match self.call(Call::Status).await? {
            CallResult::Status(status) => Ok(*status),
            _ => Err(NetdError::TimedOut),
        }
    }

    /// Stops netd and removes its state. All later calls fail.
    pub async fn stop(&self) -> Result<(), NetdError> {
        self.call(Call::Stop).await.map(drop)
    }

    async fn call(&self, call: Call) -> Result<CallResult, NetdError> {
        let (done, answer) = oneshot::channel();
        let command = Command { call, done: Some(done) };
        let called = async {
            self.commands.send(command).await.map_err(|_| NetdError::Stopped)?;
            answer.await.map_err(|_| NetdError::Stopped)?
        };
        timeout(CALL_TIMEOUT, called).await.unwrap_or(Err(NetdError::TimedOut))
    }
}

const COMMANDS_MAX: usize = 64;
/// A call may have to wait for netd to restart.
const CALL_TIMEOUT: Duration = Duration::from_secs(30);
