//! The stored forms of holds and of the autoscaling state.

use base::Timestamp;
use state::{Change, ChangeAuthor, ChangeSet, Proposal};
use types::delivery::{
    DeliveryState, Hold, HoldCause, HoldDecision, HoldPhase, HoldStep, RequestCounts, ScaleCause,
    ScaleState, StableVersion, TrafficComparison, Verdict, VersionOutcome,
};
use types::{ServiceId, TaskId};
use wire::{decode_proposal, encode_proposal, v1};

const SCALE: ScaleState = ScaleState {
    replicas: Some(4),
    is_asleep: true,
    cause: ScaleCause::Idle,
    since: Timestamp(1),
    previous: 2,
    load: 3,
    overloaded_since: Some(Timestamp(5)),
};

fn verdict() -> Verdict {
    let new = RequestCounts { attempts: 9, errors: 8 };
    let stable = RequestCounts { attempts: 7, errors: 1 };
    Verdict {
        cause: HoldCause::ErrorRate,
        detail: "detail".into(),
        task: Some(TaskId::MAX),
        traffic: Some(TrafficComparison { new, stable }),
    }
}

#[test]
fn delivery_changes_round_trip() {
    let id = ServiceId::MAX;
    let steps = [
        HoldStep::Check,
        HoldStep::PinStable,
        HoldStep::RunCommand(TaskId::MAX),
        HoldStep::Advance,
        HoldStep::Promote(verdict()),
        HoldStep::Fail(verdict()),
        HoldStep::Pause(verdict()),
    ];
    let mut changes = steps.map(|step| Change::StepHold { id, expect: 6, step }).to_vec();
    changes.push(Change::SetScale { id, expect: 7, scale: SCALE });

    let change_set = ChangeSet { author: ChangeAuthor::Orchestrator, changes };
    let proposal = Proposal::new(Timestamp(5), vec![change_set]);
    assert_eq!(decode_proposal(&encode_proposal(&proposal)).unwrap(), proposal);
}

#[test]
fn the_delivery_state_round_trips() {
    for phase in HoldPhase::ALL {
        let hold = Hold {
            phase,
            since: Timestamp(1),
            index: 2,
            started: Timestamp(3),
            first_revision: 4,
            stable: Some(StableVersion { version: 5, revision: 6, pinned: vec![7] }),
            command: Some(TaskId::MAX),
            is_prepared: true,
        };
        let decision = HoldDecision { version: 8, at: Timestamp(9), phase, verdict: verdict() };
        let state = DeliveryState {
            hold: Some(hold),
            decisions: vec![decision],
            scale: Some(SCALE),
            baseline: None,
            outcomes: [
                (10, VersionOutcome::Failed),
                (11, VersionOutcome::Superseded),
                (12, VersionOutcome::OnTrial),
                (13, VersionOutcome::Worked),
            ]
            .into(),
            superseded_failures: [10].into(),
            good_revision: Some(14),
        };
        assert_eq!(DeliveryState::try_from(v1::DeliveryState::from(&state)), Ok(state));
    }
}

#[test]
fn the_lists_of_release_0_5_return_unchanged() {
    let lists = v1::DeliveryState {
        failed_versions: vec![2, 4],
        superseded_versions: vec![2, 3],
        ..v1::DeliveryState::default()
    };
    let state = DeliveryState::try_from(lists.clone()).unwrap();
    assert_eq!(state.outcomes[&2], VersionOutcome::Failed);
    assert_eq!(v1::DeliveryState::from(&state), lists);
}
