//! Holds back a stack's new service that would start without the data of the one it may replace.
//!
//! Docker's CLI sends services one by one, so no check sees that `db` has left the files when `pg`
//! arrives with the same volume. If `pg` has two replicas, it gets no task until `db` is removed
//! and its first slot has the volume, or until the deploy sends `db` too, which shares it.

use types::labels::{LEAVE_DATA, SHARED_DATA};
use types::slot_data::{Data, SlotData};
use types::{Mount, NodeId, Service, ServiceMode};

use crate::Snapshot;
use crate::slot_data::replica_count;

/// A predecessor's data, which a new service would miss if it started now.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct AwaitedData<'a> {
    owner: &'a str,
    data: &'a Data,
    node: NodeId,
    obstacle: Obstacle,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum Obstacle {
    OwnerExists,
    NodeExcluded,
    NoSlotNumbers,
}

impl AwaitedData<'_> {
    /// Says where the data is, and how to end the wait.
    #[must_use]
    pub fn describe(&self, view: &Snapshot) -> String {
        format!("{}: {}", self.cause(view), self.way_forward(view))
    }

    #[must_use]
    pub fn cause(&self, view: &Snapshot) -> String {
        let Self { owner, data, .. } = *self;
        let node = view.node_name(self.node);
        match self.obstacle {
            Obstacle::OwnerExists => format!("{data} on node {node} is held by service {owner}"),
            _ => format!("it would start without the data of {owner} in {data} on node {node}"),
        }
    }

    #[must_use]
    pub fn way_forward(&self, view: &Snapshot) -> String {
        let leave = format!("add the label {LEAVE_DATA}={}", self.data.name());
        match self.obstacle {
            Obstacle::OwnerExists => {
                format!("remove that service, or share the data with the label {SHARED_DATA}=true")
            }
            Obstacle::NodeExcluded => {
                format!("let it run on {}, or {leave}", view.node_name(self.node))
            }
            Obstacle::NoSlotNumbers => {
                format!("remove it and deploy it in the replicated mode, or {leave}")
            }
        }
    }
}

impl Snapshot {
    /// While this is `Some`, the service gets no task and follows no volume.
    #[must_use]
    pub fn awaited_data(&self, service: &Service) -> Option<AwaitedData<'_>> {
        let predecessors = self.predecessors_of(service);
        if predecessors.is_empty() || self.tasks_of_service(service.id).next().is_some() {
            return None;
        }

        let mut records = predecessors.iter().flat_map(|name| self.slot_records_of(name));
        records.find_map(|record| {
            self.unshared_data(service, record).find_map(|data| {
                let node = self.node_with(data)?;
                let obstacle = self.obstacle(service, record, data, node)?;
                Some(AwaitedData { owner: &record.service, data, node, obstacle })
            })
        })
    }

    pub(crate) fn predecessors_of(&self, service: &Service) -> &[String] {
        let has_mounts = !service.spec.task.container.mounts.is_empty();
        let record = has_mounts.then(|| self.slot_data(&service.spec.name, 1)).flatten();
        record.map_or(&[], |record| &record.predecessors)
    }

    /// The data in another service's record that this service writes to, and neither shares nor
    /// may leave.
    pub(crate) fn unshared_data<'a>(
        &self,
        service: &Service,
        record: &'a SlotData,
    ) -> impl Iterator<Item = &'a Data> {
        let spec = &service.spec;
        let owner = self.service_by_name(&record.service);
        let is_shared = move |mount: &Mount| {
            owner.is_some_and(|owner| {
                let mut names = spec.data_names(mount).into_iter();
                names.any(|name| self.is_sharing_declared(service.id, owner.id, &name))
            })
        };

        // Data that the owner has left is still there, unless it has other data with that name.
        let is_current = |name: &str| record.bindings.iter().any(|it| it.data.name() == name);
        let former = record.former.iter().filter(move |it| !is_current(it.data.name()));
        let wanted = record.bindings.iter().chain(former).filter(move |binding| {
            let is_image_volume = self.takes_image_volume(spec, record, binding);
            let is_wanted = |mount: &Mount| {
                let leads_there = match is_image_volume {
                    true => binding.is_nested_with(mount),
                    false => binding.data.is_source_of(mount, &spec.name, record.slot),
                };
                leads_there
                    && mount.may_be_writable_data()
                    && spec.follows(mount)
                    && !is_shared(mount)
            };
            !spec.may_leave(binding.data.name()) && spec.task.container.mounts.iter().any(is_wanted)
        });
        wanted.map(|binding| &binding.data)
    }

    /// `None` if a task of the service goes to the data, where it waits for any other writer.
    fn obstacle(
        &self,
        service: &Service,
        record: &SlotData,
        data: &Data,
        node: NodeId,
    ) -> Option<Obstacle> {
        let spec = &service.spec;
        let is_global = spec.mode == ServiceMode::Global;
        let replicas = replica_count(service).unwrap_or_default().max(1);
        let is_excluded = self.excludes(service, node);
        let own = self.slot_data(&spec.name, record.slot).filter(|_| !is_global);
        let has_data = own.is_some_and(|own| own.bindings.iter().any(|it| it.data == *data));
        // A volume moves to a node that the service may use.
        let can_reach = !is_excluded || data.fixed_node().is_none();
        if u64::from(record.slot) > replicas || has_data && can_reach {
            return None;
        }

        let is_image_volume = matches!(data, Data::ImageVolume { .. });
        let is_for_a_slot = data.is_for_a_slot_of(spec);
        let is_bound = record.bindings.iter().any(|binding| binding.data == *data);
        if is_bound && self.service_by_name(&record.service).is_some() {
            let may_run_anywhere = is_global || is_image_volume || replicas > 1 && !is_for_a_slot;
            (is_excluded || may_run_anywhere).then_some(Obstacle::OwnerExists)
        } else if is_global && data.needs_slot_numbers(spec) {
            Some(Obstacle::NoSlotNumbers)
        } else {
            is_excluded.then_some(Obstacle::NodeExcluded)
        }
    }
}
