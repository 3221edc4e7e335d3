//! The parts of a running store that its tasks, its server and its handle share.

use std::sync::Arc;
use std::sync::atomic::AtomicBool;

use arc_swap::ArcSwap;
use openraft::{Instant as _, RaftMetrics};
use parking_lot::Mutex;
use pki::DataKey;
use tokio::sync::Notify;
use tokio::time::Instant;

use super::RaftOf;
use crate::applied_index::AppliedIndex;
use crate::checkpoint::Checkpoints;
use crate::contradiction::Contradiction;
use crate::disk::Disk;
use crate::halt::Halt;
use crate::health::{Damage, Health};
use crate::history::History;
use crate::identity::Owner;
use crate::lag::{CatchUp, EntryAges};
use crate::machine::Machine;
use crate::options::StoreTuning;
use crate::pacing::Pacing;
use crate::raft_types::{Ballot, Peer, Types};
use crate::report::RepairTurn;
use crate::reversion::Reversion;
use crate::snapshot::SnapshotStore;
use crate::strangers::Strangers;
use crate::timers::LeaderCall;
use crate::transport::Dialer;
use crate::wal::Wal;
use crate::{codec, tasks};

pub(crate) struct Core<M: Machine> {
    pub(crate) raft: RaftOf<M>,
    pub(crate) raft_id: u64,
    pub(crate) peer: Peer,
    pub(crate) owner: Owner,
    pub(crate) tuning: StoreTuning,
    pub(crate) pacing: Arc<Pacing>,
    pub(crate) dialer: Arc<dyn Dialer>,

    pub(crate) disk: Arc<dyn Disk>,
    pub(crate) key: DataKey,
    pub(crate) wal: Wal,
    pub(crate) snapshots: SnapshotStore,
    pub(crate) progress: AppliedIndex,
    pub(crate) view: Arc<ArcSwap<M::View>>,

    /// When a leader or candidate last called.
    pub(crate) last_leader_contact: Mutex<Option<Instant>>,
    pub(crate) last_heartbeat: Mutex<Option<LeaderCall>>,
    /// When a leader last announced that it hands over.
    pub(crate) last_handover: Mutex<Option<Instant>>,
    pub(crate) catch_up: Arc<CatchUp>,
    pub(crate) entry_ages: Mutex<EntryAges>,
    /// Whether this manager may start an election.
    pub(crate) may_campaign: AtomicBool,

    pub(crate) halt: Halt,
    pub(crate) health: Health,
    pub(crate) history: Arc<Mutex<History>>,
    pub(crate) checkpoints: Checkpoints,
    pub(crate) contradiction: Contradiction,
    pub(crate) reversion: Arc<Reversion>,
    pub(crate) strangers: Strangers,
    pub(crate) scrub_requests: Arc<Notify>,
    /// Held while the files are verified and written again.
    pub(crate) scrub_turn: tokio::sync::Mutex<()>,
    pub(crate) repair_turn: Mutex<Option<RepairTurn>>,
}

impl<M: Machine> Core<M> {
    /// `true` if disk or memory hold anything of a cluster. Metrics would not do: openraft
    /// publishes the first ones after it has started.
    pub(crate) fn has_history(&self) -> bool {
        let (_, end) = self.wal.range();
        end > 0 || self.wal.vote().is_some() || self.snapshots.current().is_some()
    }

    /// The vote that is on disk. Unlike the metrics, it is never behind the applied entries.
    pub(crate) fn saved_vote(&self) -> Option<Ballot> {
        codec::decode_ballot(self.wal.vote()?).ok()
    }

    /// `true` if the member has responded to this leader lately.
    pub(crate) fn is_reachable(&self, metrics: &RaftMetrics<Types>, id: u64) -> bool {
        if id == self.raft_id {
            return true;
        }
        let acked = metrics.heartbeat.as_ref().and_then(|all| all.get(&id).copied().flatten());
        acked.is_some_and(|at| at.elapsed() < self.pacing.lease() * 3)
    }

    /// Stops the store, and keeps it from starting again with these files.
    pub(crate) async fn condemn(&self, damage: Damage) {
        let disk = Arc::clone(&self.disk);
        let saved = damage.clone();
        if let Err(error) = tasks::blocking(move || saved.save(&*disk)).await {
            tracing::warn!(%error, "cannot record that the Raft files must not be used again");
        }

        self.halt.stop(damage.reason.as_str());
        self.health.update(|health| health.damage = Some(damage));
    }
}
