//! What users are told about a volume: the writes that it has lost, and the conditions that need
//! their attention.

use base::{Millis, Timestamp};

use crate::NodeId;

/// An event that may have cost acknowledged writes. It is stored in the volume's record from
/// [`crate::Feature::WriteLoss`] on.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct WriteLoss {
    pub at: Timestamp,
    pub cause: LossCause,
    /// The node that had the writes.
    pub node: NodeId,
    /// The time of the data that the volume continued with.
    pub since: Option<Timestamp>,
    /// An upper bound on the period of the lost writes.
    pub span: Option<Millis>,
    /// The retained volume with the writes, once `node` has reported it.
    pub retained: Option<String>,
    pub is_dismissed: bool,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum LossCause {
    Failover = 1,
    EmptyStart = 2,
    /// A backup replaced data whose node or disk was lost.
    Restore = 3,
    /// The primary's disk went back to an earlier state.
    Rollback = 4,
}

/// A state of a volume that only the leader can derive, because it takes the nodes' reports.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum VolumeCondition {
    /// Its tasks cannot start until its data returns or a user acts.
    Unavailable { reason: String, hint: String },
    /// The primary counts as down, but the standby renews the lease of its tasks.
    Isolated,
    /// `target` is a node that has space for it.
    DiskFull { target: Option<NodeId> },
}

impl WriteLoss {
    /// The volume works again after a loss, so it stops being a problem eventually.
    pub const NOTICE: Millis = Millis::from_secs(86_400);

    #[must_use]
    pub fn new(at: Timestamp, cause: LossCause, node: NodeId) -> Self {
        Self { at, cause, node, since: None, span: None, retained: None, is_dismissed: false }
    }

    #[must_use]
    pub fn is_problem(&self, now: Timestamp) -> bool {
        !self.is_dismissed && now.since(self.at) < Self::NOTICE
    }
}

impl LossCause {
    pub const ALL: [Self; 4] = [Self::Failover, Self::EmptyStart, Self::Restore, Self::Rollback];
}
