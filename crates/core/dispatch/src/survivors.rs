//! Tasks that nodes run, and that the file of a restore does not know.
//!
//! Owns: which of them their service adopts by itself. Does not know: how nodes keep the others.
//! Invariant: an adoption displaces no task that is known to run, and undoes no change of a user.

use std::sync::Arc;

use state::{Author, Change, ChangeSet, Snapshot, Stamp};
use types::{Labels, Slot, Task, TaskSpec, TaskState};

/// A task as its node has stored it.
#[derive(Clone, Debug, PartialEq)]
pub struct Survivor {
    pub task: Task,
    pub service_name: String,
    pub service_labels: Labels,
    pub spec: Arc<TaskSpec>,
}

impl Survivor {
    #[must_use]
    pub fn adoption(&self) -> Change {
        Change::AdoptTask { task: Box::new(self.task.clone()), spec: Arc::clone(&self.spec) }
    }

    /// Adopts the task in `view`, a working copy.
    ///
    /// # Errors
    /// In words: why it stays unknown.
    pub fn try_adoption(&self, view: &mut Snapshot) -> Result<(), String> {
        let restored = view.restoration().ok_or("the swarm was not restored")?;
        let service = view.service(self.task.service).ok_or("its service is not in the file")?;
        if service.spec.mode.is_job() {
            return Err("it is of a later run of its job".into());
        }
        if service.spec.mode.is_global() != (self.task.slot == Slot::Node)
            || self.task.revision >= restored.index
        {
            return Err("it does not fit its service".into());
        }
        if service.meta.spec_version >= restored.index {
            return Err("its service has been changed since the restore".into());
        }
        let is_rival = |other: &Arc<Task>| {
            let is_heard = view
                .node_of(other)
                .is_some_and(|node| !node.is_lost() && !restored.awaited.contains(&node.id));
            other.slot_key() == self.task.slot_key()
                && other.is_active()
                && other.status.state == TaskState::Running
                && is_heard
        };
        if view.tasks_of_service(service.id).any(is_rival) {
            return Err("another task runs in its place".into());
        }
        let stamp = Stamp { index: view.index() + 1, time: view.time() };
        let atom = ChangeSet::one(Author::Dispatch, self.adoption());
        view.apply(stamp, &atom, &mut Vec::new()).map_err(|refusal| refusal.to_string())
    }
}
