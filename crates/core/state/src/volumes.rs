//! Volumes that tasks follow.
//!
//! Owns: reading and changing their table, and what it means for a task.
//! Does not know: where a volume should be. Invariant: a generation never goes back.

use std::sync::Arc;

use types::{Service, Task, Volume, VolumePhase, limits};

use crate::apply::Refusal;
use crate::{Event, Snapshot};

impl Snapshot {
    #[must_use]
    pub fn volume(&self, name: &str) -> Option<&Arc<Volume>> {
        self.volumes.get(name)
    }

    pub fn volumes(&self) -> impl Iterator<Item = &Arc<Volume>> {
        self.volumes.values()
    }

    /// `true` if the service's tasks go where their volumes are.
    #[must_use]
    pub fn follows_volumes(&self, service: &Service) -> bool {
        service.spec.follows_volumes() && self.format_level() >= limits::PEERS_LEVEL
    }

    /// The volumes that the task's slot follows.
    pub fn volumes_of(&self, task: &Task) -> impl Iterator<Item = &Arc<Volume>> {
        let service = (!self.volumes.is_empty()).then(|| self.service(task.service)).flatten();
        let names =
            service.into_iter().flat_map(|service| service.spec.followed_volumes(task.slot));
        names
            .filter_map(|(name, _)| self.volume(&name))
            .filter(|volume| volume.services.contains(&task.service))
    }

    /// `true` if a task that has a node must end: its volume is elsewhere, or about to change.
    #[must_use]
    pub fn is_parted_from_volume(&self, task: &Task) -> bool {
        task.node.is_some()
            && self.volumes_of(task).any(|volume| {
                let is_usable = volume.phase.admits_tasks() || volume.phase == VolumePhase::Opening;
                let is_elsewhere = volume.home.is_some() && volume.home != task.node;
                // A task from before an update may not have the volume; the update replaces it in
                // its turn.
                (is_elsewhere || !is_usable) && self.mounts_volume(task, &volume.name)
            })
    }

    /// `true` if the task's own template has a volume that its service follows.
    #[must_use]
    pub fn mounts_volume(&self, task: &Task, name: &str) -> bool {
        let Some((service, revision)) =
            self.service(task.service).zip(self.revision(task.service, task.revision))
        else {
            return false;
        };
        let mut wanted = service.spec.followed_volumes(task.slot).filter(|(one, _)| one == name);
        wanted.any(|(_, wanted)| {
            revision
                .spec
                .container
                .mounts
                .iter()
                .any(|own| own.source == wanted.source || own.source == name)
        })
    }

    pub(crate) fn set_volume(
        &mut self,
        volume: &Volume,
        events: &mut Vec<Event>,
    ) -> Result<(), Refusal> {
        let old = self.take_volume(&volume.name, volume.version, events)?;
        let goes_back =
            old.is_some_and(|old| old.id == volume.id && old.generation > volume.generation);
        if goes_back || volume.holder.is_some() && volume.holder == volume.home {
            return Err(Refusal::Unfit {
                what: format!("volume {}", volume.name),
                why: "its generation goes back, or its home holds its copy",
            });
        }
        events
            .extend(volume.services.iter().chain(&volume.apart).map(|id| Event::Volume(Some(*id))));
        let volume = Volume { version: volume.version + 1, ..volume.clone() };
        self.volumes.insert(volume.name.clone(), Arc::new(volume));
        Ok(())
    }

    pub(crate) fn take_volume(
        &mut self,
        name: &str,
        version: u64,
        events: &mut Vec<Event>,
    ) -> Result<Option<Arc<Volume>>, Refusal> {
        let old = self.volumes.remove(name);
        if old.as_ref().map_or(0, |old| old.version) != version {
            return Err(Refusal::OutOfDate { what: format!("volume {name}") });
        }
        events.push(Event::Volume(None));
        Ok(old)
    }
}
