//! A model of the nodes' disks: directories, standbys' copies, and the faults that strike them.
//!
//! The decisions are the product's own: the managers' deciders, the agent's leases, the standby's
//! promise, what counts as missing data, and when a node promotes, overwrites, retains or deletes
//! its data (`lifecycle::volume_data`). Files, streams and the checks on them are modelled. A
//! daemon that starts has forgotten everything but its disk.

mod data;
mod jobs;
mod mounts;
mod report;
mod roles;
mod sync;

use std::collections::{BTreeMap, BTreeSet};

use base::{Millis, Timestamp};
use interfaces::volumes::{LeasePromise, VolumeChannels, VolumeDirState};
use testkit::fake::SimClock;
use types::last_copy::{self, Deletion};
use types::lineage::Lineage;
use types::{
    JobOutcome, NodeId, ReplicaState, ServiceId, Volume, VolumeId, VolumePhase, WriterState,
};

use self::data::{Data, History};
pub(crate) use self::sync::SyncMessage;

const SECOND: u64 = 1_000;
/// A standby finds damage to its copy within this time.
const SCRUB_PERIOD: u64 = 6 * SECOND;
/// A stopping daemon waits this long for its last sync.
const LAST_SYNC_LIMIT: u64 = 3 * SECOND;

#[derive(Default)]
pub(crate) struct Disks {
    nodes: BTreeMap<NodeId, SimNode>,
    history: History,
    /// Each volume's backups, oldest first, and whether they are marked as of an empty start.
    backups: BTreeMap<VolumeId, Vec<(Data, bool)>>,
    /// Data that was deleted or overwritten since the last check.
    destroyed: Vec<(VolumeId, Data)>,
    /// The data that each service has found under each name when it first ran.
    first_mounts: BTreeMap<(ServiceId, String), VolumeId>,
    /// Failovers and moves.
    pub openings: (u64, u64),
    /// How long it takes to send a whole volume to a node that has no copy of it.
    pub first_sync_time: Millis,
    daemon_starts: u64,
}

struct SimNode {
    ends: VolumeChannels,
    clock: SimClock,
    parts: BTreeMap<VolumeId, VolumePart>,
    /// The volumes that containers have created here, and that no record has claimed.
    plain: BTreeSet<String>,
    reported: Millis,
    /// What is at the path of every volume, and until when.
    fault: Option<(VolumeDirState, Millis)>,
    /// Until then no copy can be promoted here.
    cannot_open_until: Millis,
    /// Like an earlier release, it neither pauses tasks, scrubs, nor syncs volumes together.
    is_outdated: bool,
    /// When the daemon was asked to stop. Its tasks are paused from then on.
    stopping_since: Option<Millis>,
    /// The deadline of the lease that its tasks had then. They resume only with another lease.
    held_lease: Option<Millis>,
    /// Tells the answers to this daemon from those to an earlier one.
    daemon: u64,
}

#[derive(Default)]
struct VolumePart {
    name: String,
    directory: Option<Data>,
    lineage: Lineage,
    /// The directory as a snapshot of the disk has it.
    snapshot: Option<(Data, Lineage)>,
    copy: Option<StandbyCopy>,
    copy_lineage: Lineage,
    retained: Vec<Data>,
    memory: DaemonMemory,
}

#[derive(Clone, Copy)]
struct StandbyCopy {
    data: Data,
    /// The moment of its sync, by this node's clock and by the true one.
    frozen: Millis,
    moment: Timestamp,
    /// By this node's clock, if the damage happened here.
    damaged_at: Option<Millis>,
}

#[derive(Default)]
struct DaemonMemory {
    promise: Option<(u64, LeasePromise)>,
    heard: Option<Millis>,
    asked: Millis,
    /// When a container last had the directory mounted.
    used_at: Option<Millis>,
    /// When this node began to receive its first sync.
    filling_since: Option<Millis>,
    /// The standby that has accepted this primary's greeting.
    greeted: Option<NodeId>,
    /// The state in the last request that this node has answered, or had answered.
    writers: WriterState,
    sent: Millis,
    /// The standby that confirmed the last sync, and that sync's moment.
    synced: Option<(NodeId, Millis)>,
    progress: Option<ReplicaState>,
    /// The target of a move has read its copy back.
    is_verified: bool,
    problem: Option<String>,
    outcome: Option<JobOutcome>,
}

impl Disks {
    pub(crate) fn start_daemon(&mut self, id: NodeId, ends: VolumeChannels, clock: SimClock) {
        let old = self.nodes.remove(&id);
        self.daemon_starts += 1;
        let mut node = SimNode {
            ends,
            clock,
            parts: BTreeMap::new(),
            plain: BTreeSet::new(),
            reported: Millis::ZERO,
            fault: None,
            cannot_open_until: Millis::ZERO,
            is_outdated: false,
            stopping_since: None,
            held_lease: None,
            daemon: self.daemon_starts,
        };
        if let Some(old) = old {
            let SimNode { parts, plain, fault, cannot_open_until, is_outdated, held_lease, .. } =
                old;
            node =
                SimNode { parts, plain, fault, cannot_open_until, is_outdated, held_lease, ..node };
        }
        node.parts.values_mut().for_each(|part| part.memory = DaemonMemory::default());
        self.nodes.insert(id, node);
    }

    fn node(&mut self, id: NodeId) -> &mut SimNode {
        self.nodes.get_mut(&id).expect("every host has started a daemon")
    }

    pub(crate) fn set_outdated(&mut self, id: NodeId) {
        self.node(id).is_outdated = true;
    }

    pub(crate) fn is_outdated(&self, id: NodeId) -> bool {
        self.nodes[&id].is_outdated
    }

    /// Takes the disk from a node that knows itself as the primary of protected volumes.
    pub(crate) fn break_disk(&mut self, id: NodeId, fault: VolumeDirState, until: Millis) {
        let node = self.node(id);
        let is_fit = |item: &Volume| {
            item.primary == Some(id)
                && item.expects_data()
                && !matches!(item.phase, VolumePhase::Opening | VolumePhase::Replacing)
        };
        let records = node.records();
        if node.fault.is_none() && !records.is_empty() && records.iter().all(is_fit) {
            node.fault = Some((fault, until));
        }
    }

    pub(crate) fn refuse_openings(&mut self, id: NodeId, until: Millis) {
        self.node(id).cannot_open_until = until;
    }

    pub(crate) fn corrupt_copies(&mut self, id: NodeId) {
        let node = self.node(id);
        let own = node.own_time();
        for copy in node.parts.values_mut().filter_map(|part| part.copy.as_mut()) {
            copy.data.is_corrupt = true;
            copy.damaged_at.get_or_insert(own);
        }
    }

    pub(crate) fn take_snapshot(&mut self, id: NodeId) {
        for part in self.node(id).parts.values_mut() {
            part.snapshot = part.directory.map(|data| (data, part.lineage.clone()));
        }
    }

    /// Rolls the directories of a host that is off back to their snapshot.
    pub(crate) fn roll_back(&mut self, id: NodeId) {
        for (volume, part) in self.nodes.get_mut(&id).into_iter().flat_map(|node| &mut node.parts) {
            if let Some((data, lineage)) = part.snapshot.take()
                && part.directory.is_some_and(|own| own.generation == data.generation)
            {
                part.directory = Some(self.history.fork(*volume, data));
                part.lineage = lineage;
            }
        }
    }

    /// Asks a daemon to stop. It pauses its tasks and syncs a last time first.
    pub(crate) fn begin_stop(&mut self, id: NodeId) {
        let node = self.node(id);
        node.stopping_since = Some(node.own_time());
    }

    pub(crate) fn may_stop(&self, id: NodeId) -> bool {
        let node = &self.nodes[&id];
        let Some(since) = node.stopping_since else { return false };
        let is_synced = |part: &VolumePart| part.memory.writers == WriterState::Held;
        node.own_time().0 >= since.0 + LAST_SYNC_LIMIT
            || node.parts.values().all(|part| part.directory.is_none() || is_synced(part))
    }

    /// `volume prune --all` on a node where no container runs. The service exists all along.
    pub(crate) fn prune(&mut self, id: NodeId) -> Result<(), String> {
        for volume in self.node(id).records() {
            let is_followed = !volume.services.is_empty();
            if last_copy::check(Deletion::Prune { is_followed, is_retained: false }).is_ok() {
                return Err(format!("prune deleted {}, which a service follows", volume.name));
            }
        }
        Ok(())
    }

    /// A container on the node has run for `span`, unless its shim paused it at `pause_at`.
    pub(crate) fn write(
        &mut self,
        id: NodeId,
        volume: VolumeId,
        span: Millis,
        pause_at: Option<Millis>,
    ) -> Result<(), String> {
        let node = self.node(id);
        if node.stopping_since.is_some() {
            node.held_lease = pause_at;
        }
        let is_paused = node.stopping_since.is_some()
            || pause_at.is_some() && pause_at == node.held_lease
            || !node.is_outdated && pause_at.is_some_and(|at| at <= node.own_time());
        let own = node.own_time();
        let directory = node.parts.get_mut(&volume).and_then(|part| {
            part.memory.used_at = Some(own);
            part.directory.as_mut()
        });
        match (node.fault, directory) {
            (Some((VolumeDirState::Failing, _)), _) => Ok(()),
            (Some(_), _) | (_, None) => Err(format!("a task runs on {id} without its volume")),
            (None, Some(_)) if is_paused => Ok(()),
            (None, Some(data)) => {
                data.written.0 += span.0;
                let data = *data;
                self.history.write(volume, data)
            }
        }
    }

    /// Lets a node follow its orders, and returns its requests to standbys.
    pub(crate) fn step(&mut self, id: NodeId, now: Millis) -> Result<Vec<SyncMessage>, String> {
        let node = self.node(id);
        node.fault.take_if(|(_, until)| *until <= now);
        let mut sent = Vec::new();
        if node.fault.is_none() {
            for volume in node.records() {
                self.follow(id, &volume, now)?;
                self.run_job(id, &volume)?;
            }
            sent = self.node(id).due_requests(id, now);
        }
        self.node(id).report(id);
        self.check_destroyed()?;
        Ok(sent)
    }

    /// Invariant: the last good copy is never destroyed.
    fn check_destroyed(&mut self) -> Result<(), String> {
        for (id, gone) in self.destroyed.drain(..).filter(|(_, data)| !data.is_corrupt) {
            let mut left =
                self.nodes.values().filter_map(|node| node.parts.get(&id)).flat_map(|part| {
                    let copy = part.copy.map(|copy| copy.data);
                    part.retained.iter().copied().chain(part.directory).chain(copy)
                });
            if !left.any(|data| self.history.replaces(data, gone)) {
                return Err(format!("the last good copy was destroyed: {gone:?}"));
            }
        }
        Ok(())
    }
}

impl SimNode {
    fn own_time(&self) -> Millis {
        interfaces::Clock::monotonic(&self.clock)
    }

    fn records(&self) -> Vec<Volume> {
        self.ends.orders.borrow().iter().map(|order| order.volume.clone()).collect()
    }
}

impl VolumePart {
    fn promise(&mut self, generation: u64, own: Millis) -> &mut LeasePromise {
        self.memory.promise.take_if(|(of, _)| *of != generation);
        &mut self.memory.promise.get_or_insert((generation, LeasePromise::new(own))).1
    }
}
