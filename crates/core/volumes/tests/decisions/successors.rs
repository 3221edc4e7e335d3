//! A standby keeps its role until its successor has a copy, unless it makes no progress itself.

use types::NodeId;

use super::*;

impl Scene {
    /// The standby and its successor.
    fn roles(&mut self) -> [Option<NodeId>; 2] {
        let volume = self.settle();
        [volume.standby, volume.successor]
    }
}

fn node(name: &str) -> Option<NodeId> {
    Some(node_id(name))
}

#[test]
fn a_drained_standby_stays_until_its_successor_has_a_current_copy() {
    let mut scene = Scene::ready();
    scene.drain("c");
    assert_eq!(scene.roles(), [node("c"), node("b")]);
    assert!(should_send_record(
        scene.input(),
        &scene.view.volume("data").unwrap().clone(),
        node_id("b")
    ));

    scene.has("b", ReplicaState::Partial);
    assert_eq!(scene.roles(), [node("c"), node("b")]);
    scene.has_fresh_copy("b").copy_age = Some(Millis(90_000));
    assert_eq!(scene.roles(), [node("c"), node("b")]);
    scene.has_fresh_copy("b");
    assert_eq!(scene.roles(), [node("b"), None]);
}

#[test]
fn a_move_to_a_third_node_begins_once_that_has_a_copy() {
    let mut scene = Scene::ready();
    scene.edit(|volume| volume.target = node("b"));
    assert_eq!(scene.roles(), [node("c"), node("b")]);
    assert_eq!(scene.settle().phase, VolumePhase::Open);

    scene.has_fresh_copy("b");
    assert_eq!(scene.roles(), [node("b"), None]);
    assert_eq!(scene.settle().phase, VolumePhase::CatchingUp);
}

#[test]
fn nothing_waits_for_a_standby_that_has_failed() {
    let mut scene = Scene::ready();
    scene.drain("c");
    scene.settle();
    scene.has_fresh_copy("c").problem = Some("its disk hangs".into());
    assert_eq!(scene.roles(), [node("b"), None]);
}

#[test]
fn a_successor_that_fails_is_dropped_and_the_standby_stays() {
    let mut scene = Scene::ready();
    scene.drain("c");
    scene.settle();
    scene.has("b", ReplicaState::Partial).problem = Some("its disk hangs".into());
    let volume = scene.pass(&mut VolumeTimers::default(), 2, &["a", "b", "c"]);
    assert_eq!([volume.standby, volume.successor], [node("c"), None]);
}

#[test]
fn a_standby_that_the_primary_cannot_reach_is_replaced_after_a_minute() {
    let mut scene = Scene::ready();
    let mut memory = VolumeTimers::default();
    scene.has_fresh_copy("c").primary_silence = Some(Millis(5_000));
    assert_eq!(scene.pass(&mut memory, 59, &["a", "b", "c"]).standby, node("c"));
    assert_eq!(scene.pass(&mut memory, 2, &["a", "b", "c"]).standby, node("b"));
}

#[test]
fn a_primary_whose_disk_hangs_keeps_the_standby_that_it_no_longer_calls() {
    let mut scene = Scene::ready();
    let mut memory = VolumeTimers::default();
    scene.has_fresh_copy("c").primary_silence = Some(Millis(5_000));
    let id = node_id("a");
    let mut status = scene.view.node(id).unwrap().status.clone();
    status.conditions = vec![types::NodeCondition::new(types::ConditionCode::DiskFailing, "hangs")];
    apply(&mut scene.view, ChangeAuthor::Dispatch, Change::SetNodeStatus { id, status });

    assert_eq!(scene.pass(&mut memory, 120, &["a", "b", "c"]).standby, node("c"));
}
