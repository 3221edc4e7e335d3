//! Records which bind sources existed where a stack's service first ran.
//!
//! The record is part of the service, so it outlives tasks, updates and leaders. A source that has
//! existed never counts as created again.

use types::replay::Gate;
use types::{BindSource, Service, Task, TaskId, TaskState, TaskStatus, limits};

use crate::apply::EntryStamp;
use crate::{Snapshot, StateEvent};

impl Snapshot {
    /// The indexes of the task's mounts whose sources hold the user's data, and must not be created
    /// although the spec allows it.
    #[must_use]
    pub fn required_binds(&self, task: &Task) -> Vec<u32> {
        let service = self.service(task.service).filter(|it| it.spec.stack().is_some());
        let revision = self.revision(task.service, task.revision);
        let (Some(service), Some(revision)) = (service, revision) else { return Vec::new() };

        let has_existed = |service: &Service, path: &str| {
            service.bind_sources.get(path).is_some_and(|source| source.existed)
        };
        let is_required = |path: &str| {
            if service.bind_sources.contains_key(path) || task.status.state >= TaskState::Running {
                return has_existed(service, path);
            }
            // A new service must not create the directory that another one is waiting for.
            let stack = service.spec.stack().unwrap_or_default();
            self.services_of_stack(stack).any(|other| has_existed(other, path))
        };
        let binds = revision.spec.container.bind_sources();
        let required = binds.filter(|(_, path, mount)| mount.creates_source() && is_required(path));
        required.map(|(index, ..)| index).collect()
    }

    /// `true` if the task must not create a source yet, because a task that starts together with it
    /// may still find that source on another node.
    #[must_use]
    pub fn awaits_bind_reports(&self, task: &Task) -> bool {
        let service = self.service(task.service).filter(|it| it.spec.stack().is_some());
        let revision = self.revision(task.service, task.revision);
        let (Some(service), Some(revision)) = (service, revision) else { return false };

        let can_decide = |task: &Task| {
            (TaskState::Assigned..=TaskState::Preparing).contains(&task.status.state)
                && task.desired <= TaskState::Running
                && revision.spec.container.bind_sources().any(|(_, path, mount)| {
                    mount.creates_source() && is_undecided(service.bind_sources.get(&path), task)
                })
        };
        self.follows(Gate::BindSources)
            && can_decide(task)
            && self.tasks_of_service(task.service).any(|other| {
                other.status.missing_binds.is_none()
                    && other.node != task.node
                    && other.revision == task.revision
                    && can_decide(other)
            })
    }

    /// The tasks whose nodes report on their bind sources for the first time.
    pub(super) fn first_bind_reports(&self, reports: &[(TaskId, TaskStatus)]) -> Vec<TaskId> {
        let checked = reports.iter().filter(|(_, status)| status.missing_binds.is_some());
        let tasks = checked.filter_map(|(id, _)| self.task(*id));
        tasks.filter(|task| task.status.missing_binds.is_none()).map(|task| task.id).collect()
    }

    pub(super) fn record_bind_sources(
        &mut self,
        stamp: EntryStamp,
        id: TaskId,
        events: &mut Vec<StateEvent>,
    ) {
        let Some(task) = self.task(id) else { return };
        let service = self.service(task.service).filter(|it| it.spec.stack().is_some());
        let revision = self.revision(task.service, task.revision);
        let (Some(service), Some(revision)) = (service, revision) else { return };
        let Some(missing) = &task.status.missing_binds else { return };

        let since = task.meta.created;
        let mut sources = service.bind_sources.clone();
        for (index, path, mount) in revision.spec.container.bind_sources() {
            let is_missing = missing.contains(&index);
            if is_undecided(sources.get(&path), task) && (!is_missing || mount.creates_source()) {
                let existed = !is_missing && !self.was_created_by_stack(service, task, &path);
                sources.insert(path, BindSource { existed, since });
            }
        }
        if sources.len() > limits::BIND_SOURCES_KEPT {
            let mounted = service.spec.task.container.bind_sources();
            sources = mounted.filter_map(|(_, path, _)| sources.remove_entry(&path)).collect();
        }

        if sources != service.bind_sources {
            let id = service.id;
            // Cannot fail: the service has just been looked up.
            let _ = self.with_service(stamp, id, events, |service| service.bind_sources = sources);
        }
    }

    /// `true` if another task of the stack has created the source on the node of `task`.
    fn was_created_by_stack(&self, service: &Service, task: &Task, source: &str) -> bool {
        let has_created = |other: &Task| {
            let missing = other.status.missing_binds.as_ref().filter(|it| !it.is_empty())?;
            let owner =
                self.service(other.service).filter(|it| it.spec.stack() == service.spec.stack())?;
            // That task was rejected instead.
            if owner.bind_sources.get(source).is_some_and(|it| it.existed) {
                return None;
            }

            let revision = self.revision(other.service, other.revision)?;
            Some(revision.spec.container.bind_sources().any(|(index, path, mount)| {
                path == source && mount.creates_source() && missing.contains(&index)
            }))
        };
        task.node.is_some_and(|node| {
            self.tasks_on_node(node).any(|other| has_created(other) == Some(true))
        })
    }
}

/// Among the first tasks, which start together, one that finds the source decides.
fn is_undecided(source: Option<&BindSource>, task: &Task) -> bool {
    source.is_none_or(|it| !it.existed && task.meta.created <= it.since)
}
