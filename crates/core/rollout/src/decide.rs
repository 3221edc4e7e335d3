//! Adds the rollouts' transitions to a change set, before the leader proposes it.

use std::collections::{BTreeMap, BTreeSet};

use base::Timestamp;
use state::{ApplyError, Change, ChangeSet, EntryStamp, Snapshot, StateEvent, Transition};
use types::delivery::{HoldCause, HoldPhase, HoldStep, Verdict};
use types::{Service, ServiceId, ServiceMode, ServiceSpec, VersionCause};

use crate::draft::Draft;
use crate::event::{Event, SpecChange};
use crate::versions::has_failed;

/// A change set that is ready to be proposed.
#[derive(Debug)]
pub struct Decided {
    pub change_set: ChangeSet,
    /// If so, the store rejects it as out of date when a rollout has moved on meanwhile. Deciding
    /// again then helps.
    pub has_transitions: bool,
}

/// `deploy` identifies the `stack deploy` that the changes belong to, if any.
///
/// # Errors
/// The store would reject a change, or a hold is in the wrong phase for a step.
pub fn decide(
    view: &Snapshot,
    now: Timestamp,
    deploy: &str,
    change_set: ChangeSet,
) -> Result<Decided, ApplyError> {
    if !change_set.changes.iter().any(is_relevant) {
        return Ok(Decided { change_set, has_transitions: false });
    }

    let stamp = EntryStamp { index: view.index() + 1, time: now.max(view.time()) };
    let rewritten = change_set.changes.iter().filter_map(rewritten_service).collect();
    let mut planner = Planner {
        view: view.clone(),
        stamp,
        deploy,
        changes: Vec::new(),
        rewritten,
        changed: BTreeMap::new(),
    };
    change_set.changes.into_iter().try_for_each(|change| planner.add(change))?;
    planner.add_transitions()?;

    let has_transitions = planner.changes.iter().any(|it| matches!(it, Change::SetRollout(_)));
    let change_set = ChangeSet { author: change_set.author, changes: planner.changes };
    Ok(Decided { change_set, has_transitions })
}

fn is_relevant(change: &Change) -> bool {
    match change {
        Change::StepHold { step, .. } => event_of(step).is_some(),
        Change::RemoveService(_) => true,
        other => cause_of(other).is_some(),
    }
}

/// The other steps create revisions and tasks within a phase.
fn event_of(step: &HoldStep) -> Option<Event> {
    match step {
        HoldStep::Advance => Some(Event::Ready),
        HoldStep::Promote(verdict) => Some(Event::Promote(verdict.clone())),
        HoldStep::Fail(verdict) => Some(Event::Fail(verdict.clone())),
        HoldStep::Pause(verdict) => Some(Event::Pause(verdict.clone())),
        HoldStep::Check | HoldStep::PinStable | HoldStep::RunCommand(_) => None,
    }
}

/// Returns `None` if the change gives no service a new spec or new files.
fn cause_of(change: &Change) -> Option<VersionCause> {
    match change {
        Change::CreateService { .. } => Some(VersionCause::Create),
        Change::UpdateService { .. } | Change::UpdateSecretOrConfig { .. } => {
            Some(VersionCause::Update)
        }
        Change::RollBack { forget: true, .. } => Some(VersionCause::AutomaticRollback),
        Change::RollBack { .. } | Change::RestoreVersion { .. } | Change::RestoreService { .. } => {
            Some(VersionCause::Rollback)
        }
        _ => None,
    }
}

fn rewritten_service(change: &Change) -> Option<ServiceId> {
    match change {
        Change::UpdateService { id, .. } | Change::RestoreService { id, .. } => Some(*id),
        _ => None,
    }
}

struct Planner<'a> {
    /// The state after `changes`.
    view: Snapshot,
    stamp: EntryStamp,
    deploy: &'a str,
    changes: Vec<Change>,
    /// The services that get a new spec anywhere in the change set.
    rewritten: BTreeSet<ServiceId>,
    /// The services that still need their transition.
    changed: BTreeMap<ServiceId, ChangedService>,
}

struct ChangedService {
    /// The state before its first change.
    before: Snapshot,
    cause: VersionCause,
    /// The position of its last change.
    position: usize,
}

impl Planner<'_> {
    fn add(&mut self, change: Change) -> Result<(), ApplyError> {
        if let Some(transition) = self.replacement_for(&change)? {
            return self.push(Change::SetRollout(Box::new(transition))).map(drop);
        }
        self.fail_dependants(&change)?;

        let before = self.view.clone();
        let cause = cause_of(&change);
        let events = self.push(change)?;
        let Some(cause) = cause else { return Ok(()) };

        let service = |event: StateEvent| match event {
            StateEvent::Service(id) => Some(id),
            _ => None,
        };
        let position = self.changes.len();
        for id in events.into_iter().filter_map(service) {
            let before = self.changed.remove(&id).map_or_else(|| before.clone(), |it| it.before);
            self.changed.insert(id, ChangedService { before, cause, position });
        }
        Ok(())
    }

    /// Each service gets one transition, in the order of the changes. For example, a deploy changes
    /// a config and then its service, and the state in between is never rolled out.
    fn add_transitions(&mut self) -> Result<(), ApplyError> {
        let mut changed = Vec::from_iter(std::mem::take(&mut self.changed));
        changed.sort_by_key(|(_, service)| service.position);
        for (id, ChangedService { before, cause, .. }) in changed {
            if let Some(transition) = self.follow_change(&before, id, cause)? {
                self.push(Change::SetRollout(Box::new(transition)))?;
            }
        }
        Ok(())
    }

    fn push(&mut self, change: Change) -> Result<Vec<StateEvent>, ApplyError> {
        let events = self.view.preview(self.stamp, self.deploy, &change)?;
        self.changes.push(change);
        Ok(events)
    }

    /// Returns the transition for a change that only asks for one.
    fn replacement_for(&self, change: &Change) -> Result<Option<Transition>, ApplyError> {
        match change {
            Change::StepHold { id, expect, step } => {
                let Some(event) = event_of(step) else { return Ok(None) };
                let is_current = |it: &Service| it.hold().is_some_and(|it| it.index == *expect);
                self.draft(*id, is_current)?.handle(event).map(Some)
            }
            Change::RollBack { id, expect, status, forget: true } => {
                let is_current = |it: &Service| it.meta.spec_version == *expect;
                self.draft(*id, is_current)?.handle_failure(status.clone()).map(Some)
            }
            _ => Ok(None),
        }
    }

    fn draft(
        &self,
        id: ServiceId,
        is_current: impl Fn(&Service) -> bool,
    ) -> Result<Draft<'_>, ApplyError> {
        let missing = || ApplyError::Missing { what: format!("service {id}") };
        let service = self.view.service(id).ok_or_else(missing)?;
        if !is_current(service) {
            let what = format!("the update of service {}", service.spec.name);
            return Err(ApplyError::OutOfDate { what });
        }
        Ok(Draft::new(&self.view, self.stamp, service))
    }

    /// Returns `None` if there is nothing to store.
    fn follow_change(
        &self,
        before: &Snapshot,
        id: ServiceId,
        cause: VersionCause,
    ) -> Result<Option<Transition>, ApplyError> {
        let Some(service) = self.view.service(id) else { return Ok(None) };
        let is_job = service.spec.mode.is_job();
        let draft = Draft::new(&self.view, self.stamp, service);
        let Some(old) = before.service(id) else {
            return (!is_job).then(|| draft.handle(Event::Create)).transpose();
        };

        let history = before.history(old);
        let Some(version) = history.current() else { return Ok(None) };
        let stable = before.stable_version(old);
        let change = SpecChange {
            old,
            before: version,
            has_failed: has_failed(before, old, self.stamp.time),
            stable: stable.as_deref(),
            spec: &service.spec,
            files: &self.view.history(service).files(),
            cause,
        };
        Ok(if is_job {
            draft.handle_job_change(&change)
        } else {
            Some(draft.handle_change(&change))
        })
    }

    /// Fails the updates that wait for a service which `change` is about to interrupt. Afterwards,
    /// nothing would show that its migration was cut short.
    fn fail_dependants(&mut self, change: &Change) -> Result<(), ApplyError> {
        let view = self.view.clone();
        let Some((service, action)) = interruption(&view, change) else { return Ok(()) };
        let is_unfinished = service.run.as_ref().is_some_and(|run| !run.has_ended())
            || service.hold().is_some_and(|hold| !hold.is_prepared);
        if !is_unfinished {
            return Ok(());
        }

        // A rollback would undo this deploy's earlier requests, and its later ones would hide that.
        let deploy = (!matches!(change, Change::RemoveService(_))).then_some(self.deploy);
        let is_same_deploy = |other: &Service| {
            let own = view.history(other).current().map(|version| version.deploy.clone());
            deploy.is_some_and(|id| !id.is_empty() && own.as_deref() == Some(id))
        };
        let is_waiting = |other: &Service| {
            other.hold().is_some_and(|hold| {
                hold.phase == HoldPhase::Waiting && hold.stable.is_some() && !hold.is_prepared
            }) && view.is_prerequisite(service.id, other)
        };

        let detail = format!("{} was {action} before it finished", service.spec.name);
        let verdict = Verdict { detail, ..Verdict::new(HoldCause::DependencyFailed) };
        let held = view.services_in(state::ServiceClass::Held);
        // An update that this change set replaces has nothing left to wait for.
        let is_replaced =
            |it: &Service| self.rewritten.contains(&it.id) || self.changed.contains_key(&it.id);
        let failed = held.filter(|it| is_waiting(it) && !is_same_deploy(it) && !is_replaced(it));
        for other in Vec::from_iter(failed) {
            let transition =
                self.draft(other.id, |_| true)?.handle(Event::Fail(verdict.clone()))?;
            self.push(Change::SetRollout(Box::new(transition)))?;
        }
        Ok(())
    }
}

/// Describes a change after which a service would no longer do the work that others wait for. The
/// orchestrator judges a job's rollback, because a stack's rollback changes the dependants too.
fn interruption<'a>(view: &'a Snapshot, change: &Change) -> Option<(&'a Service, &'static str)> {
    let (id, target) = match change {
        Change::RemoveService(id) => return Some((view.service(*id)?, "removed")),
        Change::UpdateService { id, spec, .. } => {
            let service = view.service(*id)?;
            let action = stops_work(&service.spec, spec).or_else(|| scales_down(service, spec))?;
            return Some((service, action));
        }
        Change::RestoreService { id, spec, .. } => {
            let service = view.service(*id)?;
            return Some((service, stops_work(&service.spec, spec)?));
        }
        Change::RollBack { id, .. } => (id, state::RollbackTarget::Previous),
        Change::RestoreVersion { id, number, .. } => (id, state::RollbackTarget::Version(*number)),
        _ => return None,
    };

    let service = view.service(*id)?;
    let (spec, _) = view.resolve_rollback(service, target).ok()?;
    Some((service, stops_work(&service.spec, &spec)?))
}

fn stops_work(old: &ServiceSpec, new: &ServiceSpec) -> Option<&'static str> {
    if new.is_stopped() && !old.is_stopped() {
        return Some("stopped");
    }
    (new.is_scheduled() && !old.is_scheduled()).then_some("given a schedule")
}

fn scales_down(job: &Service, new: &ServiceSpec) -> Option<&'static str> {
    let (ServiceMode::ReplicatedJob(before), ServiceMode::ReplicatedJob(after)) =
        (job.spec.mode, new.mode)
    else {
        return None;
    };
    (after.total_completions < before.total_completions).then_some("scaled down")
}
