//! Decides which tasks to adopt after a restore, when nodes run tasks that the backup doesn't
//! contain.
//!
//! Adoption never displaces a task that is known to run, and never undoes a user's change. A
//! template that the managers don't know is only accepted by an administrator.

use std::sync::Arc;

use base::Timestamp;
use state::{Change, ChangeAuthor, ChangeSet, EntryStamp, Snapshot};
use types::{Labels, Slot, Task, TaskSpec, TaskState, limits};

/// A task that the backup doesn't contain, as its node has stored it.
#[derive(Clone, Debug, PartialEq)]
pub struct UnknownTask {
    pub task: Task,
    pub service_name: Arc<str>,
    pub service_labels: Arc<Labels>,
    pub spec: Arc<TaskSpec>,
}

impl UnknownTask {
    #[must_use]
    pub fn adoption(&self) -> Change {
        let mut task = Box::new(self.task.clone());
        // The cluster's format level may lack this, and the node's next report brings it back.
        task.status.file_binds = None;
        Change::AdoptTask { task, spec: Arc::clone(&self.spec) }
    }

    fn has_template(&self, known: &TaskSpec) -> bool {
        // Nodes do not store logins.
        let mut known = known.clone();
        known.container.registry_auth.clone_from(&self.spec.container.registry_auth);
        known == *self.spec
    }

    /// Adopts the task in `view`, a working copy, or explains why it stays unknown.
    pub fn try_adopt(&self, view: &mut Snapshot, now: Timestamp) -> Result<(), String> {
        let restored = view.restore_info().ok_or("the swarm was not restored")?;
        let service = view.service(self.task.service).ok_or("its service is not in the backup")?;
        if service.spec.mode.is_job() {
            return Err("it belongs to a later run of its job".into());
        }
        if service.spec.mode.is_global() != (self.task.slot == Slot::Node)
            || self.task.revision >= restored.index
        {
            return Err("it does not match its service".into());
        }
        if service.meta.spec_version >= restored.index {
            return Err("its service has been changed since the restore".into());
        }
        let revision = view.revision(service.id, self.task.revision);
        let revision = revision.filter(|revision| self.has_template(&revision.spec));
        let revision =
            revision.ok_or("it runs a version of its service that is not in the backup")?;
        if !view.node_of(&self.task).is_some_and(|node| revision.allows(node)) {
            return Err("its service is not allowed to run on this node".into());
        }
        if !restored.is_recent(now) {
            let hours = limits::RESTORE_WINDOW.0 / 3_600_000;
            return Err(format!("the restore was more than {hours} hours ago"));
        }
        let is_rival = |other: &Arc<Task>| {
            let is_heard = view
                .node_of(other)
                .is_some_and(|node| !node.is_lost() && !restored.awaited.contains(&node.id));
            other.slot_key() == self.task.slot_key()
                && other.is_active()
                && other.status.state == TaskState::Running
                && !other.status.is_unhealthy()
                && is_heard
        };
        if view.tasks_of_service(service.id).any(is_rival) {
            return Err("another task has replaced it".into());
        }
        let stamp = EntryStamp { index: view.index() + 1, time: view.time() };
        let atom = ChangeSet::one(ChangeAuthor::Dispatch, self.adoption());
        view.apply(stamp, &atom, &mut Vec::new()).map_err(|rejection| rejection.to_string())
    }
}

#[cfg(test)]
mod tests {
    use testkit::{fixture, node_id};
    use types::{TaskId, TaskStatus};

    use super::*;

    #[test]
    fn only_a_task_that_the_managers_could_have_made_is_adopted_without_a_user() {
        let file = fixture(
            "node a ready label.zone=in
             node b ready
             service web replicas=1 constraint=node.labels.zone==in
             task web.1 @a running",
        );
        let view = file.view.restored(9, file.now);
        let known = (**view.tasks().next().unwrap()).clone();
        let status = TaskStatus { state: TaskState::Running, ..TaskStatus::default() };
        let honest = UnknownTask {
            spec: Arc::clone(&view.revision(known.service, known.revision).unwrap().spec),
            task: Task { id: TaskId::MAX, slot: Slot::Replica(2), status, ..known },
            service_name: "web".into(),
            service_labels: Arc::default(),
        };
        assert_eq!(honest.try_adopt(&mut view.clone(), file.now), Ok(()));

        let mut other_image = honest.clone();
        Arc::make_mut(&mut other_image.spec).container.image = "other".into();
        let mut newer = other_image.clone();
        newer.task.revision += 1;
        let mut misplaced = honest.clone();
        misplaced.task.node = Some(node_id("b"));
        for (survivor, now, reason) in [
            (other_image, file.now, "a version of its service that is not in the backup"),
            (newer, file.now, "a version of its service that is not in the backup"),
            (misplaced, file.now, "is not allowed to run on this node"),
            (honest, file.now + limits::RESTORE_WINDOW, "more than 6 hours ago"),
        ] {
            let rejection = survivor.try_adopt(&mut view.clone(), now).unwrap_err();
            assert!(rejection.contains(reason), "{rejection}");
        }
    }
}
