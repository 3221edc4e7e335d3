//! Commands for volumes on any node: records on demand, removals, and moves that wait for an image.

use types::VolumeId;
use types::retained::RetainReason;
use volumes::{
    JobRefusal, JobRequest, check_removal, check_target, listed, new_record, request_job,
};

use super::*;

const RETAINED: &str = "data.kept-20261224-120312";

impl Scene {
    fn of(text: &str) -> Self {
        let created = fixture(text);
        let facts = VolumeReports::default();
        let mut scene =
            Self { view: created.view, facts, now: created.now, monotonic: Millis(100_000) };
        for node in ["a", "b"] {
            scene.report(node).volumes.runs_group_jobs = true;
        }
        scene.add_local("a", "data");
        scene
    }

    fn add_local(&mut self, node: &str, name: &str) -> &mut LocalVolume {
        let all = &mut self.report(node).volumes.local;
        all.push(LocalVolume { name: name.into(), ..LocalVolume::default() });
        all.last_mut().unwrap()
    }

    fn record_for(&self, name: &str, node: &str) -> Result<Volume, String> {
        new_record(self.input(), name, node_id(node), VolumeId::MAX)
    }

    /// The task runs on a, and the volume has caught up with b, which is still fetching the image.
    fn moving_without_image() -> Self {
        let mut scene = Self::of(
            "node a ready\nnode b ready\nservice db mount=data\ntask db.1 @a running
             volume data @a for=db to=b",
        );
        scene.has("a", ReplicaState::CaughtUp { holder: node_id("b") });
        let copy = scene.has("b", ReplicaState::Complete);
        copy.missing_image = Some("db: it is being fetched".into());
        copy.is_fetching_image = true;
        scene
    }
}

#[test]
fn a_volume_gets_a_record_beside_its_namesake() {
    let mut scene = Scene::of("node a ready\nnode b ready\nvolume data @a");
    scene.add_local("b", "data");
    let nodes = Vec::from_iter(listed(scene.input(), "data").iter().map(|it| it.node().unwrap()));
    assert_eq!(nodes, ["a", "b"].map(node_id));

    let record = scene.record_for("data", "b").unwrap();
    apply(&mut scene.view, ChangeAuthor::Api, Change::SetVolume(Box::new(record)));
    scene.settle();
    assert!(listed(scene.input(), "data").iter().all(|it| it.record().is_some()));
}

#[test]
fn a_directory_that_a_move_has_left_is_no_volume_of_its_own() {
    let mut scene = Scene::of("node a ready\nnode b ready\nvolume data @b");
    scene.has("a", ReplicaState::Open).generation = 0;
    assert_eq!(listed(scene.input(), "data").len(), 1);
    assert!(check_removal(scene.input(), "data", node_id("a")).is_err());
}

#[test]
fn data_in_use_is_neither_removed_nor_taken_from_its_task() {
    let nodes = "node a ready\nnode b ready";
    let global =
        Scene::of(&format!("{nodes}\nservice db replicas=2 mount=data\ntask db.2 @a assigned"));
    assert!(global.record_for("data", "a").unwrap_err().contains("service db uses it"));
    assert!(check_removal(global.input(), "data", node_id("a")).is_err());
    assert_eq!(check_removal(global.input(), "data", node_id("b")), Ok(()));

    let stopped =
        Scene::of(&format!("{nodes}\nservice db replicas=0 mount=data\nvolume data @a for=db"));
    let refusal = check_removal(stopped.input(), "data", node_id("a"));
    assert_eq!(refusal.unwrap_err(), "service db mounts it");
}

#[test]
fn a_node_of_an_older_release_gets_no_work_that_it_would_misread() {
    let mut scene = Scene::of("node a ready\nnode b ready too-old");
    for node in ["a", "b"] {
        scene.add_local(node, RETAINED).retained_reason = Some(RetainReason::from("was replaced"));
    }
    assert!(scene.record_for(RETAINED, "b").unwrap_err().contains("b runs an older release"));
    let retained = scene.record_for(RETAINED, "a").unwrap();
    let old = scene.view.node(node_id("b")).unwrap();
    assert!(check_target(scene.input(), &retained, old).unwrap_err().contains("older release"));

    scene.add_local("b", "data");
    let restore = JobRequest::new(VolumeAction::Restore { at: None, name: None });
    let request = JobRequest { source: Some("prod".into()), ..restore };
    let refusal = request_job(scene.input(), &scene.record_for("data", "b").unwrap(), &request);
    assert!(matches!(refusal, Err(JobRefusal::Impossible(it)) if it.contains("older release")));
}

#[test]
fn a_move_stops_the_task_only_once_the_target_has_its_image() {
    let mut scene = Scene::moving_without_image();
    let mut memory = VolumeTimers::default();
    let volume = scene.pass(&mut memory, 600, &["a", "b"]);
    assert_eq!(volume.phase, VolumePhase::CatchingUp);
    assert!(status(scene.input(), &volume).concat().contains("waiting for image db"));

    scene.has("b", ReplicaState::Complete);
    assert_eq!(scene.pass(&mut memory, 1, &["a", "b"]).phase, VolumePhase::Stopping);
}

#[test]
fn a_move_fails_without_stopping_the_task_if_the_target_cannot_get_its_image() {
    let mut scene = Scene::moving_without_image();
    let mut memory = VolumeTimers::default();
    scene.has("b", ReplicaState::Complete).missing_image = Some("db: denied".into());
    assert_eq!(scene.pass(&mut memory, 10, &["a", "b"]).phase, VolumePhase::CatchingUp);

    let volume = scene.pass(&mut memory, 10, &["a", "b"]);
    assert_eq!((volume.phase, volume.target), (VolumePhase::Open, None));
    assert!(status(scene.input(), &volume).concat().contains("b cannot get the image db: denied"));
}
