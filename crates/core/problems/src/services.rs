//! The problems of services and jobs.

use std::collections::BTreeMap;
use std::sync::Arc;

use base::{Millis, Timestamp};
use rollout::{SlotOutcome, SlotRules, SlotView};
use state::{Census, Snapshot, TaskEnd, TaskPhase, task_counts};
use types::{NodeId, ReasonCode, RestartCondition, Service, SlotKey, Task, TaskState};

use crate::remedy::Command;
use crate::{LiveFacts, Problem, ProblemKind, Subject, Urgency};

/// A rolling update always lacks the tasks that it is replacing. Each gets this long to start.
const REPLACEMENT_ALLOWANCE: Millis = Millis::from_secs(60);
/// The service works again after a rollback, so it stops being a problem eventually.
pub(crate) const ROLLBACK_NOTICE: Millis = Millis::from_secs(86_400);
/// The problems that mean that the service has too few tasks. They are one alert.
pub(crate) const AVAILABILITY: &str = "availability";

const FIRST_START_ALLOWANCE: Millis = Millis::from_secs(300);

/// A replacement often has to wait a moment for its predecessor's place.
const PLACEMENT_ALLOWANCE: Millis = Millis::from_secs(10);

type Slots<'a> = BTreeMap<SlotKey, SlotView<'a>>;

struct ServiceCheck<'a> {
    view: &'a Snapshot,
    service: &'a Service,
    name: &'a str,
    slots: Slots<'a>,
    rules: SlotRules<'a>,
    now: Timestamp,
}

pub(crate) fn find(
    view: &Snapshot,
    facts: &LiveFacts,
    census: &Census<'_>,
    service: &Service,
    now: Timestamp,
) -> Vec<Problem> {
    let Some(rules) = SlotRules::of(view, service, now).filter(|_| !service.spec.is_stopped())
    else {
        return Vec::new();
    };
    // The tasks of a complete service have nothing to report, unless they have crashed lately.
    let is_complete = census.is_complete(service);
    let slots = if is_complete { Slots::new() } else { slots_of(view, service) };
    let check = ServiceCheck { view, service, name: &service.spec.name, slots, rules, now };
    if service.is_asleep() {
        return Vec::from_iter(check.update());
    }
    if service.spec.mode.is_job() {
        let overdue = || crate::schedules::overdue_job(view, service, now);
        return Vec::from_iter(
            check
                .held_data()
                .or_else(|| check.failed_job())
                .or_else(|| check.unfinished_job())
                .or_else(overdue),
        );
    }
    let missing = || if is_complete { None } else { check.below_replicas() };
    let failing = check.held_data().or_else(|| check.crash_loop());
    let availability = failing.or_else(missing).or_else(|| check.blocked_drain());
    let found = [check.update(), availability, check.silent_port(), check.unreachable(facts)];
    found.into_iter().flatten().collect()
}

/// Shoal doesn't take a port from a host program unasked, even when that has stopped.
pub(crate) fn take_port_advice(service: &str) -> String {
    format!("free the port, and run `shoal service update --force {service}` to take it")
}

fn slots_of<'a>(view: &'a Snapshot, service: &Service) -> Slots<'a> {
    rollout::slots_of(view, service, |task| {
        task.desired < TaskState::Remove && view.is_replica(service, task)
    })
}

impl ServiceCheck<'_> {
    fn problem(&self, kind: ProblemKind, message: String, hint: String) -> Problem {
        Problem::new(kind, Subject::service(self.service), message, hint)
    }

    fn explain(&self) -> String {
        format!("run `shoal explain {}`", self.name)
    }

    /// The task of each slot that should be running.
    fn current_tasks(&self) -> impl Iterator<Item = &Arc<Task>> {
        self.slots.values().filter_map(|slot| slot.current())
    }

    fn lost_node(&self, task: &Task) -> Option<NodeId> {
        self.view.node_of(task).filter(|node| node.is_lost()).map(|node| node.id)
    }

    fn update(&self) -> Option<Problem> {
        let name = self.name;
        let update = self.service.update.as_ref()?;
        if update.state.is_paused() {
            let message = format!("service {name}: {}", update.message);
            let problem = self.problem(ProblemKind::UpdatePaused, message, self.explain());
            return Some(problem.about(AVAILABILITY));
        }
        is_recently_rolled_back(self.view, self.service, self.now).then(|| {
            let verdict = rollout::hold_failure(self.service);
            let reason = verdict.map(|verdict| format!(": {verdict}")).unwrap_or_default();
            let message =
                format!("the last update of service {name} failed and was rolled back{reason}");
            self.problem(ProblemKind::UpdateRolledBack, message, self.explain())
        })
    }

    fn held_data(&self) -> Option<Problem> {
        let held = rollout::held_data(self.view, self.service)?;
        let message = format!("service {} can't start a task: {}", self.name, held.message);
        Some(self.problem(ProblemKind::DataHeld, message, self.explain()).about(AVAILABILITY))
    }

    fn crash_loop(&self) -> Option<Problem> {
        let Self { view, service, name, now, .. } = *self;
        let message = match rollout::crash_loops(view, service, Timestamp::ZERO, now).next() {
            Some(task) => {
                format!("service {name} keeps failing{}", cause_of(rollout::last_exit(view, task)))
            }
            None => {
                let total = rollout::repeated_crashes(view, service, now)?.total;
                let cause = cause_of(last_crash(view, service));
                format!("service {name} keeps failing, with {total} crashes of this version{cause}")
            }
        };
        Some(self.problem(ProblemKind::CrashLoop, message, self.explain()).about(AVAILABILITY))
    }

    fn below_replicas(&self) -> Option<Problem> {
        let (running, desired) = task_counts(self.view, self.service);
        let excused = self.current_tasks().filter(|task| self.is_excused(task)).count() as u64;
        if running + excused >= desired {
            return None;
        }
        let reason =
            self.service.reasons.iter().find(|reason| reason.code != ReasonCode::UpdatePaused);
        let reason = reason.map(|reason| format!(": {}", reason.message)).or_else(|| {
            let waiting =
                self.current_tasks().find(|task| task.status.state < TaskState::Running)?;
            Some(format!(": a task has not started yet ({})", waiting.status.state.name()))
        });
        let reason = reason.unwrap_or_default();
        let message =
            format!("service {} has {running} of {desired} tasks running{reason}", self.name);
        let problem = self.problem(ProblemKind::BelowReplicas, message, self.explain());
        let node = self.node_to_blame();
        let is_expected = node.is_none() && self.is_first_start();
        let urgency = if is_expected { Urgency::Expected } else { Urgency::Alert };
        Some(Problem { urgency, ..problem.about(AVAILABILITY).caused_by(node) })
    }

    /// `true` while a new service pulls its image, awaits its dependencies or becomes healthy, and
    /// nothing has gone wrong.
    fn is_first_start(&self) -> bool {
        let Self { view, service, now, .. } = *self;
        let is_sound = |task: &Arc<Task>| {
            task.is_active()
                && !task.status.is_unhealthy()
                && view.phase(task) != TaskPhase::Unplaced
        };
        now.since(service.meta.created) < FIRST_START_ALLOWANCE
            && service.reasons.iter().all(|reason| reason.code == ReasonCode::WaitsForService)
            && self.slots.values().flat_map(|slot| &slot.tasks).all(|task| is_sound(task))
    }

    /// `true` if a task doesn't run for a good reason: it has finished its work, or it is part of
    /// an update.
    fn is_excused(&self, task: &Task) -> bool {
        let is_updating = self.service.update.as_ref().is_some_and(|it| it.state.is_in_progress());
        let is_new = task.revision == self.service.revision
            && self.now.since(task.meta.created) < REPLACEMENT_ALLOWANCE;
        match self.rules.outcome_of(task) {
            SlotOutcome::Succeeded(_) => true,
            SlotOutcome::Starting(_) | SlotOutcome::Restarting(_)
                if rollout::is_periodic(self.view, self.service, task, self.now) =>
            {
                true
            }
            // The silent port is a problem of its own.
            SlotOutcome::Starting(_) if self.view.phase(task) == TaskPhase::NotListening => true,
            SlotOutcome::Starting(_) => is_updating && is_new,
            _ => false,
        }
    }

    /// Finds a task that a drain is going to stop, although its replacement has no node.
    fn blocked_drain(&self) -> Option<Problem> {
        let view = self.view;
        let reason =
            self.service.reasons.iter().find(|it| it.code == ReasonCode::NoSuitableNode)?;
        let has_no_node = |task: &Arc<Task>| {
            view.phase(task) == TaskPhase::Unplaced
                && self.now.since(task.meta.created) >= PLACEMENT_ALLOWANCE
        };
        let stuck = self.slots.values().filter(|slot| slot.current().is_some_and(has_no_node));
        let leaving = stuck.flat_map(|slot| slot.surplus()).filter(|old| !view.is_anchored(old));
        let mut nodes = leaving.filter_map(|old| view.node_of(old));
        let node = nodes.find(|node| node.is_drained())?;

        let deadline = node.available_since + node.spec.drain_deadline();
        let node = view.unambiguous_node_name(node.id);
        let message = format!(
            "the drain of node {node} will stop a task of service {} at {deadline}, but its \
             replacement can't be placed: {}",
            self.name, reason.message
        );
        let activate = Command::new(&format!("node update --availability active {node}"));
        let hint = format!("add a node, or run {activate}");
        Some(
            self.problem(ProblemKind::DrainBlocked, message, hint)
                .cleared_by(activate)
                .about(AVAILABILITY),
        )
    }

    /// The node that is down and that took a missing task, or its volume, with it.
    fn node_to_blame(&self) -> Option<NodeId> {
        let runs = |task: &&Arc<Task>| {
            matches!(self.view.phase(task), TaskPhase::Ready | TaskPhase::NotListening)
        };
        let empty = self.slots.values().map(|it| &it.tasks).filter(|it| !it.iter().any(runs));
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
        let codes = [ReasonCode::PortTaken, ReasonCode::RouteNotServed];
        let is_unreachable = |reason: &&types::ServiceReason| codes.contains(&reason.code);
        let reason =
            facts.unreachable_services.get(&self.service.id)?.iter().find(is_unreachable)?;
        let message = format!("service {}: {}", self.name, reason.message);
        let hint = match reason.code {
            ReasonCode::PortTaken => take_port_advice(self.name),
            _ => self.explain(),
        };
        Some(self.problem(ProblemKind::ServiceUnreachable, message, hint))
    }

    /// A job has failed until the same slot succeeds, so its retries and later runs raise no
    /// further alerts.
    fn failed_job(&self) -> Option<Problem> {
        let is_retried = self.service.spec.task.restart.condition != RestartCondition::None;
        let is_failure = |task: &Task| match self.view.phase(task) {
            TaskPhase::Ended(TaskEnd::Failed) => true,
            TaskPhase::Ended(TaskEnd::Interrupted) => !is_retried,
            _ => false,
        };
        let has_result =
            |task: &&&Arc<Task>| task.status.state == TaskState::Complete || is_failure(task);
        let is_gone =
            |key: &SlotKey| matches!(key, SlotKey::Node(id) if self.view.node(*id).is_none());
        let slots = self.slots.iter().filter(|(key, _)| !is_gone(key));
        let mut results = slots.filter_map(|(_, slot)| slot.tasks.iter().rfind(has_result));
        let failed = results.find(|task| is_failure(task))?;
        // The successful tasks of a finished run may have been deleted.
        let run = self.service.run.as_ref()?;
        if run.has_ended() && run.revision >= failed.revision && !self.service.spec.mode.is_global()
        {
            return None;
        }
        Some(self.job_problem(format!("job {} failed{}", self.name, cause_of(Some(failed)))))
    }

    /// Finds a slot that the run can't complete, although its task didn't fail.
    fn unfinished_job(&self) -> Option<Problem> {
        let name = self.name;
        // A node that joins or returns gets a global job's task even after the run has ended.
        let is_global = self.service.spec.mode.is_global();
        let run = self.service.run.as_ref().filter(|run| is_global || !run.has_ended())?;
        let node = |task: &Task| task.node.map(|id| self.view.node_name(id)).unwrap_or_default();

        self.rules.outcomes(run.revision).into_iter().find_map(|outcome| match outcome {
            SlotOutcome::Unknown(task) => {
                let message = format!("the result of job {name} on node {} is unknown", node(task));
                Some(self.job_problem(message).caused_by(self.lost_node(task)))
            }
            // Stopping a scheduled job is the way to end a run that hangs.
            SlotOutcome::Failed(_) if self.service.spec.is_scheduled() => None,
            SlotOutcome::Failed(task) | SlotOutcome::Stranded(task) => Some(
                self.job_problem(format!("job {name} did not complete on node {}", node(task))),
            ),
            _ => None,
        })
    }

    fn job_problem(&self, message: String) -> Problem {
        let name = self.name;
        let run = Command::new(&format!("service run {name}"));
        let hint = format!("read `shoal service logs {name}`, then try {run}");
        self.problem(ProblemKind::JobFailed, message, hint).cleared_by(run)
    }
}

pub(crate) fn last_crash<'a>(view: &'a Snapshot, service: &Service) -> Option<&'a Task> {
    let tasks = view.tasks_of_service(service.id).map(|task| &**task);
    tasks.filter(|task| service.spec.is_crash(&task.status)).max_by_key(|task| task.meta.updated)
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

/// `true` if the service's last update was rolled back automatically, and nobody has reacted yet.
pub(crate) fn is_recently_rolled_back(view: &Snapshot, service: &Service, now: Timestamp) -> bool {
    let update = service.update.as_ref().filter(|it| it.is_automatic_rollback());
    update.is_some_and(|it| now.since(it.started) < ROLLBACK_NOTICE)
        && !rollout::was_stack_rolled_back(view, service)
}
