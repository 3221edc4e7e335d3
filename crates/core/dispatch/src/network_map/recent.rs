//! Remembers which networks have changed lately.
//!
//! A change to one shared network reaches every node. With this list, each of those updates doesn't
//! have to look at all of the node's other networks.

use std::collections::VecDeque;

use types::NetworkId;

/// With more, looking at the networks of a node is about as fast.
const CHANGES_MAX: usize = 64;

#[derive(Debug, Default)]
pub(super) struct RecentChanges {
    /// Oldest first, each with a sequence number that is at least that of the change.
    changes: VecDeque<(u64, NetworkId)>,
    /// Changes up to this number may have been dropped.
    floor: u64,
}

impl RecentChanges {
    pub(super) fn add(&mut self, sequence: u64, network: NetworkId) {
        self.changes.push_back((sequence, network));
        if self.changes.len() > CHANGES_MAX
            && let Some((dropped, _)) = self.changes.pop_front()
        {
            self.floor = dropped;
        }
    }

    /// Returns the networks that may have changed after `sequence`, or `None` if that is unknown.
    pub(super) fn since(&self, sequence: u64) -> Option<impl Iterator<Item = NetworkId>> {
        let later = self.changes.iter().rev().take_while(move |(at, _)| *at > sequence);
        (sequence >= self.floor).then(|| later.map(|(_, network)| *network))
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_session_that_has_missed_a_dropped_change_gets_no_list() {
        let mut recent = RecentChanges::default();
        (1..=CHANGES_MAX as u64 + 2).for_each(|sequence| recent.add(sequence, NetworkId::MAX));

        let count = |sequence| recent.since(sequence).map(Iterator::count);
        assert_eq!([count(1), count(2)], [None, Some(CHANGES_MAX)]);
        assert_eq!(count(CHANGES_MAX as u64 + 1), Some(1));
    }
}
