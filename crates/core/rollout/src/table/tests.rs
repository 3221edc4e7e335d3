//! Checks every pair of phase and event.

use super::*;

fn events() -> [Event; 13] {
    let verdict = || Verdict::new(HoldCause::Other);
    [
        Event::Create,
        Event::Deploy,
        Event::Rollback,
        Event::NewCommand,
        Event::Restart,
        Event::TrialRemoved,
        Event::TrialChanged,
        Event::Repeat,
        Event::Edit,
        Event::Ready,
        Event::Promote(verdict()),
        Event::Fail(verdict()),
        Event::Pause(verdict()),
    ]
}

fn phases() -> impl Iterator<Item = Option<HoldPhase>> {
    std::iter::once(None).chain(HoldPhase::ALL.map(Some))
}

fn word(action: &Action) -> &'static str {
    match action {
        Action::Stay => ".",
        Action::HoldFirstStart => "hold",
        Action::Start => "start",
        Action::Supersede => "supersede",
        Action::Retry => "retry",
        Action::Interrupt => "wait",
        Action::Cancel => "cancel",
        Action::Enter(phase) | Action::StartTrial(phase) => phase.name(),
        Action::Release(..) => "release",
        Action::Revert(_) => "revert",
        Action::Pause(_) => "pause",
        Action::Postpone(_) => "later",
        Action::Reject => "-",
    }
}

#[test]
fn every_phase_has_an_action_for_every_event() {
    let facts = Facts {
        has_command: true,
        has_trial: true,
        trial: Some(HoldPhase::CanaryStarting),
        is_manual: true,
        are_new_tasks_ready: true,
        is_switch_confirmed: true,
        can_revert: true,
        ..Facts::default()
    };
    let row = |phase: Option<HoldPhase>| {
        let actions = events().map(|event| word(&next(phase, event, &facts)));
        format!("{}: {}", phase.map_or("none", HoldPhase::name), actions.join(" "))
    };

    testkit::assert_text(
        &phases().map(row).collect::<Vec<_>>().join("\n"),
        "none: hold start cancel . . . . . . - - - -
         waiting: . retry cancel retry wait wait wait . . pre-deploy later revert pause
         pre-deploy: . retry cancel retry . . . . . canary-starting later revert pause
         paused: . retry cancel retry retry . . retry . canary-starting canary-starting revert pause
         canary-starting: . retry cancel retry wait wait wait . . canary release revert pause
         canary: . retry cancel retry wait wait wait . . - release revert pause
         preview-starting: . retry cancel retry wait wait wait . . preview switched revert pause
         preview: . retry cancel retry wait wait wait . . - switched revert pause
         switched: . supersede cancel retry wait release wait . . - release revert pause",
    );
}

fn all_facts() -> impl Iterator<Item = Facts> {
    (0..1_u32 << 10).map(|bits| {
        let bit = |at: u32| bits >> at & 1 == 1;
        Facts {
            is_prepared: bit(0),
            has_command: bit(1),
            awaits_lost_command: bit(2),
            has_trial: bit(3),
            trial: bit(4).then_some(HoldPhase::PreviewStarting),
            is_manual: bit(5),
            are_new_tasks_ready: bit(6),
            runs_only_new_tasks: bit(7),
            is_switch_confirmed: bit(8),
            can_revert: bit(9),
        }
    })
}

#[test]
fn no_combination_of_facts_skips_a_guard() {
    for facts in all_facts() {
        for (phase, event) in phases().flat_map(|phase| events().map(|event| (phase, event))) {
            let action = next(phase, event.clone(), &facts);
            let case = format!("{phase:?} {event:?} {facts:?} gives {action:?}");

            let goes_live =
                matches!(action, Action::Release(..) | Action::Enter(HoldPhase::Switched));
            assert!(!goes_live || facts.are_new_tasks_ready, "{case}");

            let skips_command = phase == Some(HoldPhase::Waiting)
                && facts.has_command
                && !facts.is_prepared
                && matches!(action, Action::Release(..) | Action::StartTrial(_));
            assert!(!skips_command, "{case}");

            assert!(event != Event::Rollback || action == Action::Cancel, "{case}");
            assert!(!matches!(action, Action::Revert(_)) || facts.can_revert, "{case}");
        }
    }
}
