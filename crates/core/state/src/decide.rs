//! The [`Decider`] trait, which the allocator, orchestrator, scheduler and other control loops
//! implement.
//!
//! A decider is a pure function from a snapshot to a plan. Events only mark keys as dirty; the
//! decision never sees them.

use std::collections::{BTreeMap, BTreeSet};
use std::fmt::Debug;

use base::{IdGenerator, Millis, Timestamp};
use types::{NodeId, ServiceId, ServiceReason};

use crate::{ChangeSet, Snapshot, StateEvent, StoredObject};

/// How often the text of a reason may change while its code stays.
const REASON_REWRITE_PERIOD: Millis = Millis::from_secs(5);

/// The inputs of a decision.
pub struct DecisionContext<'a> {
    pub view: &'a Snapshot,
    pub now: Timestamp,
    /// Since when the leader has seen nodes as down or removed, corrected for jumps of its clock
    /// and restarted by each leader. For other nodes, the view applies.
    pub silent: &'a BTreeMap<NodeId, Timestamp>,
    /// The nodes whose writers a restarted only manager doesn't know yet.
    pub unheard: &'a BTreeSet<NodeId>,
    /// The nodes that have had no session for a while, whether or not they are marked as down.
    pub disconnected: &'a BTreeSet<NodeId>,
    pub ids: &'a mut IdGenerator,
}

/// The result of a decision: changes to write, when to run again, and notes that explain it.
#[derive(Clone, Debug, Default)]
pub struct Plan {
    pub change_sets: Vec<ChangeSet>,
    pub wake_at: Option<Timestamp>,
    pub notes: Vec<DecisionNote>,
    /// The plan reached its size limit, so the decider must run again at once.
    pub more: bool,
}

impl Plan {
    /// Schedules the next run at `at`, unless an earlier one is already scheduled.
    pub fn wake(&mut self, at: Timestamp) {
        self.wake_at = Some(self.wake_at.map_or(at, |other| other.min(at)));
    }

    pub fn note(&mut self, code: &'static str, service: Option<ServiceId>, text: String) {
        self.notes.push(DecisionNote { code, service, text });
    }

    /// `true` if the stored reason should be replaced now. A new code or a cleared reason is
    /// written at once. Other changes are written at most every five seconds, and the next run is
    /// scheduled for then.
    #[must_use]
    pub fn should_update_reason(
        &mut self,
        now: Timestamp,
        known: Option<&ServiceReason>,
        wanted: Option<&ServiceReason>,
    ) -> bool {
        match (known, wanted) {
            (None, None) => false,
            (Some(known), Some(wanted)) if known.code == wanted.code => {
                let changed = known.message != wanted.message || known.count != wanted.count;
                let due = known.since + REASON_REWRITE_PERIOD;
                if changed && due > now {
                    self.wake(due);
                }
                changed && due <= now
            }
            _ => true,
        }
    }

    #[must_use]
    pub fn is_empty(&self) -> bool {
        self.change_sets.is_empty() && self.wake_at.is_none() && !self.more
    }
}

/// Why something was decided, or could not be.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct DecisionNote {
    /// From a closed list of the decider.
    pub code: &'static str,
    pub service: Option<ServiceId>,
    pub text: String,
}

/// A decider. One loop drives all of them.
pub trait Decider {
    type Key: Ord + Copy + Debug + Into<StoredObject>;
    const NAME: &'static str;

    /// Adds every key: at start-up and at each periodic full scan.
    fn mark_all(view: &Snapshot, dirty: &mut BTreeSet<Self::Key>);

    /// Adds the keys an event touches. The event is used for nothing else.
    fn mark(view: &Snapshot, event: &StateEvent, dirty: &mut BTreeSet<Self::Key>);

    /// Must be deterministic, and must accept a key whose object no longer exists.
    fn decide(ctx: &mut DecisionContext<'_>, key: Self::Key) -> Plan;
}
