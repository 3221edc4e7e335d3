//! The primary's directory: finding it, marking it as the cluster's, and checking that it is there.

use std::io;

use copy::Replica;
use runtime::{Volume, VolumeMark};
use types::{ReplicaState, VolumeId};

use crate::duty::Duty;
use crate::slot::Found;
use crate::{Node, lock};

impl Node {
    /// Of a folder and a copy the later one.
    pub(crate) fn find(&self, id: VolumeId, name: &str) -> io::Result<Option<Found>> {
        let mark = self.local(name)?.and_then(|volume| volume.mark);
        let mark = mark.filter(|mark| mark.id == id.to_string());
        let copy = Replica::peek(&self.copy_dir(id))?.map(|head| Found::copy(name, &head));
        let folder = mark.map(|mark| Found::new(name, mark.generation, ReplicaState::Open));
        Ok(copy.into_iter().chain(folder).max_by_key(|found| found.generation))
    }

    pub(crate) fn local(&self, name: &str) -> io::Result<Option<Volume>> {
        self.runtime.volume(name).map_err(io::Error::other)
    }
}

impl Duty {
    pub(crate) fn own_mark(&self) -> VolumeMark {
        VolumeMark { id: self.slot.id.to_string(), generation: self.volume.generation, job: None }
    }

    /// Makes the folder this generation's, if there is one.
    pub(crate) fn mark(&self) -> io::Result<()> {
        let _folder = lock(&self.slot.folder);
        let Some(local) = self.node.local(&self.slot.name)? else { return Ok(()) };
        if local.mark.map(|mark| VolumeMark { job: None, ..mark }) != Some(self.own_mark()) {
            self.node.runtime.mark_volume(&local.name, self.own_mark())?;
        }
        Ok(())
    }

    /// Makes an empty folder unless there is one.
    pub(crate) async fn create(&self) -> io::Result<()> {
        let mut empty = Volume::default();
        empty.labels.clone_from(&self.volume.labels);
        let made = self.node.runtime.create_volume(&self.slot.name, empty).await;
        made.map(drop).map_err(io::Error::other)
    }

    /// Opens the volume without its data, after a user has accepted the loss.
    pub(crate) async fn start_empty(&self) -> io::Result<()> {
        self.create().await
    }
}
