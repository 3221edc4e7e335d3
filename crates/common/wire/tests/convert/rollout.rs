//! The recorded forms of what rollouts and stacks store at format level 6.

use std::path::Path;
use std::sync::Arc;

use base::Timestamp;
use state::{
    Change, ChangeAuthor, ChangeSet, KeptTasks, PreviousSpec, Proposal, Revert, Transition,
    TransitionBasis,
};
use types::delivery::{Baseline, DeliveryState};
use types::stack::RemovedStack;
use types::{
    Record, SecretOrConfigId, ServiceId, Slot, TaskId, TaskStatus, UpdateCause, UpdateState,
    UpdateStatus,
};
use wire::{decode_proposal, encode_proposal};

#[test]
fn a_recorded_transition_is_read_whole() {
    let idle_ports = vec![9000];
    let baseline = Some(Baseline { version: 3, revision: 2, was_listening: true, idle_ports });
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
    assert_recorded("transition", Change::SetRollout(Box::new(transition)));
}

#[test]
fn a_recorded_removed_stack_is_read_whole() {
    let stack = RemovedStack { name: "shop".into(), at: Timestamp(4) };
    assert_recorded("removed-stack", Change::SetRecord(Record::RemovedStack(stack).into()));
}

#[test]
fn recorded_silent_ports_are_read_whole() {
    let status = TaskStatus { silent_ports: Some(vec![9000].into()), ..TaskStatus::default() };
    assert_recorded("silent-ports", Change::ReportTasks(vec![(TaskId::MAX, status)]));
}

#[test]
fn a_recorded_second_volume_with_one_name_is_read_whole() {
    let volume = types::Volume {
        qualifier: "db".into(),
        owners: vec!["db".into(), "cron".into()],
        former_standby: Some(types::NodeId::MAX),
        unprotected_until: Some(Timestamp(3)),
        ..types::Volume::new(types::VolumeId::MAX, "data".into(), Timestamp(4))
    };
    assert_recorded("namesake", Change::SetVolume(Box::new(volume)));
}

fn assert_recorded(name: &str, change: Change) {
    let proposal = Proposal::new(Timestamp(5), vec![ChangeSet::one(ChangeAuthor::Api, change)]);

    if let Ok(dir) = std::env::var("SHOAL_RECORD_DIR") {
        std::fs::write(Path::new(&dir).join(name), encode_proposal(&proposal)).unwrap();
        return testkit::skip("it has written a new recording instead");
    }
    let path = Path::new(env!("CARGO_MANIFEST_DIR")).join("tests/recorded/level-6").join(name);
    let stored = std::fs::read(path).unwrap();
    assert_eq!(decode_proposal(&stored).unwrap(), proposal);
    assert_eq!(encode_proposal(&proposal), stored);
}
