//! The primary's directory: finding it, creating it, and marking it as the cluster's.

use std::io;

use replication::Replica;
use runtime::{DirectoryFault, Volume, VolumeMark};
use types::{ReplicaState, VolumeId};

use crate::duty::Duty;
use crate::link::ended;
use crate::slot::Found;
use crate::{Node, lock};

impl Node {
    /// Returns the volume's directory or its copy, whichever has the later generation.
    pub(crate) fn find(&self, id: VolumeId, name: &str) -> io::Result<Option<Found>> {
        let mark = self.local(name)?.and_then(|volume| volume.mark);
        let mark = mark.filter(|mark| mark.id == id.to_string());
        let copy = Replica::peek(&self.copy_dir(id))?.map(|head| Found::copy(name, &head));
        let folder = mark.map(|mark| Found::new(name, mark.generation, ReplicaState::Open));
        Ok(copy.into_iter().chain(folder).max_by_key(|found| found.generation))
    }

    pub(crate) fn local(&self, name: &str) -> io::Result<Option<Volume>> {
        self.runtime.volumes().find(name).map_err(io::Error::other)
    }
}

impl Duty {
    pub(crate) fn own_mark(&self) -> VolumeMark {
        VolumeMark { id: self.slot.id.to_string(), generation: self.volume.generation, job: None }
    }

    /// Makes the directory this generation's, if there is one. Fails if it is not the volume's own.
    pub(crate) fn mark(&self) -> io::Result<()> {
        let _folder = lock(&self.slot.folder);
        let runtime = &self.node.runtime;
        let checked = runtime.volumes().check_directory(&self.slot.name);
        let failure = match &checked {
            Err(fault) if self.node.is_failure(&self.slot, fault) => Some(fault.to_string()),
            Err(DirectoryFault::Unknown(error)) => return Err(ended(error)),
            _ => self.slot.status().failure.clone(),
        };
        if let Some(failure) = failure {
            return Err(ended(failure));
        }
        let Some(local) = self.node.local(&self.slot.name)? else { return Ok(()) };
        let own = self.own_mark();
        let known = local.mark.filter(|mark| VolumeMark { job: None, ..mark.clone() } == own);
        match (checked, known) {
            (Ok(true), Some(_)) => Ok(()),
            // `Replaced` gets here only while nothing protects the volume. Until then it may be
            // given another directory or a disk.
            (Ok(_) | Err(DirectoryFault::Replaced), known) => {
                runtime.volumes().mark(&local.name, known.unwrap_or(own))
            }
            (Err(_), _) => Ok(()),
        }
    }

    /// Creates an empty directory unless the volume has one.
    pub(crate) async fn create(&self) -> io::Result<()> {
        let mut empty = Volume::default();
        empty.labels.clone_from(&self.volume.labels);
        let made = self.node.runtime.volumes().create(&self.slot.name, empty).await;
        made.map(drop).map_err(io::Error::other)
    }

    /// Opens the volume with whatever is at its path, after a user has accepted the loss.
    pub(crate) async fn start_empty(&self) -> io::Result<()> {
        self.create().await?;
        self.blocking(|duty| {
            let _folder = lock(&duty.slot.folder);
            duty.node.runtime.volumes().mark_as_new(&duty.slot.name, duty.own_mark())?;
            let mut status = duty.slot.status();
            status.failure = None;
            status.read_failed_at = None;
            Ok(())
        })
        .await
    }
}
