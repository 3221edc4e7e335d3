//! Judges a service's current version. The next change records the result, so that later rollbacks
//! can skip a version that failed.

use base::Timestamp;
use state::Snapshot;
use types::delivery::ProgressState;
use types::{Service, UpdateState, VersionCause};

use crate::progress::{ProgressCause, Wait, progress};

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
    let was_failing = was_continued || service.delivery.failed_versions.contains(&version.number);
    // Once a version has passed its update, a crash probably has another cause. So has the failure
    // of a scheduled run.
    let is_on_trial = match service.spec.mode.is_job() {
        true => !service.spec.is_scheduled(),
        false => service.baseline().is_some() || version.cause == VersionCause::Create,
    };
    let is_rolling_out = is_rolling_out(service);
    if !was_failing && !is_on_trial && !is_rolling_out {
        return false;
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

/// `true` while a version that a user has asked for replaces the tasks of another one. A restart
/// doesn't count, because it says nothing about the version.
#[must_use]
pub fn is_rolling_out(service: &Service) -> bool {
    let is_requested = service.update.as_ref().is_some_and(|update| match update.state {
        UpdateState::Updating => true,
        UpdateState::RollbackStarted => !update.is_automatic_rollback(),
        _ => false,
    });
    let restarts = service.spec.task.force_update;
    is_requested && service.previous.as_ref().is_none_or(|it| it.task.force_update == restarts)
}
