//! Tests that a stop-first update waits for the new task's secrets.

use std::sync::Arc;

use base::{IdGenerator, Millis, Timestamp};
use state::{Change, ChangeAuthor, ChangeSet, Decider, DecisionContext, Proposal, Snapshot};
use testkit::{add_driver_secret, fixture, node_id, service_id};
use types::TaskState::{Accepted, Ready, Rejected, Running, Shutdown};
use types::{
    ServiceReason, ServiceSpec, Task, TaskCause, TaskId, TaskState, TaskStatus, UpdateState,
};

use crate::Orchestrator;

struct Scene {
    view: Snapshot,
    now: Timestamp,
    ids: IdGenerator,
    old: TaskId,
}

impl Scene {
    /// An update has just created the replacement of the only task.
    fn new() -> Self {
        let mut scene = Self::without_driver();
        add_driver_secret(&mut scene.view, "web");
        scene.pass(0);
        scene
    }

    fn without_driver() -> Self {
        let text = "now 12:00:00\nnode a ready\nservice web replicas=1\ntask web.1 @a running";
        let fixture = fixture(text);
        let old = fixture.view.tasks().next().unwrap().id;
        Self { view: fixture.view, now: fixture.now, ids: IdGenerator::new(7), old }
    }

    fn write(&mut self, change_sets: Vec<ChangeSet>) {
        let proposal = Proposal::new(self.now, change_sets);
        let results = self.view.apply_proposal(self.view.index() + 1, &proposal, &mut Vec::new());
        assert!(results.iter().all(Result::is_ok), "{results:?}");
    }

    fn act(&mut self, author: ChangeAuthor, change: Change) {
        self.write(vec![ChangeSet::one(author, change)]);
    }

    /// Advances the clock, and lets the orchestrator settle.
    fn pass(&mut self, seconds: u64) {
        self.now = self.now + Millis::from_secs(seconds);
        for _ in 0..4 {
            let silent = &Default::default();
            let mut ctx = DecisionContext {
                view: &self.view,
                now: self.now,
                silent,
                unheard: &Default::default(),
                disconnected: &Default::default(),
                ids: &mut self.ids,
            };
            let plan = Orchestrator::decide(&mut ctx, service_id("web"));
            self.write(plan.change_sets);
        }
    }

    fn newest(&self) -> Arc<Task> {
        Arc::clone(self.view.tasks().max_by_key(|task| task.meta.spec_version).unwrap())
    }

    fn place(&mut self) {
        let task = self.newest().id;
        self.act(ChangeAuthor::Allocator, Change::AdmitTasks(vec![task]));
        self.act(ChangeAuthor::Scheduler, Change::AssignTasks(vec![(task, node_id("a"))]));
        self.report(task, Accepted);
    }

    fn report(&mut self, task: TaskId, state: TaskState) {
        let stated_cause = (state == Accepted).then_some(TaskCause::AwaitsSecrets);
        let status = TaskStatus { state, at: self.now, stated_cause, ..TaskStatus::default() };
        self.act(ChangeAuthor::Dispatch, Change::ReportTasks(vec![(task, status)]));
        self.pass(0);
    }

    fn edit(&mut self, change: impl FnOnce(&mut ServiceSpec)) {
        let web = self.view.service(service_id("web")).unwrap();
        let mut spec = ServiceSpec::clone(&web.spec);
        change(&mut spec);

        let expect = web.meta.spec_version;
        self.act(
            ChangeAuthor::Api,
            Change::UpdateService { id: web.id, expect, spec: spec.into() },
        );
        self.pass(0);
    }

    /// The desired states of the old task and the newest one.
    fn desired(&self) -> [TaskState; 2] {
        [self.view.task(self.old).unwrap().desired, self.newest().desired]
    }
}

#[test]
fn the_old_task_stops_after_the_fetch_and_before_the_new_one_starts() {
    let mut scene = Scene::new();
    scene.place();
    scene.pass(3_600);
    assert_eq!(scene.desired(), [Running, Ready]);

    scene.report(scene.newest().id, Ready);
    scene.pass(5);
    assert_eq!(scene.desired(), [Shutdown, Ready]);

    scene.report(scene.old, Shutdown);
    assert_eq!(scene.desired(), [Shutdown, Running]);
}

#[test]
fn a_rejected_replacement_never_lets_its_successor_run_beside_the_old_task() {
    let mut scene = Scene::new();
    scene.edit(|spec| spec.task.restart.delay = Default::default());
    scene.place();

    scene.report(scene.newest().id, Rejected);
    assert_eq!(scene.desired(), [Running, Ready]);
}

#[test]
fn a_later_update_decides_what_happens_to_the_waiting_task() {
    let mut scene = Scene::new();
    scene.place();
    scene.edit(|spec| spec.task.container.image = "newer".into());
    assert_eq!(scene.desired(), [Running, Ready]);

    scene.edit(|spec| spec.task.container.secrets.clear());
    scene.place();
    scene.report(scene.newest().id, Ready);
    assert_eq!(scene.desired(), [Shutdown, Ready]);

    let mut scene = Scene::new();
    scene.place();
    scene.edit(|spec| spec.task.container.secrets.clear());
    assert_eq!(scene.desired(), [Running, Shutdown]);
}

#[test]
fn the_update_deadline_includes_the_wait_for_secrets() {
    let mut scene = Scene::new();
    scene.edit(|spec| drop(spec.labels.insert(types::labels::UPDATE_DEADLINE.into(), "1m".into())));
    scene.place();
    scene.pass(61);

    let update = scene.view.service(service_id("web")).unwrap().update.clone().unwrap();
    assert_eq!(update.state, UpdateState::Paused);
    assert_eq!(scene.desired(), [Running, Ready]);
}

#[test]
fn a_replacement_without_a_node_waits_for_a_trial_fetch() {
    let mut scene = Scene::new();
    let decider = ChangeAuthor::Allocator.name().to_owned();
    let reason = Some(ServiceReason {
        decider: decider.clone(),
        code: "network-full".into(),
        message: "the old task has the last address".into(),
        count: 1,
        since: scene.now,
    });
    let service = service_id("web");
    scene.act(ChangeAuthor::Allocator, Change::SetReason { service, decider, reason });
    scene.pass(60);
    assert_eq!(scene.desired(), [Running, Ready]);

    let task = scene.newest();
    let stated_cause = Some(TaskCause::SecretsAvailable);
    let status = TaskStatus { stated_cause, ..task.status.clone() };
    scene.act(ChangeAuthor::Dispatch, Change::ReportTasks(vec![(task.id, status)]));
    scene.pass(0);
    assert_eq!(scene.desired(), [Shutdown, Ready]);
}

#[test]
fn a_failed_start_first_rollback_keeps_the_running_task() {
    let mut scene = Scene::without_driver();
    let order = types::UpdateOrder::StartFirst;
    scene.edit(|spec| spec.rollback = Some(types::UpdateConfig { order, ..Default::default() }));
    scene.edit(|spec| spec.task.container.image = "newer".into());
    scene.report(scene.old, Shutdown);
    scene.place();
    scene.old = scene.newest().id;
    scene.report(scene.old, Running);
    scene.pass(60);

    let web = scene.view.service(service_id("web")).unwrap();
    let state = UpdateState::RollbackStarted;
    let status = types::UpdateStatus { state, started: scene.now, ..web.update.clone().unwrap() };
    let change =
        Change::RollBack { id: web.id, expect: web.meta.spec_version, status, forget: false };
    scene.act(ChangeAuthor::Api, change);
    scene.pass(0);
    scene.place();
    scene.report(scene.newest().id, TaskState::Failed);

    let update = scene.view.service(service_id("web")).unwrap().update.clone().unwrap();
    assert_eq!((update.state, scene.desired()), (UpdateState::RollbackPaused, [Running, Shutdown]));
}
