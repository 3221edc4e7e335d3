//! The table of volumes that tasks follow, and what it means for their tasks. A volume's generation
//! never decreases, and no node is the primary of two volumes with the same name.

use std::sync::Arc;

use types::{Fault, Node, NodeId, Service, ServiceId, ServiceSpec, Task, Volume, VolumePhase};

use crate::ApplyError;
use crate::{Snapshot, StateEvent};

impl Snapshot {
    /// The record with this [key](Volume::key). A name alone may belong to several records.
    #[must_use]
    pub fn volume(&self, key: &str) -> Option<&Arc<Volume>> {
        self.volumes.get(key)
    }

    /// All records with this name. The one without a qualifier comes first.
    pub fn volumes_named<'a>(
        &'a self,
        name: &str,
    ) -> impl Iterator<Item = &'a Arc<Volume>> + use<'a> {
        let prefix = format!("{name}{}", Volume::KEY_SEPARATOR);
        let qualified = self
            .volumes
            .range(prefix.clone()..)
            .take_while(move |(key, _)| key.starts_with(&prefix))
            .map(|(_, volume)| volume);

        // An earlier release may have stored a name that contains the separator.
        let length = name.len();
        let all = self.volumes.get(name).into_iter().chain(qualified);
        all.filter(move |volume| volume.name.len() == length)
    }

    /// The other records with the volume's name.
    pub fn namesakes_of<'a>(&'a self, volume: &'a Volume) -> impl Iterator<Item = &'a Arc<Volume>> {
        self.volumes_named(&volume.name).filter(|other| other.qualifier != volume.qualifier)
    }

    /// The record with this name that the service follows.
    #[must_use]
    pub fn followed_volume(&self, service: ServiceId, name: &str) -> Option<&Arc<Volume>> {
        self.volumes_named(name).find(|volume| volume.services.contains(&service))
    }

    /// The record that the service's mount refers to, even if the service doesn't follow it now.
    #[must_use]
    pub fn volume_for(&self, spec: &ServiceSpec, name: &str) -> Option<&Arc<Volume>> {
        let service = self.service_by_name(&spec.name);
        let lacks = |ids: &[ServiceId]| service.is_none_or(|service| !ids.contains(&service.id));
        self.volumes_named(name).min_by_key(|volume| {
            let is_owner = volume.owners.contains(&spec.name);
            (lacks(&volume.services), lacks(&volume.unrelated_services), !is_owner)
        })
    }

    /// The record whose data a job gets under this name: the one that belongs to its stack, or else
    /// one that it may run next to. `None` if each node's own volume will do.
    #[must_use]
    pub fn volume_for_job(&self, job: &Service, name: &str) -> Option<&Arc<Volume>> {
        let revision = self.revision(job.id, job.revision)?;
        let is_allowed = |volume: &Volume| {
            volume.primary.is_none_or(|id| self.node(id).is_some_and(|node| revision.allows(node)))
        };
        let is_bound = |volume: &Volume| volume.services.contains(&job.id);
        let is_in_stack = |volume: &Volume| {
            let mut services = self.placing_services(volume).filter(|it| it.id != job.id);
            job.spec.stack().is_some() && services.any(|it| it.spec.stack() == job.spec.stack())
        };
        // Otherwise the volume is a share, or following is turned off.
        let is_followable = |volume: &Volume| {
            volume.policy().follows
                && (!volume.services.is_empty() || volume.unrelated_services.is_empty())
        };

        let records = self.volumes_named(name);
        records
            .filter(|it| is_followable(it) && (is_allowed(it) || is_bound(it) || is_in_stack(it)))
            .min_by_key(|it| {
                (!is_in_stack(it), !is_allowed(it), !is_bound(it), it.services.is_empty())
            })
    }

    /// The services whose tasks decide where the volume may be. A job only goes to a service's
    /// data, so it counts only if no service has ever used the volume.
    pub fn placing_services<'a, 'v>(
        &'a self,
        volume: &'v Volume,
    ) -> impl Iterator<Item = &'a Service> + use<'a, 'v> {
        let all = || volume.services.iter().filter_map(|id| self.service(*id));
        let has_only_jobs =
            volume.owners.is_empty() && all().all(|service| service.spec.mode.is_job());
        all().filter(move |it| has_only_jobs || !it.spec.mode.is_job()).map(|it| &**it)
    }

    /// `true` if the volume moves when its node no longer suits its tasks, as for a drain.
    #[must_use]
    pub fn moves_with_tasks(&self, volume: &Volume) -> bool {
        self.placing_services(volume).next().is_some()
    }

    /// `true` if the placement rules of the volume's services allow the node.
    #[must_use]
    pub fn volume_allows(&self, volume: &Volume, node: &Node) -> bool {
        let services = self.placing_services(volume);
        services.filter_map(|it| self.revision(it.id, it.revision)).all(|it| it.allows(node))
    }

    /// The data that keeps a task of the volume on its node, and the volume with it.
    #[must_use]
    pub fn anchor_of_volume(&self, volume: &Volume) -> Option<crate::Anchor> {
        let tasks = self.placing_services(volume).flat_map(|it| self.tasks_of_service(it.id));
        let active = tasks.filter(|task| task.is_active());
        let anchored = active.filter_map(|task| Some((task, self.anchor_of(task)?)));
        let mut own = anchored.filter(|(task, _)| self.mounts_volume(task, &volume.name));
        own.next().map(|(_, anchor)| anchor)
    }

    /// The words that select the volume in a `shoal volume` command.
    #[must_use]
    pub fn volume_argument(&self, volume: &Volume) -> String {
        match volume.primary.filter(|_| self.namesakes_of(volume).next().is_some()) {
            Some(node) => format!("{} --node {}", volume.name, self.unambiguous_node_name(node)),
            None => volume.name.clone(),
        }
    }

    pub fn volumes(&self) -> impl Iterator<Item = &Arc<Volume>> {
        self.volumes.values()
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
        for name in spec.unslotted_volumes() {
            let followed = self.followed_volume(service.id, &name);
            if let Some(label) = followed.and_then(|volume| volume.policy().protection()) {
                let problem = format!(
                    "volume {name} can have only one writer, and further replicas would each get \
                     an empty volume: use one replica, or name the volume NAME-{{{{.Task.Slot}}}}"
                );
                return Err(Fault::invalid(label, problem));
            }
        }
        Ok(())
    }

    /// `true` if a volume or a service's mount asks for backups.
    #[must_use]
    pub fn has_volume_backups(&self) -> bool {
        let of_volumes = self.volumes().map(|volume| &volume.labels);
        let mounts = self.services().flat_map(|service| &service.spec.task.container.mounts);
        let mut all = of_volumes.chain(mounts.map(types::Mount::volume_labels));
        all.any(|labels| labels.contains_key(types::volume_policy::BACKUP))
    }

    /// `true` if a backup could not be read after the loss of the cluster, and so isn't taken.
    #[must_use]
    pub fn awaits_backup_key(&self) -> bool {
        let state = self.cluster().map(|cluster| cluster.backup_key_state);
        self.supports(types::Feature::BackupRecords)
            && state == Some(types::BackupKeyState::Unsaved)
    }

    /// The volumes that the task's slot follows.
    pub fn volumes_of(&self, task: &Task) -> impl Iterator<Item = &Arc<Volume>> {
        let service = (!self.volumes.is_empty()).then(|| self.service(task.service)).flatten();
        let names =
            service.into_iter().flat_map(|service| service.spec.followed_volumes(task.slot));
        names.filter_map(|(name, _)| self.followed_volume(task.service, &name))
    }

    /// The node where one of the service's tasks with this volume has started last.
    #[must_use]
    pub fn last_node_with(&self, service: ServiceId, name: &str) -> Option<NodeId> {
        let started = self.tasks_of_service(service).filter(|task| task.status.ran_since.0 > 0);
        let mounting = started.filter(|task| self.mounts_volume(task, name));
        mounting.max_by_key(|task| task.status.ran_since)?.node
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

    /// `true` if one of the task's volumes has failed over. The task was killed before that, but a
    /// disk that hangs may keep it from exiting.
    #[must_use]
    pub fn has_lost_volume_lease(&self, task: &Task) -> bool {
        self.volumes_of(task).any(|volume| {
            let failover = volume.handover.filter(|it| it.kind == types::HandoverKind::Failover);
            failover.is_some_and(|it| Some(it.from) == task.node && volume.primary != task.node)
                && self.mounts_volume(task, &volume.name)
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
        let old = self.take_volume(&volume.key(), volume.version, events)?;
        let goes_back = old
            .as_ref()
            .is_some_and(|old| old.id == volume.id && old.generation > volume.generation);
        if goes_back || volume.standby.is_some() && volume.standby == volume.primary {
            return Err(ApplyError::NotAllocatable {
                what: format!("volume {}", volume.name),
                why: "its generation would decrease, or its primary would also be its standby",
            });
        }
        let shares_node = |other: &Arc<Volume>| other.primary == volume.primary;
        if volume.primary.is_some() && self.namesakes_of(volume).any(shares_node) {
            return Err(ApplyError::NotAllocatable {
                what: format!("volume {}", volume.name),
                why: "its node has another volume with that name",
            });
        }

        events.extend(
            volume
                .services
                .iter()
                .chain(&volume.unrelated_services)
                .map(|id| StateEvent::Volume(Some(*id))),
        );
        let stored = Volume { version: volume.version + 1, ..volume.clone() };
        self.volumes.insert(volume.key(), Arc::new(stored));

        let users = |it: &Volume| (it.id, it.has_data, it.services.clone());
        if volume.has_data && old.is_none_or(|old| users(&old) != users(volume)) {
            self.bind_volume(volume, events);
        }
        Ok(())
    }

    pub(crate) fn take_volume(
        &mut self,
        key: &str,
        version: u64,
        events: &mut Vec<StateEvent>,
    ) -> Result<Option<Arc<Volume>>, ApplyError> {
        let old = self.volumes.remove(key);
        if old.as_ref().map_or(0, |old| old.version) != version {
            return Err(ApplyError::OutOfDate { what: format!("volume {key}") });
        }
        events.push(StateEvent::Volume(None));
        Ok(old)
    }
}
