//! The table of volumes that tasks follow, and what it means for their tasks. A volume's generation
//! never decreases.

use std::sync::Arc;

use types::{Fault, NodeId, Service, ServiceSpec, Task, Volume, VolumePhase, VolumePolicy, limits};

use crate::ApplyError;
use crate::{Snapshot, StateEvent};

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

    /// The node that has the data from when the service had a single replica. Replica 1 stays there
    /// while the service is scaled up, and that task is the one left when it is scaled down again.
    #[must_use]
    pub fn node_with_data_of(&self, service: &Service) -> Option<NodeId> {
        if self.volumes.is_empty() {
            return None;
        }
        let records = service.spec.unslotted_volumes().filter_map(|name| self.volume(&name));
        records
            .filter(|volume| !volume.unrelated_services.contains(&service.id))
            .find_map(|volume| volume.primary)
    }

    /// The services that have other data under the name of a volume that tasks follow. That data
    /// has no record, so it can't be moved, replicated or backed up.
    pub fn namesakes_of<'a>(&'a self, volume: &'a Volume) -> impl Iterator<Item = &'a Service> {
        // Without followers, the volume is a share, or following is turned off.
        let ids = volume.unrelated_services.iter().filter(|_| !volume.services.is_empty());
        ids.filter_map(|id| Some(&**self.service(*id)?))
    }

    /// The namesakes whose mounts ask for a copy or a backup, with their policies.
    pub fn unprotected_namesakes_of<'a>(
        &'a self,
        volume: &'a Volume,
    ) -> impl Iterator<Item = (&'a Service, VolumePolicy)> {
        self.namesakes_of(volume).filter_map(|service| {
            let tasks = self.tasks_of_service(service.id);
            let mut mounts = tasks.flat_map(|task| service.spec.followed_volumes(task.slot));
            let (_, mount) = mounts.find(|(name, _)| *name == volume.name)?;
            let policy = VolumePolicy::parse(mount.volume_labels()).ok()?;
            policy.protection().is_some().then_some((service, policy))
        })
    }

    /// Rejects an update that would give each replica its own empty volume in place of one that is
    /// replicated or backed up. The labels may be the volume's own, which the spec doesn't show.
    ///
    /// # Errors
    /// Names the label and the volume.
    pub fn check_scaling(&self, service: &Service, spec: &ServiceSpec) -> Result<(), Fault> {
        if !matches!(spec.mode, types::ServiceMode::Replicated(2..)) {
            return Ok(());
        }
        for volume in spec.unslotted_volumes().filter_map(|name| self.volume(&name)) {
            let Some(label) = volume.policy().protection() else { continue };
            if volume.services.contains(&service.id) {
                let name = &volume.name;
                let problem = format!(
                    "volume {name} can have only one writer, and further replicas would each get \
                     an empty volume: use one replica, or name the volume NAME-{{{{.Task.Slot}}}}"
                );
                return Err(Fault::invalid(label, problem));
            }
        }
        Ok(())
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
    pub fn must_stop_for_volume(&self, task: &Task) -> bool {
        task.node.is_some()
            && self.volumes_of(task).any(|volume| {
                let is_usable = volume.phase.admits_tasks() || volume.phase == VolumePhase::Opening;
                let is_elsewhere = volume.primary.is_some() && volume.primary != task.node;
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
        let mut wanted = service.spec.followed_volumes(task.slot).filter(|(item, _)| item == name);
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
        events: &mut Vec<StateEvent>,
    ) -> Result<(), ApplyError> {
        let old = self.take_volume(&volume.name, volume.version, events)?;
        let goes_back =
            old.is_some_and(|old| old.id == volume.id && old.generation > volume.generation);
        if goes_back || volume.standby.is_some() && volume.standby == volume.primary {
            return Err(ApplyError::NotAllocatable {
                what: format!("volume {}", volume.name),
                why: "its generation would decrease, or its primary would also be its standby",
            });
        }
        events.extend(
            volume
                .services
                .iter()
                .chain(&volume.unrelated_services)
                .map(|id| StateEvent::Volume(Some(*id))),
        );
        let volume = Volume { version: volume.version + 1, ..volume.clone() };
        self.volumes.insert(volume.name.clone(), Arc::new(volume));
        Ok(())
    }

    pub(crate) fn take_volume(
        &mut self,
        name: &str,
        version: u64,
        events: &mut Vec<StateEvent>,
    ) -> Result<Option<Arc<Volume>>, ApplyError> {
        let old = self.volumes.remove(name);
        if old.as_ref().map_or(0, |old| old.version) != version {
            return Err(ApplyError::OutOfDate { what: format!("volume {name}") });
        }
        events.push(StateEvent::Volume(None));
        Ok(old)
    }
}
