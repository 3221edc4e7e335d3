//! Writes the records of the slots' data, in the change set that makes each fact true.
//!
//! So no decider sees a task's last report, or a service's new spec, without its effect on the
//! slot's data.

use std::collections::BTreeSet;
use std::sync::Arc;

use base::path;
use types::labels::LEAVE_DATA;
use types::replay::Gate;
use types::slot_data::{
    Binding, Data, FORMER_BINDINGS_MAX, RemovedOwner, SlotData, WRITTEN_BINDINGS_MAX,
};
use types::{
    Mount, NodeId, Record, RecordKind, Service, ServiceId, ServiceSpec, Slot, Task, TaskId,
    TaskState, TaskStatus, Volume,
};

use super::EntryStamp;
use crate::slot_data::replica_count;
use crate::{Snapshot, StateEvent};

impl Snapshot {
    pub(crate) fn store_slot_data(&mut self, mut record: SlotData, events: &mut Vec<StateEvent>) {
        record.former.drain(..record.former.len().saturating_sub(FORMER_BINDINGS_MAX));
        let stored = self.slot_data(&record.service, record.slot);
        if stored.map_or(record.is_empty(), |stored| *stored == record) {
            return;
        }

        if let Some(service) = self.service_by_name(&record.service) {
            let is_concerned = |task: &Task| {
                !task.status.state.is_terminal()
                    && (record.slot == 1 || task.slot.number() == record.slot)
            };
            self.announce_tasks(service.id, is_concerned, events);
            events.push(StateEvent::Volume(Some(service.id)));
        }
        let key = (RecordKind::SlotData, SlotData::key_of(&record.service, record.slot));
        match record.is_empty() {
            true => self.records.remove(&key),
            false => self.records.insert(key, Arc::new(Record::SlotData(record))),
        };
    }

    /// Marks the services that are about to be tied to a node without a deploy.
    pub(super) fn mark_upgraded_slots(&mut self, stamp: EntryStamp, events: &mut Vec<StateEvent>) {
        let may_be_bound = |service: &&Arc<Service>| {
            let spec = &service.spec;
            replica_count(service).is_some_and(|replicas| {
                spec.own_directories(&spec.task.container, 1, replicas).next().is_some()
                    || replicas == 1 && spec.unstable_mounts(&spec.task.container).next().is_some()
            })
        };
        for service in Vec::from_iter(self.services().filter(may_be_bound).cloned()) {
            let record = SlotData { upgraded: Some(stamp.time), ..self.record_of(&service, 1) };
            self.store_slot_data(record, events);
            self.bind_running_tasks(&service, events);
        }
    }

    pub(super) fn mark_removed_slots(&mut self, spec: &ServiceSpec, events: &mut Vec<StateEvent>) {
        for stored in Vec::from_iter(self.slot_records_of(&spec.name).cloned()) {
            let owner = RemovedOwner {
                stack: spec.stack().unwrap_or_default().to_owned(),
                image: spec.task.container.image.clone(),
                sources: spec.sources_of(stored.slot).map(|(source, _)| source).collect(),
            };
            let predecessors = Vec::new();
            let record = SlotData { removed: Some(owner), upgraded: None, predecessors, ..stored };
            self.store_slot_data(record, events);
        }
        self.hand_over_data(spec, events);
    }

    /// The tasks whose reports may change a record, each with the data that it has listed so far.
    pub(super) fn reports_with_mounts(
        &self,
        reports: &[(TaskId, TaskStatus)],
    ) -> Vec<(TaskId, Vec<Binding>)> {
        let has_mounts = |task: &&Arc<Task>| {
            let revision = self.revision(task.service, task.revision);
            revision.is_some_and(|it| !it.spec.container.mounts.is_empty())
        };
        let reports = reports.iter().take_while(|_| self.follows(Gate::SlotData));
        let tasks = reports.filter_map(|(id, _)| self.task(*id)).filter(has_mounts);
        tasks.map(|task| (task.id, task.status.written().to_vec())).collect()
    }

    /// Binds slots to the data that their nodes have found them writing to.
    pub(super) fn bind_written_data(
        &mut self,
        reported: Vec<(TaskId, Vec<Binding>)>,
        events: &mut Vec<StateEvent>,
    ) {
        for (id, known) in reported {
            let Some(task) = self.task(id).cloned() else { continue };
            let Some(service) = self.service(task.service).cloned() else { continue };
            self.forget_predecessors(&service, events);
            self.bind_task(&service, &task, &known, events);

            // Another replica may have been waiting to be the only one.
            if replica_count(&service) == Some(1) && task.status.state.is_terminal() {
                self.bind_running_tasks(&service, events);
            }
        }
    }

    fn bind_running_tasks(&mut self, service: &Service, events: &mut Vec<StateEvent>) {
        let tasks = self.tasks_of_service(service.id);
        let has_data = |task: &Task| {
            task.status.written.is_some() || !self.templates_of(service, task).is_empty()
        };
        let writers = tasks.filter(|task| task.is_active() && has_data(task));
        for task in Vec::from_iter(writers.cloned()) {
            self.bind_task(service, &task, task.status.written(), events);
        }
    }

    fn bind_task(
        &mut self,
        service: &Service,
        task: &Task,
        known: &[Binding],
        events: &mut Vec<StateEvent>,
    ) {
        let templates = self.templates_of(service, task);
        let written = task.status.written().iter().chain(&templates);
        let slots = written.filter_map(|found| self.slot_for(service, task, found));
        for slot in BTreeSet::from_iter(slots.chain(self.slot_to_bind(service, task))) {
            self.bind_slot(service, slot, task, known, events);
        }
    }

    fn bind_slot(
        &mut self,
        service: &Service,
        slot: u32,
        task: &Task,
        known: &[Binding],
        events: &mut Vec<StateEvent>,
    ) {
        let spec = &service.spec;
        let container = &spec.task.container;
        let mut record = self.record_of(service, slot);
        let written = task.status.written();

        if task.status.state == TaskState::Running && task.is_active() {
            let template = self.revision(task.service, task.revision).map(|it| &it.spec.container);
            record.bindings.retain(|binding| {
                let is_mounted = template
                    .is_some_and(|it| binding.is_kept_by(it, &spec.name, task.slot.number()));
                !(needs_confirmation(binding)
                    && binding.data.fixed_node() == task.node
                    && is_mounted)
                    || written.iter().any(|it| it.data.name() == binding.data.name())
            });
        }

        // A node speaks only for its own disks.
        let reported = written.iter().filter(|it| it.data.fixed_node() == task.node);
        for found in reported.chain(&self.templates_of(service, task)) {
            let is_followed = match found.data {
                Data::ImageVolume { .. } => !spec.may_leave(found.data.name()),
                _ => container.mount_at(&found.target).is_some_and(|mount| spec.follows(mount)),
            };
            if !is_followed
                || self.slot_for(service, task, found) != Some(slot)
                || !found.is_kept_by(container, &spec.name, task.slot.number())
                || self.leaves_node(service, &found.data)
            {
                continue;
            }

            let has_room = record.bindings.len() < WRITTEN_BINDINGS_MAX;
            match record.bindings.iter_mut().find(|it| it.target == found.target) {
                None => record.bindings.extend(has_room.then(|| found.clone())),
                // The user has removed the volume, and created it again as a bind.
                Some(bound) if matches!(bound.data, Data::Volume { .. }) && is_directory(found) => {
                    bound.clone_from(found);
                }
                // An earlier report describes the directory that the user has just replaced.
                Some(bound) if !known.contains(found) => learn_identity(bound, found),
                Some(_) => {}
            }
        }
        self.store_slot_data(record, events);
    }

    /// A single replica that has run with an unstable source has data that only its node finds.
    /// Such a mount is refused, so it comes from an import, an earlier release or a scale-down. The
    /// same holds for each of several replicas, if the source also names the slot.
    fn templates_of(&self, service: &Service, task: &Task) -> Vec<Binding> {
        let has_run = matches!(task.status.state, TaskState::Running | TaskState::Complete);
        let node = task.node.filter(|_| has_run);
        let Some((node, revision)) = node.zip(self.revision(task.service, task.revision)) else {
            return Vec::new();
        };
        let binding = |mount: &Mount| Binding {
            target: path::clean(&mount.target),
            data: Data::Template { node, source: mount.source.clone() },
        };
        let is_own =
            |mount: &&Mount| replica_count(service) <= Some(1) || names_slot(&mount.source);
        service.spec.unstable_mounts(&revision.spec.container).filter(is_own).map(binding).collect()
    }

    /// A directory that is named after the task's slot is that slot's, at any replica count.
    fn slot_for(&self, service: &Service, task: &Task, found: &Binding) -> Option<u32> {
        let spec = &service.spec;
        let number = task.slot.number();
        let is_in = |slot| found.is_kept_by(&spec.task.container, &spec.name, slot);
        let is_slots_template =
            matches!(&found.data, Data::Template { source, .. } if names_slot(source));
        match is_slots_template || is_directory(found) && is_in(number) && !is_in(number + 1) {
            true => replica_count(service).map(|_| number),
            false => self.slot_to_bind(service, task),
        }
    }

    /// The number of the record that the task's other data belongs to, if it has one.
    fn slot_to_bind(&self, service: &Service, task: &Task) -> Option<u32> {
        let number = self.record_slot(service, task.slot).number();
        let is_other =
            |it: &Arc<Task>| it.slot != task.slot && it.is_active() && self.is_replica(service, it);
        match replica_count(service)? {
            0 | 1 => (!self.tasks_of_service(service.id).any(is_other)).then_some(1),
            // Only a single replica reports directories, so the service has grown since then.
            _ if number == 1 && task.status.written().iter().any(is_directory) => Some(1),
            _ => self.slot_data(&service.spec.name, number).map(|_| number),
        }
    }

    /// Binds the slots of the volume's services to it, once it has their data.
    pub(crate) fn bind_volume(&mut self, volume: &Volume, events: &mut Vec<StateEvent>) {
        let owners = volume.owners.iter().filter_map(|name| self.service_by_name(name));
        for service in Vec::from_iter(owners.cloned()) {
            self.bind_volumes_of(&service, |it| it.id == volume.id, events);
        }
    }

    fn bind_volumes_of(
        &mut self,
        service: &Service,
        is_meant: impl Fn(&Volume) -> bool,
        events: &mut Vec<StateEvent>,
    ) {
        if replica_count(service).is_none() {
            return;
        }
        let spec = &service.spec;
        let mut found: Vec<(u32, &Arc<Volume>, &Mount)> = Vec::new();
        let active = self.tasks_of_service(service.id).filter(|task| task.is_active());
        let slots = BTreeSet::from_iter(active.map(|task| task.slot).chain([Slot::Replica(1)]));
        for slot in slots.into_iter().take_while(|_| spec.follows_volumes()) {
            for (name, mount) in spec.followed_volumes(slot) {
                let is_slotted = spec.volume_name(mount, 1) != spec.volume_name(mount, 2);
                let number = if is_slotted { slot.number() } else { 1 };
                found.extend(self.followed_volume(service.id, &name).map(|it| (number, it, mount)));
            }
        }
        found.extend(self.kept_volumes(service).map(|(volume, mount)| (1, volume, mount)));

        found.retain(|(_, volume, mount)| volume.has_data && is_meant(volume) && !mount.read_only);
        let bindings = found
            .into_iter()
            .map(|(slot, it, mount)| (slot, Binding::of_volume(mount, it.id, it.name.clone())));
        for (slot, binding) in Vec::from_iter(bindings) {
            let mut record = self.record_of(service, slot);
            match record.bindings.iter_mut().find(|it| it.target == binding.target) {
                Some(bound) => *bound = binding,
                None => record.bindings.push(binding),
            }
            self.store_slot_data(record, events);
        }
    }

    /// Deletes the bindings to a volume whose record is gone.
    pub(crate) fn unbind_volume(&mut self, volume: &Volume, events: &mut Vec<StateEvent>) {
        let is_gone = |it: &Binding| matches!(it.data, Data::Volume { id, .. } if id == volume.id);
        let records = self.slot_records().filter(|record| record.all().any(is_gone));
        for mut record in Vec::from_iter(records.cloned()) {
            record.bindings.retain(|it| !is_gone(it));
            record.former.retain(|it| !is_gone(it));
            self.store_slot_data(record, events);
        }
    }

    /// Brings the service's records in line with its new spec. The API has refused any edit that
    /// would leave data without the user's consent.
    pub(super) fn rebind_slots(&mut self, id: ServiceId, events: &mut Vec<StateEvent>) {
        let service = self.service(id).filter(|_| self.follows(Gate::SlotData)).cloned();
        let Some(service) = service.filter(|it| replica_count(it).is_some()) else { return };

        for stored in Vec::from_iter(self.slot_records_of(&service.spec.name).cloned()) {
            self.store_slot_data(self.rebound(&service, &stored), events);
        }
        self.bind_volumes_of(&service, |_| true, events);
        if replica_count(&service) <= Some(1) {
            self.bind_running_tasks(&service, events);
        }
        self.inherit_data(&service, events);
        self.leave_data_of_removed(&service.spec, events);
        self.note_survivor(id, events);
    }

    /// Call this whenever the number of replicas may have changed, before the slots follow it.
    pub(super) fn note_survivor(&mut self, id: ServiceId, events: &mut Vec<StateEvent>) {
        let Some(service) = self.service(id) else { return };
        let Some(record) = self.slot_data(&service.spec.name, 1) else { return };
        let tasks = self.tasks_of_service(id);
        let wanted =
            tasks.filter(|it| it.desired <= TaskState::Running && self.is_replica(service, it));
        let slots = BTreeSet::from_iter(wanted.map(|task| task.slot.number()));

        let survivor = match slots.first() {
            _ if service.spec.has_data_named_after_slots() => None,
            Some(only) if slots.len() == 1 => Some(*only).filter(|number| *number > 1),
            _ => record.survivor.filter(|number| slots.contains(number)),
        };
        self.store_slot_data(SlotData { survivor, ..record.clone() }, events);
    }

    /// Once a label has named a removed service's data, no later service is expected to find it.
    fn leave_data_of_removed(&mut self, spec: &ServiceSpec, events: &mut Vec<StateEvent>) {
        let is_left = |binding: &Binding| spec.may_leave(binding.data.name());
        let records = self.slot_records().take_while(|_| spec.labels.contains_key(LEAVE_DATA));
        let left = records.filter(|it| it.removed.is_some() && it.bindings.iter().any(is_left));
        for mut record in Vec::from_iter(left.cloned()) {
            record.former.extend(record.bindings.extract_if(.., |binding| is_left(binding)));
            self.store_slot_data(record, events);
        }
    }

    fn rebound(&self, service: &Service, stored: &SlotData) -> SlotData {
        let spec = &service.spec;
        let container = &spec.task.container;
        let mut record = SlotData {
            service: spec.name.clone(),
            slot: stored.slot,
            predecessors: stored.predecessors.clone(),
            survivor: stored.survivor,
            ..SlotData::default()
        };
        let slot = self.number_of_replica(service, stored.slot);

        let former = stored.former.iter().filter(|it| !self.was_replaced_since(stored, it));
        for binding in former.chain(&stored.bindings) {
            let is_source = |mount: &&Mount| binding.data.is_source_of(mount, &spec.name, slot);
            let mut mounts = container.mounts.iter().filter(is_source).peekable();
            let is_opted_out = mounts.peek().is_some() && mounts.all(|it| !spec.follows(it));
            let is_dropped = matches!(binding.data, Data::ImageVolume { .. })
                && spec.may_leave(binding.data.name());
            if is_opted_out || is_dropped || self.leaves_node(service, &binding.data) {
                continue;
            }

            // A slot that is scaled away hasn't left its data, whatever the others mount meanwhile.
            let is_dormant = stored.slot > 1
                && replica_count(service) < Some(stored.slot.into())
                && stored.bindings.contains(binding)
                && !spec.may_leave(binding.data.name())
                && record.bindings.iter().all(|it| it.target != binding.target);
            if is_dormant || binding.is_kept_by(container, &spec.name, slot) {
                record.bindings.retain(|it| it.target != binding.target);
                record.bindings.push(binding.clone());
            } else if !record.former.contains(binding) {
                record.former.push(binding.clone());
            }
        }

        // Whoever replaces a directory has most likely moved or copied it on the same host.
        for (path, mount) in spec.followed_directories(container, slot) {
            let target = path::clean(&mount.target);
            let is_same = |it: &&Binding| it.data.name() == path;
            let replaced = stored.bindings.iter().find(|it| it.target == target);
            let node = replaced.and_then(|it| self.node_with(&it.data));
            let node = node.filter(|node| self.node(*node).is_some());
            let data = record.all().find(is_same).map(|it| it.data.clone()).or_else(|| {
                let node = node.filter(|node| !self.excludes(service, *node))?;
                Some(Data::Directory { node, path: path.clone(), identity: None })
            });
            if record.bindings.iter().all(|it| it.target != target) {
                record.bindings.extend(data.map(|data| Binding { target, data }));
            }
        }
        record
    }

    /// The number in the names of a record's data. It differs for a lone replica in another slot.
    fn number_of_replica(&self, service: &Service, slot: u32) -> u32 {
        let stored = self.slot_data(&service.spec.name, slot).into_iter().flat_map(SlotData::all);
        let bindings = Vec::from_iter(stored);
        let container = &service.spec.task.container;
        let uses = |number: &u32| {
            bindings.iter().any(|it| it.is_used_by(container, &service.spec.name, *number))
        };
        let active = self.tasks_of_service(service.id).filter(|task| task.is_active());
        let lone = active.take_while(|_| slot == 1 && replica_count(service) <= Some(1));
        [slot].into_iter().chain(lone.map(|task| task.slot.number())).find(uses).unwrap_or(slot)
    }

    /// `true` if the service has been placed away from the data, and its label allows that.
    fn leaves_node(&self, service: &Service, data: &Data) -> bool {
        let is_excluded = |node: NodeId| self.node(node).is_none() || self.excludes(service, node);
        service.spec.may_leave(data.name()) && self.node_with(data).is_some_and(is_excluded)
    }

    pub(super) fn record_of(&self, service: &Service, slot: u32) -> SlotData {
        let name = &service.spec.name;
        let new = || SlotData { service: name.clone(), slot, ..SlotData::default() };
        self.slot_data(name, slot).cloned().unwrap_or_else(new)
    }
}

/// `true` if a running task must report the data, or else it no longer counts. An image's volume
/// may have stopped hiding anything, and an accepted directory may turn out to be a share.
fn needs_confirmation(binding: &Binding) -> bool {
    matches!(binding.data, Data::ImageVolume { .. } | Data::Directory { identity: None, .. })
}

fn names_slot(source: &str) -> bool {
    source.contains(".Task.Slot")
}

fn is_directory(binding: &Binding) -> bool {
    matches!(binding.data, Data::Directory { .. })
}

/// Completes a binding that accepts any directory at its path.
fn learn_identity(bound: &mut Binding, found: &Binding) {
    if let Data::Directory { node, path, identity: None } = &bound.data
        && found.data.fixed_node() == Some(*node)
        && found.data.name() == path
    {
        bound.data = found.data.clone();
    }
}
