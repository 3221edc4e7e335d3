//! Tests for secrets and configs whose content changes.

use std::sync::Arc;

use base::Timestamp;
use state::{Change, ChangeAuthor, ChangeSet, EntryStamp, Snapshot};
use testkit::{assert_text, fixture, node_id, print_plan, service_id};
use types::{
    FileReference, SecretOrConfigId, SecretOrConfigKind, SecretOrConfigSpec, SensitiveBytes,
    TaskId, TaskState, TaskStatus,
};

use super::plan;

fn apply(view: &mut Snapshot, author: ChangeAuthor, change: Change) {
    let at = EntryStamp { index: view.index() + 1, time: view.time() };
    let text = format!("{change:?}");
    let done = view.apply(at, &ChangeSet::one(author, change), &mut Vec::new());
    assert!(done.is_ok(), "{text}: {done:?}");
}

fn data(text: &str, label: &str) -> Arc<SecretOrConfigSpec> {
    Arc::new(SecretOrConfigSpec {
        name: "key".into(),
        labels: [("label".to_owned(), label.to_owned())].into(),
        content: SensitiveBytes(text.into()),
        template: String::new(),
        driver: None,
    })
}

fn change(view: &mut Snapshot, text: &str, label: &str) {
    let expect = view.data(SecretOrConfigId::MAX).unwrap().meta.spec_version;
    let spec = data(text, label);
    apply(
        view,
        ChangeAuthor::Api,
        Change::UpdateSecretOrConfig { id: SecretOrConfigId::MAX, expect, spec },
    );
}

/// A running task of a service that has the secret.
fn running(in_place: bool) -> (Snapshot, Timestamp) {
    let fixture = fixture("now 12:00:00\nnode a ready\nservice web replicas=1");
    let mut view = fixture.view;
    let id = SecretOrConfigId::MAX;
    let service = service_id("web");
    let kind = SecretOrConfigKind::Secret;
    apply(
        &mut view,
        ChangeAuthor::Api,
        Change::CreateSecretOrConfig { id, kind, spec: data("old", "a") },
    );
    let known = Arc::clone(view.service(service).unwrap());
    let mut spec = (*known.spec).clone();
    spec.task.container.secrets = vec![FileReference {
        id,
        name: "key".into(),
        target: "key".into(),
        uid: "0".into(),
        gid: "0".into(),
        mode: 0o444,
        in_place,
    }];
    let expect = known.meta.spec_version;
    let spec = Arc::new(spec);
    apply(&mut view, ChangeAuthor::Api, Change::UpdateService { id: service, expect, spec });
    let revision = view.service(service).unwrap().revision;
    let desired = TaskState::Running;
    let slots = vec![(1, 1)];
    let nodes = Vec::new();
    let create = Change::CreateTasks { service, revision, seed: 7, desired, slots, nodes };
    apply(&mut view, ChangeAuthor::Orchestrator, create);
    let task: TaskId = view.tasks().next().unwrap().id;
    apply(&mut view, ChangeAuthor::Allocator, Change::AdmitTasks(vec![task]));
    apply(&mut view, ChangeAuthor::Scheduler, Change::AssignTasks(vec![(task, node_id("a"))]));
    let status = TaskStatus {
        state: TaskState::Running,
        at: fixture.now,
        ran_since: fixture.now,
        ..TaskStatus::default()
    };
    apply(&mut view, ChangeAuthor::Dispatch, Change::ReportTasks(vec![(task, status)]));
    (view, fixture.now)
}

fn decided(view: &Snapshot, now: Timestamp) -> String {
    print_plan(view, &plan(view, now))
}

#[test]
fn new_content_replaces_the_tasks_that_have_the_old() {
    let (mut view, now) = running(false);
    change(&mut view, "old", "b");
    assert_text(&decided(&view, now), "");
    change(&mut view, "new", "b");
    assert!(decided(&view, now).contains("create web.1 ready"), "{}", decided(&view, now));
    // Other labels later do not hide it.
    change(&mut view, "new", "c");
    assert!(decided(&view, now).contains("create web.1 ready"), "{}", decided(&view, now));
}

#[test]
fn in_place_updates_replace_no_tasks() {
    let (mut view, now) = running(true);
    change(&mut view, "new", "a");
    assert_text(&decided(&view, now), "");
}

#[test]
fn a_rollback_keeps_the_tasks_that_still_have_the_old_content() {
    let (mut view, now) = running(false);
    change(&mut view, "new", "a");
    let id = service_id("web");
    let expect = view.service(id).unwrap().meta.spec_version;
    let status = types::UpdateStatus {
        state: types::UpdateState::RollbackStarted,
        started: now,
        completed: Timestamp::ZERO,
        message: String::new(),
        stated_detail: None,
    };
    apply(&mut view, ChangeAuthor::Api, Change::RollBack { id, expect, status, forget: false });
    assert!(!decided(&view, now).contains("create"), "{}", decided(&view, now));
    change(&mut view, "new", "a");
    assert!(decided(&view, now).contains("create web.1 ready"), "{}", decided(&view, now));
}
