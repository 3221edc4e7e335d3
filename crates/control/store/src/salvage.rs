//! Finds the longest verified prefix of the log in damaged files. It changes no file.

use std::sync::Arc;

use bytes::Bytes;
use pki::DataKey;

use crate::disk::Disk;
use crate::errors::OpenError;
use crate::history::History;
use crate::raft_types::{Entry, LogId};
use crate::snapshot::{SnapshotFile, SnapshotStore};
use crate::{applied_index, codec, wal};

pub(crate) struct Salvaged {
    /// The newest snapshot that is intact.
    pub(crate) snapshot: Option<SnapshotFile>,
    /// The entries that follow it without a gap.
    pub(crate) entries: Vec<Entry>,
    /// The highest index that any file mentions.
    pub(crate) highest: u64,
}

impl Salvaged {
    pub(crate) fn read(disk: &Arc<dyn Disk>, key: &DataKey) -> Result<Self, OpenError> {
        let snapshots = SnapshotStore::new(Arc::clone(disk), key.clone());
        let damaged = snapshots.load_newest()?.and_then(|it| it.last).map(|last| last.index);
        let applied = applied_index::read(&**disk).map(|id| id.index);
        let mut salvaged = Self {
            snapshot: snapshots.current(),
            entries: Vec::new(),
            highest: damaged.max(applied).unwrap_or(0),
        };

        for run in wal::intact_runs(&**disk, key)? {
            let decode = |bytes: Bytes| codec::decode_entry(bytes).map_err(OpenError::from);
            salvaged.add(run.into_iter().map(decode).collect::<Result<_, _>>()?);
        }
        Ok(salvaged)
    }

    pub(crate) fn history(&self) -> History {
        let covered = self.snapshot.iter().flat_map(|snapshot| snapshot.history.ids().copied());
        covered.chain(self.entries.iter().map(|entry| entry.log_id)).collect()
    }

    /// Adds consecutive entries that were written after all earlier ones, and after some damage.
    fn add(&mut self, mut run: Vec<Entry>) {
        let Some(first) = run.first().map(|entry| entry.log_id) else { return };
        let last = run.last().map_or(first, |entry| entry.log_id);
        self.highest = self.highest.max(last.index);

        let base = self.snapshot.as_ref().and_then(|snapshot| snapshot.meta.last_log_id);
        let base_end = base.map_or(0, |id| id.index + 1);
        let kept: Option<LogId> = self.entries.last().map(|entry| entry.log_id).or(base);

        if first.index <= base_end {
            let rest = run.split_off(run.len().min((base_end - first.index) as usize));
            let fits = run.last().is_none_or(|covered| Some(covered.log_id) == base);
            if fits
                && rest.first().is_some_and(|next| Some(next.log_id) > base)
                && Some(last) > kept
            {
                self.entries = rest;
            }
        } else if kept
            .is_some_and(|it| it.index + 1 == first.index && it.leader_id == first.leader_id)
        {
            // The damage may hide that earlier entries were replaced, but a leader never replaces
            // its own.
            self.entries.append(&mut run);
        }
    }
}

#[cfg(test)]
mod tests {
    use openraft::EntryPayload as Kind;

    use super::*;
    use crate::raft_types::Leader;

    /// Each run lists the terms of its entries, from its first index on.
    fn salvaged_terms(runs: &[(u64, &[u64])]) -> Vec<u64> {
        let mut salvaged = Salvaged { snapshot: None, entries: Vec::new(), highest: 0 };
        for (first, terms) in runs {
            let entry = |(index, term): (u64, &u64)| Entry {
                log_id: LogId { leader_id: Leader { term: *term, node_id: 1 }, index },
                payload: Kind::Blank,
            };
            salvaged.add((*first..).zip(*terms).map(entry).collect());
        }
        salvaged.entries.iter().map(|entry| entry.log_id.leader_id.term).collect()
    }

    #[test]
    fn entries_after_damage_are_kept_only_if_nothing_can_be_missing() {
        assert_eq!(salvaged_terms(&[(0, &[1, 1]), (2, &[1, 2])]), [1, 1, 1, 2]);
        assert_eq!(salvaged_terms(&[(0, &[1, 1]), (3, &[1, 2])]), [1, 1], "an entry is gone");
        assert_eq!(salvaged_terms(&[(0, &[1, 1]), (2, &[2])]), [1, 1], "1 may have been replaced");
        assert_eq!(salvaged_terms(&[(0, &[1, 1]), (0, &[1, 2, 2])]), [1, 2, 2]);
        assert_eq!(salvaged_terms(&[(0, &[1, 1, 1]), (0, &[1, 1])]), [1, 1, 1]);
        assert_eq!(salvaged_terms(&[(1, &[1, 1])]), Vec::<u64>::new());
    }
}
