//! Counts the stored objects that the leader visits for an event, in a small cluster and in a
//! larger one. The counts must be equal, so a new scan fails these tests.

use std::sync::Arc;

use network_map::{NetworkMap, SharedWebPlan};
use serde_json::json;
use state::{Change, ChangeAuthor, count_visits};
use testkit::{fixture, node_id, service_id};
use types::{
    NetworkId, NetworkSpec, Record, SecretOrConfigId, SecretOrConfigKind, SecretOrConfigSpec,
    ServiceSpec, TaskState, TaskStatus, WebCertificate, labels,
};

use crate::Board;

const SIZES: [usize; 2] = [5, 40];

/// The deciders, together with the network map and the plan of routes.
struct Leader {
    board: Board,
    network_map: NetworkMap,
    plans: SharedWebPlan,
}

impl Leader {
    /// Every stack has a network, a secret, a route, a certificate and a service.
    fn with(nodes: usize, stacks: usize, replicas: usize) -> Self {
        let text = String::from_iter((0..nodes).map(|number| format!("node n{number} ready\n")));
        let found = fixture(&text);
        let board = Board { recorded: Some(Vec::new()), ..Board::new(found.view, found.now) };
        let mut leader = Self { board, network_map: NetworkMap::default(), plans: <_>::default() };
        leader.network_map.share_web_plan(leader.plans.clone());
        leader.network_map.rebuild(&leader.board.view);

        leader.create_network("ingress");
        (0..stacks).for_each(|number| leader.deploy(&format!("s{number}"), replicas));
        leader
    }

    fn submit(&mut self, author: ChangeAuthor, change: Change) {
        self.board.submit(author, change).unwrap();
        self.board.settle().unwrap();

        let view = &self.board.view;
        for event in self.board.recorded.replace(Vec::new()).unwrap() {
            self.network_map.apply_event(view, &event);
        }
        self.network_map.take_dirty(view);
    }

    fn create_network(&mut self, name: &str) -> NetworkId {
        let id = NetworkId(service_id(name).0);
        let ingress = name == "ingress";
        let spec = NetworkSpec { name: name.into(), ingress, ipv4: true, ..NetworkSpec::default() };
        allocator::check_new_network(&self.board.view, &spec).unwrap();
        self.submit(ChangeAuthor::Api, Change::CreateNetwork { id, spec: Arc::new(spec) });
        id
    }

    fn create_secret(&mut self, name: &str) {
        let mut spec = SecretOrConfigSpec { name: name.into(), ..SecretOrConfigSpec::default() };
        spec.content.0.push(1);
        let id = SecretOrConfigId(service_id(name).0);
        let kind = SecretOrConfigKind::Secret;
        self.submit(
            ChangeAuthor::Api,
            Change::CreateSecretOrConfig { id, kind, spec: spec.into() },
        );
    }

    fn deploy(&mut self, stack: &str, replicas: usize) {
        let network = self.create_network(stack);
        self.create_secret(stack);
        let host = format!("{stack}.test");
        let spec: ServiceSpec = serde_json::from_value(json!({
            "Name": stack,
            "Labels": { labels::STACK: stack, types::web::HTTP: host },
            "TaskTemplate": {
                "ContainerSpec": { "Image": "web" },
                "Networks": [{ "Target": network.to_string() }],
            },
            "Mode": { "Replicated": { "Replicas": replicas } },
        }))
        .unwrap();

        let view = &self.board.view;
        web::check_service(view, || self.plans.of(view), None, &spec).unwrap();
        let id = service_id(stack);
        self.submit(ChangeAuthor::Api, Change::CreateService { id, spec: Arc::new(spec) });
        self.report(stack, TaskState::Running);
        let certificate = WebCertificate { name: host, ..WebCertificate::default() };
        self.submit(
            ChangeAuthor::Cluster,
            Change::SetRecord(Record::Certificate(certificate).into()),
        );
    }

    fn report(&mut self, service: &str, state: TaskState) {
        let tasks = self.board.view.tasks_of_service(service_id(service));
        let status = TaskStatus { state, at: self.board.now, ..TaskStatus::default() };
        let reports = Vec::from_iter(tasks.map(|task| (task.id, status.clone())));
        assert!(reports.iter().all(|(id, _)| self.board.view.task(*id).unwrap().node.is_some()));
        self.submit(ChangeAuthor::Dispatch, Change::ReportTasks(reports));
    }
}

/// Returns the visits, which must be the same at both sizes.
fn visits(cluster: impl Fn(usize) -> Leader, event: impl Fn(&mut Leader)) -> u64 {
    let [small, large] = SIZES.map(|size| {
        let mut leader = cluster(size);
        count_visits(|| event(&mut leader))
    });
    assert_eq!(small, large, "the work depends on the size of the cluster");
    large
}

/// The scheduler compares all nodes, so their number is fixed.
fn with_stacks(size: usize) -> Leader {
    Leader::with(2, size, 2)
}

#[test]
fn deploying_a_stack_visits_no_other_stack() {
    assert!(visits(with_stacks, |leader| leader.deploy("new", 2)) > 0);
}

#[test]
fn adding_a_secret_visits_almost_nothing() {
    assert!(visits(with_stacks, |leader| leader.create_secret("new")) <= 10);
}

#[test]
fn replacing_and_removing_tasks_visits_no_other_stack() {
    visits(with_stacks, |leader| leader.report("s1", TaskState::Failed));
    visits(with_stacks, |leader| {
        leader.submit(ChangeAuthor::Api, Change::RemoveService(service_id("s1")));
        leader.report("s1", TaskState::Shutdown);
        leader.submit(ChangeAuthor::Api, Change::RemoveNetwork(NetworkId(service_id("s1").0)));
    });
}

#[test]
fn a_new_node_visits_no_replicated_service_and_no_other_node() {
    let node = fixture("node new ready").view.node(node_id("new")).unwrap().clone();
    visits(
        |size| Leader::with(size, size, 1),
        |leader| {
            leader.submit(
                ChangeAuthor::Api,
                Change::CreateNode(Box::new(types::Node { number: 0, ..(*node).clone() })),
            );
            assert_ne!(leader.board.view.node(node.id).unwrap().number, 0);
        },
    );
}

#[test]
fn the_status_of_a_healthy_cluster_visits_no_task() {
    visits(
        |replicas| Leader::with(2, 3, replicas),
        |leader| {
            let view = &leader.board.view;
            let plan = Some(leader.plans.of(view));
            let reachability =
                dispatch::ReachabilityProblems::new(view, <_>::default()).with_web_plan(plan);
            assert!(view.services().all(|service| reachability.reasons(service).is_empty()));
            assert_eq!(problems::find_problems(view, &<_>::default(), leader.board.now), []);
        },
    );
}

#[test]
fn explaining_a_bad_path_visits_no_other_node() {
    visits(
        |nodes| Leader::with(nodes, 1, 1),
        |leader| {
            let view = &leader.board.view;
            let service = view.service(service_id("s0")).unwrap();
            let node = view.tasks_of_service(service.id).next().unwrap().node.unwrap();
            let other = ["n0", "n1"].map(node_id).into_iter().find(|it| *it != node).unwrap();
            let network = view.ingress().unwrap().id;
            let bad = types::BadPath { network, node, problem: types::PathProblem::Silent };

            let problems = dispatch::ReachabilityProblems::new(view, [(other, vec![bad])].into());
            assert!(problems.has_bad_path(service));
        },
    );
}

#[test]
fn finding_a_secrets_routes_visits_no_other_stack() {
    visits(with_stacks, |leader| {
        let view = &leader.board.view;
        assert_eq!(leader.plans.of(view).possible_readers(view, "s1"), []);
    });
}
