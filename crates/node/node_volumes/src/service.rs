//! The handle through which the rest of the node reaches its volume workers.
//!
//! It connects the workers to the agent and to other nodes. A standby that is a manager is reached
//! at its own address, so replication to it continues without a leader.

use std::sync::Arc;

use backup::BackupList;
use futures::future::BoxFuture;
use interfaces::peers::PeerStream;
use interfaces::volumes::{OpenPeer, VolumeChannels, VolumeOrder, VolumeWorkerChannels};
use tokio::sync::{mpsc, oneshot, watch};
use types::{ErrorCode, Fault, NodeId, NodeVolumes};
use wire::v1::PeerRequest;

use peers::Peers;

use crate::reconnect::{self, StandbyPorts};
use crate::shutdown;

/// Streams that wait for a worker: two for each volume of a primary that has just connected.
const INCOMING_MAX: usize = 256;

/// The channels to the workers of the current membership.
#[derive(Clone)]
struct Channels {
    incoming: mpsc::Sender<(NodeId, PeerStream)>,
    orders: watch::Receiver<Vec<VolumeOrder>>,
    report: watch::Receiver<Option<NodeVolumes>>,
    node: NodeId,
    stop: mpsc::Sender<oneshot::Sender<()>>,
}

/// Runs this node's volume workers while it is in a cluster.
pub struct VolumeService {
    runtime: runtime::ContainerRuntime,
    peers: Arc<Peers>,
    channels: watch::Sender<Option<Channels>>,
    node_disk: watch::Sender<crate::NodeDisk>,
}

impl VolumeService {
    #[must_use]
    pub fn new(runtime: runtime::ContainerRuntime, peers: Arc<Peers>) -> Self {
        Self { runtime, peers, channels: watch::Sender::default(), node_disk: <_>::default() }
    }

    /// While one of the node's disks stalls, each primary tests the disk of its volume.
    pub fn set_node_disk(&self, disk: crate::NodeDisk) {
        self.node_disk.send_replace(disk);
    }

    /// Passes a stream that another node has opened to the workers.
    ///
    /// # Errors
    /// Fails if no workers are running, or too many streams are waiting for them.
    pub fn accept_stream(&self, from: NodeId, stream: PeerStream) -> std::io::Result<()> {
        let channels = self.channels.borrow().clone().ok_or(std::io::ErrorKind::NotConnected)?;
        channels
            .incoming
            .try_send((from, stream))
            .map_err(|_| std::io::ErrorKind::WouldBlock.into())
    }

    /// Runs the workers of one membership until the future is dropped.
    pub fn run(
        self: &Arc<Self>,
        node: NodeId,
        machine: crate::Machine,
        ends: VolumeChannels,
    ) -> BoxFuture<'static, ()> {
        let VolumeChannels { orders, report, answers: acks } = ends;
        let (arrivals, incoming) = mpsc::channel(INCOMING_MAX);
        let (stop_requests, stop) = mpsc::channel(1);
        let ports = StandbyPorts { peers: Arc::clone(&self.peers), arrivals: arrivals.clone() };
        let channels = Channels {
            incoming: arrivals,
            report: report.subscribe(),
            node,
            orders: orders.clone(),
            stop: stop_requests,
        };
        self.channels.send_replace(Some(channels));
        let this = Arc::clone(self);
        let open: OpenPeer =
            Arc::new(move |standby| Box::pin(Arc::clone(&this).connect_to_standby(standby)));
        Box::pin(crate::run(
            self.runtime.clone(),
            VolumeWorkerChannels { node, orders, report, acks, open, incoming, stop },
            ports,
            machine,
            self.node_disk.subscribe(),
        ))
    }

    /// Waits while the managers move this node's replicated volumes to their standbys, which they
    /// do once it reports that it is shutting down. The caller has to limit the wait.
    pub async fn wait_for_handovers(&self) {
        let Some(channels) = self.channels.borrow().clone() else { return };
        shutdown::wait_for_handovers(channels.node, channels.orders, channels.report).await;
    }

    /// Pauses the tasks that have replicated volumes and syncs those volumes one last time, so that
    /// a failover loses nothing if the daemon does not come back.
    pub async fn sync_volumes_before_stop(&self) {
        let Some(channels) = self.channels.borrow().clone() else { return };
        let (done, finished) = oneshot::channel();
        if channels.stop.try_send(done).is_ok() {
            let _ = finished.await;
        }
    }

    /// `true` if a service follows this node's volume of that name, even without a task.
    #[must_use]
    pub fn is_volume_followed(&self, name: &str) -> bool {
        self.volume_order(|volume| volume.name == name && is_followed(volume)).is_some()
    }

    /// The records of the followed volumes for which this node has a role or data.
    #[must_use]
    pub fn followed_volumes(&self) -> Vec<types::Volume> {
        let Some(channels) = self.channels.borrow().clone() else { return Vec::new() };
        let orders = channels.orders.borrow();
        orders.iter().map(|order| &order.volume).filter(|it| is_followed(it)).cloned().collect()
    }

    fn volume_order(&self, is_meant: impl Fn(&types::Volume) -> bool) -> Option<VolumeOrder> {
        let channels = self.channels.borrow();
        channels.as_ref()?.orders.borrow().iter().find(|order| is_meant(&order.volume)).cloned()
    }

    async fn connect_to_standby(self: Arc<Self>, standby: NodeId) -> std::io::Result<PeerStream> {
        let order = self.volume_order(|volume| volume.standby == Some(standby));
        let (address, host) =
            order.map(|order| (order.standby_address, order.standby_host)).unwrap_or_default();
        let worker_host = host.filter(|_| address.is_none());

        let through_manager = async {
            let request = PeerRequest { node: wire::id_bytes(standby.0), ..PeerRequest::default() };
            let (reply, stream) = self.peers.request(address, &request).await?;
            Ok(self.peers.connect(reply, stream).await?.stream)
        };
        match worker_host {
            Some(host) => reconnect::connect(&self.peers, standby, &host, through_manager).await,
            None => through_manager.await,
        }
    }

    /// Lists the backups of a volume whose primary is this node.
    pub async fn volume_backups(&self, name: &str) -> Result<BackupList, Fault> {
        let missing =
            || Fault::new(ErrorCode::NotFound, format!("this node has no cluster volume {name}"));
        let node = self.channels.borrow().as_ref().map(|channels| channels.node);
        let is_meant = |volume: &types::Volume| volume.name == name && volume.primary == node;
        let order = self.volume_order(is_meant).ok_or_else(missing)?;
        crate::list_backups(order.volume, order.backup_keys).await
    }
}

fn is_followed(volume: &types::Volume) -> bool {
    !volume.services.is_empty()
}
