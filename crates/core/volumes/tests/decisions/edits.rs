//! What the managers say about an edit, and which data services and jobs get after it.

use types::slot_data::{Binding, Data, SlotData};
use types::{Fault, MountKind, ReplicatedJob, ServiceId, ServiceMode};
use volumes::{ServiceEdit, check_edit};

use super::*;

const DATABASE: &str = "service db image=postgres:17\ntask db.1 @a running ran=60s";

impl Scene {
    fn database(labels: &str) -> Self {
        let mut scene = Self::new(DATABASE, labels);
        scene.facts.reports.values_mut().for_each(|it| it.volumes.free_bytes = u64::MAX);
        scene.settle();
        scene
    }

    /// The spec of the service `db`, with an edit.
    fn edited(&self, change: impl FnOnce(&mut ServiceSpec)) -> ServiceSpec {
        let mut spec = ServiceSpec::clone(&self.view.service_by_name("db").unwrap().spec);
        change(&mut spec);
        spec
    }

    fn renamed(&self, change: impl FnOnce(&mut ServiceSpec)) -> ServiceSpec {
        let mut spec = ServiceSpec { name: "postgres".into(), ..self.edited(|_| {}) };
        change(&mut spec);
        spec
    }

    fn job(&self, change: impl FnOnce(&mut ServiceSpec)) -> ServiceSpec {
        let job = ReplicatedJob { max_concurrent: 1, total_completions: 1 };
        let mode = ServiceMode::ReplicatedJob(job);
        ServiceSpec { name: "dump".into(), mode, ..self.edited(change) }
    }

    /// Applies a file with these services, and returns what the managers said beforehand.
    fn deploy(&mut self, specs: &[ServiceSpec], prunes: bool) -> Result<Vec<String>, Fault> {
        let before = self.view.clone();
        let services = Vec::from_iter(specs.iter().map(|spec| spec.name.clone()));
        let left = || before.services().filter(|it| !services.contains(&it.spec.name));
        for orphan in left().filter(|_| prunes) {
            apply(&mut self.view, ChangeAuthor::Api, Change::RemoveService(orphan.id));
        }

        for spec in specs.iter().cloned().map(Arc::new) {
            let change = match before.service_by_name(&spec.name) {
                Some(old) => {
                    Change::UpdateService { id: old.id, expect: old.meta.spec_version, spec }
                }
                None => Change::CreateService { id: service_id(&spec.name), spec },
            };
            apply(&mut self.view, ChangeAuthor::Api, change);
        }

        let orphans = Vec::from_iter(left().map(|it| it.spec.name.clone()));
        let edit = ServiceEdit { before: &before, services: &services, orphans: &orphans };
        check_edit(self.input(), edit)
    }

    fn followers(&mut self) -> Vec<ServiceId> {
        self.pass(&mut VolumeTimers::default(), 3, &["a", "b", "c"]).services
    }
}

fn mount(spec: &mut ServiceSpec) -> &mut Mount {
    &mut spec.task.container.mounts[0]
}

fn pin_to_b(spec: &mut ServiceSpec) {
    spec.task.placement.constraints = vec!["node.hostname==b".into()];
}

#[track_caller]
fn assert_says(warnings: &[String], expected: Option<&str>) {
    assert_eq!(warnings.len(), usize::from(expected.is_some()), "{warnings:?}");
    assert!(warnings.concat().contains(expected.unwrap_or_default()), "{warnings:?}");
}

type Edit = fn(&mut ServiceSpec);

#[test]
fn a_renamed_service_gets_the_data_of_its_pruned_self() {
    let mut scene = Scene::database("copies=1");
    assert_says(&scene.deploy(&[scene.renamed(|_| {})], true).unwrap(), None);
    assert_eq!(scene.followers(), [service_id("postgres")]);
}

/// Returns the warnings about a deploy that is refused until a label names the volume `data`.
#[track_caller]
fn deploy_leaving_data(make: impl Fn(&Scene) -> ServiceSpec) -> Vec<String> {
    let mut scene = Scene::database("");
    let refusal = scene.deploy(&[make(&scene)], false).unwrap_err();
    assert!(refusal.message.ends_with("at /data, which is in volume data on a"), "{refusal:?}");
    assert!(refusal.hint.contains("shoal.leave-data=data"), "{refusal:?}");

    let mut scene = Scene::database("");
    let mut spec = make(&scene);
    spec.labels.insert(types::labels::LEAVE_DATA.into(), "other, data".into());
    scene.deploy(&[spec], false).unwrap()
}

#[test]
fn a_global_successor_must_run_on_the_node_with_the_data() {
    let global = |scene: &Scene, change: Edit| ServiceSpec {
        mode: ServiceMode::Global,
        ..scene.renamed(change)
    };
    let mut scene = Scene::database("");
    scene.deploy(&[global(&scene, |_| {})], true).unwrap();

    let mut scene = Scene::database("");
    let refusal = scene.deploy(&[global(&scene, pin_to_b)], true).unwrap_err();
    assert!(refusal.hint.contains("let it run on a"), "{refusal:?}");
}

#[test]
fn a_single_replica_gets_no_source_that_changes_with_its_node() {
    for (source, mode, follows, is_refused) in [
        ("d-{{.Node.Hostname}}", ServiceMode::Replicated(1), "on", true),
        ("d-{{ .Service.ID }}-{{.Task.Slot}}", ServiceMode::Replicated(1), "on", true),
        ("d-{{.Node.Hostname}}", ServiceMode::Replicated(1), "off", false),
        ("d-{{.Node.Hostname}}", ServiceMode::Global, "on", false),
        ("d-{{.Node.ID}}-{{.Task.ID}}", ServiceMode::Replicated(1), "on", false),
    ] {
        let mut scene = Scene::database("");
        let other = scene.renamed(|spec| {
            mount(spec).source = source.into();
            spec.mode = mode;
            spec.labels.insert(types::labels::FOLLOW_VOLUME.into(), follows.into());
        });
        let result = scene.deploy(&[scene.edited(|_| {}), other], false);
        assert_eq!(result.is_err(), is_refused, "{source}: {result:?}");
    }
}

#[test]
fn a_global_successor_has_no_slot_to_name_the_data() {
    let mut scene = Scene::database("");
    let per_slot = scene.edited(|spec| {
        mount(spec).source = "d-{{.Task.Slot}}".into();
        spec.labels.insert(types::labels::LEAVE_DATA.into(), "data".into());
    });
    let local = LocalVolume { name: "d-1".into(), ..LocalVolume::default() };
    scene.report("a").volumes.local.push(local);
    scene.deploy(&[per_slot], false).unwrap();
    decide(scene.input(), &mut VolumeTimers::default())
        .iter()
        .flat_map(|set| set.changes.clone())
        .for_each(|change| apply(&mut scene.view, ChangeAuthor::Dispatch, change));
    let global = ServiceSpec { mode: ServiceMode::Global, ..scene.renamed(|_| {}) };
    let refusal = scene.deploy(&[global], true).unwrap_err();
    assert!(refusal.hint.contains("use the replicated mode"), "{refusal:?}");
}

#[test]
fn a_new_service_must_not_miss_the_data_of_one_that_has_left() {
    let mut scene = Scene::database("");
    let reader = scene.renamed(|spec| mount(spec).read_only = true);
    assert_says(&scene.deploy(&[reader], false).unwrap(), None);

    let warnings = deploy_leaving_data(|it| it.renamed(|spec| mount(spec).source = "other".into()));
    assert_says(&warnings, Some("its data stays in volume data on a"));

    for prunes in [false, true] {
        let mut scene = Scene::database("");
        let refusal = scene.deploy(&[scene.renamed(pin_to_b)], prunes).unwrap_err();
        assert!(refusal.message.contains("a has a volume data"), "{refusal:?}");
        // Its present service's constraints may forbid a move.
        assert!(!refusal.hint.contains("volume move"), "{refusal:?}");
    }

    let mut scene = Scene::database("");
    let both = [scene.edited(|_| {}), scene.renamed(|_| {})];
    assert_says(&scene.deploy(&both, false).unwrap(), None);
}

#[test]
fn an_update_that_keeps_the_data_or_opts_out_goes_ahead() {
    let cases: [(Edit, Option<&str>); 5] = [
        (|spec| spec.task.container.image = "postgres:18".into(), None),
        (|spec| mount(spec).target = "/data/".into(), None),
        (pin_to_b, None),
        (|spec| spec.mode = ServiceMode::Replicated(2), Some("until it has one replica again")),
        (|spec| *spec = mounting(spec, "data", "follow-volume=off"), Some("gets an empty one")),
    ];
    for (edit, expected) in cases {
        let mut scene = Scene::database("");
        assert_says(&scene.deploy(&[scene.edited(edit)], false).unwrap(), expected);
    }
}

#[test]
fn an_update_that_parts_a_service_from_its_data_must_name_it() {
    let to_directory: Edit = |spec| {
        let [source, target] = ["/srv/db", "/data"].map(String::from);
        *mount(spec) = Mount { kind: MountKind::Bind, source, target, ..Mount::default() };
    };
    let cases: [(Edit, &str); 5] = [
        (
            |spec| mount(spec).source = "pgdata".into(),
            "gets the new, empty volume pgdata at /data; its data stays in volume data on a",
        ),
        (|spec| spec.task.container.mounts.clear(), "no longer has a volume at /data"),
        (|spec| mount(spec).target = "/var".into(), "no longer finds its data at /data"),
        (|spec| mount(spec).volume.as_mut().unwrap().subpath = "x".into(), "may be empty"),
        (to_directory, "it stays on that node and can't fail over"),
    ];
    for (edit, expected) in cases {
        let warnings = deploy_leaving_data(|scene| scene.edited(edit));
        assert!(warnings.concat().contains(expected), "{warnings:?}");
    }
}

#[test]
fn driver_options_make_it_another_volume_despite_its_name() {
    for (name, kind) in [("local", "ext4"), ("local", "tmpfs"), ("rexray", "")] {
        let mut scene = Scene::database("");
        let spec = scene.edited(|spec| {
            let options = [("type", kind), ("device", "/dev/sdb")].into_iter();
            let options = options.filter(|_| !kind.is_empty()).map(|(k, v)| (k.into(), v.into()));
            let driver = types::VolumeDriver { name: name.into(), options: options.collect() };
            mount(spec).volume.as_mut().unwrap().driver = Some(driver);
        });
        let refusal = scene.deploy(&[spec], false).unwrap_err();
        assert!(refusal.hint.contains("without a driver or its options"), "{refusal:?}");
    }
}

#[test]
fn a_new_mount_must_not_hide_a_part_of_the_data() {
    for (target, read_only, is_refused) in
        [("/data/db", false, true), ("/data/db", true, false), ("/database", false, false)]
    {
        let mut scene = Scene::database("");
        let added = Mount { target: target.into(), read_only, ..Mount::default() };
        let spec = scene.edited(|spec| spec.task.container.mounts.push(added));
        assert_eq!(scene.deploy(&[spec], false).is_err(), is_refused, "{target} {read_only}");
    }
}

#[test]
fn an_update_may_switch_to_a_volume_with_files_but_not_to_an_empty_one() {
    for is_empty in [false, true] {
        let mut scene = Scene::database("");
        let restored = LocalVolume { name: "restored".into(), is_empty, ..LocalVolume::default() };
        scene.report("b").volumes.local.push(restored);
        let switched = scene.edited(|spec| mount(spec).source = "restored".into());
        assert_eq!(scene.deploy(&[switched], false).is_err(), is_empty);
    }
}

#[test]
fn a_deploy_warns_if_a_replicated_service_could_never_fail_over() {
    let cache = || Mount { source: "cache".into(), target: "/cache".into(), ..Mount::default() };
    let mut scene = Scene::database("copies=1");
    let with_cache = scene.edited(|spec| spec.task.container.mounts.push(cache()));
    assert_says(&scene.deploy(&[with_cache], false).unwrap(), Some("also needs volume cache"));

    let mut scene = Scene::database("copies=1");
    let pin =
        |it: &mut ServiceSpec| it.task.placement.constraints = vec!["node.hostname==a".into()];
    assert_says(&scene.deploy(&[scene.edited(pin)], false).unwrap(), Some("only one node"));
}

#[test]
fn a_service_that_is_scaled_back_returns_to_its_data() {
    let mut scene = Scene::new(
        "service db replicas=2\ntask db.1 @b running ran=9s\ntask db.2 @c running ran=9s\n\
         volume data @a",
        "",
    );
    scene.edit(|volume| volume.owners = vec!["db".into()]);
    scene.report("b").volumes.local = scene.report("a").volumes.local.clone();
    assert_eq!(scene.followers(), []);

    let single = scene.edited(|spec| spec.mode = ServiceMode::Replicated(1));
    let warnings = scene.deploy(&[single], false).unwrap();
    assert_says(
        &warnings,
        Some("returns to its data in volume data on a; what it has written on b"),
    );
    assert_eq!(scene.followers(), [service_id("db")]);
    assert_eq!(scene.view.volumes().count(), 1);
}

#[test]
fn a_job_joins_the_record_of_a_service_without_deciding_where_it_goes() {
    let mut scene = Scene::database("copies=1");
    let pin =
        |it: &mut ServiceSpec| it.task.placement.constraints = vec!["node.hostname==a".into()];
    let specs = [scene.edited(|_| {}), scene.job(pin)];
    assert_says(&scene.deploy(&specs, false).unwrap(), None);
    assert_eq!(scene.followers(), [service_id("db"), service_id("dump")]);

    scene.has("a", ReplicaState::Open);
    let volume = scene.settle();
    assert_eq!((volume.standby, volume.owners), (Some(node_id("c")), vec!["db".to_owned()]));
}

#[test]
fn a_job_never_changes_the_labels_or_the_node_of_a_services_volume() {
    let mut scene = Scene::database("");
    scene.edit(|volume| drop(volume.labels.insert("shoal.copies".into(), "1".into())));
    let job = scene.job(|spec| *spec = mounting(spec, "data", "follow-volume=on"));
    scene.deploy(&[scene.edited(|_| {}), job.clone()], false).unwrap();
    assert_eq!(scene.followers().len(), 2);
    assert!(scene.settle().policy().is_replicated);

    scene.deploy(&[job], true).unwrap();
    scene.has("a", ReplicaState::Open);
    scene.drain("a");
    assert_eq!(scene.followers(), [service_id("dump")]);
    assert_eq!(scene.settle().target, None);
}

#[test]
fn a_job_that_cannot_get_the_data_is_named() {
    let mut scene = Scene::database("");
    let specs = [scene.edited(|_| {}), scene.job(pin_to_b)];
    assert_says(&scene.deploy(&specs, false).unwrap(), Some("so it gets another volume"));
    assert_eq!(scene.followers(), [service_id("db")]);

    // In one stack, the name can only mean that service's data.
    let mut scene = Scene::database("");
    let specs = [scene.edited(|_| {}), scene.job(pin_to_b)].map(|mut spec| {
        spec.labels.insert(types::labels::STACK.into(), "shop".into());
        spec
    });
    assert_says(&scene.deploy(&specs, false).unwrap(), Some("so it can't run"));
    assert_eq!(scene.followers().len(), 2);
}

#[test]
fn a_job_or_a_rename_that_may_miss_the_volumes_of_several_replicas_is_named() {
    let spread = || Scene::new("service db replicas=2\ntask db.1 @a running ran=9s", "");
    let mut scene = spread();
    let warnings = scene.deploy(&[scene.edited(|_| {}), scene.job(|_| {})], false).unwrap();
    assert_says(&warnings, Some("job dump may run on a node where the volume is empty"));

    let mut scene = spread();
    let warnings = scene.deploy(&[scene.renamed(|_| {})], true).unwrap();
    assert_says(&warnings, Some("the data stays in volume data on a"));
}

#[test]
fn global_jobs_and_jobs_that_opt_out_follow_nothing() {
    let mut scene = Scene::database("");
    let global =
        ServiceSpec { name: "each".into(), mode: ServiceMode::GlobalJob, ..scene.job(|_| {}) };
    let opted_out = scene.job(|spec| *spec = mounting(spec, "data", "follow-volume=off"));
    assert_says(&scene.deploy(&[scene.edited(|_| {}), global, opted_out], false).unwrap(), None);
    assert_eq!(scene.followers(), [service_id("db")]);
}

#[test]
fn the_successor_of_a_removed_service_must_not_miss_its_data() {
    let new_volume: Edit = |spec| mount(spec).source = "other".into();
    let new_target: Edit = |spec| mount(spec).target = "/var".into();
    let reader: Edit = |spec| (mount(spec).target, mount(spec).read_only) = ("/var".into(), true);
    let scratch: Edit = |spec| {
        *mount(spec) = Mount { kind: MountKind::Tmpfs, target: "/data".into(), ..Mount::default() };
    };
    let cases: [(&str, &str, Edit, bool); 9] = [
        ("shop", "postgres:18", |_| {}, false),
        ("shop", "postgres:18", new_volume, true),
        ("shop", "postgres:17", new_target, true),
        ("shop", "postgres:17", scratch, false),
        ("other", "postgres:17", new_target, true),
        ("other", "postgres:17", new_volume, false),
        ("other", "postgres:17", reader, false),
        ("shop", "redis:8", new_volume, false),
        ("shop", "redis:8", new_target, false),
    ];
    let in_stack = |spec: &mut ServiceSpec, stack: &str| {
        spec.labels.insert(types::labels::STACK.into(), stack.into());
    };
    for (index, (stack, image, edit, is_refused)) in cases.into_iter().enumerate() {
        for leaves in [false, true] {
            let mut scene = Scene::database("");
            scene.deploy(&[scene.edited(|spec| in_stack(spec, "shop"))], false).unwrap();
            scene.has("a", ReplicaState::Open);
            scene.settle();
            let mut spec = scene.renamed(edit);
            in_stack(&mut spec, stack);
            spec.task.container.image = image.into();
            spec.labels.extend(leaves.then(|| (types::labels::LEAVE_DATA.into(), "data".into())));

            scene.deploy(&[], true).unwrap();
            let result = scene.deploy(std::slice::from_ref(&spec), false);
            assert_eq!(result.is_err(), is_refused && !leaves, "case {index}: {result:?}");

            if is_refused && leaves {
                scene.deploy(&[], true).unwrap();
                spec.name = "later".into();
                spec.labels.remove(types::labels::LEAVE_DATA);
                scene.deploy(&[spec], false).unwrap();
            }
        }
    }
}

#[test]
fn a_rename_must_not_move_the_data_to_another_target() {
    let mut scene = Scene::database("");
    let moved = scene.renamed(|spec| mount(spec).target = "/var".into());
    let refusal = scene.deploy(&[moved], true).unwrap_err();
    assert!(refusal.hint.contains("mount data at /data if it replaces db"), "{refusal:?}");
}

#[test]
fn a_service_that_returns_or_is_renamed_must_not_drop_its_mount() {
    for (name, image, is_removed, is_refused) in [
        ("db", "postgres:18", true, true),
        ("db", "redis:8", true, false),
        ("postgres", "postgres:17", false, true),
        ("worker", "postgres:17", true, false),
    ] {
        let mut scene = Scene::database("");
        scene.has("a", ReplicaState::Open);
        scene.settle();
        let mut spec = scene.edited(|spec| spec.task.container.mounts.clear());
        spec.name = name.into();
        spec.task.container.image = image.into();
        if is_removed {
            scene.deploy(&[], true).unwrap();
        }
        assert_eq!(scene.deploy(&[spec], true).is_err(), is_refused, "{name} {image}");
    }
}

#[test]
fn the_first_replica_gets_the_volume_of_a_service_that_is_renamed_and_scaled_up_at_once() {
    let mut scene = Scene::database("");
    scene.has("a", ReplicaState::Open);
    scene.settle();
    scene.deploy(&[scene.renamed(|spec| spec.mode = ServiceMode::Replicated(2))], true).unwrap();

    let service = scene.view.service_by_name("postgres").unwrap();
    assert_eq!(scene.view.first_anchor(service).map(|it| it.node), Some(node_id("a")));
}

#[test]
fn a_renamed_service_must_not_get_another_nodes_volume_with_that_name() {
    for replicas in [1, 2] {
        let mut scene = Scene::database("");
        scene.has("a", ReplicaState::Open);
        scene.settle();
        let leftover = LocalVolume { name: "data".into(), ..LocalVolume::default() };
        scene.report("b").volumes.local.push(leftover);

        let mut spec = scene.renamed(pin_to_b);
        spec.mode = ServiceMode::Replicated(replicas);
        let refusal = scene.deploy(&[spec], true).unwrap_err();
        assert!(refusal.hint.contains("let it run on a;"), "{refusal:?}");
    }
}

/// `db` mounts `/srv/db` at the target, and its slot has the data at `/data`.
fn with_directory(target: &'static str, data: Data) -> Scene {
    let mut scene = Scene::database("");
    let spec = scene.edited(|spec| {
        let [source, target] = ["/srv/db", target].map(String::from);
        *mount(spec) = Mount { kind: MountKind::Bind, source, target, ..Mount::default() };
        spec.labels.insert(types::labels::LEAVE_DATA.into(), "data".into());
    });
    scene.deploy(&[spec], false).unwrap();

    let bindings = vec![Binding { target: "/data".into(), data }];
    let record = SlotData { service: "db".into(), slot: 1, bindings, ..SlotData::default() };
    let bind = Change::SetRecord(Arc::new(types::Record::SlotData(record)));
    apply(&mut scene.view, ChangeAuthor::Api, bind);
    scene
}

#[test]
fn several_replicas_keep_to_the_node_of_a_directory_and_are_warned_that_they_share_it() {
    let data = Data::Directory { node: node_id("a"), path: "/srv/db".into(), identity: None };
    let mut scene = with_directory("/data", data.clone());
    let spec = scene.renamed(|spec| {
        spec.mode = ServiceMode::Replicated(2);
        pin_to_b(spec);
    });
    let refusal = scene.deploy(&[spec], true).unwrap_err();
    assert!(refusal.hint.starts_with("to keep the data, let it run on a;"), "{refusal:?}");

    let mut scene = with_directory("/data", data);
    let spec = scene.edited(|spec| spec.mode = ServiceMode::Replicated(2));
    assert_says(&scene.deploy(&[spec], false).unwrap(), Some("write to the same files"));
}

#[test]
fn a_renamed_service_gets_the_nodes_of_sources_that_are_named_after_node_and_slot() {
    let source = "/srv/{{.Node.Hostname}}-{{.Task.Slot}}";
    let mut scene = Scene::database("");
    let spec = scene.edited(|spec| {
        let [source, target] = [source, "/data"].map(String::from);
        *mount(spec) = Mount { kind: MountKind::Bind, source, target, ..Mount::default() };
        spec.labels.insert(types::labels::LEAVE_DATA.into(), "data".into());
        spec.mode = ServiceMode::Replicated(2);
    });
    scene.deploy(&[spec], false).unwrap();

    for (slot, node) in [(1, "a"), (2, "b")] {
        let data = Data::Template { node: node_id(node), source: source.into() };
        let bindings = vec![Binding { target: "/data".into(), data }];
        let record = SlotData { service: "db".into(), slot, bindings, ..SlotData::default() };
        let bind = Change::SetRecord(Arc::new(types::Record::SlotData(record)));
        apply(&mut scene.view, ChangeAuthor::Api, bind);
    }

    let before = scene.view.clone();
    let global = scene.renamed(|spec| spec.mode = ServiceMode::Global);
    let refusal = scene.deploy(&[global], true).unwrap_err();
    assert!(refusal.hint.contains("use the replicated mode"), "{refusal:?}");

    scene.view = before;
    scene.deploy(&[scene.renamed(|_| {})], true).unwrap();
    let service = scene.view.service_by_name("postgres").unwrap();
    let nodes = Vec::from_iter(scene.view.anchors_of(service).map(|anchor| anchor.node));
    assert_eq!(nodes, ["a", "b"].map(node_id));
}

#[test]
fn a_slot_that_is_scaled_away_keeps_its_data_through_other_edits() {
    let mut scene = Scene::database("");
    let data = Data::Directory { node: node_id("b"), path: "/srv/2".into(), identity: None };
    let bindings = vec![Binding { target: "/data".into(), data }];
    let dormant = SlotData { service: "db".into(), slot: 2, bindings, ..SlotData::default() };
    let bind = Change::SetRecord(Arc::new(types::Record::SlotData(dormant.clone())));
    apply(&mut scene.view, ChangeAuthor::Api, bind);

    let spec = scene.edited(|spec| spec.task.force_update += 1);
    scene.deploy(&[spec], false).unwrap();
    assert_eq!(scene.view.slot_data("db", 2), Some(&dormant));
    let spec = scene.edited(|spec| spec.mode = ServiceMode::Replicated(2));
    let refusal = scene.deploy(&[spec], false).unwrap_err();
    assert!(refusal.hint.contains("shoal.leave-data=/srv/2"), "{refusal:?}");
}

#[test]
fn a_renamed_service_keeps_an_images_volume_or_is_refused() {
    let edits: [(Edit, Option<&str>); 4] = [
        (|_| {}, None),
        (|spec| spec.mode = ServiceMode::Global, Some("use the replicated mode")),
        (|spec| mount(spec).source = "/srv/new".into(), Some("give it the mounts of db")),
        (pin_to_b, Some("allow that node")),
    ];
    for (edit, way) in edits {
        let data = Data::ImageVolume { node: node_id("a"), name: "ab12".into() };
        let mut scene = with_directory("/data/sub", data);
        let hint = scene.deploy(&[scene.renamed(edit)], true).err().map(|fault| fault.hint);
        assert_says(&Vec::from_iter(hint), way);
    }
}
