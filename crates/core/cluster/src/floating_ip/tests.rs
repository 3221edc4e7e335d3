//! Takes one address through failures, drains and conflicts.

use state::{Change, ChangeAuthor};
use testkit::{apply, fixture, node_id};
use types::floating_ip::FloatingState::{Conflict, Failed, Held, Waiting};

use super::*;

const MANAGER: &str = "node m ready role=manager\n";

struct Scene {
    view: Snapshot,
    facts: FloatingFacts,
    decider: FloatingDecider,
    ip: FloatingIp,
    has_hook: bool,
    now: Millis,
}

impl Scene {
    fn new() -> Self {
        let mut scene = Self {
            view: Snapshot::default(),
            facts: FloatingFacts::default(),
            decider: FloatingDecider::default(),
            ip: FloatingIp::new([192, 168, 1, 50].into()),
            has_hook: false,
            now: Millis::ZERO,
        };
        scene.set_nodes(&format!("{MANAGER}node a ready"));
        scene
    }

    fn owned_by_worker() -> Self {
        let mut scene = Self::new();
        scene.step();
        assert_eq!(scene.successor_reports(Held).status, FloatingStatus::Active);
        assert!(scene.ip.is_owned_by(node_id("a")));
        scene
    }

    fn set_nodes(&mut self, nodes: &str) {
        self.view = fixture(&format!("now 12:00:00\n{nodes}")).view;
        for node in self.view.clone().nodes() {
            let mut description = Box::new(node.description.clone());
            description.data_path.routes = vec!["192.168.1.0/24".parse().unwrap()];
            let change = Change::DescribeNode { id: node.id, description };
            apply(&mut self.view, ChangeAuthor::Dispatch, change);
            self.facts.reports.entry(node.id).or_default();
        }
    }

    fn step(&mut self) -> FloatingPlan {
        let input = FloatingInput {
            view: &self.view,
            facts: &self.facts,
            leader_raft_id: 1,
            has_hook: self.has_hook,
            now: self.view.time(),
            monotonic: self.now,
        };
        let plan = self.decider.decide(input, self.ip.clone());
        self.ip = plan.record.clone();
        plan
    }

    fn successor_reports(&mut self, state: FloatingState) -> FloatingPlan {
        let FloatingClaim { node, generation } = self.ip.successor.unwrap();
        let report =
            FloatingReport { address: self.ip.address, generation, state, detail: "detail".into() };
        self.facts.reports.insert(node, vec![report]);
        self.step()
    }
}

fn reason(plan: FloatingPlan) -> String {
    let FloatingStatus::Failed(outage) = plan.status else { panic!("it has not failed") };
    outage.reason
}

#[test]
fn a_suspected_owner_that_responds_keeps_the_address() {
    let mut scene = Scene::owned_by_worker();
    let before = scene.ip.clone();
    scene.facts.silent.insert(node_id("a"));
    scene.step();
    assert_eq!(scene.successor_reports(Waiting).status, FloatingStatus::Pending);
    assert!(!scene.ip.must_move);

    scene.facts.silent.clear();
    assert_eq!(scene.step().record, before);
}

#[test]
fn an_address_leaves_an_unfit_owner_and_does_not_move_back() {
    for state in ["down", "ready drain", "ready label.shoal.floating-ip=false"] {
        let mut scene = Scene::owned_by_worker();
        scene.set_nodes(&format!("{MANAGER}node a {state}"));
        let moving = scene.step().record;
        assert!(moving.must_move, "{state}");
        assert!(moving.successor.unwrap().generation > moving.owner.unwrap().generation);

        let moved = scene.successor_reports(Held).record;
        assert!(moved.is_owned_by(node_id("m")));
        scene.set_nodes(&format!("{MANAGER}node a ready"));
        assert_eq!(scene.step().record, moved);
    }
}

#[test]
fn an_address_stays_in_its_site_and_on_its_subnet() {
    let mut scene = Scene::owned_by_worker();
    scene.facts.reports.clear();
    scene.set_nodes("node a down\nnode b ready label.shoal.site=other");
    assert_eq!(reason(scene.step()), "no node on its subnet in its site is available");

    scene.ip = FloatingIp::new([10, 0, 0, 50].into());
    assert_eq!(reason(scene.step()), "no node on its subnet is available");
}

#[test]
fn a_conflict_is_reported_and_a_failing_or_mute_successor_is_passed_over() {
    let mut scene = Scene::new();
    scene.step();
    assert!(reason(scene.successor_reports(Conflict)).contains("in use by detail"));
    assert_eq!(scene.successor_reports(Failed).record.successor.unwrap().node, node_id("m"));

    scene.step();
    scene.now = REPORT_TIMEOUT;
    assert_eq!(reason(scene.step()), "m cannot take it: it did not respond in time");
}

#[test]
fn a_report_about_another_nodes_claim_changes_nothing() {
    let mut scene = Scene::owned_by_worker();
    let before = scene.ip.clone();
    let report = FloatingReport { state: Failed, ..scene.facts.reports[&node_id("a")][0].clone() };
    scene.facts.reports.insert(node_id("m"), vec![report]);
    assert_eq!(scene.step().record, before);
}

#[test]
fn a_routed_address_is_only_active_once_the_hook_has_succeeded() {
    let ip = FloatingIp::new([203, 0, 113, 9].into());
    let mut scene = Scene { has_hook: true, ip, ..Scene::new() };
    scene.step();
    let first = scene.successor_reports(Held).hook.unwrap();
    scene.decider.record_hook(first, Err("denied".into()), scene.now);
    assert_eq!(reason(scene.step()), "a cannot take it: denied");

    scene.now = RETRY_DELAY;
    scene.step();
    let second = scene.successor_reports(Held).hook.unwrap();
    scene.decider.record_hook(second, Ok(()), scene.now);
    assert_eq!(scene.step().status, FloatingStatus::Active);

    // A closed session is a daemon's restart, and a silent one is a host's failure.
    scene.facts.silent.insert(second.node);
    scene.facts.reports.remove(&second.node);
    assert_eq!(scene.step().record.successor, None);
    scene.facts.reports.insert(second.node, Vec::new());
    assert!(scene.step().record.must_move);
}
