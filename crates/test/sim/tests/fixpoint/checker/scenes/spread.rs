//! Takes generated services through updates, while their tasks start and stop at random moments.
//! An updated service must be spread as well as a new one, and have as many restart attempts.

use std::collections::{BTreeMap, BTreeSet};
use std::fmt::Write as _;
use std::sync::Arc;

use base::IdGenerator;
use state::{Change, ChangeAuthor};
use testkit::service_id;
use types::delivery::{BLUE_GREEN, CANARY, HoldCause, HoldStep, Verdict};
use types::{Node, Service, ServiceMode, ServiceSpec, Task, TaskId, UpdateState};

use crate::checker::host::Container;
use crate::checker::setup::NODES;
use crate::checker::world::World;
use crate::generate::Generator;

const SEEDS: u128 = 40;
const STEPS_MAX: usize = 1_000;

#[test]
fn an_update_spreads_an_uneven_service_and_replaces_each_task_once() {
    for seed in 1..=SEEDS {
        let mut scene = Scene::generate(seed, &[""]);
        for _ in 0..2 {
            let earlier = scene.started.len();
            scene.force_update();

            scene.assert_even();
            assert_eq!(scene.started.len() - earlier, scene.active().len(), "{}", scene.text);
        }
    }
}

#[test]
fn an_update_ends_evenly_although_old_tasks_fill_the_best_nodes() {
    for seed in 1..=2 * SEEDS {
        let mut scene = Scene::generate(seed, &["max=1", "max=2", "port=80", "reserve.cpu=1"]);
        scene.force_update();
        scene.assert_even();
    }
}

#[test]
fn a_rollback_leaves_the_service_even() {
    for seed in 1..=SEEDS {
        let mut scene = Scene::generate(seed, &["", "", "max=2"]);
        scene.force_update();

        scene.failing_start = Some(scene.started.len() + seed as usize % scene.active().len());
        scene.edit(|spec| spec.task.container.image = "runs:2".into());
        assert_eq!(scene.update_state(), Some(UpdateState::RollbackCompleted));
        scene.assert_even();
    }
}

#[test]
fn a_held_update_ends_evenly() {
    for seed in 1..=SEEDS {
        let mut scene = Scene::generate(seed, &["", "reserve.cpu=0.5"]);
        let (key, value) =
            if seed % 2 == 0 { (CANARY, "1 manual") } else { (BLUE_GREEN, "manual keep 10m") };
        scene.edit(|spec| drop(spec.labels.insert(key.into(), value.into())));

        scene.edit(|spec| spec.task.container.image = "runs:2".into());
        assert!(scene.web().delivery.was_ever_held());
        assert_eq!(scene.update_state(), Some(UpdateState::Completed), "{}", scene.text);
        scene.assert_even();
    }
}

#[test]
fn scaling_down_leaves_the_service_even() {
    for seed in 1..=SEEDS {
        let mut scene = Scene::generate(seed, &[""]);
        scene.force_update();

        let half = scene.active().len() as u64 / 2;
        scene.edit(|spec| spec.mode = ServiceMode::Replicated(half));
        scene.assert_even();
    }
}

#[test]
fn an_updated_service_has_the_restart_attempts_of_a_new_one() {
    let changes: [fn(&mut ServiceSpec); 2] = [
        |spec| spec.task.force_update += 1,
        |spec| spec.task.placement.constraints.push("node.hostname==a".into()),
    ];
    for mode in ["replicas=1", "global"] {
        for change in changes {
            for failures in 0..=2 {
                let mut scene = Scene::new(
                    format!("node a ready\nservice web {mode} image=runs:1 attempts=1"),
                    1,
                );
                (0..failures).for_each(|_| scene.kill_task());
                scene.edit(change);

                scene.kill_task();
                assert_eq!(scene.active().len(), 1, "{mode} after {failures} failures");
                scene.kill_task();
                assert_eq!(scene.active().len(), 0, "{mode} after {failures} failures");
            }
        }
    }
}

/// A cluster with one service, `web`.
struct Scene {
    world: World,
    text: String,
    started: BTreeSet<TaskId>,
    /// The task that comes after this many starts fails.
    failing_start: Option<usize>,
}

impl Scene {
    fn new(text: String, seed: u128) -> Self {
        let world = World::of_scene(&text, seed);
        let mut scene = Self { world, text, started: BTreeSet::new(), failing_start: None };
        scene.run();
        scene
    }

    /// Puts the tasks on random nodes, within one of the `limits`, and leaves room for one more.
    fn generate(seed: u128, limits: &[&str]) -> Self {
        let mut draw = Generator(IdGenerator::new(seed));
        let limit = draw.one(limits);
        let history = draw.one(&["1", "5", "5"]);
        let mut text = format!("# seed {seed}\nnow 12:00:00\nlimit {history}\n");

        let mut places: Vec<&str> = Vec::new();
        for node in &NODES[..3 + draw.0.random_below(3) as usize] {
            let cpu = 1 + draw.0.random_below(3);
            let zone = draw.one(&["x", "y"]);
            let rack = draw.one(&["1", "2"]);
            let _ =
                writeln!(text, "node {node} ready cpu={cpu} label.zone={zone} label.rack={rack}");
            let room = match limit {
                "max=1" | "port=80" => 1,
                "max=2" => 2,
                _ => cpu,
            };
            places.extend((0..room).map(|_| *node));
        }

        let replicas = 2 + draw.0.random_below(places.len() as u64 - 2);
        let _ = write!(
            text,
            "service web replicas={replicas} {limit} image=runs:1 update.action=rollback"
        );
        for label in ["zone", "rack"].iter().take(draw.0.random_below(3) as usize) {
            let _ = write!(text, " spread=node.labels.{label}");
        }
        for kind in ["update", "rollback"] {
            let order = draw.one(&["start-first", "stop-first"]);
            let parallelism = draw.one(&["1", "1", "2", "3", "0"]);
            let _ = write!(text, " {kind}.order={order} {kind}.parallelism={parallelism}");
        }

        for slot in 1..=replicas {
            let node = places.swap_remove(draw.0.random_below(places.len() as u64) as usize);
            let _ = write!(text, "\ntask web.{slot} @{node} running");
        }
        Self::new(text, seed)
    }

    fn web(&self) -> Arc<Service> {
        Arc::clone(self.world.cluster.board.view.service(service_id("web")).unwrap())
    }

    fn update_state(&self) -> Option<UpdateState> {
        self.web().update.as_ref().map(|update| update.state)
    }

    fn active(&self) -> Vec<Arc<Task>> {
        self.world.cluster.board.view.tasks().filter(|task| task.is_active()).cloned().collect()
    }

    fn force_update(&mut self) {
        self.edit(|spec| spec.task.force_update += 1);
        assert_eq!(self.update_state(), Some(UpdateState::Completed), "{}", self.text);
    }

    fn edit(&mut self, change: impl FnOnce(&mut ServiceSpec)) {
        let web = self.web();
        let mut spec = ServiceSpec::clone(&web.spec);
        change(&mut spec);

        let expect = web.meta.spec_version;
        self.apply(
            ChangeAuthor::Api,
            Change::UpdateService { id: web.id, expect, spec: spec.into() },
        );
        self.run();
    }

    fn kill_task(&mut self) {
        self.crash(self.active()[0].id);
        self.run();
    }

    fn crash(&mut self, task: TaskId) {
        self.world.guarded(|world| {
            let mut hosts = world.cluster.hosts.iter_mut();
            let local = hosts.find_map(|host| host.tasks.get_mut(&task)).unwrap();
            local.container = Container::Exited(1);
        });
    }

    /// Lets time pass, and plays the administrator, until nothing is left to do.
    fn run(&mut self) {
        for _ in 0..STEPS_MAX {
            let processes = self.world.cluster.all_processes();
            for task in Vec::from_iter(processes.map(|(_, task)| task.assignment.id)) {
                let is_doomed = self.failing_start == Some(self.started.len());
                if self.started.insert(task) && is_doomed {
                    self.crash(task);
                }
            }
            self.world.verdict().unwrap_or_else(|problem| panic!("{problem}\n{}", self.text));

            match self.world.next_timer() {
                Some(at) => self.world.pass(at.since(self.world.cluster.now())),
                None if self.promote() => {}
                None => return,
            }
        }
        panic!("the service doesn't settle\n{}", self.text);
    }

    /// Takes a held update to its next phase. Returns `false` if there is none.
    fn promote(&mut self) -> bool {
        let web = self.web();
        let Some(hold) = web.hold() else { return false };
        let step = HoldStep::Promote(Verdict::new(HoldCause::Promoted));
        self.apply(ChangeAuthor::Api, Change::StepHold { id: web.id, expect: hold.index, step });
        true
    }

    fn apply(&mut self, author: ChangeAuthor, change: Change) {
        self.world.guarded(|world| world.cluster.board.submit(author, change).unwrap());
    }

    fn assert_even(&self) {
        let web = self.web();
        assert_eq!(Some(self.active().len() as u64), web.wanted_replicas(), "{}", self.text);

        let nodes: Vec<&Node> = self.world.cluster.board.view.nodes().map(|node| &**node).collect();
        self.assert_even_among(&nodes, &web.spec.task.placement.spread);
    }

    /// In a new service, no zone, rack or node has two tasks more than a sibling that has room.
    fn assert_even_among(&self, nodes: &[&Node], preferences: &[String]) {
        let label = preferences.first().map(|text| text.trim_start_matches("node.labels."));
        let mut groups: BTreeMap<&str, Vec<&Node>> = BTreeMap::new();
        for node in nodes {
            let name = label.map_or(node.hostname(), |label| &node.spec.labels[label]);
            groups.entry(name).or_default().push(node);
        }

        let count = |nodes: &[&Node]| nodes.iter().map(|it| self.tasks_on(it)).sum::<usize>();
        let counts: BTreeMap<_, _> = groups.iter().map(|(name, it)| (name, count(it))).collect();
        let most = *counts.values().max().unwrap();
        for group in groups.values() {
            let has_room = group.iter().any(|node| self.has_room(node));
            assert!(!has_room || count(group) + 1 >= most, "uneven: {counts:?}\n{}", self.text);
            if label.is_some() {
                self.assert_even_among(group, &preferences[1..]);
            }
        }
    }

    fn tasks_on(&self, node: &Node) -> usize {
        self.world.cluster.board.view.tasks_on_node(node.id).filter(|task| task.is_active()).count()
    }

    fn has_room(&self, node: &Node) -> bool {
        let view = &self.world.cluster.board.view;
        let revision = view.revision(service_id("web"), self.web().revision).unwrap();
        scheduler::check_fit(view, node, &[revision], &[]).is_ok()
    }
}
