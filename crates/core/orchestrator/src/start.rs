//! The one answer to "may this task start?".
//!
//! A task gets the desired state `Running` only if [`start_blocker`] finds nothing, whether it is
//! being created or has been waiting as `Ready`.

use base::Timestamp;
use rollout::SlotView;
use state::TaskPhase;
use types::{NodeId, Revision, SlotKey, Task, TaskState, UpdateOrder};

use crate::decision::ServiceDecision;
use crate::unknown_writers::unknown_writer_wait;
use crate::wait::{Wait, WaitEnd};
use crate::{fence, hold, lost_nodes, preparation, single_writer};

/// How a new task begins.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum Start {
    /// It is only prepared, and a later plan releases it.
    Later,
    /// It starts as soon as it may.
    InTurn,
    /// Likewise, but it may run beside its predecessors.
    First,
}

/// A task that is about to be created or released.
#[derive(Clone, Copy)]
pub(crate) struct Candidate<'a, 's> {
    pub key: SlotKey,
    /// `None` if the slot has no tasks yet, and for a pre-deploy command.
    pub slot: Option<&'s SlotView<'s>>,
    pub template: &'a Revision,
    /// `None` until it has been created.
    pub task: Option<&'s Task>,
    pub may_overlap: bool,
}

impl<'a, 's> Candidate<'a, 's> {
    pub(crate) fn waiting(
        decision: &ServiceDecision<'a>,
        slot: Option<&'s SlotView<'s>>,
        task: &'s Task,
    ) -> Self {
        let template = decision.view.revision(task.service, task.revision);
        Self {
            key: task.slot_key().unwrap_or(SlotKey::Replica(1)),
            slot,
            template: template.map_or(decision.revision, |it| it),
            task: Some(task),
            may_overlap: false,
        }
    }

    pub(crate) fn node(&self) -> Option<NodeId> {
        match self.key {
            SlotKey::Node(node) => Some(node),
            SlotKey::Replica(_) => self.task.and_then(|task| task.node),
        }
    }
}

/// Returns why the task may not start now. Of several reasons, one that needs the user comes first.
pub(crate) fn start_blocker<'a>(
    decision: &ServiceDecision<'a>,
    candidate: Candidate<'a, '_>,
) -> Option<Wait<'a>> {
    let command = candidate.task.filter(|task| decision.view.is_pre_deploy(task));
    let own_wait = || fence_wait(decision, candidate).or_else(|| return_wait(decision, candidate));
    // A restart delay stores no reason, so no other service's change would update one during it.
    if let Some(delay) = delay_wait(decision, candidate).filter(|_| command.is_none()) {
        return own_wait().or(Some(delay));
    }

    let other_writer = single_writer::other_services_wait(decision, candidate);
    if matches!(other_writer, Some(Wait::Holder { .. })) {
        return other_writer;
    }
    let ServiceDecision { view, service, unheard, now, .. } = *decision;
    let other_writer = match unknown_writer_wait(view, unheard, service, candidate) {
        Some(wait) if wait.end(view, now) == WaitEnd::ByUser => return Some(wait),
        other => other_writer.or(other),
    };
    if let Some(command) = command {
        let must_wait = || hold::command::awaits_replicas(decision, command);
        return other_writer.or_else(|| must_wait().then_some(Wait::Replicas));
    }

    own_wait()
        .or_else(|| preparation_wait(decision, candidate))
        .or(other_writer)
        .or_else(|| single_writer::own_tasks_wait(decision, candidate))
        .or_else(|| exit_wait(decision, candidate))
}

/// Lets a waiting task run, or records what it waits for.
pub(crate) fn decide_release(
    decision: &mut ServiceDecision<'_>,
    slot: Option<&SlotView<'_>>,
    task: &Task,
) {
    debug_assert_eq!(task.desired, TaskState::Ready, "only a waiting task is released");
    match start_blocker(decision, Candidate::waiting(decision, slot, task)) {
        Some(wait) => decision.wait_for(wait),
        None => drop(decision.desire(task, TaskState::Running)),
    }
}

/// When the restart delay of the slot's next task is over.
pub(crate) fn resume_at(decision: &ServiceDecision<'_>, key: SlotKey, revision: u64) -> Timestamp {
    let history = decision.restart_history(key).filter(|it| it.revision == revision);
    history.map_or(Timestamp::ZERO, |it| it.resume_at)
}

/// A task that must never run twice waits until those on unreachable nodes have stopped themselves.
fn fence_wait<'a>(
    decision: &ServiceDecision<'a>,
    candidate: Candidate<'a, '_>,
) -> Option<Wait<'a>> {
    // Such a task is only released once it is stored, when its predecessors have been stopped.
    if candidate.task.is_none() && decision.is_fenced() {
        return Some(Wait::NextPlan);
    }

    let tasks = candidate.slot?.tasks.iter();
    let fenced = tasks.filter_map(|task| Some((fence::stopped_by(decision, task)?, task.id)));
    let (until, id) = fenced.max().filter(|(until, _)| *until > decision.now)?;
    Some(Wait::Fence { task: decision.view.task(id)?, until })
}

/// A predecessor whose node is down is kept if the node returns before the task is prepared.
fn return_wait<'a>(
    decision: &ServiceDecision<'a>,
    candidate: Candidate<'a, '_>,
) -> Option<Wait<'a>> {
    let slot = candidate.slot.filter(|_| !candidate.may_overlap)?;
    let is_prepared = candidate.task.is_some_and(|task| task.status.state >= TaskState::Ready);
    (!is_prepared && lost_nodes::predecessor_may_return(decision, slot))
        .then_some(Wait::Preparation)
}

fn delay_wait<'a>(
    decision: &ServiceDecision<'a>,
    candidate: Candidate<'a, '_>,
) -> Option<Wait<'a>> {
    let until = resume_at(decision, candidate.key, candidate.template.number);
    (until > decision.now).then_some(Wait::RestartDelay(until))
}

fn preparation_wait<'a>(
    decision: &ServiceDecision<'a>,
    candidate: Candidate<'a, '_>,
) -> Option<Wait<'a>> {
    let slot = candidate.slot?;
    let current = slot.current()?;
    let is_kept = slot.surplus().any(|old| preparation::keeps_running(decision, old, current));
    is_kept.then_some(Wait::Preparation)
}

/// A slot has one live task, so a task waits for its predecessors to exit.
///
/// Without shared data, it waits at most a minute after the grace period, and it waits for an
/// unhealthy one only in a job, or if the order is stop-first.
/// A task that must never run twice always waits.
fn exit_wait<'a>(decision: &ServiceDecision<'a>, candidate: Candidate<'a, '_>) -> Option<Wait<'a>> {
    if candidate.may_overlap {
        return None;
    }
    let view = decision.view;
    let service = decision.service;
    let is_fenced = decision.is_fenced();

    // The only replica may have had another number before it was stopped.
    let is_single = service.wanted_replicas() == Some(1);
    let others = view.tasks_of_service(service.id).take_while(|_| is_single);
    let others = others.filter(|task| !task.is_active() && view.is_replica(service, task));
    let own = candidate.slot.into_iter().flat_map(|slot| slot.tasks.iter().copied());
    let order = service.spec.update.as_ref().map(|config| config.order);
    let awaits_unhealthy =
        is_fenced || service.spec.mode.is_job() || order == Some(UpdateOrder::StopFirst);
    let is_awaited = |task: &Task| {
        awaits_unhealthy || !task.status.is_unhealthy() || !view.writable_data(task).is_empty()
    };
    let predecessors = own.chain(others).filter(|task| {
        candidate.task.is_none_or(|it| it.id != task.id)
            && decision.is_live(task)
            && is_awaited(task)
    });

    let mut last = None;
    for task in predecessors {
        if view.phase(task) == TaskPhase::Stopping {
            last = last.max(Some((rollout::exit_deadline(view, task), task.id)));
        } else if is_fenced || decision.is_stopped_now(task.id) {
            return Some(Wait::NextPlan);
        }
    }

    let (until, id) = last?;
    let exit = Wait::Exit { task: view.task(id)?, data: None };
    match until > decision.now {
        true if until < Timestamp(u64::MAX) => Some(Wait::Predecessor { until }),
        true => Some(exit),
        false => is_fenced.then_some(exit),
    }
}
