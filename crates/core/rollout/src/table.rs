//! The rollout state machine: one action for each phase and event.
//!
//! A service without a phase is between updates, or in a rolling update that the orchestrator
//! carries out. `draft` turns an action into the transition that is stored.

use types::delivery::{HoldCause, HoldPhase, Verdict};

use crate::event::Event;

/// What the table needs to know besides the phase.
#[derive(Clone, Copy, Debug, Default)]
pub(crate) struct Facts {
    /// The dependencies and the pre-deploy command have succeeded.
    pub is_prepared: bool,
    pub has_command: bool,
    /// The node of the command is down, and may still return with its result.
    pub awaits_lost_command: bool,
    /// The service has a canary or blue-green label.
    pub has_trial: bool,
    /// The first phase of its trial, if it also has stable tasks to compare with.
    pub trial: Option<HoldPhase>,
    /// A blue-green update only switches when a user promotes it.
    pub is_manual: bool,
    pub are_new_tasks_ready: bool,
    /// No stable task could take over the new tasks' traffic.
    pub runs_only_new_tasks: bool,
    /// The switch has lasted so long that the deploy has reported success.
    pub is_switch_confirmed: bool,
    pub can_revert: bool,
}

#[derive(Clone, Debug, PartialEq, Eq)]
pub(crate) enum Action {
    /// Leaves the phase and the tasks as they are.
    Stay,
    /// Holds a new service until its pre-deploy command has succeeded.
    HoldFirstStart,
    /// Starts an update, with a hold if the service asks for one.
    Start,
    /// Makes the serving set the stable one, and then handles the change as if nothing were held.
    Supersede,
    /// Stops the new tasks, and starts the hold from the beginning.
    Retry,
    /// Stops the new tasks, and starts their trial again.
    Interrupt,
    /// Stops the new tasks, and ends the update.
    Cancel,
    Enter(HoldPhase),
    /// Starts the trial, once the hold is prepared.
    StartTrial(HoldPhase),
    /// Ends the hold, and leaves the rest to a rolling update.
    Release(Winners, Verdict),
    Revert(Verdict),
    Pause(Verdict),
    /// The event comes too early, for this reason.
    Postpone(&'static str),
    /// The event can't occur in this phase, so it was decided from an outdated state.
    Reject,
}

/// The new tasks that become replicas when a hold is released.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum Winners {
    None,
    Canaries,
    All,
}

pub(crate) fn next(phase: Option<HoldPhase>, event: Event, facts: &Facts) -> Action {
    let Some(phase) = phase else { return next_without_hold(&event, facts) };
    match event {
        Event::Ready | Event::Promote(_) if !facts.are_new_tasks_ready => {
            Action::Postpone("some of its new tasks are not running")
        }
        Event::Ready => advance(phase, facts),
        Event::Promote(verdict) => promote(phase, verdict, facts),
        Event::Fail(verdict) if facts.can_revert => Action::Revert(verdict),
        Event::Fail(verdict) | Event::Pause(verdict) => Action::Pause(verdict),
        change => follow_change(phase, &change, facts),
    }
}

fn next_without_hold(event: &Event, facts: &Facts) -> Action {
    match event {
        Event::Create if facts.has_command => Action::HoldFirstStart,
        Event::Deploy => Action::Start,
        Event::Rollback => Action::Cancel,
        Event::Ready | Event::Promote(_) | Event::Fail(_) | Event::Pause(_) => Action::Reject,
        _ => Action::Stay,
    }
}

fn follow_change(phase: HoldPhase, event: &Event, facts: &Facts) -> Action {
    use Event::{Deploy, NewCommand, Repeat, Restart, Rollback, TrialChanged, TrialRemoved};
    use HoldPhase::{Paused, PreDeploy, Switched};

    match (phase, event) {
        (_, Rollback) => Action::Cancel,
        (Switched, Deploy) if facts.is_switch_confirmed => Action::Supersede,
        (Switched, TrialRemoved) if facts.are_new_tasks_ready => {
            Action::Release(Winners::All, label_removed("its blue-green label was removed"))
        }
        (Switched, Deploy | Restart | TrialChanged | TrialRemoved) if facts.runs_only_new_tasks => {
            Action::Supersede
        }
        (_, Deploy | NewCommand) | (Paused, Restart) => Action::Retry,
        // A command that may yet succeed only runs again if the user insists.
        (Paused, Repeat) if !facts.awaits_lost_command => Action::Retry,
        (Paused | PreDeploy, _) => Action::Stay,
        (_, Restart | TrialChanged | TrialRemoved) => Action::Interrupt,
        _ => Action::Stay,
    }
}

fn advance(phase: HoldPhase, facts: &Facts) -> Action {
    use HoldPhase::{
        Canary, CanaryStarting, Paused, PreDeploy, Preview, PreviewStarting, Switched, Waiting,
    };

    match phase {
        // A prepared hold only waits again if its trial was interrupted.
        Waiting if facts.is_prepared && !facts.has_trial => {
            let verdict = label_removed("its canary or blue-green label was removed");
            Action::Release(Winners::None, verdict)
        }
        Waiting if facts.has_command && !facts.is_prepared => Action::Enter(PreDeploy),
        Waiting | PreDeploy | Paused => after_preparation(Verdict::new(HoldCause::Ready), facts),
        CanaryStarting => Action::Enter(Canary),
        PreviewStarting if facts.is_manual => Action::Enter(Preview),
        PreviewStarting | Preview if !facts.is_manual => Action::Enter(Switched),
        PreviewStarting | Preview | Canary | Switched => Action::Reject,
    }
}

fn promote(phase: HoldPhase, verdict: Verdict, facts: &Facts) -> Action {
    match phase {
        HoldPhase::Waiting => Action::Postpone("it is waiting for its prerequisites"),
        HoldPhase::PreDeploy => Action::Postpone("it is running the pre-deploy command"),
        HoldPhase::Paused => after_preparation(verdict, facts),
        HoldPhase::PreviewStarting | HoldPhase::Preview => Action::Enter(HoldPhase::Switched),
        HoldPhase::CanaryStarting | HoldPhase::Canary => {
            Action::Release(Winners::Canaries, verdict)
        }
        HoldPhase::Switched => Action::Release(Winners::All, verdict),
    }
}

fn after_preparation(verdict: Verdict, facts: &Facts) -> Action {
    facts.trial.map_or(Action::Release(Winners::None, verdict), Action::StartTrial)
}

fn label_removed(detail: &str) -> Verdict {
    Verdict { detail: detail.to_owned(), ..Verdict::new(HoldCause::Promoted) }
}

#[cfg(test)]
mod tests;
