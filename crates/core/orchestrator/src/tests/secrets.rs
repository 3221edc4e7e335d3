//! Tests for secrets and configs whose content changes.

use std::sync::Arc;

use base::Timestamp;
use state::{Author, Change, ChangeSet, Snapshot, Stamp};
use testkit::{assert_text, fixture, node_id, print_plan, service_id};
use types::{
    DataContent, DataId, DataKind, DataSpec, FileReference, TaskId, TaskState, TaskStatus,
};

use super::plan;

fn apply(view: &mut Snapshot, author: Author, change: Change) {
    let at = Stamp { index: view.index() + 1, time: view.time() };
    let text = format!("{change:?}");
    let done = view.apply(at, &ChangeSet::one(author, change), &mut Vec::new());
    assert!(done.is_ok(), "{text}: {done:?}");
}

fn data(text: &str, label: &str) -> Arc<DataSpec> {
    Arc::new(DataSpec {
        name: "key".into(),
        labels: [("label".to_owned(), label.to_owned())].into(),
        content: DataContent(text.into()),
        template: String::new(),
    })
}

fn change(view: &mut Snapshot, text: &str, label: &str) {
    let expect = view.data(DataId::MAX).unwrap().meta.spec_version;
    let spec = data(text, label);
    apply(view, Author::Api, Change::UpdateData { id: DataId::MAX, expect, spec });
}

/// A running task of a service that has the secret.
fn running(in_place: bool) -> (Snapshot, Timestamp) {
    let fixture = fixture("now 12:00:00\nnode a ready\nservice web replicas=1");
    let mut view = fixture.view;
    let (id, service) = (DataId::MAX, service_id("web"));
    let kind = DataKind::Secret;
    apply(&mut view, Author::Api, Change::CreateData { id, kind, spec: data("old", "a") });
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
    let (expect, spec) = (known.meta.spec_version, Arc::new(spec));
    apply(&mut view, Author::Api, Change::UpdateService { id: service, expect, spec });
    let revision = view.service(service).unwrap().revision;
    let (desired, slots, nodes) = (TaskState::Running, vec![(1, 1)], Vec::new());
    let create = Change::CreateTasks { service, revision, seed: 7, desired, slots, nodes };
    apply(&mut view, Author::Orchestrator, create);
    let task: TaskId = view.tasks().next().unwrap().id;
    apply(&mut view, Author::Allocator, Change::AdmitTasks(vec![task]));
    apply(&mut view, Author::Scheduler, Change::AssignTasks(vec![(task, node_id("a"))]));
    let status = TaskStatus { state: TaskState::Running, at: fixture.now, ..TaskStatus::default() };
    apply(&mut view, Author::Dispatch, Change::ReportTasks(vec![(task, status)]));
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
fn what_changes_in_place_replaces_nothing() {
    let (mut view, now) = running(true);
    change(&mut view, "new", "a");
    assert_text(&decided(&view, now), "");
}
