//! One simulated host: its files, its daemon's memory, and what the invariants know about it.

use std::collections::VecDeque;
use std::sync::Arc;

use parking_lot::Mutex;
use pki::DataKey;
use recovery::{Advice, KeptReason, Seen};
use tokio::time::Instant;
use types::{NodeId, NodeRole};

use super::chain::Link;
use super::daemon::Request;
use super::invariants::{Confirmed, Progress};
use super::keys::{KeyDir, KeyFiles};
use super::scheduler::{Process, generator};
use super::world::{Store, host_at};
use crate::disk::Disk;
use crate::disk::faulty::FaultyDisk;
use crate::transport::Acceptor;
use crate::{Damage, Trouble};

pub(super) struct Host {
    /// The ID in its certificate. Each join gets a new one.
    pub(super) node: NodeId,
    /// `None` while it is in no cluster.
    pub(super) files: Option<NodeFiles>,
    /// The Raft directory.
    pub(super) disk: FaultyDisk,
    pub(super) keys: KeyDir,
    pub(super) log: LogRecord,
    pub(super) confirmed: Arc<Mutex<Confirmed>>,
    /// It has been reverted, and may lack secured writes.
    pub(super) is_forgetful: bool,
    /// Every image that was ever taken of it.
    pub(super) images: Vec<Image>,
    /// A host that is down starts at this time.
    pub(super) starts_at: Instant,
    pub(super) memory: Memory,
}

/// What a node stores apart from its Raft log and its keys.
#[derive(Clone)]
pub(super) struct NodeFiles {
    /// The role in its certificate.
    pub(super) role: NodeRole,
    /// The managers that its own manager joins through.
    pub(super) remotes: Vec<String>,
    /// The managers that its agent calls.
    pub(super) managers: Vec<String>,
    pub(super) seen: Seen,
    pub(super) kept_logs: Vec<KeptReason>,
}

/// What has happened to a Raft log, which decides what the invariants may demand of it.
#[derive(Clone, Default)]
pub(super) struct LogRecord {
    pub(super) raft_id: Option<u64>,
    /// The epoch and the lineage of its cluster, once it has had a state.
    pub(super) rank: Option<[u64; 2]>,
    /// The writes that it has been seen to apply.
    pub(super) applied: Arc<Vec<Link>>,
    /// The number of times that a file was changed or removed.
    pub(super) damages: u32,
    pub(super) had_errors: bool,
    /// The recorded end of the log may be outdated, or the newest snapshot may be gone.
    pub(super) may_lack_records: bool,
    /// Its key was damaged, and no manager has had a chance to write it again.
    pub(super) has_bad_key: bool,
    pub(super) was_reverted: bool,
}

impl LogRecord {
    /// No check can notice every combination of faults, but a single damaged file must be noticed.
    pub(super) fn may_hide_loss(&self) -> bool {
        self.damages > 1 || self.damages == 1 && (self.may_lack_records || self.had_errors)
    }

    pub(super) fn is_intact(&self) -> bool {
        self.damages == 0 && !self.has_bad_key
    }
}

/// Everything that is lost when the daemon stops.
#[derive(Default)]
pub(super) struct Memory {
    pub(super) process: Option<Process>,
    /// The part of the process that runs the manager. It is set before the store opens.
    pub(super) manager_part: Option<Process>,
    pub(super) acceptor: Option<Acceptor>,
    pub(super) manager: Option<Manager>,
    pub(super) stopped: Option<StopReason>,
    pub(super) orders: Orders,
    pub(super) advice: Option<ShownAdvice>,
    pub(super) requests: VecDeque<Request>,
    pub(super) progress: Progress,
}

#[derive(Clone)]
pub(super) struct Manager {
    pub(super) store: Store,
    pub(super) key: DataKey,
}

#[derive(Clone, Debug)]
pub(super) enum StopReason {
    Damage(Damage),
    Failure,
}

/// What the agent reports to the rest of its node.
#[derive(Clone, Debug, Default)]
pub(super) struct Orders {
    pub(super) role: Option<NodeRole>,
    /// The leader that it has last obeyed.
    pub(super) leader: String,
    pub(super) connected: bool,
    /// The leader that it has last found to be behind.
    pub(super) ignored: Option<String>,
}

#[derive(Clone, Debug)]
pub(super) struct ShownAdvice {
    pub(super) advice: Advice,
    pub(super) since: Instant,
}

/// A copy of a host's disk, which may be started at any later time.
#[derive(Clone)]
pub(super) struct Image {
    pub(super) node: NodeId,
    pub(super) files: NodeFiles,
    pub(super) log: LogRecord,
    disk: FaultyDisk,
    keys: KeyFiles,
}

impl Host {
    pub(super) fn new(node: NodeId) -> Self {
        Self {
            node,
            files: None,
            disk: FaultyDisk::new(),
            keys: KeyDir::new(),
            log: LogRecord::default(),
            confirmed: Arc::default(),
            is_forgetful: false,
            images: Vec::new(),
            starts_at: Instant::now(),
            memory: Memory::default(),
        }
    }

    /// # Panics
    /// If the host is in no cluster.
    pub(super) fn files(&mut self) -> &mut NodeFiles {
        self.files.as_mut().unwrap()
    }

    pub(super) fn store(&self) -> Option<&Store> {
        self.memory.manager.as_ref().map(|manager| &manager.store)
    }

    pub(super) fn raft_dir(&self) -> Arc<dyn Disk> {
        Arc::new(self.disk.clone())
    }

    pub(super) fn has_log(&self) -> bool {
        self.disk.has_files()
    }

    pub(super) fn knows_any_of(&self, managers: &[String]) -> bool {
        self.files.iter().flat_map(|files| &files.managers).any(|it| managers.contains(it))
    }

    /// The host of the leader that it obeys.
    pub(super) fn leader(&self) -> Option<usize> {
        self.memory.orders.connected.then(|| host_at(&self.memory.orders.leader))
    }

    pub(super) fn damage(&self) -> Option<Damage> {
        match (self.store(), &self.memory.stopped) {
            (Some(store), _) => store.health().damage,
            (None, Some(StopReason::Damage(damage))) => Some(damage.clone()),
            (None, _) => None,
        }
    }

    pub(super) fn trouble(&self) -> Option<Trouble> {
        match (self.store(), &self.memory.stopped) {
            (Some(store), _) => store.trouble(),
            (None, Some(StopReason::Damage(_))) => Some(Trouble::Damaged),
            (None, Some(StopReason::Failure)) => Some(Trouble::Halted),
            (None, None) => None,
        }
    }

    pub(super) fn show_advice(&mut self, advice: Option<Advice>) {
        let kind = |advice: &Advice| std::mem::discriminant(advice);
        let shown = self.memory.advice.take();
        self.memory.advice = advice.map(|advice| {
            let same = shown.filter(|shown| kind(&shown.advice) == kind(&advice));
            ShownAdvice { advice, since: same.map_or_else(Instant::now, |shown| shown.since) }
        });
    }

    pub(super) fn withdraw_force_advice(&mut self) {
        let shown = self.memory.advice.clone();
        self.show_advice(shown.map(|shown| shown.advice.beside_leader()));
    }

    /// Forgets what was known about the previous log.
    pub(super) fn begin_log(&mut self, raft_id: Option<u64>) {
        self.log = LogRecord { raft_id, ..LogRecord::default() };
        self.confirmed = Arc::default();
        self.is_forgetful = false;
    }

    pub(super) fn empty_raft_dir(&mut self) {
        self.disk.observe(None);
        self.disk = FaultyDisk::new();
        self.memory.process.iter().for_each(|process| process.set_disk(self.disk.clone()));
        self.begin_log(None);
    }

    /// The log's key moves with it.
    pub(super) fn set_log_aside(&mut self, reason: KeptReason) {
        self.files().kept_logs.push(reason);
        self.keys.remove_data_key();
        self.empty_raft_dir();
    }

    pub(super) fn take_image(&mut self) {
        let Some(files) = self.files.clone() else { return };
        self.images.push(Image {
            node: self.node,
            files,
            log: LogRecord { may_lack_records: true, ..self.log.clone() },
            disk: self.disk.crash(&mut generator()),
            keys: self.keys.read(),
        });
    }

    /// The host must be stopped.
    pub(super) fn load_image(&mut self, image: Image) {
        self.node = image.node;
        self.files = Some(image.files);
        self.disk = image.disk.crash(&mut generator());
        self.keys.write(&image.keys);
        self.log = LogRecord { was_reverted: true, ..image.log };
        self.confirmed = Arc::default();
        self.is_forgetful = true;
    }
}
