//! Brings a service to the data that it mounts, if another service has left that data or is in the
//! same stack. For example, a database that is renamed keeps `./pgdata`.

use std::collections::BTreeSet;
use std::sync::Arc;

use base::path;
use types::replay::Gate;
use types::slot_data::{Binding, Data, SlotData};
use types::{Mount, Service, ServiceId, ServiceSpec, Slot};

use crate::slot_data::replica_count;
use crate::{Snapshot, StateEvent};

/// Whose data a mount may inherit.
#[derive(Clone, Copy, PartialEq, Eq)]
enum Predecessor {
    /// It is the slot's own directory, which a sibling in the stack may have too.
    AnyService,
    /// Of several replicas, the first takes the place of a service that has had one.
    RemovedService,
    /// Its volume's record would find the data, if there weren't a choice or a gap in time.
    LastOwner,
}

impl Snapshot {
    pub(super) fn inherit_data(&mut self, service: &Service, events: &mut Vec<StateEvent>) {
        // Its running tasks may have other data under these names.
        if self.tasks_of_service(service.id).any(|task| task.is_active()) {
            return;
        }
        let has_slots = service.spec.has_data_named_after_slots();
        let known = self.slot_records().take_while(|_| has_slots).map(|record| record.slot);
        for slot in BTreeSet::from_iter(known.chain([1])) {
            self.inherit_slot(service, slot, events);
        }
        self.inherit_templates(service, events);
    }

    /// A source such as `data-{{.Node.Hostname}}-{{.Task.Slot}}` means the same data to any service
    /// that runs that slot on that node.
    fn inherit_templates(&mut self, service: &Service, events: &mut Vec<StateEvent>) {
        let spec = &service.spec;
        let mounts = spec.unstable_mounts(&spec.task.container);
        let mut found = Vec::new();
        for mount in mounts.filter(|it| !it.source.contains(".Service.")) {
            let is_same = |it: &&Binding| {
                matches!(&it.data, Data::Template { source, .. } if *source == mount.source)
                    && it.target == path::clean(&mount.target)
                    && !spec.may_leave(&mount.source)
            };
            let mut left = Vec::from_iter(self.slot_records().filter_map(|record| {
                let is_own_stack = spec.stack() == Some(&record.removed.as_ref()?.stack);
                Some((record.slot, !is_own_stack, record.bindings.iter().find(is_same)?))
            }));
            left.sort_by_key(|(slot, is_other_stack, _)| (*slot, *is_other_stack));
            for of_slot in left.chunk_by(|a, b| a.0 == b.0) {
                // The stack's own data comes first. If that is ambiguous, the user chooses.
                let (slot, rank, binding) = of_slot[0];
                let is_certain = of_slot.iter().all(|it| it.1 != rank || it.2 == binding);
                found.extend(is_certain.then(|| (slot, binding.clone())));
            }
        }

        for (slot, binding) in found {
            let mut record = self.record_of(service, slot);
            if record.bindings.iter().all(|it| it.target != binding.target) {
                record.bindings.push(binding);
                self.store_slot_data(record, events);
            }
        }
    }

    fn inherit_slot(&mut self, service: &Service, slot: u32, events: &mut Vec<StateEvent>) {
        let mut record = self.record_of(service, slot);
        // Nothing has checked the constraints against the data of a slot that has no task yet. It
        // keeps that data, so a later scale-up waits or moves it, as it would without a rename.
        let is_dormant = slot > 1 && replica_count(service) < Some(slot.into());
        for (name, mount, predecessor) in self.heirs(service, slot, is_dormant) {
            let target = path::clean(&mount.target);
            if service.spec.may_leave(&name) || record.bindings.iter().any(|it| it.target == target)
            {
                continue;
            }

            let is_gone = |id: &ServiceId| self.service(*id).is_none();
            let is_allowed = |(owner, data): &(&str, &Data)| {
                let is_removed = self.service_by_name(owner).is_none();
                let is_free = match (predecessor, self.volume_of(data)) {
                    (Predecessor::AnyService, _) => true,
                    // A volume that a service follows has to stay free to move with it.
                    (_, Some(volume)) if !volume.services.iter().all(is_gone) => false,
                    (Predecessor::RemovedService, volume) => volume.is_some() || is_removed,
                    (Predecessor::LastOwner, _) => is_removed && self.is_bound_to(owner, data),
                };
                let is_awaited = self.predecessors_of(service).iter().any(|it| it == owner);
                let may_run_on = |node| {
                    (is_dormant || is_awaited) && is_removed || !self.excludes(service, node)
                };
                is_free && self.node_with(data).is_some_and(may_run_on)
            };
            let found = self.inheritable_data(service, &name).find(is_allowed);
            record.bindings.extend(found.map(|(_, data)| match data {
                Data::Volume { id, .. } => Binding::of_volume(mount, *id, name.clone()),
                other => Binding { target, data: other.clone() },
            }));
        }
        self.inherit_image_volumes(service, &mut record);
        self.store_slot_data(record, events);
    }

    /// A running task that doesn't get such a volume from its node ends the binding again.
    fn inherit_image_volumes(&self, service: &Service, record: &mut SlotData) {
        let spec = &service.spec;
        let slot = record.slot;
        let has_mounts = spec.sources_of(slot).next().is_some();
        let all = self.slot_records().take_while(|_| has_mounts);
        for left in all.filter(|it| it.removed.is_some() && it.slot == slot) {
            for binding in &left.bindings {
                if self.takes_image_volume(spec, left, binding)
                    && !spec.may_leave(binding.data.name())
                    && record.bindings.iter().all(|it| it.target != binding.target)
                {
                    record.bindings.push(binding.clone());
                }
            }
        }
    }

    /// The slot's mounts that may inherit data, each with the name of that data.
    fn heirs<'a>(
        &self,
        service: &'a Service,
        slot: u32,
        is_dormant: bool,
    ) -> Vec<(String, &'a Mount, Predecessor)> {
        let spec = &service.spec;
        let container = &spec.task.container;
        let replicas = replica_count(service).unwrap_or_default().max(slot.into());
        let own =
            BTreeSet::from_iter(spec.own_directories(container, slot, replicas).map(|it| it.0));

        let mut heirs = Vec::new();
        for (name, mount) in spec.followed_directories(container, slot) {
            let predecessor = if own.contains(&name) {
                Predecessor::AnyService
            } else {
                Predecessor::RemovedService
            };
            heirs.extend((slot == 1 || predecessor == Predecessor::AnyService).then_some((
                name,
                mount,
                predecessor,
            )));
        }
        let is_directory = |(name, _): &(String, &Mount)| {
            let mut all = self.inheritable_data(service, name);
            all.next().is_some_and(|(_, data)| matches!(data, Data::Directory { .. }))
        };
        let binds = spec.own_plain_volumes(container, slot, replicas).filter(is_directory);
        heirs.extend(binds.map(|(name, mount)| (name, mount, Predecessor::AnyService)));
        let kept = spec.unslotted_mounts().filter(|_| slot == 1 && replicas > 1);
        heirs.extend(kept.map(|(name, mount)| (name, mount, Predecessor::RemovedService)));
        for (name, mount) in spec.followed_volumes(Slot::Replica(slot)) {
            let is_own = slot == 1 || spec.volume_name(mount, 1) != spec.volume_name(mount, slot);
            // A new service prefers a volume that another one uses to any that is left over.
            let is_used = self
                .volumes_named(&name)
                .flat_map(|it| &it.services)
                .any(|id| *id != service.id && self.service(*id).is_some());
            let has_namesake = !is_used && self.volumes_named(&name).nth(1).is_some();
            let is_successor = !self.predecessors_of(service).is_empty();
            if is_own && !mount.read_only && (is_dormant || has_namesake || is_successor) {
                heirs.push((name, mount, Predecessor::LastOwner));
            }
        }
        heirs
    }

    fn is_bound_to(&self, service: &str, data: &Data) -> bool {
        self.slot_records_of(service).flat_map(|it| &it.bindings).any(|it| it.data == *data)
    }

    /// The data with this name that a new service would be expected to find, and who had it. Data
    /// that a service has left comes after the data that one was last running on.
    pub fn inheritable_data<'a>(
        &'a self,
        service: &'a Service,
        name: &'a str,
    ) -> impl Iterator<Item = (&'a str, &'a Data)> {
        let stack = service.spec.stack();
        let others = || self.slot_records().filter(|it| it.service != service.spec.name);
        let is_free = move |record: &&SlotData| {
            self.service_by_name(&record.service).is_none_or(|owner| {
                owner.wanted_replicas() == Some(0) || stack.is_some() && owner.spec.stack() == stack
            })
        };
        let current = others().filter(is_free).map(|record| (record, &record.bindings));
        current.chain(others().map(|record| (record, &record.former))).flat_map(
            move |(record, all)| {
                let named = all.iter().filter(move |it| it.data.name() == name);
                named.map(|binding| (record.service.as_str(), &binding.data))
            },
        )
    }

    /// `true` if a removed service's data was left, and its successor has had other data with that
    /// name since. A service that returns under the old name continues from the successor's.
    pub(super) fn was_replaced_since(&self, record: &SlotData, former: &Binding) -> bool {
        let Some(removed) = &record.removed else { return false };
        let is_in_stack =
            |it: &&SlotData| it.removed.as_ref().is_some_and(|it| it.stack == removed.stack);
        let others =
            self.slot_records().filter(is_in_stack).filter(|it| it.service != record.service);
        let mut bindings = others.flat_map(|it| &it.bindings);
        bindings.any(|it| it.data.name() == former.data.name() && it.data != former.data)
    }

    /// Stores which services a new one may replace. See [`Self::awaited_data`].
    pub(super) fn note_predecessors(&mut self, id: ServiceId, events: &mut Vec<StateEvent>) {
        let service = self.service(id).filter(|_| self.follows(Gate::SlotData)).cloned();
        let Some(service) = service.filter(|it| !it.spec.mode.is_job()) else { return };
        let Some(stack) = service.spec.stack() else { return };

        let names = service.spec.all_writable_data().into_iter().map(|data| data.name);
        let others = BTreeSet::from_iter(names.flat_map(|name| self.services_mounting(&name)));
        let is_predecessor = |other: &&Arc<Service>| {
            let mut records = self.slot_records_of(&other.spec.name);
            other.id != id
                && other.spec.stack() == Some(stack)
                && records.any(|record| {
                    let mut unshared = self.unshared_data(&service, record);
                    unshared.any(|data| self.is_bound_to(&record.service, data))
                })
        };
        let found = others.into_iter().filter_map(|id| self.service(id)).filter(is_predecessor);
        let predecessors = found.map(|it| it.spec.name.clone()).collect();
        self.store_slot_data(SlotData { predecessors, ..self.record_of(&service, 1) }, events);
    }

    /// Once a node has reported a task of the service, its own record says which data it has.
    pub(super) fn forget_predecessors(&mut self, service: &Service, events: &mut Vec<StateEvent>) {
        if !self.predecessors_of(service).is_empty() {
            let record = SlotData { predecessors: Vec::new(), ..self.record_of(service, 1) };
            self.store_slot_data(record, events);
        }
    }

    /// Gives a removed service's data to the services that have been waiting for it.
    pub(super) fn hand_over_data(&mut self, removed: &ServiceSpec, events: &mut Vec<StateEvent>) {
        let has_data = self.slot_records_of(&removed.name).next().is_some();
        let stack = removed.stack().filter(|_| has_data);
        let siblings = stack.into_iter().flat_map(|stack| self.services_of_stack(stack));
        let is_heir = |service: &&Arc<Service>| {
            replica_count(service).is_some()
                && self.predecessors_of(service).contains(&removed.name)
        };
        for heir in Vec::from_iter(siblings.filter(is_heir).cloned()) {
            self.inherit_data(&heir, events);
        }
    }
}
