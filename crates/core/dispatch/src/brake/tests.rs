//! Tests the brake on clusters in which every node has one task.

use testkit::{fixture, node_id};

use super::*;

struct Scene {
    view: Snapshot,
    brake: ReplacementBrake,
    silent: BTreeSet<NodeId>,
    now: Millis,
}

impl Scene {
    fn new(nodes: usize, silent: usize) -> Self {
        let mut lines = vec![format!("now 12:00:00\nservice web replicas={nodes}")];
        lines.extend((1..=nodes).map(|n| format!("node n{n} ready\ntask web.{n} @n{n} running")));
        Self {
            view: fixture(&lines.join("\n")).view,
            brake: ReplacementBrake::default(),
            silent: (1..=silent).map(|n| node_id(&format!("n{n}"))).collect(),
            now: Millis::ZERO,
        }
    }

    fn awaited_after(&mut self, seconds: u64) -> usize {
        self.brake.update(&self.view, &self.silent, self.now);
        for _ in 0..seconds {
            self.now.0 += 1_000;
            self.brake.update(&self.view, &self.silent, self.now);
        }
        self.silent.iter().filter(|node| self.brake.awaits(**node)).count()
    }

    fn bring_one_back(&mut self) -> NodeId {
        let node = self.silent.pop_last().unwrap();
        self.brake.record_session(node, self.now);
        node
    }
}

#[test]
fn an_outage_takes_most_nodes_and_at_least_three() {
    for (nodes, silent, awaited) in [(3, 2, 0), (4, 3, 3), (6, 3, 0), (7, 4, 4)] {
        assert_eq!(Scene::new(nodes, silent).awaited_after(20), awaited, "{silent} of {nodes}");
    }
}

#[test]
fn after_two_minutes_one_node_is_given_up_at_a_time() {
    let mut scene = Scene::new(5, 4);
    let awaited = [119, 1, 9, 1, 10, 10].map(|seconds| scene.awaited_after(seconds));
    assert_eq!(awaited, [4, 3, 3, 2, 1, 0]);
}

#[test]
fn the_brake_holds_while_nodes_return() {
    let mut scene = Scene::new(5, 4);
    scene.awaited_after(115);
    for left in [3, 2, 1] {
        scene.bring_one_back();
        assert_eq!(scene.awaited_after(14), left);
    }
    assert_eq!(scene.awaited_after(1), 0);
}

#[test]
fn arrivals_hold_the_brake_for_five_minutes_at_most() {
    for is_new_leader in [false, true] {
        let mut scene = Scene::new(if is_new_leader { 100 } else { 50 }, 40);
        if is_new_leader {
            scene.brake.expect_reconnections(Millis::ZERO);
        }
        for _ in 0..30 {
            assert_eq!(scene.awaited_after(0), scene.silent.len());
            scene.bring_one_back();
            scene.awaited_after(10);
        }
        assert_eq!(scene.awaited_after(0), 0);
    }
}

#[test]
fn a_node_that_keeps_reconnecting_does_not_prolong_the_wait() {
    let mut scene = Scene::new(5, 2);
    scene.brake.expect_reconnections(Millis::ZERO);
    let node = scene.bring_one_back();
    assert_eq!(scene.awaited_after(10), 1);
    scene.brake.record_session(node, scene.now);
    assert_eq!(scene.awaited_after(5), 0);
}

#[test]
fn a_user_ends_only_the_current_wait() {
    let mut scene = Scene::new(5, 4);
    scene.awaited_after(20);
    scene.brake.give_up(&scene.silent);
    assert_eq!(scene.awaited_after(1), 0);

    let nodes = std::mem::take(&mut scene.silent);
    scene.awaited_after(1);
    scene.silent = nodes;
    assert_eq!(scene.awaited_after(1), 4);
}
