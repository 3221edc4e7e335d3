//! Finds the scheduled jobs that have stopped running, although none of their tasks has failed.

use base::{Millis, Timestamp};
use state::Snapshot;
use types::{ReasonCode, Service, TaskState};

use crate::{Problem, ProblemKind, Subject};

/// A run may be late by half of the time between two runs, but no more than this.
const GRACE_MAX: Millis = Millis::from_secs(3_600);

pub(crate) fn overdue_job(view: &Snapshot, service: &Service, now: Timestamp) -> Option<Problem> {
    let schedule = service.spec.schedule().filter(|_| !view.is_rehearsal())?;
    let run = service.run.clone().unwrap_or_default();
    let next = schedule.next_after(run.started.max(service.meta.created))?;
    let period = schedule.next_after(next).map_or(GRACE_MAX, |later| later.since(next));
    let is_late = |due: Timestamp| due + Millis(period.0 / 2).min(GRACE_MAX) < now;

    let name = &service.spec.name;
    let tasks = || view.tasks_of_service(service.id);
    let has_begun = run.started == Timestamp::ZERO
        || run.has_ended()
        || tasks().any(|it| it.revision == run.revision && it.status.state >= TaskState::Running);
    let is_running = tasks().any(|it| view.phase(it).is_running());

    let (message, hint) = if has_begun && is_running {
        let due = Some(next).filter(|due| is_late(*due))?;
        (
            format!("job {name} was due at {due}, but its run of {} has not ended", run.started),
            format!("end it with `shoal service stop {name}`, then `shoal service start {name}`"),
        )
    } else {
        // A run that waits for another service has no task, so each scheduled time replaces it.
        // Only the reason shows how long that has been going on.
        let reason = service.reasons.iter().find(|reason| reason.code != ReasonCode::TaskFailing);
        let waiting_since = reason.map_or(run.started, |reason| reason.since.min(run.started));
        let due = Some(if has_begun { next } else { waiting_since }).filter(|due| is_late(*due))?;
        let cause = reason.map(|reason| format!(": {}", reason.message)).unwrap_or_default();
        (
            format!("job {name} was due at {due}, but has not started{cause}"),
            format!("run `shoal explain {name}`"),
        )
    };
    let subject = Subject { kind: "service", name: name.clone(), id: service.id.to_string() };
    Some(Problem::new(ProblemKind::JobOverdue, subject, message, hint))
}
