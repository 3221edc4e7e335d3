//! Decides which secrets, configs and registry credentials to send to a node.
//!
//! A node only receives those that are used by tasks it may still run.

use std::collections::{BTreeMap, BTreeSet};

use state::Snapshot;
use types::{DataId, NodeId, ServiceId, TaskState};

/// The secrets, configs and registry credentials that a session has been sent, each with its
/// version.
#[derive(Debug, Default)]
pub struct SentDataFiles(BTreeMap<DataId, u64>);

/// The secrets, configs and registry credentials that a session must be sent now, and those it must
/// delete.
#[derive(Debug, Default, PartialEq, Eq)]
pub struct DataFileChanges {
    pub given: Vec<DataId>,
    pub removed: Vec<DataId>,
}

impl SentDataFiles {
    /// Computes the difference and counts it as sent.
    pub fn update(&mut self, view: &Snapshot, node: NodeId) -> DataFileChanges {
        let needed = needed(view, node);
        let removed: Vec<DataId> =
            self.0.keys().filter(|id| !needed.contains(id)).copied().collect();
        self.0.retain(|id, _| !removed.contains(id));
        let versions = needed.into_iter().filter_map(|id| Some((id, version(view, id)?)));
        let given = versions.filter(|(id, version)| self.0.insert(*id, *version) != Some(*version));
        DataFileChanges { given: given.map(|(id, _)| id).collect(), removed }
    }
}

/// A service's registry credentials use the service's ID, and change with its spec.
fn version(view: &Snapshot, id: DataId) -> Option<u64> {
    let login = || Some(view.service(ServiceId(id.0))?.meta.spec_version);
    view.data(id).map(|data| data.meta.version).or_else(login)
}

fn needed(view: &Snapshot, node: NodeId) -> BTreeSet<DataId> {
    let may_run = view.tasks_on_node(node).filter(|task| {
        let state = task.status.state;
        state >= TaskState::Assigned && !state.is_terminal() && task.desired <= TaskState::Running
    });
    let revisions: BTreeSet<_> = may_run.map(|task| (task.service, task.revision)).collect();
    let mut needed = BTreeSet::new();
    for (service, number) in revisions {
        let Some(revision) = view.revision(service, number) else { continue };
        needed.extend(revision.spec.container.files().map(|file| file.id));
        let known = view.service(service).map(|known| &known.spec.task.container.registry_auth);
        needed.extend(known.filter(|login| !login.0.is_empty()).map(|_| DataId(service.0)));
    }
    needed
}

#[cfg(test)]
mod tests {
    use std::sync::Arc;

    use state::{Author, Change};
    use testkit::{apply, fixture, node_id, service_id};
    use types::{DataContent, DataKind, DataSpec, FileReference};

    use super::*;

    #[test]
    fn only_nodes_that_run_its_users_are_given_a_secret() {
        let mut view = fixture("node a ready\nnode b ready\nservice web replicas=1").view;
        let id = DataId::MAX;
        let spec = |text: &str| {
            let content = DataContent(text.as_bytes().to_vec());
            Arc::new(DataSpec { name: "key".into(), content, ..DataSpec::default() })
        };
        let create = Change::CreateData { id, kind: DataKind::Secret, spec: spec("one") };
        apply(&mut view, Author::Api, create);
        let service = view.service(service_id("web")).unwrap().clone();
        let mut changed = (*service.spec).clone();
        changed.task.container.secrets = vec![FileReference {
            id,
            name: "key".into(),
            target: "key".into(),
            uid: "0".into(),
            gid: "0".into(),
            mode: 0o400,
            in_place: true,
        }];
        let (service, expect) = (service.id, service.meta.spec_version);
        let change = Change::UpdateService { id: service, expect, spec: changed.into() };
        apply(&mut view, Author::Api, change);
        let revision = view.service(service).unwrap().revision;
        let (mut on_a, mut on_b) = (SentDataFiles::default(), SentDataFiles::default());
        assert_eq!(on_a.update(&view, node_id("a")), DataFileChanges::default());
        let create = Change::CreateTasks {
            service,
            revision,
            seed: 7,
            desired: TaskState::Running,
            slots: vec![(1, 1)],
            nodes: Vec::new(),
        };
        apply(&mut view, Author::Orchestrator, create);
        let task = view.tasks().next().unwrap().id;
        apply(&mut view, Author::Allocator, Change::AdmitTasks(vec![task]));
        apply(&mut view, Author::Scheduler, Change::AssignTasks(vec![(task, node_id("a"))]));
        assert_eq!(on_a.update(&view, node_id("a")).given, [id]);
        assert_eq!(on_a.update(&view, node_id("a")), DataFileChanges::default());
        assert_eq!(on_b.update(&view, node_id("b")), DataFileChanges::default());
        let expect = view.data(id).unwrap().meta.spec_version;
        let update = Change::UpdateData { id, expect, spec: spec("two") };
        apply(&mut view, Author::Api, update);
        assert_eq!(on_a.update(&view, node_id("a")).given, [id], "it has new content");
        let desired = TaskState::Shutdown;
        let stop = Change::DesireTasks { desired, tasks: vec![task] };
        apply(&mut view, Author::Orchestrator, stop);
        assert_eq!(on_a.update(&view, node_id("a")).removed, [id]);
    }
}
