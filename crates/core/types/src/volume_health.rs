//! What users are told about a volume: the writes that it has lost, and the conditions that need
//! their attention.

use base::{Millis, Timestamp};

use crate::NodeId;

/// An event that may have cost acknowledged writes. It is stored in the volume's record from
/// format level 5 on.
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
    /// The promoted copy had not been compared with the primary since its daemon had started.
    pub is_unverified: bool,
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
    /// Its primary is drained, but no other node can take it.
    CannotLeave,
}

/// A reason why the tasks of a replicated volume would not survive the loss of its primary now.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum FailoverRisk {
    /// A task also needs the named volume, which isn't replicated.
    Unreplicated(String),
    NoStandby,
    /// The standby has another volume with the same name.
    NameTaken,
    StandbyDown,
    Incomplete,
    /// A failover would lose more than `shoal.max-loss`.
    Stale {
        age: Millis,
        limit: Millis,
    },
    /// The standby has reported this problem.
    StandbyBlocked(String),
    Damaged {
        blocks: u64,
    },
    /// The copy may be fine, but the two nodes have yet to confirm that.
    Unconfirmed,
    /// The primary can't pause its tasks, so they could write for longer than `shoal.max-loss`.
    Unguarded,
    /// The scheduler would not place the tasks on the standby, for this reason.
    Unfit(&'static str),
    MissingImage(String),
}

impl FailoverRisk {
    /// `true` if the standby's copy itself is absent, behind or damaged, which syncs put right.
    #[must_use]
    pub fn concerns_copy(&self) -> bool {
        matches!(
            self,
            Self::NoStandby
                | Self::StandbyDown
                | Self::Incomplete
                | Self::Stale { .. }
                | Self::Damaged { .. }
                | Self::Unconfirmed
        )
    }

    /// A clause about the volume, given the name of its standby.
    #[must_use]
    pub fn reason(&self, standby: &str) -> String {
        let seconds = |time: &Millis| time.0.div_ceil(1_000);
        match self {
            Self::Unreplicated(name) => format!("its task also needs {name}, which has no copy"),
            Self::NoStandby => "no other node is available as a standby yet".to_owned(),
            Self::NameTaken => format!("the standby {standby} has another volume with that name"),
            Self::StandbyDown => format!("{standby}, which has the copy, is down"),
            Self::Incomplete => format!("sending the first copy to {standby}"),
            Self::Stale { age, limit } => {
                format!("the copy is {} s old; the limit is {} s", seconds(age), seconds(limit))
            }
            Self::StandbyBlocked(problem) => problem.clone(),
            Self::Damaged { blocks } => {
                format!("repairing {blocks} damaged blocks of the copy on {standby}")
            }
            Self::Unconfirmed => format!("waiting for the next sync to {standby}"),
            Self::Unguarded => "automatic failover is not ready; if this lasts, finish upgrading \
                                the nodes and run `shoal service update --force`"
                .to_owned(),
            Self::Unfit(reason) => {
                format!("its task could not start on the standby {standby}: {reason}")
            }
            Self::MissingImage(image) => format!("the standby {standby} lacks the image {image}"),
        }
    }
}

impl WriteLoss {
    /// The volume works again after a loss, so it stops being a problem eventually.
    pub const NOTICE: Millis = Millis::from_secs(86_400);

    #[must_use]
    pub fn new(at: Timestamp, cause: LossCause, node: NodeId) -> Self {
        Self {
            at,
            cause,
            node,
            since: None,
            span: None,
            retained: None,
            is_dismissed: false,
            is_unverified: false,
        }
    }

    #[must_use]
    pub fn is_problem(&self, now: Timestamp) -> bool {
        !self.is_dismissed && now.since(self.at) < Self::NOTICE
    }
}

impl LossCause {
    pub const ALL: [Self; 4] = [Self::Failover, Self::EmptyStart, Self::Restore, Self::Rollback];
}
