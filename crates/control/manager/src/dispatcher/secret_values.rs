//! Holds the values from secret drivers for one session, until the node has taken them.
//!
//! A value stays in memory only while its task waits. Ending the wait or the session drops the
//! value and cancels the calls that are still running.

use std::collections::{BTreeMap, BTreeSet};

use state::Snapshot;
use tokio::task::JoinSet;
use types::{SecretOrConfigId, TaskId};
use wire::v1::DataFileItem;

use super::secret_calls::FetchResult;

/// The tasks of one node that are waiting for values.
#[derive(Default)]
pub(crate) struct WaitingTasks {
    tasks: BTreeMap<TaskId, WaitingTask>,
    unsent: BTreeSet<(TaskId, SecretOrConfigId)>,
    /// The derived IDs of the values that the node should drop.
    removed: Vec<SecretOrConfigId>,
}

struct WaitingTask {
    _fetches: JoinSet<()>,
    results: BTreeMap<SecretOrConfigId, FetchResult>,
}

impl WaitingTasks {
    pub(super) fn contains(&self, task: TaskId) -> bool {
        self.tasks.contains_key(&task)
    }

    pub(super) fn insert(&mut self, task: TaskId, fetches: JoinSet<()>) {
        if !fetches.is_empty() {
            self.tasks.insert(task, WaitingTask { _fetches: fetches, results: BTreeMap::new() });
        }
    }

    /// Returns `true` if the task was waiting.
    pub(super) fn remove(&mut self, task: TaskId) -> bool {
        let Some(waiting) = self.tasks.remove(&task) else { return false };
        self.removed.extend(waiting.results.keys().map(|secret| secret.for_task(task)));
        true
    }

    pub(super) fn set_result(&mut self, task: TaskId, secret: SecretOrConfigId, to: FetchResult) {
        if let Some(waiting) = self.tasks.get_mut(&task) {
            waiting.results.insert(secret, to);
            self.unsent.insert((task, secret));
        }
    }

    pub(super) fn forget_sent(&mut self) {
        for (task, waiting) in &self.tasks {
            self.unsent.extend(waiting.results.keys().map(|secret| (*task, *secret)));
        }
    }

    /// Returns the results to send and the IDs to remove, and counts them as sent.
    pub(super) fn take_changes(
        &mut self,
        view: &Snapshot,
    ) -> (Vec<DataFileItem>, Vec<SecretOrConfigId>) {
        let is_over = |id: &TaskId| view.task(*id).is_none_or(|task| !task.is_active());
        for task in self.tasks.keys().copied().filter(is_over).collect::<Vec<_>>() {
            self.remove(task);
        }

        let unsent = std::mem::take(&mut self.unsent).into_iter();
        let items = unsent.filter_map(|(task, secret)| self.item(view, task, secret)).collect();
        (items, std::mem::take(&mut self.removed))
    }

    fn item(&self, view: &Snapshot, task: TaskId, id: SecretOrConfigId) -> Option<DataFileItem> {
        let result = self.tasks.get(&task)?.results.get(&id)?;
        let secret = view.content(id)?;

        Some(DataFileItem {
            id: wire::id_bytes(id.for_task(task).0),
            version: secret.meta.version,
            name: secret.spec.name.clone(),
            kind: secret.kind as u32,
            data: result.as_ref().map(|value| value.0.clone()).unwrap_or_default().into(),
            template: secret.spec.template.clone(),
            driver_error: result.as_ref().err().cloned().unwrap_or_default(),
        })
    }
}
