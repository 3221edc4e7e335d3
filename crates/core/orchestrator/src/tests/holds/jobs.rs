//! Tests for updates whose migration job is changed or removed while they wait for it.

use std::sync::Arc;

use state::{Change, ChangeAuthor};
use testkit::service_id;
use types::delivery::HoldCause;
use types::{NodeState, ServiceMode, TaskState, labels};

use super::scene::Scene;

fn edit_job(scene: &mut Scene, change: impl FnOnce(&mut types::ServiceSpec)) {
    let id = service_id("migrate");
    let job = scene.view.service(id).unwrap();
    let expect = job.meta.spec_version;
    let mut spec = Arc::clone(&job.spec);
    change(Arc::make_mut(&mut spec));
    scene.act(ChangeAuthor::Api, Change::UpdateService { id, expect, spec });
}

/// The update of `web` waits for a new version of `migrate`.
fn scene_with_running_job() -> Scene {
    let mut scene = Scene::new(&[(labels::DEPENDS_ON, "migrate:completed")]);
    edit_job(&mut scene, |spec| spec.task.container.image = "v2".into());
    scene.deploy("v2");
    scene
}

#[test]
fn scaling_down_or_scheduling_a_running_job_fails_the_waiting_update() {
    for is_scaled in [false, true] {
        let mut scene = scene_with_running_job();
        edit_job(&mut scene, |spec| match &mut spec.mode {
            ServiceMode::ReplicatedJob(job) if is_scaled => job.total_completions = 0,
            _ => drop(spec.labels.insert("shoal.schedule".into(), "@daily".into())),
        });
        assert_eq!((scene.replicas("v1").len(), scene.cause()), (2, HoldCause::DependencyFailed));
    }
}

#[test]
fn rolling_a_job_back_fails_the_waiting_update() {
    let mut scene = scene_with_running_job();
    let id = service_id("migrate");
    let expect = scene.view.service(id).unwrap().meta.spec_version;
    let status = scene.web().update.clone().unwrap();
    scene.act(ChangeAuthor::Api, Change::RollBack { id, expect, status, forget: false });
    assert_eq!((scene.replicas("v1").len(), scene.cause()), (2, HoldCause::DependencyFailed));
}

#[test]
fn a_global_job_that_loses_a_node_does_not_release_the_update() {
    let mut scene = Scene::new(&[(labels::DEPENDS_ON, "everywhere:completed")]);
    let mut spec =
        types::ServiceSpec::clone(&scene.view.service(service_id("migrate")).unwrap().spec);
    spec.name = "everywhere".into();
    spec.mode = ServiceMode::GlobalJob;
    let id = Scene::RECREATED;
    scene.act(ChangeAuthor::Api, Change::CreateService { id, spec: spec.into() });
    scene.deploy("v2");

    let node = Some(testkit::node_id("a"));
    let task = scene.view.tasks_of_service(id).find(|it| it.node == node).unwrap().id;
    scene.end(task, TaskState::Complete);
    scene.set_command_node(NodeState::Down);
    assert!(scene.replicas("v2").is_empty());

    scene.act(ChangeAuthor::Api, Change::RemoveNode(testkit::node_id("b")));
    assert_eq!(scene.replicas("v2").len(), 2);
}

#[test]
fn a_recreated_job_waits_for_the_removed_tasks_of_its_stack() {
    let mut scene = Scene::new(&[]);
    edit_job(&mut scene, |spec| {
        spec.labels.insert(labels::STACK.into(), "shop".into());
        spec.task.container.labels.insert(labels::STACK.into(), "shop".into());
    });
    let old = service_id("migrate");
    let spec = Arc::clone(&scene.view.service(old).unwrap().spec);
    scene.stalled = scene.view.tasks_of_service(old).map(|it| it.id).collect();

    let id = Scene::RECREATED;
    scene.act(ChangeAuthor::Api, Change::RemoveService(old));
    scene.act(ChangeAuthor::Api, Change::CreateService { id, spec });
    assert_eq!(scene.view.tasks_of_service(id).count(), 0);

    scene.end(scene.stalled[0], TaskState::Shutdown);
    assert_eq!(scene.view.tasks_of_service(id).count(), 1);
}

#[test]
fn a_deploy_that_schedules_the_job_does_not_undo_its_own_earlier_requests() {
    let mut scene = scene_with_running_job();
    scene.deploy_id = "second".into();
    scene.deploy("v3");
    edit_job(&mut scene, |spec| drop(spec.labels.insert("shoal.schedule".into(), "@daily".into())));
    assert_eq!(scene.replicas("v3").len(), 2);
}
