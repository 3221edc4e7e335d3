//! Connects the node's WireGuard keys, the data path and netd.
//!
//! It creates the keys that the managers ask for, tells netd which tunnels to run, and reports
//! their state back to the data path. The data path learns of a key before anyone else does. An
//! earlier daemon's tunnels keep running until the managers have been heard.

use std::collections::BTreeSet;
use std::sync::{Arc, Mutex, PoisonError};
use std::time::Duration;

use anyhow::{Context, Result};
use base::chain;
use datapath::{PeerObservation, TunnelObservation};
use tokio::sync::{Notify, watch};
use tokio::time::Instant;
use types::NetworkMapUpdate;

use super::{NodeNetwork, RETRY_PERIOD};
use crate::keys::{DesiredKeys, Keys, NetworkKeys};

/// The node's key state. Clones share the same state.
#[derive(Clone, Debug)]
pub(super) struct Encryption {
    files: NetworkKeys,
    wanted: Arc<Mutex<DesiredKeys>>,
    /// Keys that the data path was told; the lock allows one change at a time.
    told: Arc<tokio::sync::Mutex<Option<Keys>>>,
    /// An update has been applied since this daemon started.
    informed: watch::Sender<bool>,
    /// The node's description has changed.
    news: Arc<Notify>,
    /// The keys are not as desired yet.
    unsettled: Arc<Notify>,
}

/// Why the loop woke up.
enum Cause {
    Shutdown,
    Tunnels,
    Rotation,
    Time,
}

/// The tunnels' state at the previous check.
#[derive(Default)]
struct LastObservation {
    /// The peers with a handshake, by generation.
    heard: BTreeSet<(u32, types::NetworkKey)>,
    failed: BTreeSet<u32>,
}

impl Encryption {
    pub(super) fn new(files: NetworkKeys) -> Self {
        Self {
            files,
            wanted: Arc::default(),
            told: Arc::default(),
            informed: watch::Sender::new(false),
            news: Arc::default(),
            unsettled: Arc::default(),
        }
    }

    /// Records what an update asks for. The keys have to be synced afterwards.
    pub(super) fn learn(&self, update: &NetworkMapUpdate) -> bool {
        let wanted = match &update.own {
            Some(own) => DesiredKeys::Generation(own.encryption.generation),
            // Only where there is no cluster.
            None if update.full => DesiredKeys::None,
            None => return false,
        };
        let mut known = self.wanted.lock().unwrap_or_else(PoisonError::into_inner);
        std::mem::replace(&mut *known, wanted) != wanted
    }

    pub(super) fn carried_out(&self) {
        self.informed.send_if_modified(|informed| !std::mem::replace(informed, true));
    }

    pub(super) fn try_again(&self) {
        self.unsettled.notify_one();
    }

    fn wanted(&self) -> DesiredKeys {
        *self.wanted.lock().unwrap_or_else(PoisonError::into_inner)
    }
}

impl NodeNetwork {
    /// Waits until the description of this node's data path has changed.
    pub async fn news(&self) {
        self.encryption.news.notified().await;
    }

    /// Has the node described again at once, because managers reject subnets that overlap its
    /// routes.
    pub(super) fn announce_routes(&self) {
        self.encryption.news.notify_one();
    }

    /// Creates and removes keys as desired, and passes them to the data path.
    pub(super) async fn settle_keys(&self) -> Result<()> {
        let mut told = self.encryption.told.lock().await;
        let droppable = self.path.rotation().borrow().droppable.clone();
        let (files, wanted) = (self.encryption.files.clone(), self.encryption.wanted());
        let keys = tokio::task::spawn_blocking(move || files.settle(wanted, &droppable))
            .await
            .context("keys of encrypted networks")??;
        if told.as_ref() != Some(&keys) {
            self.path.set_keys(keys.clone()).await?;
            *told = Some(keys);
            self.encryption.news.notify_one();
        }
        Ok(())
    }

    /// Keeps the keys, the tunnels and their reported state up to date until shutdown.
    pub async fn keep_encryption(&self, shutdown: impl Future<Output = ()> + Send) {
        let mut shutdown = std::pin::pin!(shutdown);
        let (mut tunnels, mut rotation) = (self.path.tunnels(), self.path.rotation());
        let mut informed = self.encryption.informed.subscribe();
        tunnels.mark_changed();
        rotation.mark_changed();
        let (mut looked, mut busy_until) = (LastObservation::default(), Instant::now());
        let (mut untold, mut unsettled) = (false, false);
        loop {
            let (count, is_busy) = (tunnels.borrow().len(), Instant::now() < busy_until);
            let pause = match count > 1 || is_busy || untold || unsettled {
                true => BUSY_PERIOD,
                false => LOOK_PERIOD,
            };
            let cause = tokio::select! {
                biased;
                () = &mut shutdown => Cause::Shutdown,
                Ok(()) = tunnels.changed() => Cause::Tunnels,
                Ok(()) = informed.changed() => Cause::Tunnels,
                Ok(()) = rotation.changed() => Cause::Rotation,
                () = self.encryption.unsettled.notified() => Cause::Rotation,
                () = tokio::time::sleep(pause), if count > 0 || untold || unsettled => Cause::Time,
            };
            match cause {
                Cause::Shutdown => return,
                Cause::Tunnels => untold = true,
                Cause::Rotation => {
                    rotation.borrow_and_update();
                    self.encryption.news.notify_one();
                    unsettled = true;
                }
                Cause::Time => {}
            }
            if unsettled {
                unsettled = self.try_to_settle().await;
            }
            if untold {
                let wanted = tunnels.borrow_and_update().clone();
                untold = !self.tell_tunnels(wanted).await;
                busy_until = Instant::now() + BUSY_TIME;
            }
            if self.look(&mut looked).await {
                busy_until = Instant::now() + BUSY_TIME;
            }
        }
    }

    /// Returns `true` if it has to be tried again.
    async fn try_to_settle(&self) -> bool {
        let settled = self.settle_keys().await;
        if let Err(error) = &settled {
            tracing::warn!(error = format!("{error:#}"), "keys of encrypted networks");
            tokio::time::sleep(RETRY_PERIOD).await;
        }
        settled.is_err()
    }

    /// Tells netd which tunnels to run, and returns whether that worked.
    async fn tell_tunnels(&self, wanted: Vec<datapath::Tunnel>) -> bool {
        if wanted.is_empty() && !*self.encryption.informed.borrow() {
            // Those of an earlier daemon are needed until it is known that they are not.
            return true;
        }
        let tunnels = wanted.into_iter().map(|tunnel| {
            let key_file = self.encryption.files.file(tunnel.generation);
            to_netd(tunnel, key_file)
        });
        match self.names.set_tunnels(tunnels.collect()).await {
            Ok(()) => true,
            Err(error) => {
                tracing::warn!(error = %chain(&error), "tunnels are not served as they should be");
                tokio::time::sleep(RETRY_PERIOD).await;
                false
            }
        }
    }

    /// Reports the tunnels' state to the data path, and returns whether it has changed.
    async fn look(&self, looked: &mut LastObservation) -> bool {
        let seen = match self.names.tunnels().await {
            Ok(seen) => seen,
            Err(error) => {
                tracing::warn!(error = %chain(&error), "tunnels are not seen");
                return false;
            }
        };
        let wanted: BTreeSet<u32> =
            self.path.tunnels().borrow().iter().map(|tunnel| tunnel.generation).collect();
        let mut now = LastObservation::default();
        // One that goes loses its device before netd hears of it.
        for tunnel in seen.iter().filter(|tunnel| wanted.contains(&tunnel.generation)) {
            let heard = tunnel.peers.iter().filter(|peer| peer.handshake_age.is_some());
            now.heard.extend(heard.map(|peer| (tunnel.generation, peer.key)));
            if let Some(failure) = &tunnel.failure {
                if !looked.failed.contains(&tunnel.generation) {
                    let generation = tunnel.generation;
                    tracing::error!(generation, failure, "a tunnel of encrypted networks fails");
                }
                now.failed.insert(tunnel.generation);
            }
        }
        let seen = seen.into_iter().map(from_netd).collect();
        if let Err(error) = self.path.set_tunnels_seen(seen).await {
            tracing::warn!(error = %chain(&error), "what is seen of tunnels is not told");
        }
        let is_new = (&now.heard, &now.failed) != (&looked.heard, &looked.failed);
        *looked = now;
        is_new
    }
}

fn to_netd(tunnel: datapath::Tunnel, key_file: std::path::PathBuf) -> netd::Tunnel {
    let peers = tunnel.peers.into_iter().map(|peer| netd::TunnelPeer {
        number: peer.number,
        key: peer.key,
        endpoint: peer.endpoint,
        address: peer.address,
        keepalive: peer.keepalive,
    });
    netd::Tunnel {
        generation: tunnel.generation,
        netns: tunnel.netns,
        device: tunnel.device,
        port: tunnel.port,
        address: tunnel.address,
        mtu: tunnel.mtu,
        key_file,
        peers: peers.collect(),
    }
}

fn from_netd(tunnel: netd::TunnelStatus) -> TunnelObservation {
    let peers = tunnel.peers.into_iter().map(|peer| PeerObservation {
        key: peer.key,
        endpoint: peer.endpoint,
        handshake_age: peer.handshake_age,
        sent_bytes: peer.traffic.sent_bytes,
        received_bytes: peer.traffic.received_bytes,
        drops: peer.drops,
    });
    TunnelObservation {
        generation: tunnel.generation,
        peers: peers.collect(),
        drops: tunnel.drops,
        failure: tunnel.failure,
    }
}

/// How often the tunnels are checked.
const LOOK_PERIOD: Duration = Duration::from_secs(1);
/// How often they are checked during a change, and for `BUSY_TIME` after it.
const BUSY_PERIOD: Duration = Duration::from_millis(100);
const BUSY_TIME: Duration = Duration::from_secs(5);
