//! Tests which bind sources a stack's service records as the user's.

use std::sync::Arc;

use base::Timestamp;
use state::{Change, ChangeAuthor, ChangeSet, EntryStamp, Snapshot, SnapshotBuilder};
use testkit::fixture;
use types::{BindOptions, Mount, MountKind, Revision, Slot, Task, TaskState, TaskStatus};

/// Three tasks that were created together, and a later one in slot 4.
fn cluster() -> Snapshot {
    let text = "node a ready
         node b ready
         service db replicas=4 label.com.docker.stack.namespace=shop
         task db.1 @a assigned
         task db.2 @a assigned
         task db.3 @b assigned
         task db.4 @b assigned";
    let plain = fixture(text).view;
    let mut builder = SnapshotBuilder::new(plain.index(), plain.time());
    builder.cluster((**plain.cluster().unwrap()).clone());
    plain.nodes().for_each(|node| builder.node((**node).clone()));

    let mut service = (**plain.services().next().unwrap()).clone();
    Arc::make_mut(&mut service.spec).task.container.mounts.push(Mount {
        kind: MountKind::Bind,
        source: "/share/db/".into(),
        target: "/data".into(),
        bind: Some(BindOptions { create_mountpoint: true, ..BindOptions::default() }),
        ..Mount::default()
    });
    builder.revision(Revision::from_service_spec(service.id, service.revision, &service.spec));
    builder.service(service);

    for task in plain.tasks() {
        let mut task = (**task).clone();
        task.meta.created = Timestamp(if task.slot == Slot::Replica(4) { 2 } else { 1 });
        builder.task(task);
    }
    builder.finish().unwrap()
}

fn task(view: &Snapshot, slot: u32) -> &Task {
    view.tasks().find(|task| task.slot == Slot::Replica(slot)).unwrap()
}

/// Each report has a slot, and whether its task has found the source.
fn after(reports: &[(u32, bool)]) -> Snapshot {
    let mut view = cluster();
    let report = |&(slot, is_found): &(u32, bool)| {
        let missing_binds = Some(Arc::new(if is_found { vec![] } else { vec![0] }));
        let state = TaskState::Preparing;
        (task(&view, slot).id, TaskStatus { state, missing_binds, ..TaskStatus::default() })
    };
    let change = Change::ReportTasks(reports.iter().map(report).collect());

    let stamp = EntryStamp { index: view.index() + 1, time: view.time() };
    view.apply(stamp, &ChangeSet::one(ChangeAuthor::Dispatch, change), &mut Vec::new()).unwrap();
    view
}

fn is_required_after(reports: &[(u32, bool)]) -> bool {
    let view = after(reports);
    view.required_binds(task(&view, 4)) == [0]
}

#[test]
fn a_source_that_one_of_the_first_tasks_found_is_required_on_every_node() {
    assert!(is_required_after(&[(1, true)]));
    assert!(is_required_after(&[(1, true), (3, false)]));
    assert!(is_required_after(&[(3, false), (1, true)]));
}

#[test]
fn a_source_that_shoal_created_is_created_again() {
    assert!(!is_required_after(&[(1, false)]));
    assert!(!is_required_after(&[(2, true), (1, false)]));
    assert!(!is_required_after(&[(1, false), (4, true)]));
}

#[test]
fn a_first_task_creates_nothing_until_the_other_nodes_have_looked() {
    let waits = |view: Snapshot| view.awaits_bind_reports(task(&view, 1));
    assert!(waits(cluster()));
    assert!(waits(after(&[(1, false)])));
    assert!(!waits(after(&[(1, false), (3, false)])));
    assert!(!waits(after(&[(1, false), (3, true)])));
}
