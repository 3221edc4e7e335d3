//! The records of stacks that follow Git.

use std::sync::Arc;

use types::git_follow::{FOLLOWS_MAX, GitFollow};
use types::{Record, RecordKind};

use crate::apply::check_version;
use crate::{ApplyError, Change, Snapshot, StateEvent};

impl Change {
    /// Stores the record, provided that the stored one still has the same version.
    #[must_use]
    pub fn set_git_follow(follow: GitFollow) -> Self {
        Self::SetRecord(Arc::new(Record::GitFollow(Box::new(follow))))
    }
}

impl Snapshot {
    pub fn git_follows(&self) -> impl Iterator<Item = &GitFollow> {
        self.records_of(RecordKind::GitFollow).filter_map(|record| match record {
            Record::GitFollow(follow) => Some(&**follow),
            _ => None,
        })
    }

    #[must_use]
    pub fn git_follow(&self, stack: &str) -> Option<&GitFollow> {
        let record = self.record(RecordKind::GitFollow, stack)?;
        let Record::GitFollow(follow) = record else { return None };
        Some(follow.as_ref())
    }

    /// After a restore, the newest commit may not suit the restored data.
    #[must_use]
    pub fn is_follow_paused(&self, follow: &GitFollow) -> bool {
        self.is_rehearsal() || self.cluster().is_none_or(|cluster| cluster.epoch != follow.epoch)
    }

    pub(crate) fn set_git_follow(
        &mut self,
        index: u64,
        follow: &GitFollow,
        events: &mut Vec<StateEvent>,
    ) -> Result<(), ApplyError> {
        let found = self.git_follow(&follow.name).map_or(0, |old| old.version);
        check_version(&format!("stack {}", follow.name), Some(found), follow.version)?;
        if found == 0 && self.git_follows().count() >= FOLLOWS_MAX {
            return Err(ApplyError::Full { what: "stacks that follow Git", max: FOLLOWS_MAX });
        }

        let record = Record::GitFollow(Box::new(GitFollow { version: index, ..follow.clone() }));
        self.records.insert(record.key(), Arc::new(record));
        events.push(StateEvent::Records);
        Ok(())
    }

    /// Ends following once something other than a sync has removed the stack's last service. That
    /// covers `docker stack rm`, which the next commit must not undo.
    pub(crate) fn unfollow_removed_stacks(
        &mut self,
        old: &Self,
        deploy: &str,
        changes: &[Change],
        events: &mut Vec<StateEvent>,
    ) {
        for change in changes {
            let Change::RemoveService(id) = change else { continue };
            let removed = old.service(*id).filter(|service| !service.spec.is_one_off());
            if let Some(follow) = removed.and_then(|it| old.git_follow(it.spec.stack()?))
                && (deploy.is_empty() || deploy != follow.deploy.id)
                && self.services_of_stack(&follow.name).all(|it| it.spec.is_one_off())
            {
                self.remove_record(&(RecordKind::GitFollow, follow.name.clone()), events);
            }
        }
    }
}
