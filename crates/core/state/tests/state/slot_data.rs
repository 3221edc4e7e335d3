//! When a slot is bound to a host directory, and what later specs do to that record.

use std::sync::Arc;

use state::{Change, ChangeAuthor, Snapshot};
use testkit::{apply, fixture, node_id, service_id};
use types::slot_data::{Binding, Data, DirectoryId, SlotData};
use types::{
    Mount, MountKind, Record, ServiceMode, ServiceSpec, Slot, TaskState, TaskStatus, Volume,
    VolumeId,
};

fn edit(view: &mut Snapshot, change: impl FnOnce(&mut ServiceSpec)) {
    let old = view.service_by_name("db").unwrap().clone();
    let mut spec = ServiceSpec::clone(&old.spec);
    change(&mut spec);
    let update =
        Change::UpdateService { id: old.id, expect: old.meta.spec_version, spec: spec.into() };
    apply(view, ChangeAuthor::Api, update);
}

/// The service `db` mounts `/srv/db`, and has one task on each of these nodes.
fn cluster(nodes: &[&str]) -> Snapshot {
    cluster_with("/srv/db/", nodes)
}

fn cluster_with(source: &str, nodes: &[&str]) -> Snapshot {
    let mut view = fixture("node a ready\nnode b ready\nservice db").view;
    edit(&mut view, |spec| {
        let [source, target] = [source, "/data"].map(String::from);
        let mount = Mount { kind: MountKind::Bind, source, target, ..Mount::default() };
        spec.task.container.mounts.push(mount);
        spec.mode = ServiceMode::Replicated(nodes.len() as u64);
    });

    let service = view.service_by_name("db").unwrap().clone();
    let create = Change::CreateTasks {
        service: service.id,
        revision: service.revision,
        seed: 1,
        desired: TaskState::Running,
        slots: vec![(1, nodes.len() as u32)],
        nodes: Vec::new(),
    };
    apply(&mut view, ChangeAuthor::Orchestrator, create);
    let ids = Vec::from_iter(view.tasks_of_service(service.id).map(|task| task.id));
    apply(&mut view, ChangeAuthor::Allocator, Change::AdmitTasks(ids.clone()));
    let pairs = ids.into_iter().zip(nodes.iter().map(|name| node_id(name))).collect();
    apply(&mut view, ChangeAuthor::Scheduler, Change::AssignTasks(pairs));
    view
}

fn directory(node: &str) -> Data {
    let identity = Some(DirectoryId { inode: 7, ..DirectoryId::default() });
    Data::Directory { node: node_id(node), path: "/srv/db".into(), identity }
}

fn report(view: &mut Snapshot, slot: u32, state: TaskState, data: Data) {
    let id = view.tasks().find(|task| task.slot == Slot::Replica(slot)).unwrap().id;
    let written = Some(Arc::new(vec![Binding { target: "/data".into(), data }]));
    let status = TaskStatus { state, written, ..TaskStatus::default() };
    apply(view, ChangeAuthor::Dispatch, Change::ReportTasks(vec![(id, status)]));
}

fn anchor(view: &Snapshot, service: &str) -> Option<Data> {
    view.first_anchor(view.service_by_name(service).unwrap()).map(|anchor| anchor.data)
}

#[test]
fn the_last_report_of_a_task_binds_its_slot_but_only_to_its_own_node() {
    for (node, expected) in [("a", Some(directory("a"))), ("b", None)] {
        let mut view = cluster(&["a"]);
        report(&mut view, 1, TaskState::Failed, directory(node));
        assert_eq!(anchor(&view, "db"), expected);
    }
}

#[test]
fn a_source_that_is_named_after_its_node_keeps_a_single_replica_there() {
    for (source, nodes, is_bound) in [
        ("/srv/{{.Node.Hostname}}", &["a"][..], true),
        ("/srv/{{.Node.Hostname}}", &["a", "b"], false),
        ("/srv/{{.Node.Hostname}}-{{.Task.Slot}}", &["a", "b"], true),
    ] {
        let mut view = cluster_with(source, nodes);
        let status = TaskStatus { state: TaskState::Running, ..TaskStatus::default() };
        let reports = view.tasks().map(|task| (task.id, status.clone())).collect();
        apply(&mut view, ChangeAuthor::Dispatch, Change::ReportTasks(reports));
        let data = Data::Template { node: node_id("a"), source: source.into() };
        assert_eq!(anchor(&view, "db"), is_bound.then_some(data));
        let anchored = view.tasks().filter(|task| view.is_anchored(task)).count();
        assert_eq!(anchored, if is_bound { nodes.len() } else { 0 });

        edit(&mut view, |spec| {
            spec.labels.insert("shoal.follow-volume./data".into(), "off".into());
        });
        assert_eq!(anchor(&view, "db"), None);
    }
}

#[test]
fn after_scaling_down_only_the_replica_that_stays_binds() {
    let mut view = cluster(&["a", "b"]);
    edit(&mut view, |spec| spec.mode = ServiceMode::Replicated(1));
    report(&mut view, 1, TaskState::Running, directory("a"));
    report(&mut view, 2, TaskState::Running, directory("b"));
    assert_eq!(anchor(&view, "db"), None);

    let tasks = vec![view.tasks().find(|task| task.slot == Slot::Replica(1)).unwrap().id];
    let remove = Change::SetDesiredState { desired: TaskState::Remove, tasks };
    apply(&mut view, ChangeAuthor::Orchestrator, remove);
    report(&mut view, 1, TaskState::Shutdown, directory("a"));
    assert_eq!(anchor(&view, "db"), Some(directory("b")));
    assert!(view.tasks().filter(|task| task.is_active()).all(|task| view.is_anchored(task)));
}

#[test]
fn a_binding_outlives_scaling_and_other_mounts_but_not_an_opt_out() {
    let mut view = cluster(&["a"]);
    report(&mut view, 1, TaskState::Complete, directory("a"));
    edit(&mut view, |spec| spec.mode = ServiceMode::Replicated(3));
    assert_eq!(anchor(&view, "db"), Some(directory("a")));

    edit(&mut view, |spec| spec.task.container.mounts[0].source = "/mnt/db".into());
    let moved = Data::Directory { node: node_id("a"), path: "/mnt/db".into(), identity: None };
    assert_eq!(anchor(&view, "db"), Some(moved));
    edit(&mut view, |spec| spec.task.container.mounts[0].source = "/srv/db".into());
    assert_eq!(anchor(&view, "db"), Some(directory("a")));

    edit(&mut view, |spec| {
        spec.labels.insert("shoal.follow-volume./data/".into(), "off".into());
    });
    assert_eq!(anchor(&view, "db"), None);
}

#[test]
fn a_new_service_gets_the_directory_that_a_removed_one_has_left() {
    for (name, constraint, is_bound) in [("db", "b", true), ("pg", "a", true), ("pg", "b", false)] {
        let mut view = cluster(&["a"]);
        report(&mut view, 1, TaskState::Complete, directory("a"));
        let mut spec = ServiceSpec::clone(&view.service_by_name("db").unwrap().spec);
        apply(&mut view, ChangeAuthor::Api, Change::RemoveService(service_id("db")));

        spec.name = name.into();
        spec.task.placement.constraints = vec![format!("node.hostname=={constraint}")];
        let create = Change::CreateService { id: service_id("new"), spec: spec.into() };
        apply(&mut view, ChangeAuthor::Api, create);
        assert_eq!(anchor(&view, name), is_bound.then(|| directory("a")), "{name} {constraint}");
    }
}

#[test]
fn the_first_of_several_replicas_gets_a_directory_only_if_its_service_is_gone() {
    for is_removed in [false, true] {
        let mut view = cluster(&["a"]);
        edit(&mut view, |spec| drop(spec.labels.insert(types::labels::STACK.into(), "s".into())));
        report(&mut view, 1, TaskState::Complete, directory("a"));
        let mut spec = ServiceSpec::clone(&view.service_by_name("db").unwrap().spec);
        if is_removed {
            apply(&mut view, ChangeAuthor::Api, Change::RemoveService(service_id("db")));
        }

        spec.name = "pg".into();
        spec.mode = ServiceMode::Replicated(2);
        let create = Change::CreateService { id: service_id("new"), spec: spec.into() };
        apply(&mut view, ChangeAuthor::Api, create);
        assert_eq!(anchor(&view, "pg"), is_removed.then(|| directory("a")));
    }
}

fn create_like(view: &mut Snapshot, like: &ServiceSpec, name: &str, change: fn(&mut ServiceSpec)) {
    let mut spec = ServiceSpec { name: name.into(), ..like.clone() };
    change(&mut spec);
    let id = service_id(&format!("{name} at {}", view.index()));
    apply(view, ChangeAuthor::Api, Change::CreateService { id, spec: spec.into() });
}

fn rename(view: &mut Snapshot, from: &str, to: &str, change: fn(&mut ServiceSpec)) {
    let old = view.service_by_name(from).unwrap().clone();
    apply(view, ChangeAuthor::Api, Change::RemoveService(old.id));
    create_like(view, &old.spec, to, change);
}

fn bind(view: &mut Snapshot, service: &str, slot: u32, data: Data) {
    let bindings = vec![Binding { target: "/data".into(), data }];
    let record = SlotData { service: service.into(), slot, bindings, ..SlotData::default() };
    apply(view, ChangeAuthor::Api, Change::SetRecord(Arc::new(Record::SlotData(record))));
}

fn bound(view: &Snapshot, service: &str, slot: u32) -> Option<Data> {
    Some(view.slot_data(service, slot)?.bindings.first()?.data.clone())
}

fn pin_to_b(spec: &mut ServiceSpec) {
    spec.task.placement.constraints = vec!["node.hostname==b".into()];
}

fn volume_on(view: &mut Snapshot, name: &str, node: &str) -> Data {
    let mut volume = Volume::new(VolumeId(node_id(node).0), name.into(), view.time());
    volume.primary = Some(node_id(node));
    volume.qualifier = if view.volume(name).is_some() { node.into() } else { String::new() };
    let mount = Mount { target: "/data".into(), ..Mount::default() };
    let data = Binding::of_volume(&mount, volume.id, name.into()).data;
    apply(view, ChangeAuthor::Dispatch, Change::SetVolume(Box::new(volume)));
    data
}

fn mount_source(view: &mut Snapshot, kind: MountKind, source: &str) {
    edit(view, |spec| {
        spec.task.container.mounts[0].kind = kind;
        spec.task.container.mounts[0].source = source.into();
    });
}

#[test]
fn a_rename_with_fewer_replicas_keeps_the_data_of_the_others() {
    for kind in [MountKind::Bind, MountKind::Volume] {
        let mut view = cluster(&["b", "a"]);
        let prefix = if kind == MountKind::Bind { "/srv/db" } else { "db" };
        mount_source(&mut view, kind, &format!("{prefix}{{{{.Task.Slot}}}}"));
        let data = match kind {
            MountKind::Bind => {
                Data::Directory { node: node_id("a"), path: "/srv/db2".into(), identity: None }
            }
            _ => volume_on(&mut view, "db2", "a"),
        };
        bind(&mut view, "db", 2, data.clone());

        rename(&mut view, "db", "pg", |spec| {
            pin_to_b(spec);
            spec.mode = ServiceMode::Replicated(1);
        });
        assert_eq!(bound(&view, "pg", 2), Some(data));
    }
}

#[test]
fn a_rename_never_returns_to_data_that_was_left() {
    for (kind, name) in
        [MountKind::Bind, MountKind::Volume].into_iter().flat_map(|it| [(it, "pg2"), (it, "db")])
    {
        let mut view = cluster(&["a"]);
        let [left, own] = ["a", "b"].map(|node| match kind {
            MountKind::Bind => directory(node),
            _ => volume_on(&mut view, "data", node),
        });
        mount_source(&mut view, kind, left.name());
        bind(&mut view, "db", 1, left);

        rename(&mut view, "db", "pg", |spec| {
            pin_to_b(spec);
            spec.labels.insert(types::labels::LEAVE_DATA.into(), "/srv/db,data".into());
        });
        bind(&mut view, "pg", 1, own.clone());
        rename(&mut view, "pg", name, |spec| {
            spec.task.placement.constraints.clear();
            spec.labels.clear();
        });
        assert_eq!(bound(&view, name, 1), Some(own), "{kind:?} of {name}");
    }
}

/// `db` has its data on `a`, and a deploy that never sends it creates `pg`.
fn renamed_without_pruning(kind: MountKind, change: fn(&mut ServiceSpec)) -> (Snapshot, Data) {
    let mut view = cluster(&["a"]);
    let data = match kind {
        MountKind::Bind => directory("a"),
        _ => volume_on(&mut view, "data", "a"),
    };
    mount_source(&mut view, kind, data.name());
    edit(&mut view, |spec| _ = spec.labels.insert(types::labels::STACK.into(), "shop".into()));
    bind(&mut view, "db", 1, data.clone());
    if let Some(volume) = view.volume("data") {
        let followed = Volume { services: vec![service_id("db")], ..Volume::clone(volume) };
        apply(&mut view, ChangeAuthor::Dispatch, Change::SetVolume(Box::new(followed)));
    }

    let mut spec = ServiceSpec::clone(&view.service_by_name("db").unwrap().spec);
    spec.name = "pg".into();
    change(&mut spec);
    view.declare_sharing_in_deploy(&mut spec, view.index());
    let create = Change::CreateService { id: service_id("pg"), spec: spec.into() };
    apply(&mut view, ChangeAuthor::Api, create);
    (view, data)
}

fn wait(view: &Snapshot) -> String {
    let awaited = view.awaited_data(view.service_by_name("pg").unwrap());
    awaited.map(|it| it.describe(view)).unwrap_or_default()
}

#[test]
fn a_successor_that_could_miss_the_data_waits_and_gets_it_when_its_owner_is_pruned() {
    for kind in [MountKind::Bind, MountKind::Volume] {
        for change in [pin_to_b, |spec: &mut ServiceSpec| spec.mode = ServiceMode::Replicated(2)] {
            let (mut view, data) = renamed_without_pruning(kind, change);
            assert!(wait(&view).contains("on node a is held by service db"), "{}", wait(&view));

            apply(&mut view, ChangeAuthor::Api, Change::RemoveService(service_id("db")));
            // Unlike a volume, a directory can't move to the node that the constraint allows.
            let pg = view.service_by_name("pg").unwrap();
            let is_out_of_reach = kind == MountKind::Bind && view.excludes(pg, node_id("a"));
            assert_eq!(bound(&view, "pg", 1), Some(data));
            assert_eq!(!wait(&view).is_empty(), is_out_of_reach, "{}", wait(&view));
        }
    }
}

#[test]
fn a_global_successor_keeps_waiting_if_it_may_not_run_next_to_the_data() {
    let (mut view, _) = renamed_without_pruning(MountKind::Volume, |spec| {
        spec.mode = ServiceMode::Global;
        pin_to_b(spec);
    });
    apply(&mut view, ChangeAuthor::Api, Change::RemoveService(service_id("db")));
    assert!(wait(&view).ends_with("let it run on a, or add the label shoal.leave-data=data"));
}

#[test]
fn a_successor_that_shares_or_leaves_the_data_waits_for_nothing() {
    let changes: [fn(&mut ServiceSpec); 2] = [
        |spec| spec.labels.extend([(types::labels::SHARED_DATA.into(), "true".into())]),
        |spec| spec.labels.extend([(types::labels::LEAVE_DATA.into(), "data".into())]),
    ];
    for change in changes {
        let (mut view, _) = renamed_without_pruning(MountKind::Volume, pin_to_b);
        let old = view.service_by_name("pg").unwrap().clone();
        let mut spec = ServiceSpec::clone(&old.spec);
        change(&mut spec);
        let update =
            Change::UpdateService { id: old.id, expect: old.meta.spec_version, spec: spec.into() };
        apply(&mut view, ChangeAuthor::Api, update);
        assert_eq!(wait(&view), "");
    }
}

#[test]
fn a_successor_with_the_same_mount_gets_the_anonymous_volume_around_it() {
    let data = Data::ImageVolume { node: node_id("a"), name: "ab12".into() };
    let mut view = cluster(&["a"]);
    edit(&mut view, |spec| {
        spec.labels.insert(types::labels::STACK.into(), "shop".into());
        spec.task.container.mounts[0].target = "/data/sub".into();
    });
    bind(&mut view, "db", 1, data.clone());
    let db = view.service_by_name("db").unwrap().clone();

    create_like(&mut view, &db.spec, "pg", |spec| {
        spec.data_sharing.insert(
            "/srv/db/".into(),
            types::writable_data::Sharing {
                origin: types::writable_data::SharingOrigin::Command,
                ..Default::default()
            },
        );
    });
    assert!(wait(&view).starts_with("anonymous volume ab12 on node a is held by service db"));
    apply(&mut view, ChangeAuthor::Api, Change::RemoveService(db.id));
    assert_eq!((anchor(&view, "pg"), wait(&view)), (Some(data), String::new()));

    create_like(&mut view, &db.spec, "other", |spec| {
        spec.task.container.mounts[0].source = "/srv/other".into();
    });
    assert_eq!(anchor(&view, "other"), None);
}

#[test]
fn the_replica_that_survived_a_scale_down_keeps_its_data_when_the_service_grows() {
    let mut view = cluster(&["b", "a"]);
    let task = |view: &Snapshot, slot| {
        Arc::clone(view.tasks().find(|task| task.slot == Slot::Replica(slot)).unwrap())
    };
    edit(&mut view, |spec| spec.mode = ServiceMode::Replicated(1));
    let first = task(&view, 1);
    let removal = Change::SetDesiredState { desired: TaskState::Remove, tasks: vec![first.id] };
    apply(&mut view, ChangeAuthor::Orchestrator, removal);
    report(&mut view, 2, TaskState::Running, directory("a"));

    edit(&mut view, |spec| spec.mode = ServiceMode::Replicated(2));
    let anchors = [1, 2].map(|slot| view.anchor_of(&task(&view, slot)).map(|it| it.data));
    assert_eq!(anchors, [None, Some(directory("a"))]);
}
