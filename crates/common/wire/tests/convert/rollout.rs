//! The recorded form of a rollout's transition.

use std::path::Path;
use std::sync::Arc;

use base::Timestamp;
use state::{
    Change, ChangeAuthor, ChangeSet, KeptTasks, PreviousSpec, Proposal, Revert, Transition,
    TransitionBasis,
};
use types::delivery::{Baseline, DeliveryState};
use types::{SecretOrConfigId, ServiceId, Slot, UpdateCause, UpdateState, UpdateStatus};
use wire::{decode_proposal, encode_proposal};

#[test]
fn a_recorded_transition_is_read_whole() {
    let baseline = Some(Baseline { version: 3, revision: 2, was_listening: true });
    let delivery = DeliveryState { baseline, ..DeliveryState::default() };
    let state = UpdateState::RollbackStarted;
    let transition = Transition {
        service: ServiceId::MAX,
        basis: TransitionBasis {
            spec_version: 7,
            delivery: delivery.clone(),
            update: Some(UpdateState::Updating),
            ready_new_tasks: 1,
        },
        revert: Some(Revert {
            spec: Arc::new(super::spec::full()),
            files: [(SecretOrConfigId::MAX, 4)].into(),
        }),
        delivery,
        update: Some(UpdateStatus::new(state, Timestamp(4), UpdateCause::Other, "failed")),
        previous: PreviousSpec::Stable,
        kept: KeptTasks::NewInSlots(vec![Slot::Replica(2), Slot::Node]),
    };
    let change = Change::SetRollout(Box::new(transition));
    let proposal = Proposal::new(Timestamp(5), vec![ChangeSet::one(ChangeAuthor::Api, change)]);

    if let Ok(dir) = std::env::var("SHOAL_RECORD_DIR") {
        std::fs::write(Path::new(&dir).join("transition"), encode_proposal(&proposal)).unwrap();
        return testkit::skip("it has written a new recording instead");
    }
    let path = Path::new(env!("CARGO_MANIFEST_DIR")).join("tests/recorded/level-6/transition");
    let stored = std::fs::read(path).unwrap();
    assert_eq!(decode_proposal(&stored).unwrap(), proposal);
    assert_eq!(encode_proposal(&proposal), stored);
}
