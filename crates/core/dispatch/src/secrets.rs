//! Decides which secrets, configs and registry credentials to send to a node.
//!
//! A node only receives those that are used by tasks it may still run. A secret with a driver
//! is never sent under its own ID, where a node would take it for an empty file.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;

use state::Snapshot;
use types::{NodeId, SecretOrConfigId, ServiceId, Task, TaskCause, TaskId, TaskState};

/// The secrets, configs and registry credentials that a session has been sent, each with its
/// version.
#[derive(Debug, Default)]
pub struct SentSecrets {
    versions: BTreeMap<SecretOrConfigId, u64>,
    /// What the node's tasks use, including any that don't exist.
    needed: BTreeSet<SecretOrConfigId>,
}

/// The secrets, configs and registry credentials that a session must be sent now, and those it must
/// delete.
#[derive(Debug, Default, PartialEq, Eq)]
pub struct SecretChanges {
    pub added: Vec<SecretOrConfigId>,
    pub removed: Vec<SecretOrConfigId>,
}

impl SentSecrets {
    /// Computes the difference and counts it as sent.
    pub fn update(&mut self, view: &Snapshot, node: NodeId) -> SecretChanges {
        self.needed = needed(view, view.tasks_on_node(node));
        self.take_changes(view)
    }

    /// Like [`Self::update`], if only these tasks have changed since the last update.
    pub fn update_tasks(
        &mut self,
        view: &Snapshot,
        node: NodeId,
        changed: &BTreeSet<TaskId>,
    ) -> SecretChanges {
        let tasks = changed.iter().filter_map(|id| view.task(*id));
        let wanted: Vec<_> =
            tasks.filter(|task| task.node == Some(node) && may_run(task)).collect();
        let has_stopped = wanted.len() < changed.len();
        self.needed.extend(needed(view, wanted.into_iter()));

        // Which credentials a task needs can change without the task.
        let has_credentials = || self.needed.iter().any(|id| view.content(*id).is_none());
        match !self.needed.is_empty() && (has_stopped || has_credentials()) {
            true => self.update(view, node),
            false => self.take_changes(view),
        }
    }

    fn take_changes(&mut self, view: &Snapshot) -> SecretChanges {
        let unused = self.versions.extract_if(.., |id, _| !self.needed.contains(id));
        let removed = unused.map(|(id, _)| id).collect();
        let versions = self.needed.iter().filter_map(|id| Some((*id, version(view, *id)?)));
        let given =
            versions.filter(|(id, version)| self.versions.insert(*id, *version) != Some(*version));
        SecretChanges { added: given.map(|(id, _)| id).collect(), removed }
    }
}

/// Returns the secrets that must be fetched from drivers for a task that `node` is waiting to
/// start. There are none if the task is another node's, has run, or is no longer wanted.
#[must_use]
pub fn secrets_to_fetch(view: &Snapshot, node: NodeId, task: TaskId) -> BTreeSet<SecretOrConfigId> {
    let may_start = |task: &&Arc<Task>| {
        task.node == Some(node)
            && task.is_active()
            && (TaskState::Assigned..TaskState::Running).contains(&task.status.state)
    };

    let task = view.task(task).filter(may_start);
    let revision = task.and_then(|task| view.revision(task.service, task.revision));
    revision.iter().flat_map(|it| view.driver_secrets(&it.spec)).map(|(file, _)| file.id).collect()
}

/// If this task has no node, and an update keeps its predecessor running until its secrets have
/// been fetched, returns the predecessor's node and the secrets to try.
#[must_use]
pub fn secrets_to_try(
    view: &Snapshot,
    task: &Task,
) -> Option<(NodeId, BTreeSet<SecretOrConfigId>)> {
    let is_unplaced = task.desired == TaskState::Ready && task.status.state < TaskState::Assigned;
    if !is_unplaced || task.status.cause() == TaskCause::SecretsAvailable {
        return None;
    }
    let spec = &view.revision(task.service, task.revision)?.spec;
    let secrets: BTreeSet<_> = view.driver_secrets(spec).map(|(file, _)| file.id).collect();
    if secrets.is_empty() {
        return None;
    }

    let old = view.tasks_of_service(task.service).find(|old| {
        old.slot_key() == task.slot_key()
            && old.is_active()
            && old.status.state == TaskState::Running
            && old.revision != task.revision
            && view.node_of(old).is_some_and(|node| !node.is_lost())
    })?;
    Some((old.node?, secrets))
}

/// A service's registry credentials use the service's ID, and change with its spec. A stable task
/// that needs other credentials has them under its own ID.
fn version(view: &Snapshot, id: SecretOrConfigId) -> Option<u64> {
    let login = || {
        let service = view.task(TaskId(id.0)).map_or(ServiceId(id.0), |task| task.service);
        Some(view.service(service)?.meta.spec_version)
    };
    view.content(id).map(|data| data.meta.version).or_else(login)
}

fn may_run(task: &Task) -> bool {
    let state = task.status.state;
    state >= TaskState::Assigned && !state.is_terminal() && task.desired <= TaskState::Running
}

fn needed<'a>(
    view: &Snapshot,
    tasks: impl Iterator<Item = &'a Arc<Task>>,
) -> BTreeSet<SecretOrConfigId> {
    let mut revisions = BTreeSet::new();
    let mut needed = BTreeSet::new();
    for task in tasks.filter(|task| may_run(task)) {
        revisions.insert((task.service, task.revision));
        needed.extend(view.stable_login(task).map(|_| SecretOrConfigId(task.id.0)));
    }

    for (service, number) in revisions {
        let Some(revision) = view.revision(service, number) else { continue };
        let is_stored = |id: &_| view.content(*id).is_none_or(|it| it.spec.driver.is_none());
        needed.extend(revision.spec.container.files().map(|file| file.id).filter(is_stored));
        let known = view.service(service).map(|known| &known.spec.task.container.registry_auth);
        needed
            .extend(known.filter(|login| !login.0.is_empty()).map(|_| SecretOrConfigId(service.0)));
    }
    needed
}

#[cfg(test)]
mod tests {
    use std::sync::Arc;

    use state::{Change, ChangeAuthor};
    use testkit::{apply, fixture, node_id, service_id};
    use types::{FileReference, SecretOrConfigKind, SecretOrConfigSpec, SensitiveBytes};

    use super::*;

    #[test]
    fn a_stable_task_does_not_pull_with_the_login_for_another_registry() {
        let mut view = fixture("node a ready\nservice web replicas=1\ntask web.1 @a assigned").view;
        let web = Arc::clone(view.service(service_id("web")).unwrap());
        let mut spec = (*web.spec).clone();
        spec.labels.insert(types::delivery::CANARY.into(), "1 manual".into());
        spec.task.container.image = "other.example/web".into();
        spec.task.container.registry_auth.0 = "held".into();
        let expect = web.meta.spec_version;
        let change = Change::UpdateService { id: web.id, expect, spec: spec.into() };
        testkit::apply_decided(&mut view, ChangeAuthor::Api, change);

        let task = view.tasks().next().unwrap();
        let sent = SentSecrets::default().update(&view, node_id("a")).added;
        assert!(sent.contains(&SecretOrConfigId(task.id.0)));
        assert_eq!(view.stable_login(task).unwrap().0, "");
    }

    #[test]
    fn a_driver_is_only_asked_for_a_nodes_own_task_before_it_runs() {
        let mut view = fixture("node a ready\nnode b ready\nservice web replicas=1").view;
        let secret = testkit::add_driver_secret(&mut view, "web");
        let service = service_id("web");
        let create = Change::CreateTasks {
            service,
            revision: view.service(service).unwrap().revision,
            seed: 7,
            desired: TaskState::Running,
            slots: vec![(1, 1)],
            nodes: Vec::new(),
        };
        apply(&mut view, ChangeAuthor::Orchestrator, create);
        let task = view.tasks().next().unwrap().id;
        apply(&mut view, ChangeAuthor::Allocator, Change::AdmitTasks(vec![task]));
        apply(&mut view, ChangeAuthor::Scheduler, Change::AssignTasks(vec![(task, node_id("a"))]));

        assert_eq!(SentSecrets::default().update(&view, node_id("a")), SecretChanges::default());
        assert_eq!(secrets_to_fetch(&view, node_id("a"), task), [secret].into());
        assert!(secrets_to_fetch(&view, node_id("b"), task).is_empty());

        let status = types::TaskStatus { state: TaskState::Running, ..Default::default() };
        apply(&mut view, ChangeAuthor::Dispatch, Change::ReportTasks(vec![(task, status)]));
        assert!(secrets_to_fetch(&view, node_id("a"), task).is_empty());
    }

    #[test]
    fn a_secret_is_sent_only_to_nodes_that_use_it() {
        let mut view = fixture("node a ready\nnode b ready\nservice web replicas=1").view;
        let id = SecretOrConfigId::MAX;
        let spec = |text: &str| {
            let content = SensitiveBytes(text.as_bytes().to_vec());
            Arc::new(SecretOrConfigSpec {
                name: "key".into(),
                content,
                ..SecretOrConfigSpec::default()
            })
        };
        let create = Change::CreateSecretOrConfig {
            id,
            kind: SecretOrConfigKind::Secret,
            spec: spec("one"),
        };
        apply(&mut view, ChangeAuthor::Api, create);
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
        let expect = service.meta.spec_version;
        let service = service.id;
        let change = Change::UpdateService { id: service, expect, spec: changed.into() };
        apply(&mut view, ChangeAuthor::Api, change);
        let revision = view.service(service).unwrap().revision;
        let mut on_a = SentSecrets::default();
        let mut on_b = SentSecrets::default();
        assert_eq!(on_a.update(&view, node_id("a")), SecretChanges::default());
        let create = Change::CreateTasks {
            service,
            revision,
            seed: 7,
            desired: TaskState::Running,
            slots: vec![(1, 1)],
            nodes: Vec::new(),
        };
        apply(&mut view, ChangeAuthor::Orchestrator, create);
        let task = view.tasks().next().unwrap().id;
        apply(&mut view, ChangeAuthor::Allocator, Change::AdmitTasks(vec![task]));
        apply(&mut view, ChangeAuthor::Scheduler, Change::AssignTasks(vec![(task, node_id("a"))]));
        assert_eq!(on_b.update_tasks(&view, node_id("b"), &[task].into()).added, []);
        assert_eq!(on_a.update_tasks(&view, node_id("a"), &[task].into()).added, [id]);
        assert_eq!(on_a.update(&view, node_id("a")), SecretChanges::default());
        assert_eq!(on_b.update(&view, node_id("b")), SecretChanges::default());
        let expect = view.data(id).unwrap().meta.spec_version;
        let update = Change::UpdateSecretOrConfig { id, expect, spec: spec("two") };
        apply(&mut view, ChangeAuthor::Api, update);
        let added = on_a.update_tasks(&view, node_id("a"), &BTreeSet::new()).added;
        assert_eq!(added, [id], "it has new content");
        let desired = TaskState::Shutdown;
        let stop = Change::SetDesiredState { desired, tasks: vec![task] };
        apply(&mut view, ChangeAuthor::Orchestrator, stop);
        assert_eq!(on_a.update_tasks(&view, node_id("a"), &[task].into()).removed, [id]);
    }
}
