//! What a manager reports about its Raft log, and what two such reports prove about each other.

use std::collections::{BTreeMap, BTreeSet};

use base::Id;

/// An entry of a log. A log with a later leader is the newer one, even if it is shorter.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub struct LogEnd {
    pub term: u64,
    /// The Raft ID of the leader that wrote the entry.
    pub leader: u64,
    pub index: u64,
}

/// An entry together with its epoch. Terms start again in each epoch.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct LogPlace {
    /// Zero if it isn't known.
    pub epoch: u64,
    pub end: LogEnd,
}

impl LogPlace {
    #[must_use]
    pub fn is_behind(self, other: Self) -> bool {
        match are_other_epochs(self.epoch, other.epoch) {
            true => self.epoch < other.epoch,
            false => self.end < other.end,
        }
    }
}

/// What a new cluster could keep of this manager's files.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum Usable {
    All(LogPlace),
    Prefix(LogPlace),
    Nothing,
    /// The files are intact, but older than the other managers', or different from them.
    Distrusted,
    /// The files could not be read, for a reason other than damage.
    Unreadable(String),
    /// The files haven't been read. That is only worthwhile if there is no leader.
    Unread,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Condition {
    Sound,
    /// The store has stopped after a disk error, and reopens once the disk works.
    AwaitsDisk,
    Damaged,
}

#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Member {
    pub node: Option<Id>,
    pub address: String,
}

/// The Raft members, as one manager knows them.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct Members {
    /// The entry that has set them.
    pub entry: Option<LogEnd>,
    pub by_raft_id: BTreeMap<u64, Member>,
    /// One set, or two during a change.
    pub voters: Vec<BTreeSet<u64>>,
}

impl Members {
    pub(crate) fn has_node(&self, node: Id) -> bool {
        self.by_raft_id.values().any(|member| member.node == Some(node))
    }

    pub(crate) fn addresses(&self) -> impl Iterator<Item = &String> {
        self.by_raft_id.values().map(|member| &member.address)
    }

    /// The number of voters that a majority has.
    pub(crate) fn majority(&self) -> usize {
        self.voters.iter().map(|voters| voters.len() / 2 + 1).max().unwrap_or(1)
    }
}

/// `true` if these members are a majority of the voters. During a change, they must be a majority
/// of both the old and the new voters.
#[must_use]
pub fn is_quorum(voters: &[BTreeSet<u64>], members: &BTreeSet<u64>) -> bool {
    let has_majority =
        |voters: &BTreeSet<u64>| voters.intersection(members).count() > voters.len() / 2;
    !voters.is_empty() && voters.iter().all(has_majority)
}

/// The state of one manager's store.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct LogSummary {
    /// Zero if the store has no state yet, or runs a release before 0.5.
    pub epoch: u64,
    pub raft_id: u64,
    /// A majority of its voters follows it.
    pub leads: bool,
    pub condition: Condition,
    /// The last entry, committed or not.
    pub last: Option<LogEnd>,
    /// The first applied entry of each recent leader, and then the last applied entry.
    pub applied: Vec<LogEnd>,
    pub members: Members,
}

impl LogSummary {
    #[must_use]
    pub fn place(&self) -> Option<LogPlace> {
        self.last.map(|end| LogPlace { epoch: self.epoch, end })
    }

    pub(crate) fn committed(&self) -> Option<LogPlace> {
        self.applied.last().map(|end| LogPlace { epoch: self.epoch, end: *end })
    }

    /// The node that runs this store, if it is one of its own members.
    pub(crate) fn node(&self) -> Option<Id> {
        self.members.by_raft_id.get(&self.raft_id)?.node
    }

    /// `true` if this log has continued from `other`'s, with a new epoch or with other members.
    ///
    /// Terms and indexes can't show that. A manager that has forgotten the later members may be a
    /// majority of the earlier ones, and can then raise both as far as it likes.
    pub(crate) fn supersedes(&self, other: &Self) -> bool {
        if are_other_epochs(self.epoch, other.epoch) {
            return self.epoch > other.epoch;
        }
        let Some(theirs) = other.members.entry else { return false };
        let Some(own) = self.committed_members() else {
            // Even an uncommitted change only makes a voter of a member that a committed one added.
            let mut voters = self.members.voters.iter().flatten();
            return self.has_applied(theirs) == Some(true)
                && voters.any(|voter| !other.members.by_raft_id.contains_key(voter));
        };

        theirs.index < own.index && self.has_applied(theirs).unwrap_or(self.shares_epoch(other))
    }

    /// `true` if this log lacks a change of members that `other` has committed. The logs may have
    /// forked, so this alone doesn't say which of them is right.
    pub(crate) fn lacks_members_of(&self, other: &Self) -> bool {
        let theirs = other.committed_members().filter(|_| self.shares_epoch(other));
        theirs.is_some_and(|entry| self.has_applied(entry) == Some(false))
    }

    fn shares_epoch(&self, other: &Self) -> bool {
        self.epoch != 0 && self.epoch == other.epoch
    }

    fn committed_members(&self) -> Option<LogEnd> {
        let applied = self.applied.last()?;
        self.members.entry.filter(|entry| entry.index <= applied.index)
    }

    /// Returns `None` for an entry that is older than the recent leaders.
    pub(crate) fn has_applied(&self, entry: LogEnd) -> Option<bool> {
        if self.applied.last()?.index < entry.index {
            return Some(false);
        }

        let start = self.applied.iter().rfind(|start| start.index <= entry.index)?;
        Some((start.term, start.leader) == (entry.term, entry.leader))
    }
}

fn are_other_epochs(one: u64, other: u64) -> bool {
    one != 0 && other != 0 && one != other
}
