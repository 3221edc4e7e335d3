//! The primary's directory: finding it, creating it, and marking it as the cluster's.

use std::io;

use replication::Replica;
use runtime::{Volume, VolumeDirError, VolumeMark};
use types::{ReplicaState, VolumeId};

use crate::VolumeHost;
use crate::blocking_stream::aborted;
use crate::shared_state::LocalVolumeData;
use crate::worker::VolumeWorker;

impl VolumeHost {
    /// Returns the volume's directory or its copy, whichever has the later generation.
    pub(crate) fn find_data(
        &self,
        id: VolumeId,
        name: &str,
    ) -> io::Result<Option<LocalVolumeData>> {
        let mark = self.local_volume(name)?.and_then(|volume| volume.mark);
        let mark = mark.filter(|mark| mark.id == id.to_string());
        let copy = Replica::read_header(&self.copy_dir(id))?
            .map(|head| LocalVolumeData::copy(name, &head));
        let dir = mark.map(|mark| LocalVolumeData::new(name, mark.generation, ReplicaState::Open));
        Ok(copy.into_iter().chain(dir).max_by_key(|found| found.generation))
    }

    pub(crate) fn local_volume(&self, name: &str) -> io::Result<Option<Volume>> {
        self.runtime.volumes().find(name).map_err(io::Error::other)
    }

    /// `true` if the mark is that of a volume for which this node has an order.
    fn has_order_for(&self, mark: &VolumeMark) -> bool {
        let slot = mark.id.parse().ok().and_then(|id| self.volumes.lock().get(&id).cloned());
        slot.is_some_and(|slot| slot.orders.borrow().is_some())
    }
}

impl VolumeWorker {
    pub(crate) fn own_mark(&self) -> VolumeMark {
        VolumeMark { id: self.shared.id.to_string(), generation: self.volume.generation, job: None }
    }

    /// Marks an existing directory with this generation. Fails if the directory doesn't belong to
    /// the volume.
    pub(crate) fn mark_directory(&self) -> io::Result<()> {
        let _dir = self.shared.directory_lock.lock();
        let runtime = &self.host.runtime;
        let checked = runtime.volumes().check_directory(&self.shared.name);
        let failure = match &checked {
            Err(fault) if self.host.is_failure(&self.shared, fault) => Some(fault.to_string()),
            Err(VolumeDirError::Unknown(error)) => return Err(aborted(error)),
            _ => self.shared.status().failure.clone(),
        };
        if let Some(failure) = failure {
            return Err(aborted(failure));
        }
        let Some(local) = self.host.local_volume(&self.shared.name)? else { return Ok(()) };
        let own = self.own_mark();
        if local
            .mark
            .as_ref()
            .is_some_and(|mark| mark.id != own.id && self.host.has_order_for(mark))
        {
            return Err(aborted("the directory belongs to another volume with the same name"));
        }
        let known =
            local.mark.clone().filter(|mark| VolumeMark { job: None, ..mark.clone() } == own);
        let retained = self.shared.record().and_then(|record| record.retained);
        match (checked, known) {
            (Ok(true), Some(_)) if local.kept.is_some() == retained.is_some() => Ok(()),
            // `Replaced` gets here only while nothing protects the volume. Until then it may be
            // given another directory or a disk.
            (Ok(_) | Err(VolumeDirError::Replaced), known) => {
                runtime.volumes().mark(&local.name, known.unwrap_or(own), retained)
            }
            (Err(_), _) => Ok(()),
        }
    }

    /// Creates an empty directory unless the volume has one.
    pub(crate) async fn create_directory(&self) -> io::Result<()> {
        let mut empty = Volume::default();
        empty.labels.clone_from(&self.volume.labels);
        let created = self.host.runtime.create_volume(&self.shared.name, empty).await;
        created.map(drop).map_err(io::Error::other)
    }

    /// Retains the directory at the volume's path, unless this node has been its primary.
    fn retain_unrelated_directory(&self) -> io::Result<()> {
        let name = &self.shared.name;
        let Some(local) = self.host.local_volume(name)? else { return Ok(()) };
        let is_own = local.mark.is_some_and(|mark| mark.id == self.shared.id.to_string())
            || self.volume.handover.is_some_and(|handover| handover.from == self.host.id);
        if is_own {
            return Ok(());
        }

        // An empty one may be a disk that the user has prepared, or be left from the last attempt.
        let entries = std::fs::read_dir(self.host.runtime.volumes().path(name));
        if entries.into_iter().flatten().flatten().any(|entry| entry.file_name() != "lost+found") {
            let reason = "was in the way of a volume that started empty";
            let kept = self.host.runtime.retain_volume(name, reason)?;
            tracing::warn!(volume = name, kept, "retained an unrelated volume under another name");
        }
        Ok(())
    }

    /// Opens the volume with whatever this node has left of it, after a user has accepted the loss.
    pub(crate) async fn start_empty(&self) -> io::Result<()> {
        self.blocking(Self::retain_unrelated_directory).await?;
        self.create_directory().await?;
        self.blocking(|worker| {
            let _dir = worker.shared.directory_lock.lock();
            worker.host.runtime.check_volume_idle(&worker.shared.name)?;
            worker.host.runtime.volumes().mark_as_new(&worker.shared.name, worker.own_mark())?;
            let mut status = worker.shared.status();
            status.failure = None;
            status.read_failed_at = None;
            Ok(())
        })
        .await
    }
}
