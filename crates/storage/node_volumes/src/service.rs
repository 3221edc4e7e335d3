//! The keeper of this node's volumes, joined to its agent and to other nodes.
//!
//! Owns: those links. Does not know: what the keeper does.
//! Invariant: a holder that is a manager is reached without a leader.

use std::sync::Arc;

use agent::VolumeEnds;
use backup::Snapshots;
use futures::future::BoxFuture;
use interfaces::peers::PeerStream;
use interfaces::volumes::{OpenPeer, VolumeLinks, VolumeOrder};
use tokio::sync::{mpsc, oneshot, watch};
use types::{ErrorCode, Fault, NodeId};
use wire::v1::PeerRequest;

use crate::Node;

/// Streams that wait for the keeper: two for each volume of a home that has just come.
const INCOMING_MAX: usize = 256;

/// The way to the keeper of the present membership.
#[derive(Clone)]
pub(crate) struct Keeper {
    pub incoming: mpsc::Sender<(NodeId, PeerStream)>,
    orders: watch::Receiver<Vec<VolumeOrder>>,
    stop: mpsc::Sender<oneshot::Sender<()>>,
}

impl Node {
    pub(crate) fn keep_volumes(
        self: &Arc<Self>,
        node: NodeId,
        ends: VolumeEnds,
    ) -> BoxFuture<'static, ()> {
        let VolumeEnds { orders, report, answers } = ends;
        let (arrivals, incoming) = mpsc::channel(INCOMING_MAX);
        let (stop_requests, stop) = mpsc::channel(1);
        let keeper = Keeper { incoming: arrivals, orders: orders.clone(), stop: stop_requests };
        self.peers.volumes.send_replace(Some(keeper));
        let this = Arc::clone(self);
        let open: OpenPeer =
            Arc::new(move |holder| Box::pin(Arc::clone(&this).reach_holder(holder)));
        Box::pin(node_volumes::keep(
            self.runtime.clone(),
            VolumeLinks { node, orders, report, answers, open, incoming, stop },
        ))
    }

    /// Pauses the tasks that have replicated volumes and syncs those volumes one last time, so that
    /// a failover loses nothing if the daemon does not come back.
    pub async fn sync_volumes_before_stop(&self) {
        let Some(keeper) = self.peers.volumes.borrow().clone() else { return };
        let (done, finished) = oneshot::channel();
        if keeper.stop.try_send(done).is_ok() {
            let _ = finished.await;
        }
    }

    /// `true` if a service follows this node's volume of that name, even without a task.
    #[must_use]
    pub fn is_volume_followed(&self, name: &str) -> bool {
        self.volume_order(|volume| volume.name == name && !volume.services.is_empty()).is_some()
    }

    fn volume_order(&self, is_meant: impl Fn(&types::Volume) -> bool) -> Option<VolumeOrder> {
        let keeper = self.peers.volumes.borrow();
        keeper.as_ref()?.orders.borrow().iter().find(|order| is_meant(&order.volume)).cloned()
    }

    async fn reach_holder(self: Arc<Self>, holder: NodeId) -> std::io::Result<PeerStream> {
        let address = self
            .volume_order(|volume| volume.holder == Some(holder))
            .and_then(|order| order.holder_address);
        let request = PeerRequest { node: wire::bytes_of(holder.0), ..PeerRequest::default() };
        let (reply, stream) = self.ask_for_peer(address, &request).await?;
        Ok(self.reach_peer(reply, stream).await?.stream)
    }

    /// The backups of a volume whose home this node is.
    pub async fn volume_backups(&self, name: &str) -> Result<Snapshots, Fault> {
        let missing = || {
            Fault::new(ErrorCode::NotFound, format!("this node has no volume {name} of the swarm"))
        };
        let order = self.volume_order(|volume| volume.name == name).ok_or_else(missing)?;
        node_volumes::list_backups(order.volume, order.backup_keys).await
    }
}
