//! Tests when a cluster volume (CSI) is claimed, attached and detached.

use std::sync::Arc;

use base::Millis;
use state::{Change, ChangeAuthor, ChangeSet, EntryStamp, Snapshot};
use testkit::{apply, fixture, node_id, service_id};
use types::csi::{
    CsiDisk, CsiDriverInfo, CsiMountOptions, CsiMountReport, CsiMountState, CsiReport, CsiVolume,
    CsiVolumeRequest,
};
use types::{
    Labels, Mount, MountKind, NodeDescription, NodeState, NodeStatus, TaskId, TaskState,
    TaskStatus, VolumeId,
};
use volumes::csi::{CsiCall, CsiOutcome, DownTimes, decide_record, pending_calls, record_outcome};

/// The isolation timeout of 20 seconds, 5% for the clocks, and the default grace period.
const LEASE: Millis = Millis(31_000);

/// Nodes a and b have the driver, and the service `db` mounts the volume `data`.
struct Scene {
    view: Snapshot,
    down: DownTimes,
}

fn new_volume() -> Change {
    let mut request =
        CsiVolumeRequest { name: "data".into(), driver: "disks".into(), ..Default::default() };
    request.spec.access_mode.mount = Some(CsiMountOptions::default());
    Change::set_csi_volume(CsiVolume::new(VolumeId::MAX, request, base::Timestamp::ZERO))
}

fn is_accepted(view: &mut Snapshot, author: ChangeAuthor, change: Change) -> bool {
    let stamp = EntryStamp { index: view.index() + 1, time: view.time() };
    view.apply(stamp, &ChangeSet::one(author, change), &mut Vec::new()).is_ok()
}

impl Scene {
    fn new(has_lease: bool, is_detachable: bool) -> Self {
        let view = fixture("node a ready\nnode b ready\nservice db replicas=2").view;
        let mut scene = Self { view, down: DownTimes::new() };
        scene.report("a", "host-a", None);
        scene.report("b", "host-b", None);
        apply(&mut scene.view, ChangeAuthor::Api, new_volume());
        let disk = CsiDisk { handle: "disk-1".into(), is_detachable, ..CsiDisk::default() };
        scene.finish(CsiCall::Create, CsiOutcome::Created(disk));

        let service = scene.view.service(service_id("db")).unwrap();
        let mut spec = types::ServiceSpec::clone(&service.spec);
        let container = &mut spec.task.container;
        container.mounts.push(Mount {
            kind: MountKind::Cluster,
            source: "data".into(),
            target: "/data".into(),
            ..Mount::default()
        });
        container.labels.extend(has_lease.then(|| ("shoal.isolation-stop".into(), "20s".into())));
        let expect = service.meta.spec_version;
        let update = Change::UpdateService { id: service.id, expect, spec: Arc::new(spec) };
        apply(&mut scene.view, ChangeAuthor::Api, update);
        scene
    }

    /// Returns the scene with a task that has the volume on node a.
    fn attached(has_lease: bool, is_detachable: bool) -> (Self, TaskId) {
        let mut scene = Self::new(has_lease, is_detachable);
        let task = scene.assign(1, "a").unwrap();
        scene.finish(CsiCall::Attach(node_id("a")), CsiOutcome::Attached(Labels::new()));
        (scene, task)
    }

    fn volume(&self) -> &CsiVolume {
        self.view.csi_volume(VolumeId::MAX).unwrap()
    }

    fn report(&mut self, node: &str, driver_node: &str, released: Option<u64>) {
        let driver = CsiDriverInfo {
            plugin: "disks".into(),
            node_id: driver_node.into(),
            ..CsiDriverInfo::default()
        };
        let state = CsiMountState::Released;
        let mount = |serial| CsiMountReport { volume: VolumeId::MAX, serial, state, error: None };
        let mounts = Vec::from_iter(released.map(mount));
        let csi = CsiReport { drivers: vec![driver], mounts, restore: 0 };

        let id = node_id(node);
        let old = self.view.node(id).unwrap().description.clone();
        let description = Box::new(NodeDescription { csi, ..old });
        apply(&mut self.view, ChangeAuthor::Dispatch, Change::DescribeNode { id, description });
    }

    /// Creates a task, and returns it if the node can have it.
    fn assign(&mut self, slot: u32, node: &str) -> Option<TaskId> {
        let service = service_id("db");
        let known: Vec<TaskId> = self.view.tasks_of_service(service).map(|it| it.id).collect();
        let create = Change::CreateTasks {
            service,
            revision: self.view.service(service).unwrap().revision,
            seed: self.view.index().into(),
            desired: TaskState::Running,
            slots: vec![(slot, 1)],
            nodes: vec![],
        };
        apply(&mut self.view, ChangeAuthor::Orchestrator, create);

        let task = self.view.tasks_of_service(service).find(|it| !known.contains(&it.id))?.id;
        let attach = Change::AttachTasks(vec![(task, types::TaskNetwork::default())]);
        is_accepted(&mut self.view, ChangeAuthor::Allocator, attach);
        let assign = Change::AssignTasks(vec![(task, node_id(node))]);
        is_accepted(&mut self.view, ChangeAuthor::Scheduler, assign).then_some(task)
    }

    fn end(&mut self, task: TaskId) {
        let status = TaskStatus { state: TaskState::Failed, ..TaskStatus::default() };
        apply(&mut self.view, ChangeAuthor::Dispatch, Change::ReportTasks(vec![(task, status)]));
    }

    fn lose(&mut self, node: &str, duration: Millis) {
        let id = node_id(node);
        let status = self.view.node(id).unwrap().status.clone();
        let status = NodeStatus { state: NodeState::Down, ..status };
        apply(&mut self.view, ChangeAuthor::Dispatch, Change::SetNodeStatus { id, status });
        self.down.insert(id, duration);
    }

    /// Stores the leader's decisions, and returns the calls that they ask for.
    fn calls(&mut self) -> Vec<CsiCall> {
        for _ in 0..10 {
            let Some(next) = decide_record(&self.view, self.volume(), &self.down) else {
                return pending_calls(&self.view, self.volume());
            };
            apply(&mut self.view, ChangeAuthor::Cluster, Change::set_csi_volume(next));
        }
        panic!("the decisions do not end");
    }

    #[track_caller]
    fn finish(&mut self, call: CsiCall, outcome: CsiOutcome) {
        assert_eq!(self.calls(), [call]);
        let change = record_outcome(self.volume(), call, outcome).unwrap();
        apply(&mut self.view, ChangeAuthor::Cluster, change);
    }
}

#[test]
fn a_volume_moves_only_after_its_own_node_has_confirmed_this_attachment() {
    let (mut scene, task) = Scene::attached(false, true);
    let serial = scene.volume().attachments[&node_id("a")].serial;
    assert_eq!([scene.assign(2, "a"), scene.assign(2, "b")], [None, None]);

    scene.end(task);
    scene.report("b", "host-b", Some(serial));
    scene.report("a", "host-a", Some(serial - 1));
    assert_eq!(scene.calls(), []);

    scene.report("a", "host-a", Some(serial));
    let detach = CsiCall::Detach(node_id("a"));
    scene.finish(detach, CsiOutcome::Rejected("busy".into()));
    assert_eq!(scene.assign(1, "b"), None);
    scene.finish(detach, CsiOutcome::Done);
    scene.assign(1, "b").unwrap();
    assert_eq!(scene.calls(), [CsiCall::Attach(node_id("b"))]);
}

#[test]
fn a_lost_node_is_only_detached_after_a_lease_and_by_a_driver_that_can_detach() {
    for (has_lease, is_detachable) in [(true, true), (true, false), (false, true)] {
        let (mut scene, task) = Scene::attached(has_lease, is_detachable);
        scene.lose("a", Millis(LEASE.0 - 1));
        scene.end(task);
        assert_eq!((scene.calls(), scene.assign(1, "b")), (vec![], None));

        scene.lose("a", LEASE);
        let detach = (has_lease && is_detachable).then_some(CsiCall::Detach(node_id("a")));
        assert_eq!(scene.calls(), Vec::from_iter(detach));
    }
}

#[test]
fn an_attachment_in_doubt_is_finished_before_it_is_undone() {
    let mut scene = Scene::new(false, true);
    let task = scene.assign(1, "a").unwrap();
    let attach = CsiCall::Attach(node_id("a"));
    scene.finish(attach, CsiOutcome::InDoubt("timeout".into()));

    scene.end(task);
    assert_eq!(scene.assign(1, "b"), None);
    scene.finish(attach, CsiOutcome::Rejected("no such node".into()));
    assert_eq!(scene.calls(), [CsiCall::Detach(node_id("a"))]);
}

#[test]
fn a_node_gains_nothing_by_reporting_the_id_of_another() {
    let mut scene = Scene::new(false, true);
    scene.report("b", "host-a", None);

    assert_eq!(scene.assign(1, "b"), None);
    assert!(scene.assign(1, "a").is_some());
}

#[test]
fn volumes_and_their_mounts_need_format_level_5() {
    let mut old = fixture("level 4\nnode a ready").view;
    assert!(!is_accepted(&mut old, ChangeAuthor::Api, new_volume()));

    let scene = Scene::new(false, true);
    let spec = Arc::clone(&scene.view.service(service_id("db")).unwrap().spec);
    let create = Change::CreateService { id: service_id("db"), spec };
    assert!(is_accepted(&mut fixture("node a ready").view, ChangeAuthor::Api, create.clone()));
    assert!(!is_accepted(&mut old, ChangeAuthor::Api, create));
}

#[test]
fn a_failover_clears_the_mount_that_the_lost_node_last_reported() {
    let (mut scene, task) = Scene::attached(true, true);
    scene.report("a", "host-a", Some(1));
    scene.lose("a", LEASE);
    scene.end(task);
    assert!(scene.view.csi_volume_on(node_id("a")).is_some());

    scene.finish(CsiCall::Detach(node_id("a")), CsiOutcome::Done);
    assert_eq!(scene.view.node(node_id("a")).unwrap().description.csi.mounts, []);
    assert_eq!(scene.view.csi_volume_on(node_id("a")), None);
}

#[test]
fn removing_a_node_ends_an_attach_that_has_no_result() {
    let mut scene = Scene::new(false, true);
    scene.assign(1, "a").unwrap();
    scene.finish(CsiCall::Attach(node_id("a")), CsiOutcome::InDoubt("timeout".into()));
    scene.lose("a", LEASE);
    assert_eq!(scene.calls(), [CsiCall::Attach(node_id("a"))]);

    apply(&mut scene.view, ChangeAuthor::Api, Change::RemoveNode(node_id("a")));
    assert_eq!(scene.calls(), [CsiCall::Detach(node_id("a"))]);
}
