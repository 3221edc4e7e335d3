//! Tries the secret drivers for a replacement that can't get a node while its predecessor runs.
//!
//! A stop-first update must not stop a task if its replacement could not get its secrets. But the
//! replacement may need the old task's host port or resources, and so has no node to ask for them.
//! The leader then fetches them with the old task's node in the request, and discards the values.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;

use base::Millis;
use state::Snapshot;
use tokio::task::JoinSet;
use types::{SecretOrConfigId, Task, TaskCause, TaskId, TaskState, TaskStatus, limits};

use super::event_loop::Dispatcher;
use super::secret_calls::{FetchTarget, SecretCalls};

/// Most replacements get a node well within this time, which cancels the trial before any call.
const PLACEMENT_WAIT: Millis = Millis::from_secs(3);

/// The running trials, by their replacements.
#[derive(Default)]
pub(super) struct SecretTrials(BTreeMap<TaskId, SecretTrial>);

struct SecretTrial {
    _fetches: JoinSet<()>,
    missing: BTreeSet<SecretOrConfigId>,
}

impl SecretTrials {
    /// Starts or ends the trials that depend on a task that has changed.
    fn follow(&mut self, view: &Snapshot, id: TaskId, calls: &mut SecretCalls) {
        self.refresh(view, id, calls);

        // An outdated task that has only now started running may be some trial's predecessor.
        let is_kept = |task: &&Arc<Task>| {
            task.status.state == TaskState::Running
                && view.service(task.service).is_some_and(|service| {
                    service.revision != task.revision
                        && view.uses_secret_drivers(&service.spec.task)
                })
        };
        let Some(old) = view.task(id).filter(is_kept) else { return };
        let slot = view.tasks_of_service(old.service).filter(|it| it.slot_key() == old.slot_key());
        slot.for_each(|successor| self.refresh(view, successor.id, calls));
    }

    /// Starts or ends the trial of a task.
    fn refresh(&mut self, view: &Snapshot, task: TaskId, calls: &mut SecretCalls) {
        let Some((node, missing)) =
            view.task(task).and_then(|it| dispatch::secrets_to_try(view, it))
        else {
            self.0.remove(&task);
            return;
        };

        self.0.entry(task).or_insert_with(|| {
            let target = |&secret| FetchTarget { node, session: None, task, secret };
            let fetches = calls.start(view, missing.iter().map(target), PLACEMENT_WAIT);
            SecretTrial { _fetches: fetches, missing }
        });
    }

    /// Records the result of a call, and returns the task's new status if it has to be stored.
    fn record(
        &mut self,
        view: &Snapshot,
        target: FetchTarget,
        error: Option<String>,
        calls: &mut SecretCalls,
    ) -> Option<TaskStatus> {
        let trial = self.0.get_mut(&target.task)?;
        let known = view.task(target.task)?.status.clone();
        if error.is_none() {
            trial.missing.remove(&target.secret);
        }

        let cause = match &error {
            Some(_) => TaskCause::AwaitsSecrets,
            None if trial.missing.is_empty() => TaskCause::SecretsAvailable,
            None => return None,
        };
        let error =
            error.map(|it| it[..it.floor_char_boundary(limits::STATUS_TEXT_BYTES_MAX)].into());
        if cause == TaskCause::AwaitsSecrets && known.awaits_secrets() && known.error == error {
            return None;
        }

        // Storing the result ends this second trial. It only runs if the report is lost.
        if cause == TaskCause::SecretsAvailable {
            self.0.remove(&target.task);
            self.refresh(view, target.task, calls);
        }
        Some(TaskStatus { error, stated_cause: Some(cause), ..known })
    }
}

impl Dispatcher {
    /// Updates the fetches and trials that depend on a task that has changed.
    pub(super) fn follow_secret_drivers(&mut self, id: TaskId) {
        self.secret_trials.follow(&self.view, id, &mut self.secret_calls);
        if self.view.task(id).is_none_or(|task| task.status.state >= TaskState::Running) {
            self.secret_calls.forget_requests_for(id);
        }
    }

    pub(super) fn restart_secret_trials(&mut self) {
        self.secret_trials = SecretTrials::default();
        self.secret_calls.forget_requests();
        if self.led_term.is_some() {
            for task in self.view.tasks().filter(|task| task.desired == TaskState::Ready) {
                self.secret_trials.refresh(&self.view, task.id, &mut self.secret_calls);
            }
        }
    }

    pub(super) fn record_trial(&mut self, target: FetchTarget, error: Option<String>) {
        let calls = &mut self.secret_calls;
        if let Some(status) = self.secret_trials.record(&self.view, target, error, calls) {
            self.batch.report(target.task, status);
            self.flush_soon();
        }
    }
}
