//! Tests for held updates, and for the replica count of services that scale or sleep.

mod jobs;
pub(super) mod scene;

use std::sync::Arc;

use base::Millis;
use state::{Change, ChangeAuthor};
use testkit::service_id;
use types::delivery::{
    BLUE_GREEN, CANARY, HoldCause, HoldPhase, HoldStep, PRE_DEPLOY, SCALE, SLEEP_AFTER, ScaleState,
    Verdict,
};
use types::{
    FileReference, NodeState, SecretOrConfigId, SecretOrConfigKind, SecretOrConfigSpec,
    SensitiveBytes, ServiceMode, TaskState, UpdateState, Volume, VolumeAction, VolumeJob, labels,
    limits,
};

use self::scene::Scene;

const MIGRATION: (&str, &str) = (PRE_DEPLOY, "migrate");
const ONE_CANARY: (&str, &str) = (CANARY, "1 manual");

#[test]
fn replicas_are_replaced_only_after_the_command_has_succeeded() {
    let mut scene = Scene::new(&[MIGRATION]);
    let old = scene.serving();
    scene.deploy("v2");
    assert_eq!((scene.serving(), scene.replicas("v2")), (old, vec![]));
    assert_eq!(state::task_counts(&scene.view, &scene.web()), (2, 2));

    scene.end(scene.commands()[0], TaskState::Complete);
    assert_eq!((scene.replicas("v2").len(), scene.commands().len()), (2, 0));
    assert_eq!(scene.web().update.as_ref().unwrap().state, UpdateState::Completed);
}

#[test]
fn a_failed_command_restarts_nothing_even_in_a_forced_update() {
    let mut scene = Scene::new(&[MIGRATION]);
    let old = scene.serving();
    scene.edit(|spec| {
        spec.task.container.image = "v2".into();
        spec.task.force_update += 1;
    });

    scene.end(scene.commands()[0], TaskState::Failed);
    assert_eq!((scene.active(|_| true), scene.cause()), (old, HoldCause::CommandFailed));
    assert_eq!(scene.web().update.as_ref().unwrap().state, UpdateState::RollbackCompleted);
}

#[test]
fn a_slow_command_or_a_canary_without_room_fails_at_the_deadline() {
    for label in [MIGRATION, ONE_CANARY] {
        let mut scene = Scene::new(&[label]);
        let old = scene.serving();
        scene.is_full = label == ONE_CANARY;
        scene.deploy("v2");

        scene.now = scene.now + limits::UPDATE_DEADLINE_DEFAULT + Millis(1);
        scene.settle();
        assert_eq!((scene.active(|_| true), scene.cause()), (old, HoldCause::DeadlineExceeded));
    }
}

#[test]
fn a_lost_command_pauses_the_update_until_its_result_arrives() {
    let mut scene = Scene::new(&[MIGRATION]);
    scene.deploy("v2");
    let command = scene.commands()[0];
    scene.set_command_node(NodeState::Down);
    scene.edit(|_| {});
    assert_eq!((scene.phase(), scene.commands()), (Some(HoldPhase::Paused), vec![command]));

    scene.set_command_node(NodeState::Ready);
    scene.end(command, TaskState::Complete);
    assert_eq!(scene.replicas("v2").len(), 2);
}

#[test]
fn deploying_again_repeats_a_command_that_has_ended_without_a_result() {
    let mut scene = Scene::new(&[MIGRATION]);
    scene.deploy("v2");
    let lost = scene.commands()[0];
    scene.end(lost, TaskState::Shutdown);
    assert!(scene.web().is_command_lost());

    scene.edit(|_| {});
    assert_eq!(scene.phase(), Some(HoldPhase::PreDeploy));
    assert_ne!(scene.commands()[0], lost);
}

#[test]
fn another_deploy_waits_for_the_running_command() {
    let mut scene = Scene::new(&[MIGRATION]);
    scene.deploy("v2");
    let first = scene.commands()[0];
    scene.deploy("v3");
    assert_eq!(scene.commands(), [first]);

    scene.end(first, TaskState::Complete);
    assert_eq!(scene.replicas("v1").len(), 2);
    scene.end(scene.commands()[0], TaskState::Complete);
    assert_eq!(scene.replicas("v3").len(), 2);
    assert_eq!(scene.web().previous.as_ref().unwrap().task.container.image, "v1");
}

#[test]
fn fenced_replicas_make_way_for_the_command_and_return_if_it_fails() {
    let mut scene = Scene::new(&[MIGRATION]);
    scene.edit(|spec| {
        spec.task.container.labels.insert(labels::ISOLATION_STOP.into(), "15s".into());
    });
    assert_eq!(scene.active(|_| true), scene.commands());

    scene.end(scene.commands()[0], TaskState::Failed);
    assert_eq!(scene.replicas("v1").len(), 2);
}

#[test]
fn an_update_follows_the_result_of_its_migration_job() {
    for (result, image) in [(TaskState::Failed, "v1"), (TaskState::Complete, "v2")] {
        let mut scene = Scene::new(&[(labels::DEPENDS_ON, "migrate:completed")]);
        scene.act(ChangeAuthor::Api, Change::RunJob(service_id("migrate")));
        scene.deploy("v2");
        assert_eq!(scene.replicas("v1").len(), 2);

        let job = scene.view.tasks_of_service(service_id("migrate")).next().unwrap().id;
        scene.end(job, result);
        assert_eq!((scene.phase(), scene.replicas(image).len()), (None, 2));
    }
}

#[test]
fn stable_tasks_restart_and_scale_as_the_stable_version() {
    let mut scene = Scene::new(&[ONE_CANARY]);
    scene.deploy("v2");
    let canary = scene.replicas("v2")[0];
    for task in scene.replicas("v1") {
        scene.end(task, TaskState::Failed);
    }
    scene.edit(|spec| spec.mode = ServiceMode::Replicated(3));
    assert_eq!((scene.replicas("v1").len(), scene.serving().len()), (3, 4));

    scene.promote();
    assert_eq!(scene.replicas("v2"), scene.active(|_| true));
    assert!(scene.serving().len() == 3 && scene.serving().contains(&canary));
}

#[test]
fn a_failed_canary_returns_to_the_stable_version_after_many_deploys() {
    let mut scene = Scene::new(&[ONE_CANARY]);
    let old = scene.serving();
    for number in 0..=limits::SERVICE_VERSIONS_MAX {
        scene.deploy(&format!("try{number}"));
    }
    scene.deploy("bad");

    scene.end(scene.replicas("bad")[0], TaskState::Failed);
    assert_eq!((scene.active(|_| true), scene.cause()), (old, HoldCause::TaskFailed));
}

#[test]
fn blue_green_switches_all_traffic_and_can_switch_back() {
    let mut scene = Scene::new(&[(BLUE_GREEN, "manual keep 10m")]);
    let old = scene.serving();
    scene.deploy("v2");
    assert!(scene.web().awaits_promotion() && scene.serving() == old);

    scene.promote();
    assert_eq!(scene.serving(), scene.replicas("v2"));
    scene.step(HoldStep::Fail(Verdict::new(HoldCause::ErrorRate)));
    assert_eq!(scene.active(|_| true), old);
}

#[test]
fn a_deploy_after_a_confirmed_switch_keeps_the_live_version() {
    let mut scene = Scene::new(&[MIGRATION, (BLUE_GREEN, "keep 10m")]);
    scene.deploy("v2");
    scene.end(scene.commands()[0], TaskState::Complete);
    let live = scene.serving();
    assert_eq!(scene.replicas("v2"), live);

    scene.deploy("v3");
    scene.end(scene.commands()[0], TaskState::Failed);
    assert_eq!((scene.phase(), scene.active(|_| true)), (None, live));
}

#[test]
fn a_deploy_before_the_first_judgement_keeps_the_proven_set_as_stable() {
    let mut scene = Scene::new(&[(types::web::HTTP, "shop.test"), (BLUE_GREEN, "keep 10m")]);
    let proven = scene.serving();
    scene.deploy("v2");
    scene.deploy("v3");
    assert_eq!((scene.replicas("v1"), scene.replicas("v2")), (proven, vec![]));

    let third = scene.serving();
    scene.promote();
    assert_eq!((scene.phase(), scene.active(|_| true)), (None, third));
}

#[test]
fn a_deploy_after_the_switch_does_not_stop_the_only_running_set() {
    let mut scene = Scene::new(&[(BLUE_GREEN, "keep 10m")]);
    scene.deploy("v2");
    let serving = scene.serving();
    scene.is_full = true;
    for task in scene.replicas("v1") {
        scene.end(task, TaskState::Failed);
    }

    scene.deploy("v3");
    assert_eq!(scene.serving(), serving);
}

const SECRET: SecretOrConfigId = SecretOrConfigId::MAX;

fn secret(text: &str) -> Arc<SecretOrConfigSpec> {
    let content = SensitiveBytes(text.into());
    Arc::new(SecretOrConfigSpec { name: "key".into(), content, ..Default::default() })
}

fn rotate_secret(scene: &mut Scene, text: &str) {
    let expect = scene.view.data(SECRET).unwrap().meta.spec_version;
    let change = Change::UpdateSecretOrConfig { id: SECRET, expect, spec: secret(text) };
    scene.act(ChangeAuthor::Api, change);
}

/// `web` uses canaries, and a secret with the content `old`.
fn scene_with_secret() -> Scene {
    let id = SECRET;
    let file = FileReference {
        id,
        name: "key".into(),
        target: "key".into(),
        uid: "0".into(),
        gid: "0".into(),
        mode: 0o444,
        in_place: false,
    };
    let mut scene = Scene::new(&[ONE_CANARY]);
    let kind = SecretOrConfigKind::Secret;
    scene.act(ChangeAuthor::Api, Change::CreateSecretOrConfig { id, kind, spec: secret("old") });
    scene.edit(|spec| spec.task.container.secrets.push(file));
    scene.promote();
    scene
}

fn create_one_off(scene: &mut Scene) -> types::ServiceId {
    let mut spec = types::ServiceSpec::clone(&scene.web().spec);
    spec.name = "command".into();
    spec.mode = scene.view.service(service_id("migrate")).unwrap().spec.mode;
    spec.labels.remove(CANARY);
    spec.labels.insert(types::one_off::LABEL.into(), "web".into());

    let id = types::ServiceId::MAX;
    scene.act(ChangeAuthor::Api, Change::CreateService { id, spec: spec.into() });
    id
}

#[test]
fn a_one_off_command_gets_the_stable_secret_and_outlasts_a_rotation() {
    let mut scene = scene_with_secret();
    rotate_secret(&mut scene, "new");
    let job = create_one_off(&mut scene);
    let revision = scene.view.service(job).unwrap().revision;
    rotate_secret(&mut scene, "newer");

    let view = &scene.view;
    assert_eq!(view.service(job).unwrap().revision, revision);
    let file = view.revision(job, revision).unwrap().spec.container.secrets[0].id;
    assert_eq!(view.content(file).unwrap().spec.content.0, b"old");
}

#[test]
fn a_stack_rollback_ignores_one_off_commands() {
    let mut scene = Scene::new(&[(labels::STACK, "shop")]);
    scene.deploy("v2");
    create_one_off(&mut scene);

    let steps = crate::stack_rollback::plan_stack_rollback(&scene.view, "shop").unwrap();
    assert_eq!(steps.iter().map(|(it, _)| it.id).collect::<Vec<_>>(), [service_id("web")]);
}

#[test]
fn a_stable_replacement_gets_the_old_secret() {
    let mut scene = scene_with_secret();
    let old = scene.serving();
    rotate_secret(&mut scene, "new");
    scene.end(old[0], TaskState::Failed);

    let view = &scene.view;
    let stable = scene.active(|task| !view.is_new_task(task));
    let replacement = view.task(*stable.iter().find(|id| !old.contains(id)).unwrap()).unwrap();
    let revision = view.revision(replacement.service, replacement.revision).unwrap();
    let given = view.content(revision.spec.container.secrets[0].id).unwrap();
    assert_eq!(given.spec.content.0, b"old");

    scene.step(HoldStep::Fail(Verdict::new(HoldCause::ErrorRate)));
    assert_eq!(scene.active(|_| true), stable);
}

#[test]
fn scaling_and_restarting_start_no_hold() {
    let mut scene = Scene::new(&[MIGRATION, ONE_CANARY]);
    scene.edit(|spec| spec.mode = ServiceMode::Replicated(3));
    scene.edit(|spec| spec.task.force_update += 1);
    assert!(!scene.web().delivery.was_ever_held());
}

#[test]
fn a_deploy_keeps_the_autoscaled_count_and_wakes_a_sleeping_service() {
    for (is_asleep, before, after) in [(false, 3, 3), (true, 0, 1)] {
        let http = (types::web::HTTP, "shop.test");
        let mut scene = Scene::new(&[http, (SCALE, "1-4 requests=5"), (SLEEP_AFTER, "1m")]);
        let web = scene.web();
        let scale = ScaleState { replicas: Some(3), is_asleep, ..ScaleState::default() };
        let change = Change::SetScale { id: web.id, expect: web.meta.spec_version, scale };
        scene.act(ChangeAuthor::Orchestrator, change);
        assert_eq!(scene.serving().len(), before);

        scene.deploy("v2");
        assert_eq!(scene.replicas("v2").len(), after);
    }
}

#[test]
fn a_global_service_runs_its_command_once() {
    let mut scene = Scene::with("global", &[MIGRATION]);
    scene.deploy("v2");
    assert_eq!((scene.commands().len(), scene.replicas("v1").len()), (1, 2));

    scene.end(scene.commands()[0], TaskState::Complete);
    assert_eq!((scene.commands().len(), scene.replicas("v2").len()), (0, 2));
}

#[test]
fn a_restore_pauses_a_command_but_not_a_canary() {
    for (label, phase) in [(MIGRATION, HoldPhase::Paused), (ONE_CANARY, HoldPhase::Canary)] {
        let mut scene = Scene::new(&[label]);
        scene.deploy("v2");
        let before = scene.active(|_| true);

        scene.view = scene.view.restored(1, scene.now);
        scene.now = scene.now + limits::RESTORE_SETTLE_TIME;
        scene.settle();
        assert_eq!((scene.phase(), scene.active(|_| true)), (Some(phase), before));

        scene.promote();
        assert_eq!(scene.replicas("v2").len(), 2);
    }
}

#[test]
fn only_a_backup_with_a_command_wakes_a_sleeping_service() {
    for (label, wakes) in [("", false), ("shoal.backup-before=dump", true)] {
        let rest = format!("replicas=1 mount=data\nvolume data @a for=web {label}");
        let mut scene = Scene::with(&rest, &[(types::web::HTTP, "shop.test"), (SLEEP_AFTER, "1m")]);
        let web = scene.web();
        let scale = ScaleState { is_asleep: true, ..ScaleState::default() };
        let sleep = Change::SetScale { id: web.id, expect: web.meta.spec_version, scale };
        scene.act(ChangeAuthor::Orchestrator, sleep);
        assert!(scene.serving().is_empty());

        let mut volume = Volume::clone(scene.view.volume("data").unwrap());
        volume.job = Some(VolumeJob {
            number: 1,
            node: testkit::node_id("a"),
            action: VolumeAction::Backup,
            group: Vec::new(),
            is_scheduled: true,
            accepts_repository: false,
            is_rescue: false,
            source: None,
        });
        testkit::apply(&mut scene.view, ChangeAuthor::Api, Change::SetVolume(volume.into()));
        assert_eq!(scene.view.backup_awaits_wake(&scene.web(), scene.now), wakes);

        scene.settle();
        assert_eq!(scene.serving().len(), usize::from(wakes));
    }
}

#[test]
fn a_stable_task_is_not_replaced_while_the_held_version_drops_its_volume() {
    let mut scene = Scene::with("replicas=1 mount=data", &[MIGRATION]);
    scene.edit(|spec| spec.task.container.mounts.clear());
    scene.end(scene.serving()[0], TaskState::Failed);
    assert!(scene.serving().is_empty());

    scene.end(scene.commands()[0], TaskState::Failed);
    assert_eq!(scene.serving().len(), 1);
}

#[test]
fn a_restart_or_stop_after_the_switch_keeps_the_fallback() {
    let mut scene = Scene::new(&[(BLUE_GREEN, "keep 10m")]);
    scene.deploy("v2");
    scene.edit(|spec| spec.task.force_update += 1);
    assert_eq!(scene.phase(), Some(HoldPhase::Switched));

    scene.edit(|spec| drop(spec.labels.insert(labels::STOPPED.into(), "true".into())));
    assert!(scene.active(|_| true).is_empty());
    scene.edit(|spec| drop(spec.labels.remove(labels::STOPPED)));

    scene.step(HoldStep::Fail(Verdict::new(HoldCause::ErrorRate)));
    assert_eq!((scene.replicas("v1").len(), scene.replicas("v2").len()), (2, 0));
}

#[test]
fn only_an_awaited_job_waits_for_its_earlier_run() {
    let job = service_id("migrate");
    let active = |scene: &Scene| -> Vec<types::TaskId> {
        scene.view.tasks_of_service(job).filter(|it| it.is_active()).map(|it| it.id).collect()
    };
    for (dependency, started) in [("migrate:completed", 0), ("migrate:started", 1)] {
        let mut scene = Scene::new(&[(labels::DEPENDS_ON, dependency)]);
        scene.act(ChangeAuthor::Api, Change::RunJob(job));
        scene.stalled = active(&scene);
        scene.act(ChangeAuthor::Api, Change::RunJob(job));
        assert_eq!(active(&scene).len(), started);

        scene.end(scene.stalled[0], TaskState::Shutdown);
        assert_eq!(active(&scene).len(), 1);
    }
}

#[test]
fn a_recreated_service_waits_for_the_removed_services_command() {
    let mut scene = Scene::new(&[MIGRATION]);
    scene.deploy("v2");
    scene.stalled = scene.commands();

    let web = scene.web();
    let id = Scene::RECREATED;
    scene.act(ChangeAuthor::Api, Change::RemoveService(web.id));
    scene.act(ChangeAuthor::Api, Change::CreateService { id, spec: Arc::clone(&web.spec) });
    assert_eq!(scene.view.tasks_of_service(id).count(), 0);

    scene.end(scene.stalled[0], TaskState::Shutdown);
    assert_eq!(scene.view.tasks_of_service(id).count(), 1);
}

#[test]
fn stopping_or_removing_a_running_job_fails_the_update_that_waits_for_it() {
    let id = service_id("migrate");
    for is_removed in [false, true] {
        let mut scene = Scene::new(&[(labels::DEPENDS_ON, "migrate:completed")]);
        let old = scene.serving();
        scene.act(ChangeAuthor::Api, Change::RunJob(id));
        scene.deploy("v2");

        let job = scene.view.service(id).unwrap();
        let mut spec = Arc::clone(&job.spec);
        Arc::make_mut(&mut spec).labels.insert(labels::STOPPED.into(), "true".into());
        let stop = Change::UpdateService { id, expect: job.meta.spec_version, spec };
        scene.act(ChangeAuthor::Api, if is_removed { Change::RemoveService(id) } else { stop });
        assert_eq!((scene.serving(), scene.cause()), (old, HoldCause::DependencyFailed));
    }
}

#[test]
fn a_rollback_cannot_restore_a_version_that_never_passed() {
    for (result, is_allowed) in [(TaskState::Failed, false), (TaskState::Complete, true)] {
        let mut scene = Scene::new(&[MIGRATION]);
        scene.deploy("v2");
        let number = scene.view.history(&scene.web()).current().unwrap().number;
        scene.edit(|spec| drop(spec.labels.insert("team".into(), "shop".into())));
        scene.end(scene.commands()[0], result);

        let target = state::RollbackTarget::Version(number);
        assert_eq!(scene.view.resolve_rollback(&scene.web(), target).is_ok(), is_allowed);
    }
}

#[test]
fn a_lost_command_cannot_start_after_fenced_replicas_have_returned() {
    let mut scene = Scene::new(&[MIGRATION]);
    scene.is_full = true;
    scene.edit(|spec| {
        spec.task.container.labels.insert(labels::ISOLATION_STOP.into(), "15s".into());
    });
    scene.stalled = scene.commands();
    scene.is_full = false;
    scene.settle();

    scene.set_command_node(NodeState::Down);
    scene.settle();
    assert_eq!((scene.replicas("v1").len(), scene.commands()), (2, vec![]));
}

#[test]
fn removing_the_label_of_a_trial_is_recorded_as_a_promotion() {
    for label in [ONE_CANARY, (BLUE_GREEN, "keep 10m"), (BLUE_GREEN, "manual keep 10m")] {
        let mut scene = Scene::new(&[label]);
        scene.deploy("v2");
        scene.edit(|spec| drop(spec.labels.remove(label.0)));
        assert_eq!((scene.phase(), scene.cause()), (None, HoldCause::Promoted));
    }
}

#[test]
fn a_label_edit_during_a_pause_creates_no_rollback_target() {
    let mut scene = Scene::new(&[MIGRATION]);
    scene.deploy("v2");
    scene.set_command_node(NodeState::Down);
    scene.edit(|spec| drop(spec.labels.insert("team".into(), "shop".into())));
    assert!(scene.web().is_command_lost());
    let number = scene.view.history(&scene.web()).current().unwrap().number;

    scene.deploy("v3");
    let target = state::RollbackTarget::Version(number);
    assert!(scene.view.resolve_rollback(&scene.web(), target).is_err());
}

#[test]
fn removing_the_label_after_the_switch_keeps_the_serving_tasks() {
    let mut scene = Scene::new(&[(BLUE_GREEN, "keep 10m")]);
    scene.deploy("v2");
    let new = scene.serving();

    scene.edit(|spec| drop(spec.labels.remove(BLUE_GREEN)));
    assert_eq!((scene.phase(), scene.active(|_| true)), (None, new));
    assert_eq!(scene.web().delivery.decisions.last().unwrap().phase, HoldPhase::Switched);
    assert_eq!(scene.web().previous.as_ref().unwrap().task.container.image, "v1");
}

#[test]
fn a_missing_job_holds_a_stack_update_only_briefly() {
    let mut scene = Scene::new(&[(labels::STACK, "shop"), (labels::DEPENDS_ON, "gone:completed")]);
    scene.deploy("v2");
    assert_eq!((scene.cause(), scene.replicas("v2").len()), (HoldCause::Ready, 2));
}
