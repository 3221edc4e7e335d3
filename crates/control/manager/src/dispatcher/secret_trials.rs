//! Tries the secret drivers for a replacement that can't get a node while its predecessor runs.
//!
//! A stop-first update must not stop a task if its replacement could not get its secrets. But the
//! replacement may need the old task's host port or resources, and so has no node to ask for them.
//! The leader then fetches them with the old task's node in the request, and discards the values.

use std::collections::BTreeSet;
use std::sync::Arc;

use base::Millis;
use tokio::task::JoinSet;
use types::{SecretOrConfigId, Task, TaskCause, TaskId, TaskState, TaskStatus, limits};

use super::event_loop::Dispatcher;
use super::secret_calls::FetchTarget;

/// Most replacements get a node well within this time, which cancels the trial before any call.
const PLACEMENT_WAIT: Millis = Millis::from_secs(3);

pub(super) struct SecretTrial {
    _fetches: JoinSet<()>,
    missing: BTreeSet<SecretOrConfigId>,
}

impl Dispatcher {
    /// Updates the fetches and trials that depend on a task that has changed.
    pub(super) fn follow_secret_drivers(&mut self, id: TaskId) {
        self.follow_secret_trial(id);
        let task = self.view.task(id);
        if task.is_none_or(|task| task.status.state >= TaskState::Running) {
            self.secret_call_limits.requests.remove(&id);
        }

        // An outdated task that has only now started running may be some trial's predecessor.
        let is_kept = |task: &&Arc<Task>| {
            task.status.state == TaskState::Running
                && self.view.service(task.service).is_some_and(|service| {
                    service.revision != task.revision
                        && self.view.uses_secret_drivers(&service.spec.task)
                })
        };
        let Some(old) = task.filter(is_kept) else { return };
        let slot =
            self.view.tasks_of_service(old.service).filter(|it| it.slot_key() == old.slot_key());
        for successor in slot.map(|it| it.id).collect::<Vec<_>>() {
            self.follow_secret_trial(successor);
        }
    }

    /// Starts or ends the trial of a task.
    fn follow_secret_trial(&mut self, task: TaskId) {
        let known = self.view.task(task).filter(|_| self.led_term.is_some());
        let Some((node, missing)) = known.and_then(|it| dispatch::secrets_to_try(&self.view, it))
        else {
            self.secret_trials.remove(&task);
            return;
        };

        if !self.secret_trials.contains_key(&task) {
            let target = |&secret| FetchTarget { node, session: None, task, secret };
            let fetches = self.start_fetches(missing.iter().map(target), PLACEMENT_WAIT);
            self.secret_trials.insert(task, SecretTrial { _fetches: fetches, missing });
        }
    }

    pub(super) fn restart_secret_trials(&mut self) {
        self.secret_trials.clear();
        self.secret_call_limits.requests.clear();
        if self.led_term.is_none() {
            return;
        }

        let view = self.view.clone();
        let waiting = view.tasks().filter(|task| dispatch::secrets_to_try(&view, task).is_some());
        waiting.for_each(|task| self.follow_secret_trial(task.id));
    }

    pub(super) fn record_trial(&mut self, target: FetchTarget, error: Option<String>) {
        let Some(trial) = self.secret_trials.get_mut(&target.task) else { return };
        let Some(known) = self.view.task(target.task).map(|it| it.status.clone()) else { return };
        if error.is_none() {
            trial.missing.remove(&target.secret);
        }

        let cause = match &error {
            Some(_) => TaskCause::AwaitsSecrets,
            None if trial.missing.is_empty() => TaskCause::SecretsAvailable,
            None => return,
        };
        let error =
            error.map(|it| it[..it.floor_char_boundary(limits::STATUS_TEXT_BYTES_MAX)].into());
        if cause == TaskCause::AwaitsSecrets && known.awaits_secrets() && known.error == error {
            return;
        }
        self.batch.report(target.task, TaskStatus { error, stated_cause: Some(cause), ..known });
        self.flush_soon();

        // Storing the result ends this second trial. It only runs if the report is lost.
        if cause == TaskCause::SecretsAvailable {
            self.secret_trials.remove(&target.task);
            self.follow_secret_trial(target.task);
        }
    }
}
