//! Removing old backups, and the data that only they had.
//!
//! Owns: which packs go, and which are written anew. Does not know: which backups are old.
//! Invariant: no data is removed unless every tree of every snapshot was read, whoever made it, and
//! the index has all that they name.

use std::collections::BTreeSet;
use std::io;

use types::volume_policy::BackupKeep;

use crate::blobs::{Blob, Blobs, Kind, Pack, pack_path};
use crate::crypto::Id;
use crate::keep::decide_kept;
use crate::lock::Lock;
use crate::node::parse_directory;
use crate::repository::{INDEX, SNAPSHOTS};
use crate::{Repository, Snapshot, bad};

impl Repository {
    /// The volume's backups that `keep` does not ask for. Those with a later time than `last`, the
    /// one that was made last, are of a clock that was wrong: they stay, and push out no others.
    pub fn expired(
        &self,
        volume: &str,
        keep: BackupKeep,
        last: &Snapshot,
    ) -> io::Result<Vec<Snapshot>> {
        let mut all = self.snapshots(volume)?;
        all.retain(|one| one.time_ms <= last.time_ms);
        let kept = decide_kept(&all.iter().map(|one| one.time_ms).collect::<Vec<_>>(), keep);
        Ok((0..).zip(all).filter(|(at, _)| !kept.contains(at)).map(|(_, one)| one).collect())
    }

    /// Removes snapshots, and data that no other has. An error of `proceed` ends the work.
    ///
    /// # Errors
    /// `ResourceBusy` while somebody else uses the repository.
    pub fn forget(&self, old: &[Snapshot], proceed: &dyn Fn() -> io::Result<()>) -> io::Result<()> {
        if old.is_empty() {
            return Ok(());
        }
        let mut lock = Lock::exclusive(self)?;
        let mut step = || proceed().and_then(|()| lock.keep());
        old.iter().try_for_each(|one| self.target.remove(&format!("{SNAPSHOTS}/{}", one.id)))?;
        let (mut blobs, mut found) = Blobs::load(self)?;
        let used = used_blobs(&blobs, self.roots()?, &mut step)?;
        for (id, all) in found.packs {
            let is_used = |blob: &Blob| {
                used.contains(&(blob.kind, blob.id))
                    && blobs.pack_of(blob.kind, blob.id) == Some(id)
            };
            let own: Vec<Blob> = all.iter().copied().filter(is_used).collect();
            let bytes = |some: &[Blob]| some.iter().map(|blob| u64::from(blob.length)).sum::<u64>();
            // Moving more than is freed is not worth the traffic.
            if 2 * bytes(&own) > bytes(&all) {
                found.pack_files.remove(&id);
                blobs.index(Pack { id, blobs: all })?;
                continue;
            }
            for Blob { kind, id, .. } in own {
                step()?;
                blobs.add(kind, id, &blobs.get(kind, id)?)?;
            }
        }
        blobs.flush()?;
        let indexes = found.index_files.iter().map(|id| format!("{INDEX}/{id}"));
        let mut files = indexes.chain(found.pack_files.into_iter().map(pack_path));
        files.try_for_each(|path| step().and_then(|()| self.target.remove(&path)))
    }
}

fn used_blobs(
    blobs: &Blobs<'_>,
    mut waiting: Vec<Id>,
    step: &mut dyn FnMut() -> io::Result<()>,
) -> io::Result<BTreeSet<(Kind, Id)>> {
    let mut used = BTreeSet::new();
    while let Some(tree) = waiting.pop() {
        if used.insert((Kind::Tree, tree)) {
            step()?;
            for node in parse_directory(&blobs.get(Kind::Tree, tree)?)? {
                waiting.extend(node.subtree);
                used.extend(node.content.into_iter().flatten().map(|id| (Kind::Data, id)));
            }
        }
    }
    match used.iter().find(|(kind, id)| blobs.pack_of(*kind, *id).is_none()) {
        Some((_, id)) => Err(bad(format!("the repository lacks blob {id}: run `restic check`"))),
        None => Ok(used),
    }
}
