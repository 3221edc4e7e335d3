//! The steps that can fail for a service or a volume, and the reasons that commands then give.

use std::sync::atomic::{AtomicUsize, Ordering};

use state::{FailedStep, PanicGuard, SetAsideReasons, StoredObject};

use super::*;

/// Lists the given failures, and counts the runs of one step.
#[derive(Debug, Default)]
struct Guard {
    failures: Vec<FailedStep>,
    counted: &'static str,
    runs: AtomicUsize,
}

impl PanicGuard for Guard {
    fn run(&self, _: &Snapshot, step: &'static str, _: StoredObject, work: &mut dyn FnMut()) {
        self.runs.fetch_add(usize::from(step == self.counted), Ordering::Relaxed);
        work();
    }

    fn record(&self, _: &Snapshot, step: &'static str, _: StoredObject, error: Option<String>) {
        assert_eq!(error, None, "{step}");
    }

    fn failed_steps(&self, _: &Snapshot) -> Vec<FailedStep> {
        self.failures.clone()
    }
}

fn edit_spec(view: &mut Snapshot, name: &str, edit: impl FnOnce(&mut ServiceSpec)) {
    let service = Arc::clone(view.service(service_id(name)).unwrap());
    let mut spec = Arc::clone(&service.spec);
    edit(Arc::make_mut(&mut spec));
    let change = Change::UpdateService { id: service.id, expect: service.meta.spec_version, spec };
    apply(view, ChangeAuthor::Api, change);
}

fn set_mounts(scene: &mut Scene, service: &str, volumes: &[&str]) {
    let mount = |name: &&str| Mount {
        source: (*name).into(),
        target: format!("/{name}"),
        ..Mount::default()
    };
    edit_spec(&mut scene.view, service, |spec| {
        spec.task.container.mounts = volumes.iter().map(mount).collect();
    });
}

fn runs_of(step: &'static str, volumes: &[&str]) -> usize {
    let mut scene = Scene::new("service db replicas=1", "");
    set_mounts(&mut scene, "db", volumes);
    let guard = Arc::new(Guard { counted: step, ..Guard::default() });
    scene.view = scene.view.with_guard(Some(Arc::<Guard>::clone(&guard)));

    let _ = decide(scene.input(), &mut VolumeTimers::default());
    guard.runs.load(Ordering::Relaxed)
}

#[test]
fn a_service_without_mounts_has_no_mounts_step() {
    assert_eq!(runs_of("mounts", &["data"]), 1);
    assert_eq!(runs_of("mounts", &[]), 0);
}

#[test]
fn the_new_volumes_of_a_service_succeed_or_fail_together() {
    assert_eq!(runs_of("volume-record", &["data", "logs"]), 1);
}

fn failing(view: Snapshot, object: &StoredObject, steps: [&'static str; 2]) -> Snapshot {
    let failures =
        steps.map(|step| FailedStep { object: object.clone(), step, error: "a bug".into() });
    view.with_guard(Some(Arc::new(Guard { failures: failures.into(), ..Guard::default() })))
}

#[test]
fn a_mounts_failure_is_named_for_every_volume_that_it_stops() {
    let mut scene =
        Scene::new("service x replicas=1\nservice y replicas=1\nservice z replicas=1", "");
    set_mounts(&mut scene, "y", &["data", "logs"]);
    set_mounts(&mut scene, "z", &["other"]);
    for name in ["logs", "other"] {
        scene
            .report("a")
            .volumes
            .local
            .push(LocalVolume { name: name.into(), ..LocalVolume::default() });
    }
    scene.settle();
    let view = failing(scene.view, &service_id("x").into(), ["allocator", "mounts"]);

    let reasons = SetAsideReasons::blocking_moves(&view);
    let named = Some("service x is set aside because its mounts step is failing: a bug");
    for (name, expected) in [("data", named), ("logs", named), ("other", None)] {
        assert_eq!(reasons.of_volume(view.volume(name).unwrap()).as_deref(), expected, "{name}");
    }
}

#[test]
fn a_failure_of_all_routes_is_named_for_services_with_routes_or_starting_tasks() {
    let mut view = fixture(
        "node a ready
         service db replicas=1
         service fresh replicas=1
         service web replicas=1
         task db.1 @a running
         task fresh.1 @a new
         task web.1 @a running",
    )
    .view;
    edit_spec(&mut view, "web", |spec| {
        spec.labels.insert("shoal.http".into(), "shop.test".into());
    });
    let view = failing(view, &StoredObject::Cluster, ["allocator", "routes"]);

    let reasons = SetAsideReasons::blocking_updates(&view);
    let named = Some("the cluster's routes step is failing: a bug");
    for (name, expected) in [("web", named), ("fresh", named), ("db", None)] {
        assert_eq!(reasons.of_service(service_id(name)).as_deref(), expected, "{name}");
    }
}
