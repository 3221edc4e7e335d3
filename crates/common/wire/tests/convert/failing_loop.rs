//! The recorded form of a node's status with the conditions that later format levels added.

use base::Timestamp;
use state::{Change, ChangeAuthor, ChangeSet, Proposal};
use types::{ConditionCode, NodeCondition, NodeId, NodeState, NodeStatus};
use wire::{decode_proposal, encode_proposal};

#[test]
fn a_failing_loop_is_stored_from_level_5_on() {
    check_recorded(5, &[ConditionCode::LoopFailing], "failing-loop");
}

#[test]
fn host_findings_are_stored_from_level_5_on() {
    check_recorded(5, &[ConditionCode::HostFindings], "host-findings");
}

#[test]
fn the_health_of_a_store_is_stored_from_level_6_on() {
    use ConditionCode::{LogSetAside, ManagersBehind, StoreDamaged, UnlockKeyStale};
    let codes = [StoreDamaged, LogSetAside, ManagersBehind, UnlockKeyStale];
    check_recorded(6, &codes, "store-health");
}

#[test]
fn an_awaited_node_is_stored_from_level_6_on() {
    check_recorded(6, &[ConditionCode::Awaited], "awaited");
}

#[test]
fn a_failed_network_is_stored_from_level_6_on() {
    check_recorded(6, &[ConditionCode::NetworkFailed], "network-failed");
}

fn check_recorded(level: u32, codes: &[ConditionCode], sample: &str) {
    let conditions = codes.iter().map(|code| NodeCondition::new(*code, "m")).collect();
    let status = NodeStatus { state: NodeState::Ready, conditions, ..NodeStatus::default() };
    let change = Change::SetNodeStatus { id: NodeId::MAX, status };
    let proposal =
        Proposal::new(Timestamp(5), vec![ChangeSet::one(ChangeAuthor::Dispatch, change)]);

    let path = format!("{}/tests/recorded/level-{level}/{sample}", env!("CARGO_MANIFEST_DIR"));
    let stored = std::fs::read(path).expect("the sample exists");
    assert_eq!(decode_proposal(&stored).expect("the sample is valid"), proposal);
    assert_eq!(encode_proposal(&proposal), stored);
}
