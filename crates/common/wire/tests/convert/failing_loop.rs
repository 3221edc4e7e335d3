//! The recorded form of a node's status with a failing loop or failed host checks.

use base::Timestamp;
use state::{Change, ChangeAuthor, ChangeSet, Proposal};
use types::{ConditionCode, NodeCondition, NodeId, NodeState, NodeStatus};
use wire::{decode_proposal, encode_proposal};

#[test]
fn a_failing_loop_is_stored_from_level_5_on() {
    check_recorded(ConditionCode::LoopFailing, "failing-loop");
}

#[test]
fn host_findings_are_stored_from_level_5_on() {
    check_recorded(ConditionCode::HostFindings, "host-findings");
}

fn check_recorded(code: ConditionCode, sample: &str) {
    assert!(code.is_known_at(5) && !code.is_known_at(4));

    let conditions = vec![NodeCondition::new(code, "m")];
    let status = NodeStatus { state: NodeState::Ready, conditions, ..NodeStatus::default() };
    let change = Change::SetNodeStatus { id: NodeId::MAX, status };
    let proposal =
        Proposal::new(Timestamp(5), vec![ChangeSet::one(ChangeAuthor::Dispatch, change)]);

    let path = format!("{}/tests/recorded/level-5/{sample}", env!("CARGO_MANIFEST_DIR"));
    let stored = std::fs::read(path).expect("the sample exists");
    assert_eq!(decode_proposal(&stored).expect("the sample is valid"), proposal);
    assert_eq!(encode_proposal(&proposal), stored);
}
