//! Connects the node's WireGuard keys, the data path and netd.
//!
//! It creates the keys that the managers ask for, tells netd which tunnels to run, and reports
//! their state back to the data path. The data path learns of a key before anyone else does. An
//! earlier daemon's tunnels keep running until the managers have been heard.

use std::collections::BTreeSet;
use std::sync::Arc;
use std::time::Duration;

use anyhow::{Context, Result};
use datapath::{PeerObservation, TunnelObservation};
use parking_lot::Mutex;
use tokio::sync::{Notify, watch};
use tokio::time::Instant;
use types::NetworkMapUpdate;

use super::{NodeNetwork, RETRY_PERIOD};
use crate::keys::{DesiredKeys, Keys, NetworkKeys};
use crate::sites::{self, FAR_TUNNEL};

/// The node's key state. Clones share the same state.
#[derive(Clone, Debug)]
pub(super) struct EncryptionKeys {
    files: NetworkKeys,
    wanted: Arc<Mutex<DesiredKeys>>,
    /// The keys last given to the data path. The lock allows one change at a time.
    applied: Arc<tokio::sync::Mutex<Option<Keys>>>,
    /// An update has been applied since this daemon started.
    has_update: watch::Sender<bool>,
    /// The node's description has changed.
    changed: Arc<Notify>,
    /// The keys are not as desired yet.
    unsettled: Arc<Notify>,
    /// The key files have changed, so netd has to read them again.
    replaced: Arc<Notify>,
}

/// Why the loop woke up.
enum Wakeup {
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

impl EncryptionKeys {
    pub(super) fn new(files: NetworkKeys) -> Self {
        Self {
            files,
            wanted: Arc::default(),
            applied: Arc::default(),
            has_update: watch::Sender::new(false),
            changed: Arc::default(),
            unsettled: Arc::default(),
            replaced: Arc::default(),
        }
    }

    /// Records what an update asks for. The keys have to be synced afterwards.
    pub(super) fn learn(&self, update: &NetworkMapUpdate) -> bool {
        let wanted = match &update.own {
            Some(own) => DesiredKeys::Generation(own.encryption.generation),
            // This only happens outside a cluster.
            None if update.full => DesiredKeys::None,
            None => return false,
        };
        let mut known = self.wanted.lock();
        std::mem::replace(&mut *known, wanted) != wanted
    }

    pub(super) fn mark_applied(&self) {
        self.has_update.send_if_modified(|informed| !std::mem::replace(informed, true));
    }

    pub(super) fn try_again(&self) {
        self.unsettled.notify_one();
    }

    fn wanted(&self) -> DesiredKeys {
        *self.wanted.lock()
    }
}

impl NodeNetwork {
    /// Waits until the description of this node's data path has changed.
    pub async fn description_changed(&self) {
        self.encryption.changed.notified().await;
    }

    /// Has the node described again at once, because managers reject subnets that overlap its
    /// routes.
    pub(super) fn announce_routes(&self) {
        self.encryption.changed.notify_one();
    }

    /// Creates and removes keys as desired, and passes them to the data path.
    pub(super) async fn sync_keys(&self) -> Result<()> {
        let mut reported = self.encryption.applied.lock().await;
        let droppable = self.path.rotation().borrow().droppable.clone();
        let files = self.encryption.files.clone();
        let wanted = self.encryption.wanted();
        let keys = tokio::task::spawn_blocking(move || files.sync(wanted, &droppable))
            .await
            .context("cannot prepare the network encryption keys")??;
        if reported.as_ref() != Some(&keys) {
            self.path.set_keys(keys.clone()).await?;
            *reported = Some(keys);
            self.encryption.replaced.notify_one();
            self.encryption.changed.notify_one();
        }
        Ok(())
    }

    /// Keeps the keys, the tunnels and their reported state up to date until shutdown.
    pub async fn run_encryption(&self, shutdown: impl Future<Output = ()> + Send) {
        let mut shutdown = std::pin::pin!(shutdown);
        let mut tunnels = self.path.tunnels();
        let mut rotation = self.path.rotation();
        let mut informed = self.encryption.has_update.subscribe();
        let mut hints = self.site_hints.subscribe();
        let mut in_use = self.path.in_use();
        tunnels.mark_changed();
        rotation.mark_changed();
        let mut last = LastObservation::default();
        let mut busy_until = Instant::now();
        let mut untold = false;
        let mut unsettled = false;
        loop {
            let has_far = tunnels.borrow().iter().any(|tunnel| tunnel.far.is_some());
            let count = tunnels.borrow().len();
            let is_busy = Instant::now() < busy_until;
            let pause = match count > 1 + usize::from(has_far) || is_busy || untold || unsettled {
                true => BUSY_PERIOD,
                false if *in_use.borrow_and_update() => POLL_PERIOD,
                false => IDLE_PERIOD,
            };
            let is_idle = pause == IDLE_PERIOD && has_far;
            let needs_polling =
                count > 0 || untold || unsettled || self.repairs.tunnel_status.is_failing();
            let cause = tokio::select! {
                biased;
                () = &mut shutdown => Wakeup::Shutdown,
                Ok(()) = tunnels.changed() => Wakeup::Tunnels,
                Ok(()) = informed.changed() => Wakeup::Tunnels,
                () = self.encryption.replaced.notified() => Wakeup::Tunnels,
                Ok(()) = hints.changed(), if has_far => Wakeup::Tunnels,
                Ok(()) = rotation.changed() => Wakeup::Rotation,
                () = self.encryption.unsettled.notified() => Wakeup::Rotation,
                Ok(()) = in_use.changed(), if is_idle => Wakeup::Time,
                () = clock::next_tick(pause), if needs_polling => Wakeup::Time,
            };
            match cause {
                Wakeup::Shutdown => return,
                Wakeup::Tunnels => untold = true,
                Wakeup::Rotation => {
                    rotation.borrow_and_update();
                    self.encryption.changed.notify_one();
                    unsettled = true;
                }
                Wakeup::Time => {}
            }
            if unsettled {
                unsettled = self.try_sync_keys().await;
            }
            if untold {
                let wanted = tunnels.borrow_and_update().clone();
                untold = !self.send_tunnels(wanted).await;
                busy_until = Instant::now() + BUSY_TIME;
            }
            if self.repairs.tunnel_status.record(self.poll_tunnels(&mut last).await) == Some(true) {
                busy_until = Instant::now() + BUSY_TIME;
            }
        }
    }

    /// Returns `true` if it has to be tried again.
    async fn try_sync_keys(&self) -> bool {
        let has_failed = self.repairs.keys.record(self.sync_keys().await).is_none();
        if has_failed {
            tokio::time::sleep(RETRY_PERIOD).await;
        }
        has_failed
    }

    /// Tells netd which tunnels to run, and returns whether that worked.
    async fn send_tunnels(&self, wanted: Vec<datapath::UserSpaceTunnel>) -> bool {
        if wanted.is_empty() && !*self.encryption.has_update.borrow() {
            // Keep an earlier daemon's tunnels until it is known that they are not needed.
            return true;
        }
        let tunnels = wanted.into_iter().map(|tunnel| {
            let key_file = self.encryption.files.file(tunnel.generation);
            let mut config = to_netd(&tunnel, key_file);
            sites::configure(&mut config, &tunnel, &self.site_hints.borrow());
            config
        });
        let sent = self.netd.set_tunnels(tunnels.collect()).await;
        let is_sent = self.repairs.tunnel_settings.record(sent).is_some();
        if !is_sent {
            tokio::time::sleep(RETRY_PERIOD).await;
        }
        is_sent
    }

    /// Reports the tunnels' state to the data path, and returns whether it has changed.
    async fn poll_tunnels(&self, last: &mut LastObservation) -> Result<bool> {
        let seen = self.netd.tunnels().await?;
        let wanted: BTreeSet<u32> = self
            .path
            .tunnels()
            .borrow()
            .iter()
            .map(|it| if it.far.is_some() { FAR_TUNNEL } else { it.generation })
            .collect();
        self.update_tcp_relays(seen.iter().find(|tunnel| tunnel.generation == FAR_TUNNEL));
        let mut now = LastObservation::default();
        // A removed tunnel loses its device before netd is told.
        for tunnel in seen.iter().filter(|tunnel| wanted.contains(&tunnel.generation)) {
            let received = tunnel.peers.iter().filter(|peer| peer.handshake_age.is_some());
            now.heard.extend(received.map(|peer| (tunnel.generation, peer.key)));
            now.failed.extend(tunnel.failure.is_some().then_some(tunnel.generation));
        }

        // The data path records the failures of the other tunnels.
        let (far, near): (Vec<_>, Vec<_>) =
            seen.into_iter().partition(|tunnel| tunnel.generation == FAR_TUNNEL);
        let failure = far.into_iter().find_map(|tunnel| tunnel.failure);
        let failure = failure.filter(|_| wanted.contains(&FAR_TUNNEL));
        self.repairs.far_tunnel.record(failure.map_or(Ok(()), Err));
        self.path.report_tunnels(near.into_iter().map(from_netd).collect()).await?;

        let is_new = (&now.heard, &now.failed) != (&last.heard, &last.failed);
        *last = now;
        Ok(is_new)
    }
}

fn to_netd(tunnel: &datapath::UserSpaceTunnel, key_file: std::path::PathBuf) -> netd::TunnelConfig {
    let peers = tunnel.peers.iter().map(|peer| netd::TunnelPeer {
        number: peer.number,
        key: peer.key,
        endpoint: peer.endpoint,
        address: peer.address,
        keepalive: peer.keepalive,
    });
    netd::TunnelConfig {
        generation: tunnel.generation,
        netns: tunnel.netns.clone(),
        device: tunnel.device.clone(),
        far: None,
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
const POLL_PERIOD: Duration = Duration::from_secs(1);
/// The same on a node that has no traffic to carry.
const IDLE_PERIOD: Duration = Duration::from_secs(5);
/// How often they are checked during a change, and for `BUSY_TIME` after it.
const BUSY_PERIOD: Duration = Duration::from_millis(100);
const BUSY_TIME: Duration = Duration::from_secs(5);
