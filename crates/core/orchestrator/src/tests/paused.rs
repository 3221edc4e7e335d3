//! A paused update doesn't spread to the slots that it hasn't reached.

use base::Millis;
use state::{Change, ChangeAuthor};
use types::delivery::PRE_DEPLOY;
use types::{
    FailureAction, ServiceMode, TaskState, UpdateCause, UpdateConfig, UpdateOrder, UpdateState,
    UpdateStatus, labels,
};

use super::holds::scene::Scene;

/// Returns three replicas of `v1`, whose update to `v2` has paused in the first slot.
fn paused(order: UpdateOrder) -> Scene {
    let mut scene = Scene::with("replicas=3", &[]);
    scene.edit(|spec| spec.update = Some(UpdateConfig { order, ..UpdateConfig::default() }));
    scene.broken_image = Some("v2".into());
    scene.deploy("v2");

    assert_eq!(state_of(&scene), Some(UpdateState::Paused));
    assert_eq!(scene.replicas("v1").len(), 3);
    scene
}

#[test]
fn every_old_task_is_restarted_on_its_own_version() {
    for order in [UpdateOrder::StopFirst, UpdateOrder::StartFirst] {
        let mut scene = paused(order);
        for task in scene.replicas("v1") {
            scene.end(task, TaskState::Failed);
        }

        assert_eq!(scene.replicas("v1").len(), 3, "{order:?}");
        assert_eq!(scene.replicas("v2"), [], "{order:?}");
    }
}

#[test]
fn a_slot_that_the_update_has_reached_does_not_go_back() {
    let mut scene = Scene::with("replicas=3", &[]);
    scene.edit(|spec| {
        let delay = Millis::from_secs(600).into();
        spec.update = Some(UpdateConfig { delay, monitor: delay, ..UpdateConfig::default() });
    });
    scene.deploy("v2");

    for _ in 0..2 {
        scene.end(scene.replicas("v2")[0], TaskState::Failed);
        assert_eq!(state_of(&scene), Some(UpdateState::Paused));
        assert_eq!([scene.replicas("v1").len(), scene.replicas("v2").len()], [2, 1]);
    }
}

#[test]
fn a_working_task_is_not_replaced_during_the_pause() {
    for order in [UpdateOrder::StopFirst, UpdateOrder::StartFirst] {
        let mut scene = paused(order);
        let before = scene.replicas("v1");
        scene.broken_image = None;
        (0..4).for_each(|_| scene.settle());
        assert_eq!(scene.active(|_| true), before, "{order:?}");

        scene.edit(|_| {});
        assert_eq!(scene.replicas("v2").len(), 3, "{order:?}");
    }
}

#[test]
fn scaling_and_stopping_leave_the_update_paused() {
    let mut scene = paused(UpdateOrder::StartFirst);
    for count in [5, 0, 2] {
        scene.edit(|spec| spec.mode = ServiceMode::Replicated(count));
        assert_eq!(scene.replicas("v1").len() as u64, count);
    }

    scene.edit(|spec| drop(spec.labels.insert(labels::STOPPED.into(), "true".into())));
    assert_eq!(scene.active(|_| true), []);
    scene.edit(|spec| drop(spec.labels.remove(labels::STOPPED)));
    assert_eq!(scene.replicas("v1").len(), 2);
    assert_eq!(state_of(&scene), Some(UpdateState::Paused));
}

#[test]
fn a_new_slot_gets_the_good_version_although_that_has_no_tasks_left() {
    let mut scene = Scene::with("replicas=2", &[]);
    scene.edit(|spec| spec.mode = ServiceMode::Replicated(0));
    scene.broken_image = Some("v2".into());
    scene.deploy("v2");
    scene.edit(|spec| spec.mode = ServiceMode::Replicated(1));
    scene.broken_image = Some("v3".into());
    scene.deploy("v3");
    assert_eq!(state_of(&scene), Some(UpdateState::Paused));

    scene.edit(|spec| spec.mode = ServiceMode::Replicated(3));
    assert!(scene.replicas("v1").len() >= 2);
}

#[test]
fn a_version_has_only_worked_once_a_task_has_lasted() {
    use types::delivery::VersionOutcome::{Failed, OnTrial, Worked};
    let outcomes = |scene: &Scene| Vec::from_iter(scene.web().delivery.outcomes.values().copied());

    let mut scene = Scene::with("replicas=1", &[]);
    scene.edit(|spec| spec.mode = ServiceMode::Replicated(0));
    scene.deploy("v2");
    scene.edit(|spec| drop(spec.labels.insert("team".into(), "shop".into())));
    assert_eq!(outcomes(&scene), [Worked, OnTrial, OnTrial]);

    scene.edit(|spec| spec.mode = ServiceMode::Replicated(1));
    scene.broken_image = Some("v3".into());
    scene.edit(|spec| {
        let failure_action = FailureAction::Rollback;
        spec.task.container.image = "v3".into();
        spec.update = Some(UpdateConfig { failure_action, ..UpdateConfig::default() });
    });
    assert_eq!(outcomes(&scene), [Worked, OnTrial, Worked, Failed, Worked]);
    assert_eq!(scene.replicas("v2").len(), 1);
}

#[test]
fn a_paused_rollback_keeps_the_version_that_works() {
    let mut scene = Scene::with("replicas=3", &[]);
    scene.deploy("v2");
    scene.broken_image = Some("v1".into());
    let web = scene.web();
    let status = UpdateStatus::new(UpdateState::RollbackStarted, scene.now, UpdateCause::Other, "");
    let expect = web.meta.spec_version;
    scene.act(ChangeAuthor::Api, Change::RollBack { id: web.id, expect, status, forget: false });
    assert_eq!(state_of(&scene), Some(UpdateState::RollbackPaused));

    for task in scene.replicas("v2") {
        scene.end(task, TaskState::Failed);
    }
    assert_eq!(scene.replicas("v2").len(), 3);
}

#[test]
fn a_rollback_skips_a_failed_version_whose_update_had_to_continue() {
    let mut scene = Scene::with("replicas=1", &[]);
    for (image, failure_action) in
        [("v2", FailureAction::Continue), ("v3", FailureAction::Rollback)]
    {
        scene.broken_image = Some(image.into());
        scene.edit(|spec| {
            spec.task.container.image = image.into();
            spec.update = Some(UpdateConfig { failure_action, ..UpdateConfig::default() });
        });
    }

    assert_eq!(state_of(&scene), Some(UpdateState::RollbackCompleted));
    assert_eq!(scene.web().spec.task.container.image, "v1");
}

#[test]
fn replicas_make_way_only_for_a_command_that_could_start() {
    let mut scene = Scene::new(&[]);
    scene.edit(|spec| {
        spec.task.container.labels.insert(labels::ISOLATION_STOP.into(), "15s".into());
    });
    scene.edit(|spec| drop(spec.labels.insert(PRE_DEPLOY.into(), "migrate".into())));
    let before = scene.replicas("v1");

    scene.broken_image = Some("v2".into());
    scene.deploy("v2");
    assert_eq!(scene.active(|_| true), before);

    scene.is_full = true;
    scene.deploy("v3");
    assert_eq!((scene.replicas("v1"), scene.commands().len()), (before, 1));
}

fn state_of(scene: &Scene) -> Option<UpdateState> {
    scene.web().update.as_ref().map(|update| update.state)
}
