//! Remembers the objects that this manager has set aside because a step panics on them.
//!
//! A failed step runs again whenever it normally would, so any change that removes the cause takes
//! effect at once. Nothing is stored, because the next leader finds the same objects by itself.

use std::collections::BTreeMap;
use std::sync::atomic::{AtomicBool, Ordering};

use parking_lot::Mutex;
use state::{FailedStep, PanicGuard, Snapshot, StoredObject};
use supervision::faults;

/// Further failures are still caught, but not listed.
const FAILURES_MAX: usize = 100_000;

/// The [`PanicGuard`] of a running manager.
#[derive(Debug, Default)]
pub struct SetAsideObjects {
    failures: Mutex<BTreeMap<(StoredObject, &'static str), Failure>>,
    /// Spares a healthy cluster the lock, which it would take for every event.
    has_failures: AtomicBool,
}

#[derive(Debug)]
struct Failure {
    error: String,
    spec_version: u64,
    index: u64,
}

impl SetAsideObjects {
    /// Returns `true` if the failure is new.
    fn insert(&self, view: &Snapshot, key: (StoredObject, &'static str), error: String) -> bool {
        let mut failures = self.failures.lock();
        self.has_failures.store(true, Ordering::Relaxed);

        let has_room = failures.len() < FAILURES_MAX || failures.contains_key(&key);
        let spec_version = spec_version(view, &key.0).unwrap_or_default();
        has_room
            && failures.insert(key, Failure { error, spec_version, index: view.index() }).is_none()
    }
}

impl PanicGuard for SetAsideObjects {
    fn run(
        &self,
        view: &Snapshot,
        step: &'static str,
        object: StoredObject,
        work: &mut dyn FnMut(),
    ) {
        let result = supervision::catch_quietly(|| {
            if faults::is_enabled()
                && let Some(label) = object.label(view)
            {
                faults::point(&format!("{step} {}", label.name));
            }
            work();
        });

        let Err(panic) = result else { return self.record(view, step, object, None) };
        if self.insert(view, (object.clone(), step), panic.summary()) {
            let name = object.label(view).map(|label| label.name);
            tracing::error!(?object, name, step, %panic, "setting an object aside");
        }
    }

    fn record(
        &self,
        view: &Snapshot,
        step: &'static str,
        object: StoredObject,
        error: Option<String>,
    ) {
        if let Some(error) = error {
            self.insert(view, (object, step), error);
        } else if self.has_failures.load(Ordering::Relaxed) {
            self.failures.lock().remove(&(object, step));
        }
    }

    fn failed_steps(&self, view: &Snapshot) -> Vec<FailedStep> {
        let mut failures = self.failures.lock();
        failures.retain(|(object, _), failure| !is_outdated(view, object, failure));
        self.has_failures.store(!failures.is_empty(), Ordering::Relaxed);

        let steps = failures.iter().map(|((object, step), failure)| FailedStep {
            object: object.clone(),
            step,
            error: failure.error.clone(),
        });
        steps.collect()
    }
}

/// A step may never run again for an object that a user has changed or removed. If it does run and
/// still fails, it is listed again.
fn is_outdated(view: &Snapshot, object: &StoredObject, failure: &Failure) -> bool {
    match spec_version(view, object) {
        Some(version) => version > failure.spec_version,
        // An older snapshot may not have the object yet.
        None => view.index() > failure.index,
    }
}

/// Returns `None` if the object is gone, and 0 for kinds whose steps always run again.
fn spec_version(view: &Snapshot, object: &StoredObject) -> Option<u64> {
    match object {
        StoredObject::Service(id) => match view.service(*id) {
            Some(service) => Some(service.meta.spec_version),
            // Removal is a service's last change, after which its tasks still have to be stopped.
            None => object.label(view).map(|_| u64::MAX),
        },
        StoredObject::Node(id) => view.node(*id).map(|it| it.meta.spec_version),
        _ => object.label(view).map(|_| 0),
    }
}
