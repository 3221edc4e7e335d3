//! A member of the Raft group, as the leader sees it.

/// One member of the Raft group, as its leader sees it.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct RaftMember {
    pub raft_id: u64,
    pub voter: bool,
    /// Has all that is committed, or nearly.
    pub caught_up: bool,
    /// Answered within the last election time-out.
    pub reachable: bool,
}
