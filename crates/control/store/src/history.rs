//! Remembers which leader wrote each applied entry, even after the log has been purged.
//!
//! Raft guarantees that every later leader has these entries, unless a majority has lost data. So
//! comparing a leader's entries with this history reveals such a loss.

use crate::limits::HISTORY_LEADERS_MAX;
use crate::raft_types::{Leader, LogId};

#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub(crate) struct History {
    /// The first known entry of each recent leader, oldest first.
    starts: Vec<LogId>,
    last: Option<LogId>,
}

impl History {
    /// Adds a later entry. Any entries in between count as the previous leader's.
    pub(crate) fn record(&mut self, id: LogId) {
        if self.last.is_none_or(|last| last.leader_id != id.leader_id) {
            if self.starts.len() == HISTORY_LEADERS_MAX {
                self.starts.remove(0);
            }
            self.starts.push(id);
        }
        self.last = Some(id);
    }

    pub(crate) fn last(&self) -> Option<LogId> {
        self.last
    }

    /// The entries from which this history can be collected again.
    pub(crate) fn ids(&self) -> impl Iterator<Item = &LogId> {
        self.starts.iter().chain(&self.last)
    }

    pub(crate) fn contains(&self, id: &LogId) -> bool {
        self.leader_at(id.index) == Some(id.leader_id)
    }

    /// `true` if no log can have both this history and that entry.
    pub(crate) fn contradicts(&self, id: &LogId) -> bool {
        let (Some(first), Some(last)) = (self.starts.first(), self.last) else { return false };
        match self.leader_at(id.index) {
            Some(leader) => leader != id.leader_id,
            // Outside the known range, only the order of the leaders can be checked.
            None if id.index > last.index => id.leader_id < last.leader_id,
            None => id.leader_id > first.leader_id,
        }
    }

    /// The first index at which the two are known to have different entries.
    pub(crate) fn first_difference(&self, other: &Self) -> Option<u64> {
        let differs = |index: &u64| match (self.leader_at(*index), other.leader_at(*index)) {
            (Some(own), Some(theirs)) => own != theirs,
            _ => false,
        };
        self.starts.iter().chain(&other.starts).map(|id| id.index).filter(differs).min()
    }

    fn leader_at(&self, index: u64) -> Option<Leader> {
        self.last.filter(|last| index <= last.index)?;
        self.starts.iter().rfind(|start| start.index <= index).map(|start| start.leader_id)
    }
}

impl FromIterator<LogId> for History {
    fn from_iter<I: IntoIterator<Item = LogId>>(ids: I) -> Self {
        let mut history = Self::default();
        ids.into_iter().for_each(|id| history.record(id));
        history
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn id(term: u64, index: u64) -> LogId {
        LogId { leader_id: Leader { term, node_id: 1 }, index }
    }

    #[test]
    fn an_entry_contradicts_only_what_is_known() {
        let history = History::from_iter([id(2, 10), id(2, 11), id(4, 20), id(4, 25)]);
        assert_eq!(History::from_iter(history.ids().copied()), history);

        for fits in [id(1, 5), id(2, 5), id(2, 19), id(4, 20), id(4, 26), id(9, 26)] {
            assert!(!history.contradicts(&fits), "{fits}");
        }
        for conflicts in [id(3, 5), id(1, 10), id(4, 19), id(2, 20), id(5, 25), id(3, 26)] {
            assert!(history.contradicts(&conflicts), "{conflicts}");
        }
        assert!(history.contains(&id(2, 15)) && !history.contains(&id(2, 5)));
        assert!(!History::default().contradicts(&id(1, 1)));
    }

    #[test]
    fn two_histories_differ_from_the_earlier_change_of_leader() {
        let own = History::from_iter([id(2, 10), id(4, 20), id(4, 25)]);
        let forked = History::from_iter([id(2, 12), id(5, 17), id(5, 90)]);
        let longer = History::from_iter([id(4, 22), id(5, 26)]);

        assert_eq!(own.first_difference(&forked), Some(17));
        assert_eq!(forked.first_difference(&own), Some(17));
        assert_eq!(own.first_difference(&longer), None);
    }

    #[test]
    fn only_recent_leaders_are_kept() {
        let history: History = (1..=1_000).map(|term| id(term, term)).collect();
        assert_eq!(history.ids().count(), HISTORY_LEADERS_MAX + 1);
    }
}
