//! Says which data a slot has, and on which node that keeps its tasks.
//!
//! `apply/slot_data.rs` writes the records. A volume that its service follows can move, so its own
//! record places the task. All other data is an [`Anchor`].

use std::sync::Arc;

use types::labels::{FOLLOW_MOUNT_PREFIX, LEAVE_DATA};
use types::slot_data::{Binding, Data, SlotData};
use types::{
    ContainerSpec, Feature, Mount, NodeId, Record, RecordKind, Service, ServiceMode, ServiceSpec,
    Slot, Task, TaskState, Volume, one_off,
};

use crate::Snapshot;

/// Data that can't move, and so keeps a slot's tasks on its node.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Anchor {
    pub node: NodeId,
    /// The path in the container.
    pub target: String,
    pub data: Data,
}

impl Anchor {
    /// Says how the service can go on if the anchor's node doesn't return.
    #[must_use]
    pub fn way_to_give_up(&self, spec: &ServiceSpec) -> String {
        match &self.data {
            Data::ImageVolume { name, .. } => format!(
                "run `{}` if that host has joined again, or give up that data with the service \
                 label {LEAVE_DATA}={name}",
                self.move_command(spec)
            ),
            Data::Directory { .. } => format!(
                "restore the directory on another node or give it up, and run `{}`",
                self.move_command(spec)
            ),
            Data::Template { .. } => {
                format!("give that data up with `{}`", self.move_command(spec))
            }
            Data::Volume { .. } => self.way_to_move(spec),
        }
    }

    /// Says how the user can get the service off the anchor's node.
    #[must_use]
    pub fn way_to_move(&self, spec: &ServiceSpec) -> String {
        let label = format!("{FOLLOW_MOUNT_PREFIX}{}=off", self.target);
        match &self.data {
            Data::Volume { .. } => {
                format!("scale it to one replica, or leave the data with the label {label}")
            }
            Data::Template { .. } => format!(
                "scale it to zero and mount that data under a name without placeholders, or leave \
                 it with the label {label}"
            ),
            Data::Directory { .. } => format!(
                "copy the directory while no task runs and run `{}`, or leave the data with the \
                 label {label}",
                self.move_command(spec)
            ),
            Data::ImageVolume { name, .. } => format!(
                "copy its files into a named volume, mount that, and add the label \
                 {LEAVE_DATA}={name}"
            ),
        }
    }

    /// The path says which replica is meant, if each has data of its own.
    fn move_command(&self, spec: &ServiceSpec) -> String {
        let path = spec.has_data_named_after_slots().then(|| format!(" {}", self.data.name()));
        format!("shoal service accept-data {}{} --node NODE", spec.name, path.unwrap_or_default())
    }
}

impl Snapshot {
    pub fn slot_records(&self) -> impl Iterator<Item = &SlotData> {
        self.records_of(RecordKind::SlotData).filter_map(as_slot_data)
    }

    /// The records of the service with this name, which may have been removed.
    pub fn slot_records_of(&self, service: &str) -> impl Iterator<Item = &SlotData> + use<'_> {
        let prefix = SlotData::key_prefix(service);
        let from = self.records.range((RecordKind::SlotData, prefix.clone())..);
        from.take_while(move |((_, key), _)| key.starts_with(&prefix))
            .filter_map(|(_, record)| as_slot_data(record))
    }

    #[must_use]
    pub fn slot_data(&self, service: &str, slot: u32) -> Option<&SlotData> {
        as_slot_data(self.record(RecordKind::SlotData, &SlotData::key_of(service, slot))?)
    }

    /// The data that the task has to start on.
    #[must_use]
    pub fn bindings_of(&self, task: &Task) -> Vec<&Binding> {
        let found = self.service_and_container(task);
        found.map_or_else(Vec::new, |(service, container)| {
            self.bindings_for(service, container, self.record_slot(service, task.slot))
        })
    }

    /// The targets at which the task's node has to look for writes to a host directory.
    #[must_use]
    pub fn followed_targets(&self, task: &Task) -> Vec<String> {
        let Some((service, container)) = self.service_and_container(task) else {
            return Vec::new();
        };
        let replicas = replica_count(service).filter(|_| self.supports(Feature::SlotData));
        let Some(replicas @ 1..) = replicas else { return Vec::new() };
        let slot = task.slot.number();
        let volumes = service.spec.own_plain_volumes(container, slot, replicas);
        let followed = service.spec.own_directories(container, slot, replicas).chain(volumes);
        followed.map(|(_, mount)| base::path::clean(&mount.target)).collect()
    }

    #[must_use]
    pub fn anchor_of(&self, task: &Task) -> Option<Anchor> {
        let (service, container) = self.service_and_container(task)?;
        self.anchor_for(service, container, self.record_slot(service, task.slot))
    }

    /// The replica that has the first slot's data while the service has several.
    #[must_use]
    pub fn first_replica(&self, service: &Service) -> u32 {
        self.slot_data(&service.spec.name, 1).and_then(|record| record.survivor).unwrap_or(1)
    }

    /// The slot whose record a replica uses. A survivor and replica 1 swap theirs.
    pub(crate) fn record_slot(&self, service: &Service, slot: Slot) -> Slot {
        match slot {
            _ if replica_count(service) <= Some(1) => slot,
            Slot::Replica(1) => Slot::Replica(self.first_replica(service)),
            Slot::Replica(number) if number == self.first_replica(service) => Slot::Replica(1),
            other => other,
        }
    }

    /// The anchor of the service's first replica, under its current spec.
    #[must_use]
    pub fn first_anchor(&self, service: &Service) -> Option<Anchor> {
        self.anchor_of_slot(service, 1)
    }

    #[must_use]
    pub fn anchor_of_slot(&self, service: &Service, slot: u32) -> Option<Anchor> {
        self.anchor_for(service, &service.spec.task.container, Slot::Replica(slot))
    }

    /// The anchors of all of the service's replicas, under its current spec.
    pub fn anchors_of<'a>(&'a self, service: &'a Service) -> impl Iterator<Item = Anchor> + 'a {
        let replicas = replica_count(service).unwrap_or_default();
        let slots = self.slot_records_of(&service.spec.name).map(|record| record.slot);
        let others = slots.filter(move |slot| (2..=replicas).contains(&u64::from(*slot)));
        [1].into_iter().chain(others).filter_map(|slot| self.anchor_of_slot(service, slot))
    }

    /// Returns a service that finds the volume through a source such as `data-{{.Node.Hostname}}`.
    /// It wouldn't follow the volume to another node.
    #[must_use]
    pub fn service_tied_to(&self, volume: &Volume) -> Option<&str> {
        if self.placing_services(volume).next().is_some() {
            return None;
        }
        let may_be_it = |binding: &Binding| {
            let Data::Template { node, source } = &binding.data else { return false };
            let start = source.split("{{").next().unwrap_or_default();
            let end = source.rsplit("}}").next().unwrap_or_default();
            volume.primary == Some(*node)
                && volume.name.starts_with(start)
                && volume.name.ends_with(end)
        };
        let mut records = self.slot_records().filter(|it| it.bindings.iter().any(may_be_it));
        let is_in_use = |record: &&SlotData| self.service_by_name(&record.service).is_some();
        records.find(is_in_use).map(|record| record.service.as_str())
    }

    /// `true` if the task runs next to data that can't follow it to another node.
    #[must_use]
    pub fn is_anchored(&self, task: &Task) -> bool {
        self.anchor_of(task).is_some_and(|anchor| task.node == Some(anchor.node))
    }

    /// `true` if the task got its node before its slot was bound to data on another one.
    #[must_use]
    pub fn has_missed_anchor(&self, task: &Task) -> bool {
        let anchor = task.node.and_then(|node| self.anchor_of(task).filter(|it| it.node != node));
        // After scaling down, the replica that is left may be using a volume of its own.
        anchor.is_some_and(|it| {
            it.data.fixed_node().is_some() || task.status.state < TaskState::Starting
        })
    }

    /// The volumes that the service's first replica has kept since the service grew from one.
    pub fn kept_volumes<'a>(
        &'a self,
        service: &'a Service,
    ) -> impl Iterator<Item = (&'a Arc<Volume>, &'a Mount)> {
        let spec = &service.spec;
        let has_grown = matches!(spec.mode, ServiceMode::Replicated(2..));
        let mounts = (has_grown && !self.volumes.is_empty()).then(|| spec.unslotted_mounts());
        mounts.into_iter().flatten().filter_map(move |(name, mount)| {
            let unbound = || self.volumes_named(&name).find(|it| self.was_single_on(service, it));
            Some((self.bound_volume(service, &name).or_else(unbound)?, mount))
        })
    }

    /// `true` in the last seconds of a move that began before the service grew. A replica that
    /// started on either node would write to a directory that is about to be replaced.
    #[must_use]
    pub fn is_kept_volume_moving(&self, service: &Service) -> bool {
        use types::VolumePhase::{Opening, Sealing};
        self.kept_volumes(service).any(|(volume, _)| {
            let primary = volume.primary.and_then(|id| self.node(id));
            matches!(volume.phase, Sealing | Opening) && primary.is_some_and(|it| !it.is_lost())
        })
    }

    /// The volume with this name that one of the service's slots is bound to.
    #[must_use]
    pub fn bound_volume(&self, service: &Service, name: &str) -> Option<&Arc<Volume>> {
        let bindings = self.slot_records_of(&service.spec.name).flat_map(SlotData::all);
        bindings.filter(|it| it.data.name() == name).find_map(|it| self.volume_of(&it.data))
    }

    #[must_use]
    pub fn volume_of(&self, data: &Data) -> Option<&Arc<Volume>> {
        let Data::Volume { id, name, .. } = data else { return None };
        self.volumes_named(name).find(|volume| volume.id == *id)
    }

    /// Says which service keeps data in its image's `VOLUME` that was meant for this volume.
    #[must_use]
    pub fn data_missed_by(&self, volume: &Volume) -> Option<String> {
        self.placing_services(volume).find_map(|service| {
            let name = &service.spec.name;
            let missed = self.slot_records_of(name).find_map(|record| {
                let (_, mount) =
                    service.spec.sources_of(record.slot).find(|it| it.0 == volume.name)?;
                let mut all = record.bindings.iter();
                all.find(|it| {
                    matches!(it.data, Data::ImageVolume { .. }) && it.is_nested_with(mount)
                })
            })?;
            Some(format!(
                "service {name} has its data at {} in an anonymous volume, and not in {}: run \
                 `shoal status` to see how to move it",
                missed.target, volume.name
            ))
        })
    }

    /// The node that has the data, or had it until the node was removed.
    #[must_use]
    pub fn node_with(&self, data: &Data) -> Option<NodeId> {
        data.fixed_node().or_else(|| self.volume_of(data)?.primary)
    }

    /// `true` if the service followed the volume before it grew, and its first replica is still
    /// there. This is all that the managers know below format level 8.
    fn was_single_on(&self, service: &Service, volume: &Volume) -> bool {
        let first = self.tasks_of_service(service.id).take_while(|it| it.slot == Slot::Replica(1));
        let mut nodes = first.filter(|task| task.is_active()).filter_map(|task| task.node);
        volume.owners.contains(&service.spec.name)
            && !volume.unrelated_services.contains(&service.id)
            && volume.policy().follows
            && nodes.all(|node| Some(node) == volume.primary)
    }

    fn service_and_container(&self, task: &Task) -> Option<(&Service, &ContainerSpec)> {
        let container = &self.revision(task.service, task.revision)?.spec.container;
        Some((self.service(task.service).filter(|_| !container.mounts.is_empty())?, container))
    }

    fn anchor_for(
        &self,
        service: &Service,
        container: &ContainerSpec,
        slot: Slot,
    ) -> Option<Anchor> {
        if container.mounts.is_empty() {
            return None;
        }
        let mut bindings = self.bindings_for(service, container, slot).into_iter();
        let fixed = bindings.find_map(|it| Some((it.data.fixed_node()?, it.clone())));
        let kept = || {
            let mut volumes = self.kept_volumes(service).take_while(|_| slot == Slot::Replica(1));
            volumes.find_map(|(volume, mount)| {
                let binding = Binding::of_volume(mount, volume.id, volume.name.clone());
                let is_mounted = binding.is_used_by(container, &service.spec.name, 1);
                Some((volume.primary.filter(|_| is_mounted)?, binding))
            })
        };
        fixed.or_else(kept).map(|(node, Binding { target, data })| Anchor { node, target, data })
    }

    fn bindings_for(
        &self,
        service: &Service,
        container: &ContainerSpec,
        slot: Slot,
    ) -> Vec<&Binding> {
        let name = &service.spec.name;
        let number = slot.number();
        let Some(replicas) = replica_count(service) else {
            return self.directories_for_job(service, container);
        };

        // The replica that is left after scaling down may have any number.
        let first = (replicas <= 1 && number != 1).then(|| self.slot_data(name, 1)).flatten();
        let all = self.slot_data(name, number).into_iter().chain(first).flat_map(SlotData::all);
        all.filter(|binding| binding.is_used_by(container, name, number)).collect()
    }

    /// A job goes to the host directories of its stack's services, if its constraints allow that.
    /// For example, a nightly dump of `./pgdata` runs next to the database.
    fn directories_for_job(&self, job: &Service, container: &ContainerSpec) -> Vec<&Binding> {
        let mounts = container.mounts.iter().filter(|mount| job.spec.follows(mount));
        let paths = Vec::from_iter(mounts.filter_map(|it| it.host_directory(&job.spec.name, 1)));
        if paths.is_empty() || !matches!(job.spec.mode, ServiceMode::ReplicatedJob(_)) {
            return Vec::new();
        }

        let source = job.spec.labels.get(one_off::LABEL).map(String::as_str);
        let stack = job.spec.stack().into_iter().flat_map(|it| self.services_of_stack(it));
        let names = source.into_iter().chain(stack.map(|service| service.spec.name.as_str()));
        let bindings = names.filter_map(|name| self.slot_data(name, 1)).flat_map(|it| &it.bindings);
        let is_wanted = |binding: &&Binding| match &binding.data {
            Data::Directory { node, path, .. } => {
                paths.contains(path) && !self.excludes(job, *node)
            }
            _ => false,
        };
        bindings.filter(is_wanted).collect()
    }

    /// `true` if the binding is another service's anonymous volume, and the service has the mounts
    /// that its data was meant for. A node recognizes a renamed service by those mounts.
    #[must_use]
    pub fn takes_image_volume(
        &self,
        spec: &ServiceSpec,
        record: &SlotData,
        binding: &Binding,
    ) -> bool {
        let was_mounted = |source: &String| match self.service_by_name(&record.service) {
            Some(owner) => owner.spec.sources_of(record.slot).any(|(it, _)| it == *source),
            None => record.removed.as_ref().is_some_and(|it| it.sources.contains(source)),
        };
        let mut nested =
            spec.sources_of(record.slot).filter(|(_, it)| binding.is_nested_with(it)).peekable();
        matches!(binding.data, Data::ImageVolume { .. })
            && binding.is_kept_by(&spec.task.container, &spec.name, record.slot)
            && nested.peek().is_some()
            && nested.all(|(source, _)| was_mounted(&source))
    }

    /// `true` if the service's placement rules exclude a node that is in the cluster.
    #[must_use]
    pub fn excludes(&self, service: &Service, node: NodeId) -> bool {
        let both = self.revision(service.id, service.revision).zip(self.node(node));
        both.is_some_and(|(revision, node)| !revision.allows(node))
    }
}

/// How many replicas a replicated service has while it is neither stopped nor asleep.
pub(crate) fn replica_count(service: &Service) -> Option<u64> {
    let ServiceMode::Replicated(replicas) = service.spec.mode else { return None };
    Some(service.delivery.scale.and_then(|scale| scale.replicas).unwrap_or(replicas))
}

fn as_slot_data(record: &Record) -> Option<&SlotData> {
    match record {
        Record::SlotData(record) => Some(record),
        _ => None,
    }
}
