//! Checks and stores the leader's rollout decisions.

use std::collections::BTreeSet;
use std::sync::Arc;

use types::delivery::HoldPhase;
use types::replay::Gate;
use types::{Service, ServiceId, Task, TaskId, TaskState, VersionCause};

use super::{ChangeOrigin, EntryStamp, missing, out_of_date};
use crate::history::NewVersion;
use crate::{ApplyError, Change, PreviousSpec, Revert, Snapshot, StateEvent, Transition};

/// The services whose rollouts the leader has decided. Below level 8, the others get the rules in
/// `replay`.
#[derive(Clone, Copy, Debug, Default)]
pub(crate) enum Decided<'a> {
    #[default]
    Nothing,
    Services(&'a BTreeSet<ServiceId>),
    Everything,
}

impl Decided<'_> {
    pub(super) fn covers(self, id: ServiceId) -> bool {
        match self {
            Self::Nothing => false,
            Self::Services(ids) => ids.contains(&id),
            Self::Everything => true,
        }
    }
}

pub(super) fn decided_services(changes: &[Change]) -> BTreeSet<ServiceId> {
    let service = |change: &Change| match change {
        Change::SetRollout(transition) => Some(transition.service),
        _ => None,
    };
    changes.iter().filter_map(service).collect()
}

impl Snapshot {
    /// Applies a change to the leader's own copy of the state, without any rollout rules, and
    /// returns its events. Discard the copy if this fails.
    ///
    /// # Errors
    /// The store would reject the change too.
    pub fn preview(
        &mut self,
        stamp: EntryStamp,
        deploy: &str,
        change: &Change,
    ) -> Result<Vec<StateEvent>, ApplyError> {
        let origin = ChangeOrigin { caller: "", deploy, decided: Decided::Everything };
        let mut events = Vec::new();
        self.apply_one(stamp, origin, change, &mut events)?;
        Ok(events)
    }

    pub(super) fn set_rollout(
        &mut self,
        stamp: EntryStamp,
        transition: &Transition,
        events: &mut Vec<StateEvent>,
    ) -> Result<(), ApplyError> {
        let id = transition.service;
        let old = Arc::clone(self.service(id).ok_or_else(|| missing("service", &id))?);
        self.check_basis(stamp, &old, transition)?;
        let stopped = self.losing_tasks(transition);

        if let Some(revert) = &transition.revert {
            self.revert(stamp, &old, revert, events)?;
        }

        let mut service = Service::clone(self.service(id).unwrap_or(&old));
        service.delivery.clone_from(&transition.delivery);
        service.update.clone_from(&transition.update);
        if let Some(hold) = &mut service.delivery.hold {
            hold.index = resolve(hold.index, stamp);
            hold.first_revision = resolve(hold.first_revision, stamp);
        }
        self.set_previous(&mut service, &old, transition.previous);

        // The network map derives from task events which tasks get traffic.
        let is_switched =
            |it: &Service| it.hold().is_some_and(|it| it.phase == HoldPhase::Switched);
        if is_switched(&old) != is_switched(&service) {
            self.announce_tasks(id, Task::is_active, events);
        }

        self.with_service(stamp, id, events, |stored| *stored = service)?;
        for task in stopped {
            self.with_task(stamp, task, events, |task| task.desired = TaskState::Shutdown)?;
        }
        self.release_unused_revisions(id);
        Ok(())
    }

    fn check_basis(
        &self,
        stamp: EntryStamp,
        service: &Service,
        transition: &Transition,
    ) -> Result<(), ApplyError> {
        let basis = &transition.basis;
        let is_current = resolve(basis.spec_version, stamp) == service.meta.spec_version
            && basis.delivery == service.delivery
            && basis.update == service.update.as_ref().map(|update| update.state)
            && (basis.ready_new_tasks == 0
                || self.count_ready_new_slots(service) >= basis.ready_new_tasks);
        if is_current { Ok(()) } else { Err(out_of_date(service)) }
    }

    fn count_ready_new_slots(&self, service: &Service) -> u64 {
        let mut slots = self.ready_new_slots(service);
        if !self.follows(Gate::UnhealthyTasks) {
            // A manager of release 0.5 applies the same entry, and only sees a running task.
            let unhealthy = self.tasks_of_service(service.id).filter(|it| it.status.is_unhealthy());
            for task in unhealthy.filter(|task| self.is_new_task(task)) {
                let mut task = Task::clone(task);
                task.status.stated_cause = Some(types::TaskCause::Other);
                slots.extend(self.is_ready(&task).then_some(task.slot));
            }
        }
        slots.len() as u64
    }

    /// The entry that ends a hold also stops the tasks that lose. Afterwards, the orchestrator sees
    /// ordinary slots, and can't mistake a rejected task for the replacement of a stable one.
    fn losing_tasks(&self, transition: &Transition) -> Vec<TaskId> {
        if transition.kept == crate::KeptTasks::Both {
            return Vec::new();
        }

        let tasks = self.tasks_of_service(transition.service).filter(|task| {
            task.desired <= TaskState::Running
                && !self.is_pre_deploy(task)
                && !transition.kept.contains(task.slot, self.is_new_task(task))
        });
        tasks.map(|task| task.id).collect()
    }

    fn revert(
        &mut self,
        stamp: EntryStamp,
        old: &Service,
        revert: &Revert,
        events: &mut Vec<StateEvent>,
    ) -> Result<(), ApplyError> {
        self.check_service_networking(old.id, &revert.spec)?;
        self.check_file_references(&revert.spec)?;

        let new = NewVersion {
            spec: Arc::clone(&revert.spec),
            files: self.resolve_files(&revert.spec, &revert.files),
            cause: VersionCause::AutomaticRollback,
            origin: ChangeOrigin { decided: Decided::Everything, ..ChangeOrigin::default() },
        };
        self.replace_spec(stamp, old, &new, events, |_| {})
    }

    fn set_previous(&mut self, service: &mut Service, old: &Service, previous: PreviousSpec) {
        match previous {
            PreviousSpec::Unchanged => {}
            PreviousSpec::Nothing => service.previous = None,
            PreviousSpec::Stable => {
                let held = if service.stable().is_some() { &*service } else { old };
                let Some(version) = self.stable_version(held) else { return };
                service.previous = self.stable_spec(held);
                self.set_previous_files(service.id, &version.files);
            }
        }
    }

    /// A change of the spec leaves its old revision in place, since a hold may be about to keep it.
    pub(super) fn release_unused_revisions(&mut self, id: ServiceId) {
        let revisions = self.revisions.range((id, 0)..=(id, u64::MAX));
        for key in revisions.map(|(key, _)| *key).collect::<Vec<_>>() {
            self.release_revision(key);
        }
    }
}

fn resolve(index: u64, stamp: EntryStamp) -> u64 {
    if index == Transition::THIS_ENTRY { stamp.index } else { index }
}
