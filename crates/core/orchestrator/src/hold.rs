//! Orchestrates a service whose update is held. Its stable and its new tasks are separate sets that
//! use the same slot numbers, and neither set ever replaces a task of the other.
//!
//! The manager's judge ends the periods of canary and blue-green updates, because it has the
//! request counts.

pub(crate) mod command;
mod new_set;
mod prerequisites;

use base::Timestamp;
use rollout::slots_of;
use state::{Change, ChangeAuthor, ChangeSet, DecisionContext, Plan};
use types::delivery::{Hold, HoldCause, HoldPhase, HoldStep, Verdict};
use types::{Revision, Service, TaskState};

use crate::decision::{KeptSlots, ServiceDecision};
use crate::job::Slots;
use crate::start::Start;
use crate::{drain_and_rebalance, preparation, reap, reason, restart, scaling};

pub(crate) fn decide_held(
    ctx: &mut DecisionContext<'_>,
    service: &Service,
    revision: &Revision,
    hold: &Hold,
) -> Plan {
    let view = ctx.view;
    let change = |step| Change::StepHold { id: service.id, expect: hold.index, step };
    let stable = slots_of(view, service, |task| hold.is_stable(task.revision));
    let new = slots_of(view, service, |task| !hold.is_stable(task.revision));
    let mut decision = ServiceDecision::new(ctx, service, revision);

    let step = match hold.phase {
        _ if view.needs_pinning(service) => Some(HoldStep::PinStable),
        HoldPhase::Waiting | HoldPhase::PreDeploy if command::predates_restore(&decision, hold) => {
            let detail = "the cluster was restored from a backup".to_owned();
            Some(HoldStep::Pause(Verdict { detail, ..Verdict::new(HoldCause::CommandLost) }))
        }
        HoldPhase::Waiting => prerequisites::next_step(&mut decision, hold),
        HoldPhase::PreDeploy | HoldPhase::Paused => {
            command::next_step(&mut decision, hold, ctx.ids)
        }
        _ => new_set::next_step(&mut decision, hold, &new),
    };
    if let Some(step) = step {
        return plan_of(change(step));
    }

    command::decide_commands(&mut decision);
    new_set::decide_tasks(&mut decision, &new, &stable);
    reap::decide_history(&mut decision, &new);
    let stable_plan = decide_stable(ctx, &decision, &stable).unwrap_or_else(|| {
        reason::decide_reason(&mut decision, &KeptSlots::new());
        Plan::default()
    });

    let mut plan = decision.finish(ctx.ids);
    plan.change_sets.extend(stable_plan.change_sets);
    plan.notes.extend(stable_plan.notes);
    plan.more |= stable_plan.more;
    if let Some(at) = stable_plan.wake_at {
        plan.wake(at);
    }

    // A task that was created after the hold has ended would take over the other set's slot.
    for change_set in
        plan.change_sets.iter_mut().filter(|it| it.author == ChangeAuthor::Orchestrator)
    {
        change_set.changes.insert(0, change(HoldStep::Check));
    }
    plan
}

pub(crate) fn plan_of(change: Change) -> Plan {
    let change_sets = vec![ChangeSet::one(ChangeAuthor::Orchestrator, change)];
    Plan { change_sets, ..Plan::default() }
}

/// Runs the usual steps on the stable set, as if the service still had its stable spec.
fn decide_stable(
    ctx: &mut DecisionContext<'_>,
    held: &ServiceDecision<'_>,
    slots: &Slots<'_>,
) -> Option<Plan> {
    let stable = held.service.stable()?;
    let revision = held.view.revision(held.service.id, stable.revision)?;
    let service = Service {
        spec: held.view.stable_spec(held.service)?,
        revision: stable.revision,
        update: held.service.update.clone().filter(|update| update.state.is_paused()),
        ..held.service.clone()
    };

    // A replacement could start on another node, with an empty volume.
    let is_stopping = held.yields_to_command || service.wanted_replicas() == Some(0);
    if !is_stopping && held.view.dropped_volume(held.service).is_some() {
        return None;
    }

    let mut decision = ServiceDecision::new(ctx, &service, revision);
    decision.yields_to_command = held.yields_to_command;
    decision.wait.clone_from(&held.wait);

    let kept = scaling::decide_slots(&mut decision, slots);
    preparation::decide_places(&mut decision, &kept);
    for slot in &kept {
        // A task that has yet to start would be given the secrets' new contents.
        let unpinned = slot.current().filter(|task| {
            !stable.pinned.is_empty()
                && task.revision != stable.revision
                && task.status.state < TaskState::Starting
        });
        if let Some(task) = unpinned {
            decision.replace(slot, task, Start::Later);
        } else {
            restart::decide_slot(&mut decision, slot);
        }
    }

    drain_and_rebalance::decide_drains(&mut decision, &kept);
    reap::decide_history(&mut decision, slots);
    reason::decide_reason(&mut decision, &kept);
    Some(decision.finish(ctx.ids))
}

/// `true` if something that began at `since` has exceeded the update deadline.
fn is_overdue(decision: &mut ServiceDecision<'_>, since: Timestamp) -> bool {
    decision.service.spec.update_deadline().is_some_and(|limit| decision.has_come(since + limit))
}

fn missed_deadline(detail: String) -> Verdict {
    Verdict { detail, ..Verdict::new(HoldCause::DeadlineExceeded) }
}
