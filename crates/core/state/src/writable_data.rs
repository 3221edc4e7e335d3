//! Answers which data a task writes to, and whom its service may share that data with.

use types::writable_data::{
    Claim, DataName, OwnTasks, Sharing, UnknownWriter, WritableData, Writer,
};
use types::{Mount, NodeId, Service, ServiceId, ServiceSpec, Task, TaskState};

use crate::Snapshot;

impl Snapshot {
    /// The task's writable data, without the bind mounts that its node has found to be files.
    #[must_use]
    pub fn writable_data(&self, task: &Task) -> Vec<WritableData> {
        let Some(revision) = self.revision(task.service, task.revision) else { return Vec::new() };
        let service = self.service(task.service).map_or("", |it| it.spec.name.as_str());
        let files = task.status.file_binds.as_deref().map_or(&[][..], Vec::as_slice);
        let all = revision.spec.container.writable_data(service, task.slot.number());
        all.filter(|data| !files.contains(&data.mount)).collect()
    }

    /// `true` if tasks of the two services may write to the data at the same time.
    #[must_use]
    pub fn is_sharing_declared(&self, a: ServiceId, b: ServiceId, name: &DataName) -> bool {
        let side = |id| {
            let service = self.service(id)?;
            let found = declared(service, |spec| spec.mount_writing_to(name));
            Some((self.owner_of(service), Writer::of_service(&service.spec), found))
        };
        let (Some((a, one, own)), Some((b, other, theirs))) = (side(a), side(b)) else {
            return false;
        };
        a == b || one.may_share(&own.unwrap_or_default(), &other, &theirs.unwrap_or_default())
    }

    /// `true` for a volume that is replicated or backed up. The labels may be the volume's own, or
    /// so new that its record doesn't have them yet.
    #[must_use]
    pub fn is_protected_mount(&self, spec: &ServiceSpec, mount: &Mount, slot: u32) -> bool {
        let record = || self.volume_for(spec, &spec.volume_name(mount, slot)?);
        mount.is_named_volume()
            && (mount.asks_for_protection()
                || record().is_some_and(|record| record.policy().protection().is_some()))
    }

    /// The claim that the task's node enforces. `None` if the task has no writable data.
    #[must_use]
    pub fn claim_of(&self, task: &Task) -> Option<Claim> {
        let template = &self.revision(task.service, task.revision)?.spec;
        let mounts = template.container.mounts.iter().filter(|it| it.may_be_writable_data());
        mounts.clone().next()?;

        let Some(service) = self.service(task.service) else { return Some(Claim::abandoned()) };
        let own_tasks = match template.is_pre_deploy() {
            true => OwnTasks::Overlapping,
            false => OwnTasks::of_service(&service.spec),
        };
        Some(Claim {
            owner: self.owner_of(service).to_string(),
            writer: Writer::of_service(&service.spec),
            slot: task.slot.number(),
            own_tasks,
            sharing: mounts.map(|it| (it.source.clone(), sharing_of(service, it))).collect(),
            is_leaving: task.desired > TaskState::Running,
        })
    }

    /// The data that the node's unknown tasks and Compose projects write to.
    #[must_use]
    pub fn unknown_writers(&self, node: NodeId) -> &[UnknownWriter] {
        self.cluster().and_then(|it| it.unknown_writers.get(&node)).map_or(&[], Vec::as_slice)
    }

    /// The unknown writers on all nodes that aren't down, without the tasks adopted since.
    pub fn live_unknown_writers(&self) -> impl Iterator<Item = (NodeId, &UnknownWriter)> {
        let all = self.cluster().into_iter().flat_map(|cluster| &cluster.unknown_writers);
        all.filter(|(id, _)| self.node(**id).is_some_and(|node| !node.is_lost()))
            .flat_map(|(id, writers)| writers.iter().map(|writer| (*id, writer)))
            .filter(|(_, writer)| writer.task.is_none_or(|id| self.task(id).is_none()))
    }

    /// A one-off command counts as a task of its service.
    fn owner_of(&self, service: &Service) -> ServiceId {
        let writer = Writer::of_service(&service.spec);
        let parent = self.service_by_name(&writer.name);
        parent.filter(|it| it.spec.stack() == service.spec.stack()).map_or(service.id, |it| it.id)
    }
}

/// A task that an update hasn't replaced yet may have a mount that only the previous spec declares.
fn declared(service: &Service, find: impl Fn(&ServiceSpec) -> Option<&Mount>) -> Option<Sharing> {
    let mut specs = [&service.spec].into_iter().chain(&service.previous);
    specs.find_map(|spec| Some(spec.sharing_of(find(spec)?)))
}

fn sharing_of(service: &Service, mount: &Mount) -> Sharing {
    declared(service, |spec| spec.task.container.mounts.iter().find(|it| it.source == mount.source))
        .unwrap_or_else(|| service.spec.sharing_of(mount))
}
