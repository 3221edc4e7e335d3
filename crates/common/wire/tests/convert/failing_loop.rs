//! The recorded form of a node's status with a failing loop.

use base::Timestamp;
use state::{Change, ChangeAuthor, ChangeSet, Proposal};
use types::{ConditionCode, NodeCondition, NodeId, NodeState, NodeStatus};
use wire::{decode_proposal, encode_proposal};

#[test]
fn a_failing_loop_is_stored_from_level_5_on() {
    let code = ConditionCode::LoopFailing;
    assert!(code.is_known_at(5) && !code.is_known_at(4));

    let conditions = vec![NodeCondition::new(code, "m")];
    let status = NodeStatus { state: NodeState::Ready, conditions, ..NodeStatus::default() };
    let change = Change::SetNodeStatus { id: NodeId::MAX, status };
    let proposal =
        Proposal::new(Timestamp(5), vec![ChangeSet::one(ChangeAuthor::Dispatch, change)]);

    let path = concat!(env!("CARGO_MANIFEST_DIR"), "/tests/recorded/level-5/failing-loop");
    let stored = std::fs::read(path).unwrap();
    assert_eq!(decode_proposal(&stored).unwrap(), proposal);
    assert_eq!(encode_proposal(&proposal), stored);
}
