//! Data that changes its role: a copy is opened, a folder is left behind.
//!
//! Owns: the marks of folders, the places of copies, and what is deleted or kept.
//! Does not know: streams.
//! Invariant: a copy becomes a volume by one rename, with its new generation: after a crash there
//! is the one or the other.

use std::collections::BTreeMap;
use std::path::{Path, PathBuf};
use std::{fs, io};

use copy::Replica;
use ports::Clock;
use runtime::{ContainerRuntime, Volume};
use safefs::remove;
use types::{ArrivalKind, VolumeArrival, VolumeId};

use crate::duty::Duty;
use crate::home::Source;
use crate::slot::Found;
use crate::{Node, lock};

impl Node {
    fn staged_dir(&self, id: VolumeId) -> PathBuf {
        self.copies_dir().join(id.to_string())
    }

    pub(crate) fn copy_dir(&self, id: VolumeId) -> PathBuf {
        self.staged_dir(id).join(COPY)
    }

    /// All data of the cluster's volumes on this node.
    pub(crate) fn survey(&self) -> BTreeMap<VolumeId, Found> {
        let _ = remove(&self.scratch_dir());
        let copies = fs::read_dir(self.copies_dir()).into_iter().flatten().flatten();
        let copies = copies.filter_map(|dir| Replica::peek(&dir.path().join(COPY)).ok()?);
        let folders = self.runtime.volumes().into_iter().flatten();
        let folders = folders.filter_map(|volume| Some((volume.mark?.id, volume.name)));
        let found = |(id, name): (String, String)| {
            let id = id.parse().ok()?;
            Some((id, self.find(id, &name).ok()??))
        };
        copies.map(|head| (head.id, head.name)).chain(folders).filter_map(found).collect()
    }
}

impl Duty {
    /// Leaves a home with its folder and nothing else.
    pub(crate) fn settle(&self) -> io::Result<()> {
        self.keep_copy("was a copy that has not been opened")?;
        self.mark()?;
        self.unlink_objects(&self.slot.name)
    }

    pub(crate) async fn open(&self) -> io::Result<()> {
        let promised = self.slot.status().word.close();
        match self.volume.arrival.map(|arrival| arrival.kind) {
            Some(ArrivalKind::Move) => {}
            Some(ArrivalKind::Empty) => {
                self.start_empty().await?;
                return self.blocking(Self::settle).await;
            }
            _ => self.during(clock::SystemClock.sleep_until(promised)).await?,
        }
        self.blocking(|duty| {
            let name = &duty.slot.name;
            duty.node.runtime.check_volume_idle(name)?;
            let absent = || io::Error::other("this node has no whole copy to open");
            let mut volume = duty.build_copy()?.ok_or_else(absent)?;
            volume.mark = Some(duty.own_mark());
            duty.check()?;
            let staged = duty.node.staged_dir(duty.slot.id);
            let reason = "was in the way of the volume that came from another node";
            let kept = duty.node.runtime.replace_volume(&staged, volume, reason)?;
            tracing::info!(volume = name, generation = duty.volume.generation, kept, "copy opened");
            duty.unlink_objects(name)
        })
        .await
    }

    /// Deals with the folder of a generation that has ended.
    pub(crate) fn retire(&self, source: &Source) -> io::Result<()> {
        let (runtime, name) = (&self.node.runtime, &self.slot.name);
        runtime.check_volume_idle(name)?;
        let _folder = lock(&self.slot.folder);
        let next = self.slot.status().found.as_ref().map(|found| found.generation + 1);
        let is_next =
            |one: &VolumeArrival| one.from == self.node.id && next == Some(self.volume.generation);
        let sender = source.take();
        let reason = match self.volume.arrival.filter(is_next) {
            Some(VolumeArrival { kind: ArrivalKind::Move, .. }) => {
                match sender.map(|mut sender| sender.has_sent_all(&|| self.check_running())) {
                    Some(Ok(true)) => None,
                    Some(Ok(false)) => Some("differs from the data that was moved".into()),
                    _ => Some("was moved, and could not be compared afterwards".into()),
                }
            }
            Some(VolumeArrival { copy_of: Some(at), .. }) => {
                Some(format!("was replaced by the copy of {at}"))
            }
            _ => Some("was replaced while this node was away".into()),
        };
        runtime.check_volume_idle(name)?;
        if let Some(reason) = reason {
            let kept = runtime.keep_volume(name, &reason)?;
            tracing::warn!(
                volume = name,
                kept,
                reason,
                "a volume's data is kept under another name"
            );
        } else {
            self.discard(&runtime.volumes_dir().join(name))?;
            tracing::info!(volume = name, "volume has moved away");
        }
        let mut status = self.slot.status();
        (status.copied_at, status.round) = (None, None);
        Ok(())
    }

    /// Deals with a copy that is wanted no more.
    pub(crate) fn drop_copy(&self) -> io::Result<()> {
        let own = self.slot.status().found.as_ref().map(|found| found.generation);
        let behind = self.volume.generation.saturating_sub(own.unwrap_or(0));
        let has_data = self.volume.arrival.is_some_and(|one| one.kind != ArrivalKind::Empty);
        self.slot.status().copied_at = None;
        match behind {
            0 => self.discard(&self.node.staged_dir(self.slot.id)),
            1 if has_data => self.discard(&self.node.staged_dir(self.slot.id)),
            // The volume may have begun anew, empty, while this node was away.
            _ => self.keep_copy("was the copy of an earlier generation"),
        }
    }

    /// Makes a kept volume of a whole copy, and removes any other.
    pub(crate) fn keep_copy(&self, reason: &str) -> io::Result<()> {
        let staged = self.node.staged_dir(self.slot.id);
        let Some(volume) = self.build_copy()? else { return self.discard(&staged) };
        let kept = self.node.runtime.keep_folder(&staged, volume, reason)?;
        self.slot.status().copied_at = None;
        tracing::warn!(volume = self.slot.name, kept, reason, "a copy is kept as a volume");
        self.unlink_objects(&kept)
    }

    /// Makes the folder of a whole copy beside its objects, and returns its record.
    fn build_copy(&self) -> io::Result<Option<Volume>> {
        let dir = self.node.copy_dir(self.slot.id);
        let Some(head) = Replica::peek(&dir)?.filter(|head| head.round > 0) else {
            return Ok(None);
        };
        Replica::open(&dir, &head)?.build(&dir.with_file_name(ContainerRuntime::VOLUME_CONTENT))?;
        let mut volume = Volume::default();
        (volume.name, volume.labels) = (self.slot.name.clone(), head.labels);
        volume.created_at_ms = head.created_at_ms;
        Ok(Some(volume))
    }

    /// Takes away the second names of the files of a volume that was a copy.
    fn unlink_objects(&self, volume: &str) -> io::Result<()> {
        remove(&self.node.runtime.volumes_dir().join(volume).join(COPY))
    }

    /// By a rename first, so that no half of it is ever taken for the whole.
    fn discard(&self, dir: &Path) -> io::Result<()> {
        if !dir.exists() {
            return Ok(());
        }
        let trash = self.scratch("trash")?;
        fs::rename(dir, &trash)?;
        remove(&trash)
    }

    /// An empty folder on the file system of volumes.
    pub(crate) fn scratch(&self, purpose: &str) -> io::Result<PathBuf> {
        use std::os::unix::fs::DirBuilderExt;
        let dir = self.node.scratch_dir().join(format!("{}-{purpose}", self.slot.id));
        remove(&dir)?;
        fs::DirBuilder::new().recursive(true).mode(0o700).create(&dir).map(|()| dir)
    }

    /// Fails when the daemon stops.
    fn check_running(&self) -> io::Result<()> {
        self.slot.orders.has_changed().map(drop).map_err(io::Error::other)
    }
}

/// The folder with a copy's objects.
const COPY: &str = ".copy";
