//! The problems of services and jobs.

use std::collections::BTreeMap;
use std::sync::Arc;

use base::{Millis, Timestamp};
use state::{Census, Snapshot, task_counts};
use types::{NodeId, RestartCondition, Service, SlotKey, Task, TaskState};

use crate::{LiveFacts, Problem, ProblemKind, Subject};

/// A rolling update always lacks the tasks that it is replacing. Each gets this long to start.
const REPLACEMENT_ALLOWANCE: Millis = Millis::from_secs(60);
/// The service works again after a rollback, so it stops being a problem eventually.
const ROLLBACK_NOTICE: Millis = Millis::from_secs(86_400);
/// The problems that mean that the service has too few tasks. They are one alert.
pub(crate) const AVAILABILITY: &str = "availability";

/// The tasks of each slot, oldest first.
type Slots<'a> = BTreeMap<SlotKey, Vec<&'a Arc<Task>>>;

struct ServiceCheck<'a> {
    view: &'a Snapshot,
    service: &'a Service,
    name: &'a str,
    slots: Slots<'a>,
    now: Timestamp,
}

pub(crate) fn find(
    view: &Snapshot,
    facts: &LiveFacts,
    census: &Census<'_>,
    service: &Service,
    now: Timestamp,
) -> Vec<Problem> {
    if service.spec.is_stopped() {
        return Vec::new();
    }
    // The tasks of a complete service have nothing to report, unless they have crashed lately.
    let is_complete = census.is_complete(service);
    let slots = if is_complete { Slots::new() } else { slots_of(view, service) };
    let check = ServiceCheck { view, service, name: &service.spec.name, slots, now };
    if service.is_asleep() {
        return Vec::from_iter(check.update());
    }
    if service.spec.mode.is_job() {
        let overdue = || crate::schedules::overdue_job(view, service, now);
        return Vec::from_iter(check.failed_job().or_else(overdue));
    }
    let missing = || if is_complete { None } else { check.below_replicas() };
    let availability = check.crash_loop().or_else(missing);
    let found = [check.update(), availability, check.silent_port(), check.unreachable(facts)];
    found.into_iter().flatten().collect()
}

fn slots_of<'a>(view: &'a Snapshot, service: &Service) -> Slots<'a> {
    let mut slots = Slots::new();
    for task in view.tasks_of_service(service.id).filter(|task| task.desired < TaskState::Remove) {
        if view.is_replica(service, task) {
            slots.entry(task.slot_key().unwrap_or(SlotKey::Replica(0))).or_default().push(task);
        }
    }
    slots.values_mut().for_each(|tasks| tasks.sort_by_key(|task| task.meta.spec_version));
    slots
}

impl ServiceCheck<'_> {
    fn problem(&self, kind: ProblemKind, message: String, hint: String) -> Problem {
        let id = self.service.id.to_string();
        Problem::new(kind, Subject { kind: "service", name: self.name.into(), id }, message, hint)
    }

    fn explain(&self) -> String {
        format!("run `shoal explain {}`", self.name)
    }

    /// The task of each slot that should be running.
    fn current_tasks(&self) -> impl Iterator<Item = &Arc<Task>> {
        let is_wanted = |task: &&&Arc<Task>| task.desired <= TaskState::Running;
        self.slots.values().filter_map(move |tasks| tasks.iter().rfind(is_wanted).copied())
    }

    fn lost_node(&self, task: &Task) -> Option<NodeId> {
        self.view.node_of(task).filter(|node| node.is_lost()).map(|node| node.id)
    }

    fn update(&self) -> Option<Problem> {
        let name = self.name;
        let update = self.service.update.as_ref()?;
        if update.state.is_paused() {
            let explain = self.explain();
            let hint = match self.service.hold() {
                Some(_) => crate::paused_hold_hint(self.service),
                None => format!("{explain}, then fix it or run `shoal service rollback {name}`"),
            };
            let message = format!("service {name}: {}", update.message);
            return Some(
                self.problem(ProblemKind::UpdatePaused, message, hint).about(AVAILABILITY),
            );
        }
        let is_recent = self.now.since(update.started) < ROLLBACK_NOTICE;
        (update.is_automatic_rollback() && is_recent).then(|| {
            let message = format!("the last update of service {name} failed and was rolled back");
            if rollout::hold_failure(self.service).is_some() {
                let summary = update.detail().summary;
                let reason = summary.strip_prefix("update rolled back: ").unwrap_or(&summary);
                let message = format!("{message}: {reason}");
                return self.problem(ProblemKind::UpdateRolledBack, message, self.explain());
            }

            let hint = format!("find the error with `shoal service ps {name}`, and deploy a fix");
            self.problem(ProblemKind::UpdateRolledBack, message, hint)
        })
    }

    fn crash_loop(&self) -> Option<Problem> {
        let task = rollout::crash_loop(self.view, self.service, Timestamp::ZERO, self.now)?;
        let cause = cause_of(rollout::last_exit(self.view, task));
        let message = format!("service {} keeps failing{cause}", self.name);
        Some(self.problem(ProblemKind::CrashLoop, message, self.explain()).about(AVAILABILITY))
    }

    fn below_replicas(&self) -> Option<Problem> {
        let (running, desired) = task_counts(self.view, self.service);
        let excused = self.current_tasks().filter(|task| self.is_excused(task)).count() as u64;
        if running + excused >= desired {
            return None;
        }
        let reason = self.service.reasons.iter().find(|reason| reason.code != "update-paused");
        let reason = reason.map(|reason| format!(": {}", reason.message)).or_else(|| {
            let waiting =
                self.current_tasks().find(|task| task.status.state < TaskState::Running)?;
            Some(format!(": a task has not started yet ({})", waiting.status.state.name()))
        });
        let reason = reason.unwrap_or_default();
        let message =
            format!("service {} has {running} of {desired} tasks running{reason}", self.name);
        let problem = self.problem(ProblemKind::BelowReplicas, message, self.explain());
        Some(problem.about(AVAILABILITY).caused_by(self.node_to_blame()))
    }

    /// `true` if a task doesn't run for a good reason: it has finished its work, or it is part of
    /// an update.
    fn is_excused(&self, task: &Task) -> bool {
        let state = task.status.state;
        let restart = self.service.spec.task.restart.condition;
        let is_updating = self.service.update.as_ref().is_some_and(|it| it.state.is_in_progress());
        let is_new = task.revision == self.service.revision
            && self.now.since(task.meta.created) < REPLACEMENT_ALLOWANCE;
        state == TaskState::Complete && restart != RestartCondition::Any
            || state < TaskState::Running && is_updating && is_new
            // The silent port is a problem of its own.
            || self.view.awaits_port(task)
    }

    /// The node that is down and that took a missing task, or its volume, with it.
    fn node_to_blame(&self) -> Option<NodeId> {
        let runs = |task: &&Arc<Task>| {
            task.status.state == TaskState::Running && self.lost_node(task).is_none()
        };
        let empty = self.slots.values().filter(|tasks| !tasks.iter().any(runs));
        empty.into_iter().find_map(|tasks| {
            // Older tasks are only history, wherever they ran.
            let last_placed = tasks.iter().rfind(|task| task.node.is_some())?;
            self.lost_node(last_placed).or_else(|| {
                let is_starting = last_placed.is_active();
                let before = tasks.iter().rev().nth(1).filter(|_| is_starting)?;
                self.lost_node(before)
            })
        })
    }

    fn silent_port(&self) -> Option<Problem> {
        let task = self.current_tasks().find(|task| self.view.is_silent(task))?;
        let message = format!("service {} {}", self.name, task.status.message.as_deref()?);
        let hint = "check that the program listens on the target port, and not only on 127.0.0.1"
            .to_owned();
        Some(self.problem(ProblemKind::PortNotListening, message, hint))
    }

    fn unreachable(&self, facts: &LiveFacts) -> Option<Problem> {
        let codes = ["port-taken", "bad-path", web::WebProblem::NOT_SERVED];
        let is_unreachable = |reason: &&types::ServiceReason| codes.contains(&reason.code.as_str());
        let reason =
            facts.unreachable_services.get(&self.service.id)?.iter().find(is_unreachable)?;
        let message = format!("service {}: {}", self.name, reason.message);
        Some(self.problem(ProblemKind::ServiceUnreachable, message, self.explain()))
    }

    /// A job has failed until the same slot succeeds, so its retries and later runs raise no
    /// further alerts.
    fn failed_job(&self) -> Option<Problem> {
        let is_retried = self.service.spec.task.restart.condition != RestartCondition::None;
        let is_failure = |task: &Task| {
            if task.was_interrupted() { !is_retried } else { task.status.has_failed() }
        };
        let has_result =
            |task: &&&Arc<Task>| task.status.state == TaskState::Complete || is_failure(task);
        let is_gone =
            |key: &SlotKey| matches!(key, SlotKey::Node(id) if self.view.node(*id).is_none());
        let slots = self.slots.iter().filter(|(key, _)| !is_gone(key));
        let mut results = slots.filter_map(|(_, tasks)| tasks.iter().rfind(has_result));
        let failed = results.find(|task| is_failure(task))?;
        // The successful tasks of a finished run may have been deleted.
        let run = self.service.run.as_ref()?;
        if run.has_ended() && run.revision >= failed.revision && !self.service.spec.mode.is_global()
        {
            return None;
        }
        let name = self.name;
        let message = format!("job {name} failed{}", cause_of(Some(failed)));
        let hint = format!("read `shoal service logs {name}`, then try `shoal service run {name}`");
        Some(self.problem(ProblemKind::JobFailed, message, hint))
    }
}

/// Returns why a task ended, with a leading colon.
fn cause_of(task: Option<&Task>) -> String {
    let status = task.map(|task| &task.status);
    let cause = status.and_then(|it| it.failed_health_check().or(it.error.as_deref()));
    cause.map(|cause| format!(": {cause}")).unwrap_or_default()
}

/// Finds the services that follow a tag which the leader can't look up.
pub(crate) fn failed_tag_checks(view: &Snapshot) -> impl Iterator<Item = Problem> {
    view.followed_tags().filter(|record| !record.error.is_empty()).filter_map(|record| {
        let name = &view.service(record.service)?.spec.name;
        Some(Problem::new(
            ProblemKind::TagCheckFailed,
            Subject { kind: "service", name: name.clone(), id: record.service.to_string() },
            format!("service {name}: cannot check the image's tag: {}", record.error),
            "check the registry, and the credentials from --with-registry-auth".to_owned(),
        ))
    })
}
