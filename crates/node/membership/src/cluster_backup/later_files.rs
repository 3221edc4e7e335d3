//! Finds the backups that have changes which the cluster has lost.
//!
//! A manager that was started from an old disk image writes its old state as the newest file. The
//! files that are ahead of it get a marker, because its log soon grows past their place. They
//! don't expire until a forced cluster has begun a new epoch. All calls block.

use std::collections::BTreeSet;
use std::io;

use store::export::BackupPlace;

use super::files::{Files, list};

const MARKER_SUFFIX: &str = ".ahead";

/// A file of this incarnation, with the place that its header records.
pub(super) struct PlacedFile {
    name: String,
    place: BackupPlace,
    is_marked: bool,
}

impl Files {
    /// Leaves out damaged files, and those of releases that recorded no place.
    pub(super) fn read_places(&self) -> io::Result<Vec<PlacedFile>> {
        let markers = self.markers()?;
        let mut placed = Vec::new();
        for (_, name) in list(&self.target)?.remove(&self.stem).unwrap_or_default() {
            let head = self.target.find(&name, Some(0..BackupPlace::HEAD_BYTES))?;
            let place = head.and_then(|head| BackupPlace::read(&head));

            let is_marked = markers.contains(&marker_of(&name));
            placed.extend(place.map(|place| PlacedFile { name, place, is_marked }));
        }
        Ok(placed)
    }

    /// Returns the files that are ahead of a cluster at `own`, or that once were in its epoch.
    pub(super) fn mark_later(
        &self,
        mut files: Vec<PlacedFile>,
        own: BackupPlace,
    ) -> io::Result<Vec<String>> {
        let mut unneeded = self.markers()?;
        files.iter().for_each(|file| _ = unneeded.remove(&marker_of(&file.name)));
        for marker in unneeded {
            // A file whose header couldn't be read this time still needs its marker.
            let file = marker.trim_end_matches(MARKER_SUFFIX);
            if self.target.list_top(file)?.iter().all(|listed| listed.name != file) {
                self.target.remove(&marker)?;
            }
        }

        files.retain(|file| file.place > own || file.is_marked && file.place.epoch == own.epoch);
        for file in files.iter().filter(|file| !file.is_marked) {
            let text = b"This backup has changes that the cluster has lost.\n";
            self.target.put(&marker_of(&file.name), text.to_vec())?;
        }
        Ok(files.into_iter().map(|file| file.name).collect())
    }

    /// Names the files with changes that a restore of the file at `chosen` lacks.
    pub(super) fn warn_of_later(&self, chosen: BackupPlace) -> Option<String> {
        let mut files = self.read_places().ok()?;
        let is_chosen_marked = files.iter().any(|file| file.place == chosen && file.is_marked);

        // A forced cluster has a later epoch even if it has started from an older state.
        files.retain(|file| {
            file.place > chosen
                || file.place.index > chosen.index
                || file.is_marked && !is_chosen_marked
        });
        let names: Vec<String> = files.into_iter().rev().map(|file| file.name).collect();
        (!names.is_empty()).then(|| {
            format!(
                "WARNING: Passed over backups with later changes: {}. To use one of them instead, \
                 run `shoal swarm leave --force`, and restore that file.",
                backup::summarize_names(&names)
            )
        })
    }

    fn markers(&self) -> io::Result<BTreeSet<String>> {
        let names = self.target.list_top(&self.stem)?.into_iter().map(|file| file.name);
        Ok(names.filter(|name| name.ends_with(MARKER_SUFFIX)).collect())
    }
}

/// The problem to report for the result of [`Files::mark_later`].
pub(super) fn describe(later: &[String]) -> Option<String> {
    let newest = later.last()?;
    let count = match later.len() {
        1 => String::new(),
        count => format!(" (the newest of {count} such files)"),
    };
    Some(format!(
        "the backup {newest}{count} is ahead of the cluster, which has lost changes: restore it, \
         or move it elsewhere"
    ))
}

fn marker_of(name: &str) -> String {
    format!("{name}{MARKER_SUFFIX}")
}

#[cfg(test)]
mod tests {
    use backup::BackupTarget;
    use base::Timestamp;
    use pki::DataKey;
    use state::{Proposal, Snapshot};
    use types::BackupRetention;

    use super::*;

    #[test]
    fn a_backup_that_is_ahead_of_a_reverted_cluster_is_kept_and_named() {
        let dir = tempfile::tempdir().unwrap();
        let key = DataKey::from_bytes([7; 32]);
        let image = testkit::fixture("node a ready").view;
        let files =
            Files::new(BackupTarget::Directory(dir.path().into()), image.cluster().unwrap());
        let after = |entries: u64| {
            let mut view = image.clone();
            let nothing = Proposal::new(image.time(), Vec::new());
            view.apply_proposal(image.index() + entries, &nothing, &mut Vec::new());
            view
        };
        let back_up = |view: &Snapshot, day: u64| {
            let now = Timestamp(day * 86_400_000);
            let existing = files.read_places().unwrap();
            let file = store::export::export(view, &key, now).unwrap();
            let written = files.write(file, &key, now).unwrap();
            let later = files.mark_later(existing, BackupPlace::of(view)).unwrap();
            let keep = BackupRetention { days: 1, ..BackupRetention::default() };
            files.expire(keep, &written, &key, &later).unwrap();
            (written.name, later)
        };
        files.claim().unwrap();

        let (best, later) = back_up(&after(10), 1);
        assert_eq!(describe(&later), None);
        assert_eq!(files.warn_of_later(BackupPlace::of(&after(10))), None);

        // The reverted cluster's log grows past the better file.
        for (entries, day) in [(1, 5), (50, 9)] {
            let (_, later) = back_up(&after(entries), day);
            assert!(describe(&later).unwrap().contains(&best) && dir.path().join(&best).exists());
            assert!(files.warn_of_later(BackupPlace::of(&after(entries))).unwrap().contains(&best));
        }

        std::fs::remove_file(dir.path().join(&best)).unwrap();
        assert_eq!(back_up(&after(60), 10).1, Vec::<String>::new());
        assert!(files.markers().unwrap().is_empty());
    }
}
