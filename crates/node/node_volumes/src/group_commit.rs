//! Commits a sync on the standby, for all members of its group at once.
//!
//! Each member's stream registers its prepared sync here. The first stream to receive the commit
//! performs it for all of them, so a primary that dies between two commit frames cannot leave the
//! copies at different moments. [`replication::finish_group_commits`] covers a crash of this node.

use std::collections::BTreeMap;
use std::io;
use std::sync::{Arc, Weak};

use base::Millis;
use parking_lot::Mutex;
use replication::Replica;
use replication::frame::SyncHeader;
use types::{NodeId, VolumeId};

use crate::VolumeHost;
use crate::blocking_stream::aborted;
use crate::shared_state::{LocalVolumeData, SharedVolume};

/// The group syncs in progress, by their primary and their number.
pub(crate) type GroupCommits = Mutex<BTreeMap<(NodeId, u64), Weak<Members>>>;

type Members = Mutex<BTreeMap<VolumeId, PreparedMember>>;

pub(crate) struct PreparedMember {
    slot: Arc<SharedVolume>,
    head: SyncHeader,
    is_committed: bool,
}

/// A sync that is on disk. Once this is dropped, no other member can commit it.
pub(crate) struct PreparedSync<'a> {
    node: &'a VolumeHost,
    primary: NodeId,
    id: VolumeId,
    members: Arc<Members>,
}

impl<'a> PreparedSync<'a> {
    pub(crate) fn new(
        node: &'a VolumeHost,
        slot: &Arc<SharedVolume>,
        primary: NodeId,
        head: SyncHeader,
    ) -> Self {
        let mut commits = node.commits.lock();
        commits.retain(|_, members| members.strong_count() > 0);
        let key = (primary, head.group_sync);
        let members = commits.get(&key).and_then(Weak::upgrade).unwrap_or_default();
        if head.group_sync != 0 {
            commits.insert(key, Arc::downgrade(&members));
        }
        drop(commits);
        members
            .lock()
            .insert(slot.id, PreparedMember { slot: Arc::clone(slot), head, is_committed: false });
        Self { node, primary, id: slot.id, members }
    }

    pub(crate) fn commit(&self, copied_at: Option<Millis>) -> io::Result<()> {
        let mut members = self.members.lock();
        let own = members.get(&self.id).ok_or_else(|| aborted("the sync is not prepared"))?;
        if !own.is_committed {
            let is_prepared = |id: &String| id.parse().is_ok_and(|id| members.contains_key(&id));
            if !own.head.group.iter().all(is_prepared) {
                return Err(aborted("another volume of the group has not prepared this sync"));
            }
            members.values().try_for_each(|entry| self.renew_promise(entry))?;
            // One member's failure must not hold back the rest, or a restart would commit them.
            let mut result = Ok(());
            for (id, entry) in members.iter_mut().filter(|(_, entry)| !entry.is_committed) {
                let committed = Replica::commit(&self.node.copy_dir(*id));
                entry.is_committed = committed.is_ok();
                result = result.and(committed);
            }
            self.report(&members, copied_at);
            result?;
        }
        // Fails if the role ended during the commit, so that the old primary gets no confirmation.
        members.get(&self.id).map_or(Ok(()), |own| self.renew_promise(own))
    }

    fn renew_promise(&self, entry: &PreparedMember) -> io::Result<()> {
        entry.slot.renew_promise(self.node.id, self.primary, entry.head.generation)
    }

    fn report(&self, members: &BTreeMap<VolumeId, PreparedMember>, copied_at: Option<Millis>) {
        // Reports are made under this lock, so none shows only a part of the group's commit.
        let slots = self.node.volumes.lock();
        for PreparedMember { slot, head, .. } in members.values().filter(|entry| entry.is_committed)
        {
            let mut status = slot.status();
            let former = status.data.replace(LocalVolumeData::copy(&slot.name, head));
            if former.is_none_or(|former| former.generation != head.generation) {
                status.verified_at = None;
            }
            status.synced_at = copied_at;
            status.problem = None;
        }
        drop(slots);
        self.node.publish();
    }
}

impl Drop for PreparedSync<'_> {
    fn drop(&mut self) {
        self.members.lock().remove(&self.id);
    }
}
