//! Judges a service's current version. The next change records the result, so that later rollbacks
//! can skip a version that failed.

use base::Timestamp;
use state::Snapshot;
use types::delivery::{ProgressState, VersionOutcome};
use types::{Service, Task, TaskState, UpdateState, VersionCause};

use crate::progress::{ProgressCause, Wait, progress};
use crate::tasks::STABLE_RUN;

/// `true` if the current version has failed, and has not worked since.
#[must_use]
pub fn has_failed(view: &Snapshot, service: &Service, now: Timestamp) -> bool {
    let was_continued = service.update.as_ref().is_some_and(|it| it.has_completed_with_failure());
    match service.update.as_ref().map(|update| update.state) {
        Some(UpdateState::Paused | UpdateState::RollbackPaused) => return true,
        Some(UpdateState::Completed) if was_continued => {}
        Some(UpdateState::Completed | UpdateState::RollbackCompleted) => return false,
        Some(UpdateState::Updating | UpdateState::RollbackStarted) | None => {}
    }

    let history = view.history(service);
    let Some(version) = history.current() else { return false };
    let outcome = service.delivery.outcomes.get(&version.number).copied();
    let was_failing = was_continued || outcome == Some(VersionOutcome::Failed);
    // Once a version has passed its update, a crash probably has another cause. So has the failure
    // of a scheduled run.
    let is_on_trial = match service.spec.mode.is_job() {
        true => !service.spec.is_scheduled(),
        false => {
            service.baseline().is_some()
                || version.cause == VersionCause::Create
                || outcome == Some(VersionOutcome::OnTrial) && service.update.is_none()
        }
    };
    let is_rolling_out = is_rolling_out(view, service);
    if !was_failing && !is_on_trial && !is_rolling_out {
        return false;
    }

    let mut tasks = view.tasks_of_service(service.id);
    if is_starting_first_version(view, service) && tasks.any(|task| task.status.is_failing()) {
        return true;
    }

    let verdict = progress(view, service, &[], Wait::default(), now);
    match verdict.state {
        ProgressState::Failed if verdict.cause != ProgressCause::SetAside => {
            was_failing || is_on_trial
        }
        ProgressState::Blocked if is_rolling_out => true,
        ProgressState::Done if verdict.ready > 0 => false,
        _ => was_failing,
    }
}

/// `true` while a version that a user has asked for starts, or replaces the tasks of another one. A
/// restart doesn't count, because it says nothing about the version.
#[must_use]
pub fn is_rolling_out(view: &Snapshot, service: &Service) -> bool {
    let is_requested = service.update.as_ref().is_some_and(|update| match update.state {
        UpdateState::Updating => true,
        UpdateState::RollbackStarted => !update.is_automatic_rollback(),
        _ => false,
    });
    let restarts = service.spec.task.force_update;
    is_requested && service.previous.as_ref().is_none_or(|it| it.task.force_update == restarts)
        || is_starting_first_version(view, service)
}

/// `true` if a new service has tasks, none of which has run for more than a moment.
fn is_starting_first_version(view: &Snapshot, service: &Service) -> bool {
    let is_first =
        view.history(service).current().is_some_and(|it| it.cause == VersionCause::Create);
    let has_worked = |task: &Task| match task.status.is_failing() {
        true => task.status.at.since(task.meta.created) >= STABLE_RUN,
        false => task.status.state >= TaskState::Running,
    };
    let mut tasks = view.tasks_of_service(service.id).peekable();
    is_first
        && !service.spec.mode.is_job()
        && tasks.peek().is_some()
        && !tasks.any(|it| has_worked(it))
}

/// `true` if a user has rolled the service's stack back since its last update began. That leaves a
/// service alone that has already been rolled back automatically.
#[must_use]
pub fn was_stack_rolled_back(view: &Snapshot, service: &Service) -> bool {
    // A user's rollback deletes the record of the failed deploy, but the leader's keeps it.
    let stack = service.spec.stack().filter(|name| view.deploy_run(name).is_none());
    let entry = stack.and_then(|name| view.stack(name)?.current.as_ref()?.entry.as_ref());
    let rollback = entry.filter(|it| it.restored.is_some());
    rollback.zip(service.update.as_ref()).is_some_and(|(it, update)| it.created >= update.started)
}
