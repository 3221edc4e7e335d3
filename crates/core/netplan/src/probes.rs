//! Schedules probes of the paths to peers, and evaluates their replies.
//!
//! A node sends a bounded number of probes per second, however large the cluster is. A peer with
//! tasks that this node may send traffic to is watched continuously on one plain and one encrypted
//! network, and its other paths are surveyed occasionally. Any other peer is idle: it is probed
//! when it appears, and from then on only in turn with all idle peers. The caller supplies the time
//! and does the I/O.

mod measure;

use std::collections::{BTreeMap, BTreeSet};
use std::ops::Bound;
use std::sync::Arc;

use base::Millis;
use types::{BadPath, NetworkId, NodeId, PathProblem};

pub use self::measure::{MEASURE_TICK, PathMeasurement};
use crate::planner::NamespaceId;

/// The peers of one network.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct NetworkPeers {
    pub network: NetworkId,
    /// The largest packet of the network, in bytes.
    pub mtu: u32,
    pub is_encrypted: bool,
    pub peers: BTreeMap<u32, ProbePeer>,
}

/// One peer of a network.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct ProbePeer {
    pub node: NodeId,
    /// The largest packet to this peer.
    pub mtu: u32,
    /// This node may send traffic to the peer on this network.
    pub is_in_use: bool,
    /// It is reached through the network's device for other sites.
    pub uses_far_device: bool,
    /// It is in another site, so its replies may take much longer.
    pub is_far: bool,
}

/// The peers of all of this node's networks that have any.
pub type AllPeers = BTreeMap<NamespaceId, Arc<NetworkPeers>>;

/// A peer's node number, and whether the path to it is encrypted. Each kind can fail on its own.
pub type PeerTransport = (u32, bool);

/// One probe to one peer.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub struct Probe {
    pub scope: NamespaceId,
    pub number: u32,
    /// The size of the whole packet.
    pub size: u32,
}

/// The probes of one size that have had no reply.
#[derive(Clone, Copy, Debug, Default)]
struct UnansweredProbes {
    unanswered: u32,
    /// When the first of them was sent.
    since: Millis,
}

impl UnansweredProbes {
    fn record_sent(&mut self, now: Millis) {
        if self.unanswered == 0 {
            self.since = now;
        }
        self.unanswered = self.unanswered.saturating_add(1);
    }

    /// One or two lost packets mean nothing.
    fn is_silent(&self, now: Millis, period: Millis) -> bool {
        self.unanswered >= UNANSWERED_MIN && now.0.saturating_sub(self.since.0) >= period.0
    }
}

#[derive(Clone, Copy, Debug, Default)]
struct Path {
    small: UnansweredProbes,
    full: UnansweredProbes,
    /// A small probe has come back since the last full-size one was sent.
    has_small_reply: bool,
    /// How many full-size probes were lost while small ones passed. Those that were lost while the
    /// peer was down say nothing about the MTU.
    lost_for_size: u32,
}

impl Path {
    fn record_full_size(&mut self, now: Millis) {
        if std::mem::take(&mut self.has_small_reply) && self.full.unanswered > 0 {
            self.lost_for_size = self.lost_for_size.saturating_add(1);
        }
        self.full.record_sent(now);
    }

    fn drops_large_packets(&self, now: Millis) -> bool {
        self.lost_for_size >= UNANSWERED_MIN && self.full.is_silent(now, BAD_PERIOD)
    }
}

/// A peer's number, and the namespace that leads to it.
type PathKey = (NamespaceId, u32);

/// How many probes may be sent now, in thousandths.
#[derive(Debug, Default)]
struct ProbeBudget(u64);

impl ProbeBudget {
    fn take(&mut self, elapsed: Millis, thousandths_per_ms: u64, most: usize) -> usize {
        let earned = elapsed.0.saturating_mul(thousandths_per_ms);
        // Unused budget expires after a second, which prevents bursts.
        let cap = (most as u64).saturating_mul(1_000);
        self.0 = self.0.saturating_add(earned).min(cap);
        let whole = self.0 / 1_000;
        self.0 %= 1_000;
        whole as usize
    }
}

/// Monitors all paths of this node.
#[derive(Debug, Default)]
pub struct PathMonitor {
    all: AllPeers,
    paths: BTreeMap<PathKey, Path>,
    /// The network that each peer is watched on.
    watched: BTreeMap<u32, NamespaceId>,
    /// Those paths, and for each peer one with the other kind of transport. A firewall may block
    /// WireGuard's port and not VXLAN's, or the other way around.
    watched_paths: BTreeSet<PathKey>,
    /// One path for each peer, transport and MTU. The others have the same underlay, so a small
    /// probe is enough for them.
    full_size_paths: BTreeSet<PathKey>,
    /// The paths to the peers that are not watched.
    idle: BTreeSet<PathKey>,
    last_idle: Option<PathKey>,
    idle_due: Millis,
    /// Paths whose last full-size probe went unanswered, or that have yet to get their first.
    doubtful: BTreeSet<PathKey>,
    now: Millis,
    last_watched: Option<PathKey>,
    last_surveyed: Option<PathKey>,
    last_doubted: Option<PathKey>,
    credits: [ProbeBudget; 3],
    alert: bool,
}

impl PathMonitor {
    /// Replaces the peers, and keeps what is known about those that remain.
    pub fn set_peers(&mut self, all: &AllPeers) {
        if self.all == *all {
            return;
        }
        self.all.clone_from(all);
        self.watched.clear();
        // If the routing mesh exists, it reaches every node.
        for scope in self.all.keys().rev() {
            for (number, peer) in &self.all[scope].peers {
                if peer.is_in_use && self.watched.len() < PATHS_MAX {
                    self.watched.insert(*number, *scope);
                }
            }
        }
        if let Some(mesh) = self.all.get(&NamespaceId::Mesh) {
            let known = mesh.peers.keys().filter(|number| self.watched.contains_key(number));
            let known: Vec<u32> = known.copied().collect();
            self.watched.extend(known.into_iter().map(|number| (number, NamespaceId::Mesh)));
        }
        self.watched_paths = self.choose_watched_paths();
        let mut before = std::mem::take(&mut self.paths);
        self.idle.clear();
        self.full_size_paths.clear();
        let mut sizes = BTreeSet::new();
        let watched = self.watched_paths.iter().copied();
        let others = self
            .all
            .iter()
            .flat_map(|(scope, peers)| peers.peers.keys().map(move |number| (*scope, *number)));
        for key in watched.chain(others) {
            if self.paths.len() >= PATHS_MAX {
                break;
            }
            let known = before.remove(&key);
            if !self.watched.contains_key(&key.1) {
                self.idle.insert(key);
                // A firewall that blocks a new node should be reported before a task depends on it.
                self.doubtful.extend(known.is_none().then_some(key));
            }
            self.paths.entry(key).or_insert(known.unwrap_or_default());

            let network = &self.all[&key.0];
            if sizes.insert((key.1, network.is_encrypted, network.peers[&key.1].mtu)) {
                self.full_size_paths.insert(key);
            }
        }
        let paths = &self.paths;
        self.doubtful.retain(|key| paths.contains_key(key));
    }

    fn choose_watched_paths(&self) -> BTreeSet<PathKey> {
        let mut chosen = BTreeMap::new();
        for (number, scope) in &self.watched {
            chosen.insert((*number, self.all[scope].is_encrypted), *scope);
        }
        for (scope, network) in &self.all {
            for (number, _) in network.peers.iter().filter(|(_, peer)| peer.is_in_use) {
                chosen.entry((*number, network.is_encrypted)).or_insert(*scope);
            }
        }
        chosen.into_iter().map(|((number, _), scope)| (scope, number)).collect()
    }

    /// Probes more often, because no manager reports which nodes are down.
    pub fn set_alert(&mut self, alert: bool) {
        self.alert = alert;
    }

    /// Returns the probes to send now, and counts them as sent. Call it again after
    /// [`Self::pause`], or sooner.
    pub fn next(&mut self, now: Millis) -> Vec<Probe> {
        // Don't catch up after a long gap between calls.
        let elapsed = Millis(now.0.saturating_sub(self.now.0).min(1_000));
        self.now = now;
        let mut all = Vec::new();
        self.watch_peers(elapsed, now, &mut all);
        // Do this before the other probes, whose replies can't have arrived yet.
        self.probe_doubtful(elapsed, now, &mut all);
        self.survey(elapsed, now, &mut all);
        self.probe_idle(now, &mut all);
        all
    }

    /// Returns how long nothing has to be done, or `None` if there are no peers.
    #[must_use]
    pub fn pause(&self) -> Option<Millis> {
        match self.watched.len() + self.doubtful.len() {
            0 if self.idle.is_empty() => None,
            0 => Some(Millis(self.idle_due.0.saturating_sub(self.now.0))),
            1..=SLOW_TICK_PATHS_MAX if !self.alert => Some(SLOW_TICK),
            _ => Some(TICK),
        }
    }

    fn probe_idle(&mut self, now: Millis, all: &mut Vec<Probe>) {
        if now < self.idle_due {
            return;
        }
        let period = Millis(IDLE_PERIOD_PER_PEER.0 * self.idle.len() as u64);
        self.idle_due = Millis(now.0 + period.clamp(IDLE_PERIOD_MIN, IDLE_PERIOD_MAX).0);
        self.last_idle = next_in(&self.idle, self.last_idle);
        if let Some(key) = self.last_idle.filter(|key| !self.doubtful.contains(key)) {
            self.probe_full_size(key, now, all);
        }
    }

    fn watch_peers(&mut self, elapsed: Millis, now: Millis, all: &mut Vec<Probe>) {
        let most = if self.alert { ALERT_PER_SECOND } else { WATCHED_PER_SECOND };
        let paths = self.watched_paths.len();
        let count = self.credits[0].take(elapsed, paths.min(most) as u64, most);
        for _ in 0..count.min(paths) {
            let Some(key) = next_in(&self.watched_paths, self.last_watched) else { break };
            self.last_watched = Some(key);
            self.send_probe(key, SMALL_BYTES, now, all);
        }
    }

    fn survey(&mut self, elapsed: Millis, now: Millis, all: &mut Vec<Probe>) {
        let rate = (self.paths.len() as u64 * 1_000).div_ceil(SURVEY_PERIOD.0.max(1));
        let count =
            self.credits[1].take(elapsed, rate.min(OTHERS_PER_SECOND as u64), OTHERS_PER_SECOND);
        for _ in 0..count.min(self.paths.len()) {
            let Some(key) = next_key(&self.paths, self.last_surveyed) else { break };
            self.last_surveyed = Some(key);
            if self.idle.contains(&key) {
                continue;
            }

            if self.full_size_paths.contains(&key) {
                self.probe_full_size(key, now, all);
            } else {
                self.doubtful.insert(key);
                self.send_probe(key, SMALL_BYTES, now, all);
            }
        }
    }

    fn probe_doubtful(&mut self, elapsed: Millis, now: Millis, all: &mut Vec<Probe>) {
        let rate = self.doubtful.len().min(OTHERS_PER_SECOND) as u64;
        let count = self.credits[2].take(elapsed, rate, OTHERS_PER_SECOND);
        for _ in 0..count.min(self.doubtful.len()) {
            let Some(key) = next_in(&self.doubtful, self.last_doubted) else { break };
            self.last_doubted = Some(key);
            if !self.is_watched(key) {
                self.send_probe(key, SMALL_BYTES, now, all);
            }
            self.probe_full_size(key, now, all);
        }
    }

    fn is_watched(&self, key: PathKey) -> bool {
        self.watched_paths.contains(&key)
    }

    fn probe_full_size(&mut self, key: PathKey, now: Millis, all: &mut Vec<Probe>) {
        let peer = self.all.get(&key.0).and_then(|peers| peers.peers.get(&key.1));
        let Some(size) = peer.map(|peer| peer.mtu) else { return };
        // It is probed again soon, unless the reply arrives.
        self.doubtful.insert(key);
        self.send_probe(key, size, now, all);
    }

    fn send_probe(&mut self, key: PathKey, size: u32, now: Millis, all: &mut Vec<Probe>) {
        let Some(path) = self.paths.get_mut(&key) else { return };
        match size {
            SMALL_BYTES => path.small.record_sent(now),
            _ => path.record_full_size(now),
        }
        all.push(Probe { scope: key.0, number: key.1, size });
    }

    /// Records a peer's reply. A large packet that passes also vouches for smaller ones.
    pub fn record_reply(&mut self, scope: NamespaceId, number: u32, size: u32) {
        let key = (scope, number);
        let is_watched = self.is_watched(key);
        let Some(path) = self.paths.get_mut(&key) else { return };
        path.small = UnansweredProbes::default();
        path.has_small_reply = true;
        if size > SMALL_BYTES {
            *path = Path::default();
        }
        if path.full.unanswered == 0 && (is_watched || path.small.unanswered == 0) {
            self.doubtful.remove(&key);
        }
    }

    /// Returns the peers that do not reply on a watched path.
    #[must_use]
    pub fn silent(&self, now: Millis, period: Millis) -> BTreeSet<PeerTransport> {
        let silent = self.watched_paths.iter().filter(|key| self.is_silent(**key, now, period));
        silent.map(|(scope, number)| (*number, self.all[scope].is_encrypted)).collect()
    }

    fn is_silent(&self, key: PathKey, now: Millis, period: Millis) -> bool {
        self.paths.get(&key).is_some_and(|path| path.small.is_silent(now, period))
    }

    /// How many peers are watched.
    #[must_use]
    pub fn watched(&self) -> usize {
        self.watched.len()
    }

    /// Lists the bad paths, up to a limit. The list stays the same as long as the problems do. If a
    /// peer is silent on a watched path, its other paths with the same transport add nothing and
    /// are left out.
    #[must_use]
    pub fn bad_paths(&self, now: Millis) -> Vec<BadPath> {
        let transport = |key: &PathKey| (key.1, self.all[&key.0].is_encrypted);
        let watched: BTreeSet<PeerTransport> = self.watched_paths.iter().map(transport).collect();
        let silent = self.silent(now, BAD_PERIOD);

        let first = self.watched_paths.iter().filter(|key| silent.contains(&transport(key)));
        let others = self.doubtful.union(&self.watched_paths);
        let others = others.filter(|key| !silent.contains(&transport(key)));
        let bad = first.chain(others).filter_map(|key| {
            let path = self.paths.get(key)?;
            let peers = self.all.get(&key.0)?;
            let peer = peers.peers.get(&key.1)?;
            let problem = if path.small.is_silent(now, BAD_PERIOD) {
                match watched.contains(&transport(key)) && !self.is_watched(*key) {
                    true => PathProblem::NetworkSilent,
                    false => PathProblem::Silent,
                }
            } else if path.drops_large_packets(now) {
                PathProblem::TooLarge(peer.mtu)
            } else {
                return None;
            };
            Some(BadPath { network: peers.network, node: peer.node, problem })
        });
        let mut bad: Vec<BadPath> = bad.take(BAD_PATHS_MAX).collect();
        bad.sort_unstable();
        bad
    }
}

fn next_in(all: &BTreeSet<PathKey>, last: Option<PathKey>) -> Option<PathKey> {
    let later = last.and_then(|key| all.range((Bound::Excluded(key), Bound::Unbounded)).next());
    later.or_else(|| all.first()).copied()
}

fn next_key(all: &BTreeMap<PathKey, Path>, last: Option<PathKey>) -> Option<PathKey> {
    let later = last.and_then(|key| all.range((Bound::Excluded(key), Bound::Unbounded)).next());
    later.or_else(|| all.iter().next()).map(|(key, _)| *key)
}

/// The pause between rounds of probes, if there are many or no manager is reachable.
const TICK: Millis = Millis(100);
/// The pause otherwise. Waking up costs more than sending a probe.
const SLOW_TICK: Millis = Millis(500);
const SLOW_TICK_PATHS_MAX: usize = 100;
/// How often one of the idle peers is probed. The host has usually forgotten that peer's hardware
/// address by then, and every node gets the ARP request, so larger clusters probe less often.
const IDLE_PERIOD_PER_PEER: Millis = Millis(500);
const IDLE_PERIOD_MIN: Millis = Millis::from_secs(4);
const IDLE_PERIOD_MAX: Millis = Millis::from_secs(60);

/// The headers, plus the fields that identify a reply.
pub const SMALL_BYTES: u32 = 72;

/// The liveness probes per second. Each peer gets one, unless there are more peers than this. A
/// probe costs the node about ten microseconds.
const WATCHED_PER_SECOND: usize = 200;
/// The same limit while no manager is reachable.
const ALERT_PER_SECOND: usize = 500;
/// The probes per second for packet sizes and for the other networks.
const OTHERS_PER_SECOND: usize = 50;
/// How often each path is surveyed, unless there are too many.
const SURVEY_PERIOD: Millis = Millis::from_secs(60);
/// How many paths are tracked. A node with more does not survey all of them.
const PATHS_MAX: usize = 50_000;
/// How many probes in a row must go unanswered to count.
const UNANSWERED_MIN: u32 = 3;
/// How long a problem must last before it is reported.
const BAD_PERIOD: Millis = Millis::from_secs(5);
/// How many bad paths are reported. Other nodes report enough about the rest.
const BAD_PATHS_MAX: usize = types::limits::BAD_PATHS_MAX;

#[cfg(test)]
mod tests;
