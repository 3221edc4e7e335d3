//! Services that use one volume name for different data.

use std::collections::BTreeSet;

use types::ServiceId;

use super::*;

const APART: &str = "service x replicas=1 constraint=node.hostname==a\n\
                     service y replicas=1 constraint=node.hostname==b";

impl Scene {
    /// The service x has its data on node a, and y on node b.
    fn with_namesakes(lines: &str, labels: &str) -> Self {
        let mut scene = Self::new(&format!("{APART}\n{lines}"), labels);
        scene.has_directory("b");
        scene.settle_all();
        scene
    }

    fn has_directory(&mut self, node: &str) {
        let local = LocalVolume { name: "data".into(), ..LocalVolume::default() };
        self.report(node).volumes.local = vec![local];
    }

    /// Nodes report that their volumes are open.
    fn settle_all(&mut self) {
        for _ in 0..5 {
            self.pass(&mut VolumeTimers::default(), 1, &[]);
            for volume in self.view.clone().volumes() {
                let Some(report) = volume.primary.and_then(|id| self.facts.reports.get_mut(&id))
                else {
                    continue;
                };
                let open = ReplicaState::Open;
                report.volumes.replicas =
                    vec![ReplicaReport::new(volume.id, "data".into(), volume.generation, open)];
            }
            for node in self.facts.reports.keys() {
                self.facts.last_heard.insert(*node, self.monotonic);
            }
        }
    }

    fn volume_of(&self, service: &str) -> Volume {
        let id = self.view.service_by_name(service).unwrap().id;
        Volume::clone(self.view.followed_volume(id, "data").unwrap())
    }

    fn store(&mut self, volume: Volume) {
        apply(&mut self.view, ChangeAuthor::Api, Change::SetVolume(Box::new(volume)));
    }

    fn constrain(&mut self, service: &str, constraint: Option<&str>) -> ServiceSpec {
        let known = self.view.service_by_name(service).unwrap().clone();
        let mut spec = ServiceSpec::clone(&known.spec);
        spec.task.placement.constraints = Vec::from_iter(constraint.map(str::to_owned));
        let expect = known.meta.spec_version;
        let change = Change::UpdateService { id: known.id, expect, spec: Arc::new(spec.clone()) };
        apply(&mut self.view, ChangeAuthor::Api, change);
        spec
    }

    /// Removes a service, and creates one with this name and constraint in its place.
    fn redeploy(&mut self, service: &str, name: &str, constraint: Option<&str>) {
        let spec = ServiceSpec { name: name.into(), ..self.constrain(service, constraint) };
        apply(&mut self.view, ChangeAuthor::Api, Change::RemoveService(service_id(service)));
        self.settle_all();
        let change = Change::CreateService { id: ServiceId::MAX, spec: Arc::new(spec) };
        apply(&mut self.view, ChangeAuthor::Api, change);
        self.settle_all();
    }

    /// The state that an earlier release has left: one record, with the labels of both services.
    fn from_earlier_release() -> Self {
        let mut scene = Self::new(APART, "backup=/mnt");
        scene.has_directory("b");
        scene.store(Volume {
            primary: Some(node_id("a")),
            services: vec![service_id("x")],
            unrelated_services: vec![service_id("y")],
            backup_done: Some(scene.now),
            ..Volume::new(types::VolumeId::MAX, "data".into(), scene.now)
        });
        scene
    }
}

#[test]
fn each_service_follows_its_own_data_with_or_without_its_constraint() {
    let mut scene = Scene::with_namesakes("", "");
    for service in ["x", "y"] {
        scene.constrain(service, None);
    }
    scene.settle_all();

    let places = ["x", "y"].map(|service| scene.volume_of(service).primary);
    assert_eq!(places, [Some(node_id("a")), Some(node_id("b"))]);
    assert_eq!(scene.view.volume_argument(&scene.volume_of("y")), "data --node b");
}

#[test]
fn a_service_that_is_created_again_finds_its_own_data() {
    for (name, constraint, node) in [
        ("y", None, Some("b")),
        ("y", Some("node.hostname==c"), Some("b")),
        ("y", Some("node.hostname==none"), Some("b")),
        ("y", Some("node.hostname==a"), Some("b")),
        ("new", Some("node.hostname==b"), Some("b")),
        ("new", Some("node.hostname==c"), None),
    ] {
        let mut scene = Scene::with_namesakes("", "");
        scene.redeploy("y", name, constraint);
        assert_eq!(scene.volume_of(name).primary, node.map(node_id), "{name} {constraint:?}");
    }
}

#[test]
fn a_new_service_shares_the_volume_that_is_in_use_and_not_a_leftover() {
    let mut scene = Scene::with_namesakes("", "");
    scene.redeploy("x", "sidecar", None);
    assert_eq!(scene.volume_of("sidecar"), scene.volume_of("y"));
}

#[test]
fn a_new_service_shares_the_volume_on_the_node_of_its_other_volume() {
    let mut scene = Scene::with_namesakes("", "");
    let logs = Volume::new(types::VolumeId::MAX, "logs".into(), scene.now);
    scene.store(Volume { primary: Some(node_id("b")), ..logs });
    let mut spec = ServiceSpec { name: "both".into(), ..scene.constrain("x", None) };
    let mounts = &mut spec.task.container.mounts;
    mounts.push(Mount { source: "logs".into(), target: "/logs".into(), ..Mount::default() });
    let change = Change::CreateService { id: ServiceId::MAX, spec: Arc::new(spec) };
    apply(&mut scene.view, ChangeAuthor::Api, change);

    scene.pass(&mut VolumeTimers::default(), 1, &[]);
    assert_eq!(scene.volume_of("both").primary, Some(node_id("b")));
}

#[test]
fn a_service_without_data_shares_the_volume_of_the_only_node_that_it_may_use() {
    let mut scene = Scene::new(APART, "");
    scene.settle_all();
    assert_eq!(scene.volume_of("y").primary, None);

    scene.constrain("y", Some("node.hostname==a"));
    scene.settle_all();
    assert_eq!((scene.volume_of("y"), scene.view.volumes().count()), (scene.volume_of("x"), 1));
}

#[test]
fn an_upgrade_gives_the_second_service_a_record_and_leaves_the_backups_with_the_first() {
    let mut scene = Scene::from_earlier_release();
    scene.constrain("y", None);
    scene.settle_all();

    let [x, y] = ["x", "y"].map(|service| scene.volume_of(service));
    assert_eq!((x.id, x.generation, x.key()), (types::VolumeId::MAX, 1, "data".into()));
    assert!(x.backup_done.is_some() && x.unrelated_services.is_empty());
    assert_eq!((y.primary, y.key(), y.backup_done), (Some(node_id("b")), "data+y".into(), None));
    assert_eq!([x, y].map(|volume| volume.unprotected_until.is_some()), [false, true]);
}

#[test]
fn a_volume_neither_moves_nor_is_copied_to_the_node_of_a_namesake() {
    let mut scene = Scene::with_namesakes("", "copies=1");
    for service in ["x", "y"] {
        scene.constrain(service, None);
    }
    scene.settle_all();
    assert_eq!(["x", "y"].map(|it| scene.volume_of(it).standby), [Some(node_id("c")); 2]);

    let taken = scene.view.node(node_id("b")).unwrap();
    assert!(volumes::check_target(scene.input(), &scene.volume_of("x"), taken).is_err());
    scene.store(Volume { target: Some(node_id("b")), ..scene.volume_of("x") });
    scene.pass(&mut VolumeTimers::default(), 1, &[]);
    let lines = status(scene.input(), &scene.volume_of("x"));
    assert!(lines.concat().contains("b has another volume named data"), "{lines:?}");
}

#[test]
fn a_failover_takes_the_node_of_a_namesake_only_if_no_service_owns_that() {
    for is_used in [true, false] {
        let mut scene = Scene::stranded(16_000, 20_000);
        scene.has_directory("c");
        scene.store(Volume {
            qualifier: "other".into(),
            primary: Some(node_id("c")),
            owners: Vec::from_iter(is_used.then(|| "removed".to_owned())),
            ..Volume::new(types::VolumeId::MAX, "data".into(), scene.now)
        });

        let volume = scene.settle();
        let expected = if is_used { ("a", 2) } else { ("c", 1) };
        assert_eq!(volume.primary, Some(node_id(expected.0)));
        assert_eq!(scene.view.volumes().count(), expected.1);
        if is_used {
            assert!(volumes::check_start(scene.input(), &volume).is_err());
        }
    }
}

#[test]
fn the_state_rejects_two_volumes_with_one_name_on_a_node() {
    let mut scene = Scene::with_namesakes("", "");
    let moved = Volume { primary: Some(node_id("a")), ..scene.volume_of("y") };
    let atom = ChangeSet::one(ChangeAuthor::Api, Change::SetVolume(Box::new(moved)));
    let stamp = EntryStamp { index: scene.view.index() + 1, time: scene.now };
    assert!(scene.view.apply(stamp, &atom, &mut Vec::new()).is_err());
}

#[test]
fn further_replicas_stay_off_the_nodes_of_other_services_data() {
    let mut scene = Scene::with_namesakes("", "");
    let spec =
        ServiceSpec { mode: types::ServiceMode::Replicated(3), ..scene.constrain("y", None) };
    let id = service_id("y");
    let expect = scene.view.service(id).unwrap().meta.spec_version;
    let change = Change::UpdateService { id, expect, spec: Arc::new(spec) };
    apply(&mut scene.view, ChangeAuthor::Api, change);
    scene.settle_all();

    let change = Change::CreateTasks {
        service: id,
        revision: scene.view.service(id).unwrap().revision,
        seed: 1,
        desired: types::TaskState::Running,
        slots: vec![(1, 3)],
        nodes: Vec::new(),
    };
    apply(&mut scene.view, ChangeAuthor::Orchestrator, change);
    let change = Change::AdmitTasks(scene.view.new_tasks(id).collect());
    apply(&mut scene.view, ChangeAuthor::Allocator, change);

    let mut ids = base::IdGenerator::new(1);
    let silent = Default::default();
    let mut context = state::DecisionContext {
        view: &scene.view,
        now: scene.now,
        silent: &silent,
        unheard: &Default::default(),
        disconnected: &Default::default(),
        ids: &mut ids,
    };
    for set in scheduler::decide_queue(&mut context, 10).change_sets {
        set.changes.into_iter().for_each(|change| apply(&mut scene.view, set.author, change));
    }

    let nodes = scene.view.tasks_of_service(id).map(|task| task.node.unwrap());
    assert_eq!(BTreeSet::from_iter(nodes), [node_id("b"), node_id("c")].into());
}

#[test]
fn a_backup_is_restored_elsewhere_if_a_namesake_has_the_node_with_the_copy() {
    let mut scene = Scene::stranded(16_000, 20_000);
    scene.has_directory("c");
    scene.report("b").volumes.runs_group_jobs = true;
    let mut description = Box::new(scene.view.node(node_id("b")).unwrap().description.clone());
    description.format_level = types::limits::FORMAT_LEVEL;
    let change = Change::DescribeNode { id: node_id("b"), description };
    apply(&mut scene.view, ChangeAuthor::Dispatch, change);
    scene.store(Volume {
        qualifier: "other".into(),
        primary: Some(node_id("c")),
        owners: vec!["other".into()],
        ..Volume::new(types::VolumeId::MAX, "data".into(), scene.now)
    });
    let mut volume = scene.settle();
    volume.labels.insert("shoal.backup".into(), "/mnt".into());
    volume.backup_done = Some(scene.now);

    let line = status(scene.input(), &volume).concat();
    assert!(line.ends_with("or run `shoal volume restore data --node a`"), "{line}");
    let restore = volumes::JobRequest::new(VolumeAction::Restore { at: None, name: None });
    let records = volumes::request_job(scene.input(), &volume, &restore).unwrap();
    assert_eq!(records[0].job.as_ref().unwrap().node, node_id("b"));
}
