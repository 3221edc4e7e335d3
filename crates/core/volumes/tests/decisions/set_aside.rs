//! The steps that can fail for a service or a volume, and the reasons that commands then give.

use std::sync::atomic::{AtomicUsize, Ordering};

use state::{FailedStep, PanicGuard, StoredObject};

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
