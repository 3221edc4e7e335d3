//! A member of the Raft group, as the leader sees it.

/// One member of the Raft group, as its leader sees it.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct RaftMember {
    pub raft_id: u64,
    pub voter: bool,
    /// Has all that is committed, or nearly.
    pub caught_up: bool,
    /// Lacks entries that are many seconds old, which a short burst of writes doesn't cause.
    pub lagging: bool,
    /// Answered within the last election time-out.
    pub reachable: bool,
}

impl RaftMember {
    /// `true` if the member could store a new entry without delay.
    #[must_use]
    pub const fn takes_entries(&self) -> bool {
        self.reachable && self.caught_up
    }
}
