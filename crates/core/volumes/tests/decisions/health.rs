//! Lost writes, the conditions that users are told about, and moves away from a failing host.

use types::retained::RetainReason;
use types::{
    ConditionCode, LossCause, LossGuard, NodeCondition, VolumeCondition, WriterState, retained,
};

use super::*;

impl Scene {
    fn retains(&mut self, node: &str, reason: impl Into<RetainReason>) -> String {
        let name = retained::name("data", self.now);
        let retained_reason = Some(reason.into());
        let local = LocalVolume { name: name.clone(), retained_reason, ..LocalVolume::default() };
        self.report(node).volumes.local.push(local);
        name
    }

    fn drain_for_reboot(&mut self, node: &str) {
        let id = node_id(node);
        let types::Node { mut spec, meta, .. } = types::Node::clone(self.view.node(id).unwrap());
        spec.availability = types::Availability::Drain;
        spec.labels.insert(types::labels::REBOOTING.into(), "active".into());
        let change = Change::UpdateNode { id, expect: meta.spec_version, spec };
        apply(&mut self.view, ChangeAuthor::Api, change);
    }

    pub(super) fn shut_down(&mut self, node: &str) {
        let id = node_id(node);
        let mut status = self.view.node(id).unwrap().status.clone();
        status.conditions = vec![NodeCondition::new(ConditionCode::ShuttingDown, "shutting down")];
        apply(&mut self.view, ChangeAuthor::Dispatch, Change::SetNodeStatus { id, status });
    }

    fn condition(&mut self) -> Option<VolumeCondition> {
        let volume = self.settle();
        volumes::condition(self.input(), &volume)
    }
}

#[test]
fn a_failover_records_its_loss_and_later_the_retained_volume() {
    let mut scene = Scene::stranded(16_000, 20_000);
    let loss = scene.settle().losses.remove(0);
    assert_eq!((loss.cause, loss.span), (LossCause::Failover, Some(Millis(19_750))));

    let name = scene.retains("a", "was replaced");
    assert_eq!(scene.settle().losses, [types::WriteLoss { retained: Some(name), ..loss }]);
}

#[test]
fn a_failover_without_writers_is_no_loss_if_none_could_have_resumed() {
    for (writers, guard, losses) in [
        (WriterState::Held, LossGuard::Enforced, 0),
        (WriterState::Idle, LossGuard::Enforced, 0),
        (WriterState::Held, LossGuard::Off, 1),
        (WriterState::Active, LossGuard::Enforced, 1),
    ] {
        let mut scene = Scene::stranded(16_000, 20_000);
        scene.edit(|volume| volume.loss_guard = guard);
        scene.report("c").volumes.replicas[0].writers = writers;
        let volume = scene.settle();
        assert_eq!((volume.generation, volume.losses.len()), (2, losses), "{writers:?} {guard:?}");
    }
}

#[test]
fn each_rollback_is_recorded_once_and_only_from_a_node_that_had_a_copy() {
    let mut scene = Scene::copied();
    scene.retains("b", RetainReason::rolled_back());
    assert_eq!(scene.settle().losses, []);

    for count in 1..=2 {
        let name = scene.retains("c", RetainReason::rolled_back());
        assert_eq!(scene.settle().losses[count - 1].retained, Some(name));
        scene.now = scene.now + Millis::from_secs(60);
        assert_eq!(scene.settle().losses.len(), count);
    }
}

#[test]
fn a_standby_is_absent_only_from_the_return_of_its_primary() {
    let mut scene = Scene::copied();
    let mut memory = VolumeTimers::default();
    scene.set_down("c");
    scene.pass(&mut memory, 45, &["b"]);
    assert_eq!(scene.pass(&mut memory, 29, &["a", "b"]).standby, Some(node_id("c")));
    assert_eq!(scene.pass(&mut memory, 2, &["a", "b"]).standby, Some(node_id("b")));
}

#[test]
fn a_shutdown_moves_the_volume_unless_the_standby_shuts_down_too() {
    let mut scene = Scene::copied();
    scene.shut_down("a");
    assert_eq!(scene.settle().target, Some(node_id("c")));
    scene.shut_down("c");
    assert_eq!(scene.settle().target, None);
}

#[test]
fn a_reboot_moves_a_volume_to_its_standby_but_makes_no_new_copy() {
    let mut scene = Scene::copied();
    scene.drain_for_reboot("a");
    assert_eq!(scene.settle().target, Some(node_id("c")));

    let mut scene = Scene::copied();
    scene.drain_for_reboot("c");
    assert_eq!(scene.settle().standby, Some(node_id("c")));

    let mut scene = Scene::new("service db replicas=1", "");
    scene.settle();
    scene.has("a", ReplicaState::Open);
    scene.drain_for_reboot("a");
    assert_eq!(scene.settle().target, None);
}

#[test]
fn a_full_disk_moves_the_volume_if_the_standby_has_space() {
    let mut scene = Scene::copied();
    let mut memory = VolumeTimers::default();
    scene.report("a").volumes.replicas[0].is_disk_full = true;
    assert_eq!(scene.pass(&mut memory, 20, &["a", "c"]).target, None);

    scene.report("c").volumes.free_bytes = 1 << 30;
    assert_eq!(scene.pass(&mut memory, 4, &["a", "c"]).target, None);
    assert_eq!(scene.pass(&mut memory, 2, &["a", "c"]).target, Some(node_id("c")));
}

#[test]
fn a_volume_that_needs_a_user_says_what_to_run() {
    let mut scene = Scene::new("service db replicas=1\ntask db.1 pending", "");
    scene.settle();
    scene.has("a", ReplicaState::Open);
    assert_eq!(scene.condition(), None);

    scene.has("a", ReplicaState::Open).is_disk_full = true;
    scene.report("b").volumes.free_bytes = 1 << 30;
    assert_eq!(scene.condition(), Some(VolumeCondition::DiskFull { target: Some(node_id("b")) }));

    scene.set_down("a");
    let Some(VolumeCondition::Unavailable { hint, .. }) = scene.condition() else {
        panic!("the volume counts as available")
    };
    assert!(hint.ends_with("all data in data and run `shoal volume start data --accept-loss`"));

    scene.edit(|volume| volume.standby = Some(node_id("c")));
    scene.has("c", ReplicaState::Complete).primary_silence = Some(Millis(500));
    assert_eq!(scene.condition(), Some(VolumeCondition::Isolated));
}

#[test]
fn a_standby_whose_disk_was_full_is_soon_a_candidate_again() {
    for (free_bytes, expected) in [(0, "c"), (1 << 30, "b")] {
        let mut scene = Scene::copied();
        let mut memory = VolumeTimers::default();
        let all = ["a", "b", "c"];
        scene.report("c").volumes.free_bytes = free_bytes;
        scene.report("c").volumes.replicas[0].problem = Some("cannot write".into());
        assert_eq!(scene.pass(&mut memory, 40, &all).standby, Some(node_id("b")));

        scene.report("c").volumes.replicas[0].problem = None;
        scene.has("b", ReplicaState::Partial).problem = Some("cannot write".into());
        assert_eq!(scene.pass(&mut memory, 2, &all).standby, Some(node_id(expected)));
    }
}
