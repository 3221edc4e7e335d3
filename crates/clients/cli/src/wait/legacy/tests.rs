//! Tests when the wait for a service ends.

use base::Id;
use types::delivery::{self, BLUE_GREEN, CANARY, Hold, HoldCause, ScaleState};
use types::{
    Labels, NodeId, ObjectMeta, Placement, RestartPolicy, ServiceId, ServiceReason, ServiceSpec,
    Slot, TaskId, TaskStatus, UpdateCause, UpdateConfig, UpdateStatus,
};

use super::*;

pub(crate) fn service(replicas: u64, reasons: &[&str]) -> Service {
    let update = UpdateConfig { monitor: Millis(5_000).into(), ..UpdateConfig::default() };
    let reason = |message: &&str| ServiceReason {
        decider: "scheduler".into(),
        code: "c".into(),
        message: (*message).into(),
        count: 1,
        since: Timestamp(0),
    };
    Service {
        id: ServiceId(Id::from_u128(1).unwrap()),
        meta: ObjectMeta::default(),
        spec: Arc::new(ServiceSpec {
            name: "web".into(),
            labels: Labels::new(),
            task: TaskSpec::default(),
            mode: ServiceMode::Replicated(replicas),
            update: Some(update),
            rollback: None,
            endpoint: None,
        }),
        previous: None,
        revision: 1,
        update: None,
        endpoint: None,
        run: None,
        rebalance: None,
        bind_sources: types::BindSources::new(),
        delivery: types::delivery::DeliveryState::default(),
        reasons: reasons.iter().map(reason).collect(),
    }
}

fn restarting(mut service: Service, condition: RestartCondition) -> Service {
    let spec = Arc::make_mut(&mut service.spec);
    spec.task.restart = RestartPolicy { condition, ..RestartPolicy::default() };
    service
}

pub(crate) fn seen(id: u128, slot: u32, state: TaskState, error: &str) -> TaskView {
    let id = Id::from_u128(id).unwrap();
    let status = TaskStatus { state, ..TaskStatus::default() };
    let task = Task {
        id: TaskId(id),
        meta: ObjectMeta::default(),
        service: ServiceId(id),
        revision: 1,
        slot: Slot::Replica(slot),
        node: Some(NodeId(id)),
        desired: TaskState::Running,
        status,
        network: None,
        claims: None,
    };
    TaskView {
        task,
        spec: Arc::default(),
        name: format!("web.{slot}"),
        error: error.into(),
        is_replica: true,
    }
}

fn look(
    judge: &mut ConvergenceTracker,
    service: &Service,
    tasks: &[TaskView],
    secs: u64,
) -> String {
    match judge.evaluate(service, tasks, Duration::from_secs(secs)).outcome {
        Outcome::Wait => "wait".into(),
        Outcome::Converged => "converged".into(),
        Outcome::Failed(text) | Outcome::Held(text) => text,
    }
}

#[test]
fn running_tasks_must_stay_for_the_monitor_time() {
    let mut judge = ConvergenceTracker::new(Timestamp(0));
    let service = service(1, &[]);
    let running = [seen(1, 1, TaskState::Running, "")];
    let starting = [seen(1, 1, TaskState::Starting, "")];
    assert_eq!(look(&mut judge, &service, &running, 0), "wait");
    assert_eq!(look(&mut judge, &service, &running, 4), "wait");
    assert_eq!(look(&mut judge, &service, &starting, 5), "wait");
    assert_eq!(look(&mut judge, &service, &running, 6), "wait");
    assert_eq!(look(&mut judge, &service, &running, 11), "converged");
}

#[test]
fn tasks_unaffected_by_a_placement_change_count_as_converged() {
    let mut service = service(2, &[]);
    service.revision = 2;
    let spec = Arc::make_mut(&mut service.spec);
    spec.task.placement = Placement { max_replicas: 3, ..Placement::default() };
    let mut tasks = [seen(1, 1, TaskState::Running, ""), seen(2, 2, TaskState::Running, "")];
    tasks[1].task.revision = 2;
    let mut judge = ConvergenceTracker::new(Timestamp(0));
    assert_eq!(look(&mut judge, &service, &tasks, 0), "wait");
    assert_eq!(look(&mut judge, &service, &tasks, 5), "converged");
    // A task with a different spec never counts, however long it runs.
    Arc::make_mut(&mut tasks[0].spec).container.image = "old".into();
    let mut judge = ConvergenceTracker::new(Timestamp(0));
    assert_eq!(look(&mut judge, &service, &tasks, 0), "wait");
    assert_eq!(look(&mut judge, &service, &tasks, 500), "wait");
}

#[test]
fn tasks_that_have_ended_well_and_are_not_restarted_end_the_wait_at_once() {
    let tasks = [seen(1, 1, TaskState::Complete, "")];
    for (condition, outcome) in [
        (RestartCondition::None, "converged"),
        (RestartCondition::OnFailure, "converged"),
        (RestartCondition::Any, "wait"),
    ] {
        let service = restarting(service(1, &[]), condition);
        assert_eq!(look(&mut ConvergenceTracker::new(Timestamp(0)), &service, &tasks, 0), outcome);
    }
    let service = restarting(service(2, &[]), RestartCondition::None);
    let tasks = [seen(1, 1, TaskState::Complete, ""), seen(2, 2, TaskState::Running, "")];
    let mut judge = ConvergenceTracker::new(Timestamp(0));
    assert_eq!(look(&mut judge, &service, &tasks, 0), "wait", "one must still stay");
    assert_eq!(look(&mut judge, &service, &tasks, 5), "converged");
}

#[test]
fn a_task_that_failed_and_is_not_restarted_ends_the_wait_with_its_error() {
    let service = restarting(service(1, &[]), RestartCondition::None);
    let tasks = [seen(1, 1, TaskState::Failed, "task: non-zero exit (3)")];
    let reported = look(&mut ConvergenceTracker::new(Timestamp(0)), &service, &tasks, 0);
    assert_eq!(reported, "task web.1 will not be restarted: task: non-zero exit (3)");
}

#[test]
fn a_paused_update_ends_the_wait_with_its_message() {
    let mut service = service(2, &[]);
    service.revision = 2;
    service.update = Some(UpdateStatus {
        state: types::UpdateState::Paused,
        started: Timestamp(0),
        completed: Timestamp(0),
        message: "update paused due to failure".into(),
        stated_detail: None,
    });
    let mut tasks = [seen(1, 1, TaskState::Running, ""), seen(2, 2, TaskState::Running, "")];
    Arc::make_mut(&mut tasks[0].spec).container.image = "old".into();
    let mut judge = ConvergenceTracker::new(Timestamp(0));
    assert_eq!(look(&mut judge, &service, &tasks, 0), "update paused due to failure");
}

#[test]
fn a_task_that_cannot_be_placed_ends_the_wait_with_the_reason() {
    let mut judge = ConvergenceTracker::new(Timestamp(0));
    let service = service(1, &["no suitable node"]);
    let pending = [seen(1, 1, TaskState::Pending, "")];
    assert_eq!(look(&mut judge, &service, &pending, 0), "wait");
    assert_eq!(look(&mut judge, &service, &pending, 19), "wait");
    assert_eq!(look(&mut judge, &service, &pending, 20), "no suitable node");
}

#[test]
fn a_place_that_another_task_is_about_to_leave_is_waited_for() {
    let mut judge = ConvergenceTracker::new(Timestamp(0));
    let service = service(1, &["port in use"]);
    let mut tasks = [seen(1, 1, TaskState::Running, ""), seen(2, 1, TaskState::Pending, "")];
    tasks[0].task.desired = TaskState::Shutdown;
    Arc::make_mut(&mut tasks[0].spec).container.stop_grace = Some(base::Millis(30_000));
    assert_eq!(look(&mut judge, &service, &tasks, 0), "wait");
    assert_eq!(look(&mut judge, &service, &tasks, 40), "wait");
    tasks[0].task.status.state = TaskState::Shutdown;
    assert_eq!(look(&mut judge, &service, &tasks, 41), "wait", "now the place is free");
    assert_eq!(look(&mut judge, &service, &tasks, 60), "wait");
    assert_eq!(look(&mut judge, &service, &tasks, 61), "port in use");
    // Its node is lost, so its stop will never be reported.
    tasks[0].task.status.state = TaskState::Running;
    let mut judge = ConvergenceTracker::new(Timestamp(0));
    assert_eq!(look(&mut judge, &service, &tasks, 0), "wait");
    assert_eq!(look(&mut judge, &service, &tasks, 50), "wait");
    assert_eq!(look(&mut judge, &service, &tasks, 70), "port in use");
}

#[test]
fn a_slot_that_keeps_failing_ends_the_wait_with_the_error() {
    let mut judge = ConvergenceTracker::new(Timestamp(0));
    let service = service(1, &[]);
    let failed = |n| seen(n, 1, TaskState::Failed, "task: non-zero exit (3)");
    let mut tasks: Vec<TaskView> = (1..=2).map(failed).collect();
    assert_eq!(look(&mut judge, &service, &tasks, 1), "wait");
    tasks.push(failed(3));
    let reported = look(&mut judge, &service, &tasks, 2);
    assert_eq!(reported, "task web.1 keeps failing: task: non-zero exit (3)");
}

#[test]
fn old_failures_do_not_count() {
    let mut judge = ConvergenceTracker::new(Timestamp(100_000));
    let tasks: Vec<TaskView> = (1..=5).map(|n| seen(n, 1, TaskState::Failed, "old")).collect();
    assert_eq!(look(&mut judge, &service(1, &[]), &tasks, 1), "wait");
    assert_eq!(look(&mut judge, &service(1, &[]), &tasks, 60), "wait");
}

#[test]
fn a_missing_login_is_distinguished_from_a_failing_task() {
    let judge = ConvergenceTracker::new(Timestamp(0));
    for (error, stated, expected) in [
        ("pull a/b: Not authorized: url https://r/v2/", None, true),
        ("task: non-zero exit (1)", None, false),
        ("reworded", Some(TaskCause::RegistryDenied), true),
        ("exec /authentication: exec format error", Some(TaskCause::Other), false),
    ] {
        let mut failed = seen(1, 1, TaskState::Rejected, error);
        failed.task.status.error = Some(error.into());
        failed.task.status.stated_cause = stated;
        assert_eq!(judge.is_login_missing(&service(1, &[]), &[failed]), expected, "{error}");
    }
}

#[test]
fn a_rollback_is_recognized_by_its_cause() {
    let outcome = |cause, message: &str| {
        let update =
            UpdateStatus::new(UpdateState::RollbackCompleted, Timestamp(0), cause, message);
        rolled_back(&Service { update: Some(update), ..service(1, &[]) }, Timestamp(0))
    };
    assert_eq!(outcome(UpdateCause::TasksFailed, "reworded").as_deref(), Some("reworded"));
    assert_eq!(outcome(UpdateCause::Other, "rollback completed; update rolled back"), None);
}

#[test]
fn a_service_that_stays_set_aside_fails_although_its_tasks_look_as_wanted() {
    let mut judge = ConvergenceTracker::new(Timestamp(0));
    let mut set_aside = service(0, &["web is set aside"]);
    set_aside.reasons[0].code = ServiceReason::SET_ASIDE.into();

    assert_eq!(look(&mut judge, &set_aside, &[], 0), "wait");
    assert_eq!(look(&mut judge, &service(0, &[]), &[], 1), "wait");
    assert_eq!(look(&mut judge, &set_aside, &[], 10), "wait");
    assert_eq!(look(&mut judge, &set_aside, &[], 12), "web is set aside");
}

#[test]
fn the_wait_outlasts_the_grace_period_of_a_removed_service() {
    let mut judge = ConvergenceTracker::new(Timestamp(0));
    let mut waiting = service(1, &["waiting for a task of a removed service"]);
    waiting.reasons[0].code = ServiceReason::WAITS_FOR_EXIT.into();

    assert_eq!(look(&mut judge, &waiting, &[], 0), "wait");
    assert_eq!(look(&mut judge, &waiting, &[], 120), "wait");
}

fn held(label: &str, value: &str, phase: HoldPhase) -> (Service, [TaskView; 2]) {
    let mut service = service(1, &[]);
    Arc::make_mut(&mut service.spec).labels.insert(label.into(), value.into());
    service.delivery.hold = Some(Hold {
        phase,
        since: Timestamp(0),
        index: 0,
        started: Timestamp(0),
        first_revision: 0,
        stable: None,
        command: None,
        is_prepared: true,
    });
    let extra = TaskView { is_replica: false, ..seen(2, 1, TaskState::Running, "") };
    (service, [seen(1, 1, TaskState::Running, ""), extra])
}

#[test]
fn a_hold_ends_the_wait_only_at_a_manual_step_or_after_the_switch() {
    for (label, value, phase, expected) in [
        (CANARY, "1 manual", HoldPhase::PreDeploy, "wait"),
        (CANARY, "1 for 5m", HoldPhase::Canary, "wait"),
        (CANARY, "1 manual", HoldPhase::Canary, "service web is waiting to be promoted"),
        (BLUE_GREEN, "keep 1h", HoldPhase::PreviewStarting, "wait"),
        (BLUE_GREEN, "keep 1h", HoldPhase::Switched, "service web has switched"),
    ] {
        let (service, tasks) = held(label, value, phase);
        let mut judge = ConvergenceTracker::new(Timestamp(0));
        assert_eq!(look(&mut judge, &service, &tasks, 0), "wait");
        assert!(look(&mut judge, &service, &tasks, 60).starts_with(expected), "{phase:?}");
    }
}

#[test]
fn a_held_version_that_never_goes_live_fails_the_wait() {
    for (cause, expected) in [
        (HoldCause::Passed, "converged"),
        (HoldCause::ErrorRate, "update rolled back"),
        (HoldCause::Cancelled, "update withdrawn"),
    ] {
        let phase = HoldPhase::Canary;
        let (mut service, tasks) = held(CANARY, "1 for 5m", phase);
        let mut judge = ConvergenceTracker::new(Timestamp(0));
        look(&mut judge, &service, &tasks, 0);

        let verdict = delivery::Verdict::new(cause);
        service.delivery.hold = None;
        service.delivery.decisions =
            vec![HoldDecision { version: 2, at: Timestamp(1), phase, verdict }];
        look(&mut judge, &service, &tasks[..1], 1);
        assert!(look(&mut judge, &service, &tasks[..1], 6).starts_with(expected), "{cause:?}");
    }
}

#[test]
fn autoscaled_and_sleeping_services_converge_at_their_own_count() {
    let tasks = [seen(1, 1, TaskState::Running, ""), seen(2, 2, TaskState::Running, "")];
    for (is_asleep, count, expected) in
        [(false, 1, "wait"), (false, 2, "converged"), (true, 0, "converged")]
    {
        let mut service = service(1, &[]);
        service.delivery.scale =
            Some(ScaleState { replicas: Some(2), is_asleep, ..ScaleState::default() });
        let mut judge = ConvergenceTracker::new(Timestamp(0));
        look(&mut judge, &service, &tasks[..count], 0);
        assert_eq!(look(&mut judge, &service, &tasks[..count], 5), expected);
    }
}

#[test]
fn an_automatic_switch_behind_the_proxy_waits_for_a_judgement() {
    let (mut service, tasks) = held(BLUE_GREEN, "keep 1h", HoldPhase::Switched);
    Arc::make_mut(&mut service.spec).labels.insert(types::web::HTTP.into(), "shop.test".into());

    let mut judge = ConvergenceTracker::new(Timestamp(0));
    look(&mut judge, &service, &tasks, 0);
    assert_eq!(look(&mut judge, &service, &tasks, 20), "wait");
    assert!(look(&mut judge, &service, &tasks, 60).starts_with("service web has switched"));
}

#[test]
fn a_rollback_succeeds_if_the_managers_have_just_rolled_back() {
    let state = UpdateState::RollbackCompleted;
    let update = UpdateStatus::new(state, Timestamp(0), UpdateCause::TasksFailed, "rolled back");
    let mut service = Service { update: Some(update), ..service(0, &[]) };
    let verdict = delivery::Verdict::new(HoldCause::DependencyFailed);
    service.delivery.decisions =
        vec![HoldDecision { version: 2, at: Timestamp(0), phase: HoldPhase::Waiting, verdict }];

    let mut judge = ConvergenceTracker::with_intent(Timestamp(0), Intent::Rollback);
    look(&mut judge, &service, &[], 0);
    assert_eq!(look(&mut judge, &service, &[], 5), "converged");
}

#[test]
fn a_stop_succeeds_although_it_pauses_the_update() {
    let (service, tasks) = held(types::labels::STOPPED, "true", HoldPhase::Paused);
    let mut judge = ConvergenceTracker::with_intent(Timestamp(0), Intent::StopOrStart);
    assert_eq!(look(&mut judge, &service, &tasks, 0), "wait");
    assert!(look(&mut judge, &service, &[], 1).starts_with("the update of service web is paused"));
}

#[test]
fn a_job_counts_only_the_completions_of_its_current_run() {
    let mut job = service(1, &[]);
    Arc::make_mut(&mut job.spec).mode = ServiceMode::GlobalJob;
    let tasks = [seen(1, 1, TaskState::Complete, "")];
    for (revision, done) in [(1, 1), (2, 0)] {
        job.run = Some(JobRun { revision, ..JobRun::default() });
        assert_eq!(TaskCounts::of(&job, &tasks, Timestamp(0)).done, done);
    }
}

#[test]
fn time_spent_behind_another_service_does_not_count_as_stuck() {
    let mut judge = ConvergenceTracker::new(Timestamp(0));
    let service = service(1, &["waiting for mig"]);
    assert_eq!(look(&mut judge, &service, &[], 0), "wait");

    judge.reset_stuck_timer();
    assert_eq!(look(&mut judge, &service, &[], 30), "wait");
    assert_eq!(look(&mut judge, &service, &[], 50), "waiting for mig");
}
