//! Lets a primary reach a standby that is a worker while no manager can introduce them.
//!
//! The standby opens a port for its primary only while it lacks one of that primary's streams.

use std::collections::{BTreeMap, BTreeSet};
use std::io;
use std::sync::Arc;
use std::time::Duration;

use base::Millis;
use futures::StreamExt;
use interfaces::peers::PeerStream;
use peers::Peers;
use supervision::Restarts;
use tokio::sync::mpsc;
use tokio::task::{AbortHandle, JoinSet};
use tokio::time::{sleep, timeout};
use types::NodeId;

use crate::shared_state::SharedVolume;
use crate::{TICK, VolumeHost, now};

/// Lease requests are a second apart.
const SILENCE_MAX: Millis = Millis(1_500);
/// The port is opened again after this time, because the tunnel to the primary may be new.
const LISTEN_PERIOD: Duration = Duration::from_secs(4);

/// The standby's means of accepting streams without a manager.
#[derive(Clone)]
pub(crate) struct StandbyPorts {
    pub(crate) peers: Arc<Peers>,
    pub(crate) arrivals: mpsc::Sender<(NodeId, PeerStream)>,
}

impl StandbyPorts {
    pub(crate) async fn run(self, node: Arc<VolumeHost>) {
        let mut reports = node.report.subscribe();
        let mut listeners = JoinSet::new();
        let mut open = BTreeMap::<NodeId, AbortHandle>::new();

        // The report is renewed every second while the node has volumes.
        while reports.changed().await.is_ok() {
            let awaited: BTreeSet<NodeId> = node
                .volumes
                .lock()
                .values()
                .filter_map(|slot| awaited_primary(node.id, slot))
                .collect();
            open.retain(|primary, listener| {
                let is_awaited = awaited.contains(primary);
                if !is_awaited {
                    listener.abort();
                }
                is_awaited
            });
            for primary in awaited {
                open.entry(primary).or_insert_with(|| {
                    let ports = self.clone();
                    let listen = move || ports.clone().listen(primary);
                    listeners.spawn(Restarts::new("standby-port", primary).run(listen))
                });
            }
            while listeners.try_join_next().is_some() {}
        }
    }

    async fn listen(self, primary: NodeId) {
        loop {
            match self.peers.listen_for(primary).await {
                Ok(mut streams) => {
                    while let Ok(Some(stream)) = timeout(LISTEN_PERIOD, streams.next()).await {
                        let _ = self.arrivals.try_send((primary, stream));
                    }
                }
                Err(error) => {
                    tracing::debug!(node.id = %primary, %error, "cannot listen for a primary");
                    sleep(TICK).await;
                }
            }
        }
    }
}

fn awaited_primary(me: NodeId, slot: &SharedVolume) -> Option<NodeId> {
    let status = slot.status();
    let is_heard = status.lease_requested_at.is_some_and(|at| now().0 <= at.0 + SILENCE_MAX.0);
    let is_connected = is_heard && status.has_sync_stream;

    let order = slot.orders.borrow();
    // A manager has a permanent port.
    let volume = &order.as_ref().filter(|order| order.standby_address.is_none())?.volume;
    volume.primary.filter(|_| volume.standby == Some(me) && volume.is_leased() && !is_connected)
}

/// Returns the stream that a manager sets up, or else one to the standby's own port.
pub(crate) async fn connect(
    peers: &Peers,
    standby: NodeId,
    host: &str,
    through_manager: impl Future<Output = io::Result<PeerStream>>,
) -> io::Result<PeerStream> {
    // A leader that has lost power takes longer to time out than the lease lasts.
    let meanwhile = async {
        loop {
            sleep(TICK).await;
            if let Ok(stream) = peers.connect_without_manager(standby, host).await {
                return stream;
            }
        }
    };
    let introduced = tokio::select! {
        biased;
        introduced = through_manager => introduced,
        stream = meanwhile => Ok(stream),
    };

    match introduced {
        Ok(stream) => Ok(stream),
        Err(error) => peers.connect_without_manager(standby, host).await.or(Err(error)),
    }
}
