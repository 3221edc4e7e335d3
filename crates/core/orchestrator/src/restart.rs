//! Handles a slot whose task has exited or can't stay on its node: restart policy, back-off, and
//! releasing a replacement once its predecessor has stopped.
//!
//! A task gets exactly one replacement, created in the same change set that marks it as replaced.

use base::{Millis, Timestamp};
use types::{RestartCondition, RestartHistory, RestartPolicy, SlotKey, Task, TaskState, limits};

use crate::decision::ServiceDecision;
use crate::scaling::is_displaced;
use crate::slots::SlotView;
use crate::update;
use crate::{fence, lost_nodes, secret_drivers, single_writer, volumes};

/// A run this long ends a series of failures.
const STABLE_RUN: Millis = Millis::from_secs(60);
/// Consecutive restarts at the configured delay, before it starts to double.
const RESTARTS_BEFORE_BACKOFF: u32 = 3;
/// How long a start-first replacement waits for room next to its predecessor.
const PLACEMENT_WAIT: Millis = Millis::from_secs(5);
/// How long a replacement waits for its predecessor to stop, beyond the stop grace period. Tasks
/// that must never run twice wait indefinitely.
pub(crate) const STOP_WAIT_MAX: Millis = Millis::from_secs(60);

pub(crate) fn decide_slot(decision: &mut ServiceDecision<'_>, slot: &SlotView<'_>) {
    let Some(current) = slot.current() else { return };
    if volumes::stop_for_volumes(decision, slot, current) {
        return;
    }
    decide_surplus(decision, slot, current);
    let revision = decision.view.revision(current.service, current.revision);
    let revision = revision.map_or(decision.revision, |revision| revision);
    let replicated = !decision.service.spec.mode.is_global();
    if current.status.state.is_terminal() && update::older_task_is_current(decision, slot) {
        decision.desire(current, TaskState::Shutdown);
    } else if current.status.state.is_terminal() {
        decide_exited(decision, slot, current);
    } else if replicated
        && is_displaced(decision.view, current.node, revision)
        && !volumes::leaves_with_volume(decision, current)
    {
        if lost_nodes::is_left_alone(decision, current) {
            return;
        }
        let name = &decision.service.spec.name;
        let text = format!("{name} task {} leaves its node", current.id);
        let is_replaced = match lost_nodes::may_return(decision, current) {
            // It is stopped when the new one runs.
            true => decision.create(slot.key, TaskState::Ready),
            false => decision.replace(slot.key, current, TaskState::Ready),
        };
        if is_replaced {
            decision.note("displaced", text);
            reset_backoff(decision, slot.key, current);
        }
    } else if lost_nodes::predecessor_is_back(decision, slot) {
        decision.desire(current, TaskState::Shutdown);
    } else if current.desired == TaskState::Ready {
        decide_release(decision, slot, current);
    }
}

/// Shuts down the older tasks of a slot. The previous task keeps running until the current one
/// runs, if the update order is start-first or the previous task's node is lost.
fn decide_surplus(decision: &mut ServiceDecision<'_>, slot: &SlotView<'_>, current: &Task) {
    let serving = slot.serving(decision.now).filter(|task| {
        let node = decision.view.node_of(task);
        match node {
            None => false,
            Some(node) if node.is_lost() => lost_nodes::may_return(decision, task),
            Some(_) if lost_nodes::predecessor_is_back(decision, slot) => true,
            Some(_) if secret_drivers::keeps_running(decision, task, current) => true,
            Some(_) if secret_drivers::stops_first(decision, slot, task, current) => false,
            Some(_) => {
                !is_blocked_by_predecessor(decision, slot, current)
                    && lost_nodes::may_overlap(decision)
                    && !single_writer::must_stop_first(decision, task)
            }
        }
    });
    let serving = serving.map(|task| task.id);
    if let Some(due) = slot.steady_from(current).filter(|_| serving.is_some()) {
        decision.plan.wake(due);
    }
    for task in slot.surplus().filter(|task| Some(task.id) != serving) {
        decision.desire(task, TaskState::Shutdown);
    }
}

/// `true` if the current task can't be placed because its predecessor holds a host port or
/// resources that it needs.
fn is_blocked_by_predecessor(
    decision: &mut ServiceDecision<'_>,
    slot: &SlotView<'_>,
    current: &Task,
) -> bool {
    let revision = decision.revision;
    let state = current.status.state;
    let has_fixed = revision.host_ports.iter().any(|port| port.published != 0);
    let global = matches!(slot.key, SlotKey::Node(_));
    let competes = has_fixed || revision.spec.placement.max_replicas > 0 && !global;
    if !competes || state != TaskState::Pending {
        return false;
    }
    let due = current.status.at + PLACEMENT_WAIT;
    if due > decision.now {
        decision.plan.wake(due);
    }
    due <= decision.now
}

fn decide_exited(decision: &mut ServiceDecision<'_>, slot: &SlotView<'_>, ended: &Task) {
    let key = slot.key;
    // Losing a task with its node doesn't count as a failure of the task.
    if ended.status.state == TaskState::Orphaned {
        if !waits_for_node(decision, key) {
            decision.replace(key, ended, TaskState::Ready);
        }
        return;
    }
    let policy = &decision.revision.spec.restart;
    let history = decision.view.restart_history(decision.service.id, key);
    let fresh = RestartHistory { revision: decision.revision.number, ..RestartHistory::default() };
    let history = match history {
        Some(history) if history.revision == decision.revision.number => (**history).clone(),
        _ => fresh,
    };
    if !should_restart(policy, ended) {
        return;
    }
    // A reboot uses up no restart attempts and adds nothing to the back-off.
    if ended.was_interrupted() {
        let resume_at = decision.now + policy.delay.as_millis();
        if decision.replace(key, ended, TaskState::Ready) {
            decision.plan.wake(resume_at);
            let history = RestartHistory { attempts: 0, resume_at, ..history };
            decision.set_restart_history(key, Some(history));
        }
        return;
    }
    if is_exhausted(policy, &history, decision.now) {
        return;
    }
    // It failed while being prepared, before its own delay had passed. Prepare the next one when
    // this one would have started, or a missing image would be pulled in a tight loop.
    if history.resume_at > decision.now {
        decision.plan.wake(history.resume_at);
        return;
    }
    let history = match is_exit_of_older_version(decision, ended) {
        true => RestartHistory { resume_at: decision.now + policy.delay.as_millis(), ..history },
        false => count_restart(policy, history, ended, decision.now),
    };
    let waits = history.resume_at > decision.now
        || lost_nodes::predecessor_may_return(decision, slot)
        || secret_drivers::must_wait(decision, slot, ended);
    let desired = if waits { TaskState::Ready } else { TaskState::Running };
    if decision.replace(key, ended, desired) {
        decision.plan.wake(history.resume_at);
        decision.set_restart_history(key, Some(history));
    }
}

/// `true` if the task was outdated, or had exited before the update. Its replacement is then the
/// first task of the current version, and not a restart.
fn is_exit_of_older_version(decision: &ServiceDecision<'_>, ended: &Task) -> bool {
    // Both numbers are log indexes.
    ended.meta.version < decision.revision.number || !update::is_up_to_date(decision, ended)
}

/// `true` for a global slot whose node is down.
fn waits_for_node(decision: &ServiceDecision<'_>, slot: SlotKey) -> bool {
    let SlotKey::Node(id) = slot else { return false };
    decision.view.node(id).is_some_and(|node| node.is_lost())
}

/// `true` if a task of any service has failed, and its restart policy allows no further attempt.
pub(crate) fn is_given_up(decision: &ServiceDecision<'_>, task: &Task) -> bool {
    let view = decision.view;
    let Some(revision) = view.revision(task.service, task.revision) else { return false };
    let policy = &revision.spec.restart;

    let history = task.slot_key().and_then(|key| view.restart_history(task.service, key));
    let history = history.filter(|it| it.revision == task.revision && !task.was_interrupted());
    task.status.has_failed()
        && (!should_restart(policy, task)
            || history.is_some_and(|it| is_exhausted(policy, it, decision.now)))
}

fn should_restart(policy: &RestartPolicy, ended: &Task) -> bool {
    match policy.condition {
        RestartCondition::None => false,
        RestartCondition::OnFailure => ended.status.state > TaskState::Complete,
        RestartCondition::Any => true,
    }
}

fn is_exhausted(policy: &RestartPolicy, history: &RestartHistory, now: Timestamp) -> bool {
    if policy.max_attempts == 0 {
        return false;
    }
    let window = policy.window.as_millis();
    let counts = |at: &&Timestamp| window == Millis::ZERO || now.since(**at) <= window;
    let used = history.times.iter().filter(counts).count() as u64;
    used >= policy.max_attempts.min(limits::RESTART_TIMES_MAX as u64)
}

/// Returns the restart history with one more restart, decided now.
fn count_restart(
    policy: &RestartPolicy,
    mut history: RestartHistory,
    ended: &Task,
    now: Timestamp,
) -> RestartHistory {
    if now.since(ended.meta.created) >= STABLE_RUN {
        history.attempts = 0;
    }
    history.attempts = history.attempts.saturating_add(1);
    history.times.push(now);
    let past = history.times.len().saturating_sub(limits::RESTART_TIMES_MAX);
    history.times.drain(..past);
    history.resume_at = now + backoff(policy.delay.as_millis(), history.attempts);
    history
}

/// Resets the back-off when a running task has to leave its node. Otherwise host crashes would add
/// up, and delay the restart on the next node by minutes.
pub(crate) fn reset_backoff(decision: &mut ServiceDecision<'_>, slot: SlotKey, leaving: &Task) {
    let history = decision
        .view
        .restart_history(decision.service.id, slot)
        .filter(|history| history.attempts > 0);
    if let Some(history) = history.filter(|_| leaving.status.state == TaskState::Running) {
        decision.set_restart_history(
            slot,
            Some(RestartHistory { attempts: 0, ..RestartHistory::clone(history) }),
        );
    }
}

/// The delay before the n-th restart in a row.
fn backoff(delay: Millis, attempts: u32) -> Millis {
    let doublings = attempts.saturating_sub(RESTARTS_BEFORE_BACKOFF).min(16);
    let longest = delay.max(limits::RESTART_BACKOFF_MAX);
    delay.saturating_mul(1 << doublings).min(longest)
}

/// Lets a waiting replacement run when its time has come and its predecessor has stopped.
fn decide_release(decision: &mut ServiceDecision<'_>, slot: &SlotView<'_>, current: &Task) {
    if let Some(until) = fence::until(decision, slot).filter(|until| *until > decision.now) {
        decision.plan.wake(until);
        return;
    }
    if current.status.state < TaskState::Ready && lost_nodes::predecessor_may_return(decision, slot)
    {
        return;
    }
    let history = decision.view.restart_history(decision.service.id, slot.key);
    let resume_at = history
        .filter(|history| history.revision == current.revision)
        .map_or(Timestamp::ZERO, |history| history.resume_at);
    if resume_at > decision.now {
        decision.plan.wake(resume_at);
        return;
    }
    if single_writer::is_blocked(decision, slot.key, Some(current.id))
        || secret_drivers::must_wait(decision, slot, current)
    {
        return;
    }
    // A predecessor that has returned, but can't stay, is only told to stop by this plan.
    let is_live = |task: &Task| task.holds_resources() && still_runs(decision, task);
    if decision.is_fenced() && slot.surplus().any(|task| is_live(task)) {
        return;
    }
    let grace = decision.revision.spec.container.stop_grace();
    let since = current.meta.created.max(secret_drivers::stop_began(decision, slot));
    let deadline = since.max(resume_at) + grace + STOP_WAIT_MAX;
    let is_patient = deadline > decision.now || decision.is_fenced();
    if is_patient && slot.stopping().any(|task| still_runs(decision, task)) {
        if deadline > decision.now {
            decision.plan.wake(deadline);
        }
        return;
    }
    decision.desire(current, TaskState::Running);
}

/// A task on a lost node won't report that it stopped, so nothing waits for it.
pub(crate) fn still_runs(decision: &ServiceDecision<'_>, task: &Task) -> bool {
    let node = decision.view.node_of(task);
    node.is_some_and(|node| !node.is_lost())
}
