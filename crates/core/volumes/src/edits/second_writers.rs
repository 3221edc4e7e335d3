//! Refuses an edit that gives a service data that another one still writes to, unless the user has
//! declared that the two share it.
//!
//! The node would keep the new task waiting anyway. This says so before anything has changed.

use std::collections::{BTreeMap, BTreeSet};

use state::Snapshot;
use types::labels::SHARED_DATA;
use types::writable_data::{
    Audience, DataName, SharingOrigin, UnknownWriter, WritableData, Writer,
};
use types::{ErrorCode, Fault, Mount, Service, ServiceMode, Volume};

use super::ServiceEdit;
use crate::VolumeInput;
use crate::records::{allowed_nodes, allows};

/// The services outside an edit that write to any of its data.
pub(super) struct OtherWriters<'a> {
    by_data: BTreeMap<DataName, Vec<DataUse<'a>>>,
}

/// One service's use of some data.
struct DataUse<'a> {
    service: &'a Service,
    data: WritableData,
}

/// What stands between a new writer and one that has the data.
enum Verdict {
    Declared,
    /// A command shares the data just by naming it, which may be a mistake.
    NamedByCommand,
    Undeclared,
    /// Naming a replicated or backed-up volume isn't enough.
    Protected,
}

impl<'a> OtherWriters<'a> {
    /// `view` has the edit.
    pub(super) fn find(view: &'a Snapshot, edit: ServiceEdit<'_>) -> Self {
        let edited = BTreeSet::from_iter(edit.services);
        let uses = edited.iter().filter_map(|name| view.service_by_name(name));
        let names = uses.flat_map(|service| service.spec.all_writable_data());
        let mut by_data = BTreeMap::from_iter(names.map(|data| (data.name, Vec::new())));

        let all = BTreeSet::from_iter(by_data.keys().flat_map(|it| view.services_mounting(it)));
        let all = all.into_iter().filter_map(|id| view.service(id));
        // A job holds its data only during a run.
        let lasting = all.filter(|it| !it.spec.mode.is_job() && has_tasks(it));
        for service in lasting.filter(|it| !edited.contains(&it.spec.name)) {
            for data in service.spec.all_writable_data() {
                if let Some(uses) = by_data.get_mut(&data.name) {
                    uses.push(DataUse { service, data });
                }
            }
        }
        Self { by_data }
    }

    /// Checks the data that the service didn't write to before, and returns warnings.
    pub(super) fn check(
        &self,
        input: VolumeInput<'_>,
        old: Option<&Service>,
        service: &Service,
    ) -> Result<Vec<String>, Fault> {
        let view = input.view;
        let had = old.filter(|old| has_tasks(old)).map(|old| old.spec.all_writable_data());
        let had = BTreeSet::from_iter(had.into_iter().flatten().map(|data| data.name));
        let all = service.spec.all_writable_data().into_iter().filter(|_| has_tasks(service));

        let mut warnings = Vec::new();
        for data in all.filter(|data| !had.contains(&data.name)) {
            let own = DataUse { service, data };
            own.check_projects(view)?;
            let others = self.by_data.get(&own.data.name).into_iter().flatten();
            let mut named = None;
            for other in others.filter(|other| own.may_meet(view, other)) {
                match own.judge(view, old, other) {
                    Verdict::Declared => {}
                    Verdict::NamedByCommand => named = named.or(Some(other)),
                    Verdict::Undeclared => return Err(undeclared(&own, old, other)),
                    Verdict::Protected => return Err(protected(&own, other)),
                }
            }
            warnings.extend(named.map(|other| warning(&own, other)));
        }
        Ok(warnings)
    }
}

impl DataUse<'_> {
    fn mount(&self) -> &Mount {
        &self.service.spec.task.container.mounts[self.data.mount as usize]
    }

    /// The record of the volume, if the service follows it.
    fn record<'v>(&self, view: &'v Snapshot) -> Option<&'v Volume> {
        let name = self.service.spec.volume_name(self.mount(), 1)?;
        view.followed_volume(self.service.id, &name).map(|record| &**record)
    }

    /// `true` if tasks of the two services can get the same directory.
    fn may_meet(&self, view: &Snapshot, other: &Self) -> bool {
        if let Some((own, theirs)) = self.record(view).zip(other.record(view)) {
            return own.id == theirs.id;
        }
        let mut nodes = allowed_nodes(view, self.service);
        let is_shared_storage = self.data.may_span_nodes && other.data.may_span_nodes;
        !other.is_file(view)
            && (is_shared_storage || nodes.any(|node| allows(view, other.service, node)))
    }

    /// Fails if a Compose project has the data to itself where this service may get it too.
    fn check_projects(&self, view: &Snapshot) -> Result<(), Fault> {
        let spec = &self.service.spec;
        if spec.sharing_of(self.mount()).audience == Audience::Outsiders
            || Writer::has_label(&spec.labels)
        {
            return Ok(());
        }

        for (node, held) in view.live_unknown_writers() {
            if let Some(project) = held.project()
                && held.data == self.data.name
                && !held.is_leaving
                && (self.data.may_span_nodes || allows(view, self.service, node))
            {
                return Err(of_project(&spec.name, project, held, &view.node_name(node)));
            }
        }
        Ok(())
    }

    fn is_file(&self, view: &Snapshot) -> bool {
        let tasks = view.tasks_of_service(self.service.id);
        let mut current = tasks.filter(|task| task.revision == self.service.revision);
        current.any(|task| task.status.file_binds.iter().any(|it| it.contains(&self.data.mount)))
    }

    fn is_protected(&self, view: &Snapshot) -> bool {
        view.is_protected_mount(&self.service.spec, self.mount(), 1)
    }

    /// `old` is this service before the edit, and `other` has the data now.
    fn judge(&self, view: &Snapshot, old: Option<&Service>, other: &Self) -> Verdict {
        let [(writer, own), (holder, mut theirs)] = [self, other].map(|it| {
            (Writer::of_service(&it.service.spec), it.service.spec.sharing_of(it.mount()))
        });
        if old.is_none() && writer.is_in_group_of(&holder) {
            // It means an earlier service of this name.
            theirs.peers.clear();
        }
        let is_in_files = [(&own, &holder), (&theirs, &writer)]
            .iter()
            .any(|(it, peer)| it.origin == SharingOrigin::Files && it.peers.contains(&peer.name));
        let had_mount = old.is_some_and(|it| it.spec.mount_writing_to(&self.data.name).is_some());

        if writer.shares_all || holder.shares_all || is_in_files {
            Verdict::Declared
        } else if !writer.may_share(&own, &holder, &theirs) {
            Verdict::Undeclared
        } else if had_mount {
            Verdict::Declared
        } else if self.is_protected(view) || other.is_protected(view) {
            Verdict::Protected
        } else if own.origin == SharingOrigin::Command {
            Verdict::NamedByCommand
        } else {
            Verdict::Declared
        }
    }
}

fn warning(own: &DataUse<'_>, other: &DataUse<'_>) -> String {
    let [name, other] = [own, other].map(|it| &it.service.spec.name);
    format!(
        "services {name} and {other} can write to {} at the same time: if {name} replaces {other}, \
         remove that first",
        own.data.name
    )
}

fn undeclared(own: &DataUse<'_>, old: Option<&Service>, other: &DataUse<'_>) -> Fault {
    let [name, holder] = [own, other].map(|it| &it.service.spec.name);
    let data = &own.data.name;
    let (whose, way_out) = match other.service.spec.stack() {
        // Either of the two may be the one that has left the files.
        stack if stack == own.service.spec.stack() && old.is_some() => (
            "is not in the same version of the stack".to_owned(),
            format!("if {name} replaces {holder}, run `shoal service rm {holder}` first"),
        ),
        stack if stack == own.service.spec.stack() => (
            "is not in this version of the stack".to_owned(),
            format!(
                "run `shoal service rm {holder}`, or deploy with --prune if it has left the files"
            ),
        ),
        stack => (
            format!("belongs to the stack {}", stack.unwrap_or_default()),
            format!("give {name} data of its own, or run `shoal service rm {holder}` first"),
        ),
    };
    let message = format!("service {name} would write to {data} beside {holder}, which {whose}");
    let hint = format!("{way_out}; to run both, add {SHARED_DATA}=true to its deploy.labels");
    Fault::new(ErrorCode::Conflict, message).hint(hint)
}

fn of_project(name: &str, project: &str, held: &UnknownWriter, node: &str) -> Fault {
    let UnknownWriter { data, container, .. } = held;
    let message = format!(
        "service {name} would write to {data} beside container {container} of the Compose project \
         {project} on {node}"
    );
    let hint = format!(
        "run `shoal compose -p {project} down` there first; to run both, add {SHARED_DATA}=true to \
         the service's deploy.labels"
    );
    Fault::new(ErrorCode::Conflict, message).hint(hint)
}

fn protected(own: &DataUse<'_>, other: &DataUse<'_>) -> Fault {
    let [name, holder] = [own, other].map(|it| &it.service.spec.name);
    let message = format!(
        "service {name} would write to {} beside {holder}, but it is replicated or backed up",
        own.data.name
    );
    let hint = format!(
        "mount it read-only, or run `shoal service rm {holder}` first; to run both, give {name} \
         the label {SHARED_DATA}=true"
    );
    Fault::new(ErrorCode::Conflict, message).hint(hint)
}

/// A service that sleeps counts too, since any request wakes it.
fn has_tasks(service: &Service) -> bool {
    !service.spec.is_stopped() && service.spec.mode != ServiceMode::Replicated(0)
}
