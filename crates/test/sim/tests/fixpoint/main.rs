//! Runs all deciders together on generated states, in the simplest possible loop. It checks that
//! they reach a fixpoint, and that each step on the way is valid.

#![allow(clippy::unwrap_used)]

mod checker;
mod costs;
mod generate;

use std::collections::{BTreeMap, BTreeSet};

use base::{IdGenerator, Timestamp};
use state::{Change, ChangeSet, Decider, DecisionContext, Proposal, Snapshot, StateEvent, verify};
use testkit::fixture;
use types::{ServiceMode, Task, TaskState};

/// The number of decisions at one instant that counts as an endless loop.
const DECISIONS_MAX: usize = 5_000;
/// Moments that are looked at: the first, and the next ones that a plan asked for.
const MOMENTS_MAX: usize = 12;

#[test]
fn the_deciders_reach_a_fixpoint() {
    let mut moments = 0;
    for seed in 1..=400 {
        let text = generate::snapshot(seed);
        match run_seed(&text) {
            Ok(count) => moments += count,
            Err(problem) => panic!("seed {seed}: {problem}\n{text}"),
        }
    }
    assert!(moments > 600, "time went on in {moments} cases only: nothing is asked for later");
}

/// Advances time to each wake-up that the plans request, and returns their number.
fn run_seed(text: &str) -> Result<usize, String> {
    let found = fixture(text);
    let mut board = Board::new(found.view, found.now);
    board.mark_all();
    for moment in 1..=MOMENTS_MAX {
        board.settle()?;
        board.check_settled()?;
        if !board.wait() {
            return Ok(moment);
        }
    }
    Ok(MOMENTS_MAX)
}

fn check_census(view: &Snapshot) -> Result<(), String> {
    let census = state::Census::new(view);
    match view.services().find(|it| census.task_counts(it) != state::task_counts(view, it)) {
        Some(service) => Err(format!("the census miscounts {}", service.spec.name)),
        None => Ok(()),
    }
}

/// Dirty keys and wake-up times of one decider.
struct Queue<D: Decider> {
    dirty: BTreeSet<D::Key>,
    wakes: BTreeMap<D::Key, Timestamp>,
}

impl<D: Decider> Clone for Queue<D> {
    fn clone(&self) -> Self {
        Self { dirty: self.dirty.clone(), wakes: self.wakes.clone() }
    }
}

impl<D: Decider> Queue<D> {
    fn new() -> Self {
        Self { dirty: BTreeSet::new(), wakes: BTreeMap::new() }
    }

    /// Decides the first dirty key.
    fn decide(
        &mut self,
        view: &Snapshot,
        now: Timestamp,
        ids: &mut IdGenerator,
    ) -> Option<state::Plan> {
        let key = self.dirty.pop_first()?;
        let plan = D::decide(
            &mut DecisionContext {
                view,
                now,
                silent: &Default::default(),
                unheard: &Default::default(),
                disconnected: &Default::default(),
                ids,
            },
            key,
        );
        self.wakes.remove(&key);
        self.wakes.extend(plan.wake_at.map(|at| (key, at)));
        if plan.more {
            self.dirty.insert(key);
        }
        Some(plan)
    }

    fn wake(&mut self, now: Timestamp) {
        self.dirty.extend(self.wakes.extract_if(.., |_, at| *at <= now).map(|(key, _)| key));
    }

    /// Decides every key again, and fails with the first that still produces changes.
    fn left(&self, view: &Snapshot, now: Timestamp, ids: &mut IdGenerator) -> Result<(), String> {
        let mut keys = BTreeSet::new();
        D::mark_all(view, &mut keys);
        for key in keys {
            let plan = D::decide(
                &mut DecisionContext {
                    view,
                    now,
                    silent: &Default::default(),
                    unheard: &Default::default(),
                    disconnected: &Default::default(),
                    ids,
                },
                key,
            );
            if !plan.change_sets.is_empty() || plan.more {
                return Err(format!("{} {key:?} still wants {:?}", D::NAME, plan.change_sets));
            }
            if plan.wake_at.is_some_and(|at| at <= now) {
                return Err(format!("{} {key:?} wakes in the past", D::NAME));
            }
        }
        Ok(())
    }
}

/// The state and its deciders.
#[derive(Clone)]
struct Board {
    view: Snapshot,
    now: Timestamp,
    ids: IdGenerator,
    orphans: Queue<dispatch::OrphanDecider>,
    orchestrator: Queue<orchestrator::Orchestrator>,
    allocator: Queue<allocator::Allocator>,
    scheduler: Queue<scheduler::Scheduler>,
    /// If this is set, the events are recorded, and the checks that scan the state are left out.
    recorded: Option<Vec<StateEvent>>,
}

impl Board {
    fn new(view: Snapshot, now: Timestamp) -> Self {
        Self {
            view,
            now,
            ids: IdGenerator::new(7),
            orphans: Queue::new(),
            orchestrator: Queue::new(),
            allocator: Queue::new(),
            scheduler: Queue::new(),
            recorded: None,
        }
    }

    fn mark_all(&mut self) {
        dispatch::OrphanDecider::mark_all(&self.view, &mut self.orphans.dirty);
        orchestrator::Orchestrator::mark_all(&self.view, &mut self.orchestrator.dirty);
        allocator::Allocator::mark_all(&self.view, &mut self.allocator.dirty);
        scheduler::Scheduler::mark_all(&self.view, &mut self.scheduler.dirty);
    }

    /// Drops all that the deciders keep in memory, as a change of leader does.
    fn forget(&mut self) {
        let fresh = Self::new(self.view.clone(), self.now);
        *self = Self { ids: self.ids.clone(), recorded: self.recorded.take(), ..fresh };
        self.mark_all();
    }

    fn mark(&mut self, event: &StateEvent) {
        dispatch::OrphanDecider::mark(&self.view, event, &mut self.orphans.dirty);
        orchestrator::Orchestrator::mark(&self.view, event, &mut self.orchestrator.dirty);
        allocator::Allocator::mark(&self.view, event, &mut self.allocator.dirty);
        scheduler::Scheduler::mark(&self.view, event, &mut self.scheduler.dirty);
    }

    /// Decides until no key is dirty.
    fn settle(&mut self) -> Result<(), String> {
        for _ in 0..DECISIONS_MAX {
            let view = &self.view;
            let now = self.now;
            let ids = &mut self.ids;
            let plan = None
                .or_else(|| self.orphans.decide(view, now, ids))
                .or_else(|| self.orchestrator.decide(view, now, ids))
                .or_else(|| self.allocator.decide(view, now, ids))
                .or_else(|| self.scheduler.decide(view, now, ids));
            let Some(plan) = plan else { return Ok(()) };
            for atom in plan.change_sets {
                self.apply("", &atom)?;
            }
        }
        Err(format!("{DECISIONS_MAX} decisions and no end"))
    }

    /// Makes a change as the leader's API does.
    fn submit(&mut self, author: state::ChangeAuthor, change: Change) -> Result<(), String> {
        self.submit_in("", ChangeSet::one(author, change))
    }

    /// Makes changes as a step of the `stack deploy` with this ID.
    fn submit_in(&mut self, deploy: &str, changes: ChangeSet) -> Result<(), String> {
        let decided = rollout::decide(&self.view, self.now, deploy, changes);
        self.apply(deploy, &decided.map_err(|rejection| rejection.to_string())?.change_set)
    }

    fn apply(&mut self, deploy: &str, atom: &ChangeSet) -> Result<(), String> {
        let before = self.recorded.is_none().then(|| self.view.clone());
        let proposal =
            Proposal { deploy: deploy.into(), ..Proposal::new(self.now, vec![atom.clone()]) };
        let mut events = Vec::new();
        let applied =
            self.view.apply_proposal(self.view.index() + 1, &proposal, &mut events).remove(0);
        applied.map_err(|rejection| format!("{atom:?} is refused: {rejection}"))?;
        events.iter().for_each(|event| self.mark(event));
        let Some(before) = before else {
            self.recorded.get_or_insert_default().extend(events);
            return Ok(());
        };

        verify(&self.view)?;
        check_census(&self.view)?;
        check_forward(&before, &self.view)?;
        atom.changes.iter().try_for_each(|change| check_placed(&self.view, change))
    }

    fn check_settled(&mut self) -> Result<(), String> {
        self.check_nothing_left()?;
        check_counts(&self.view)
    }

    /// Checks that a full scan finds no work that the events and timers have missed.
    fn check_nothing_left(&mut self) -> Result<(), String> {
        let view = &self.view;
        let now = self.now;
        let ids = &mut self.ids;
        self.orphans.left(view, now, ids)?;
        self.orchestrator.left(view, now, ids)?;
        self.allocator.left(view, now, ids)?;
        self.scheduler.left(view, now, ids)
    }

    /// Goes to the next time that a plan has asked for; `false` when there is none.
    fn wait(&mut self) -> bool {
        let Some(at) = self.next_wake() else { return false };
        self.go_to(at);
        true
    }

    fn next_wake(&self) -> Option<Timestamp> {
        let next = [
            self.orphans.wakes.values().min(),
            self.orchestrator.wakes.values().min(),
            self.allocator.wakes.values().min(),
            self.scheduler.wakes.values().min(),
        ];
        next.into_iter().flatten().min().copied()
    }

    fn go_to(&mut self, at: Timestamp) {
        self.now = self.now.max(at);
        self.orphans.wake(self.now);
        self.orchestrator.wake(self.now);
        self.allocator.wake(self.now);
        self.scheduler.wake(self.now);
    }
}

/// No task's actual or desired state may go backwards, and no task may change its node.
fn check_forward(before: &Snapshot, after: &Snapshot) -> Result<(), String> {
    for old in before.tasks() {
        let Some(new) = after.task(old.id) else { continue };
        let moved = old.node.is_some() && old.node != new.node;
        let back = new.status.state < old.status.state || new.desired < old.desired;
        if moved || back || new.slot != old.slot || new.revision != old.revision {
            return Err(format!("a task went back from {old:?} to {new:?}"));
        }
    }
    match after.time() < before.time() || after.index() < before.index() {
        true => Err("time went back".into()),
        false => Ok(()),
    }
}

/// Checks that tasks that were just placed fit: in the node, under the limit of the service, within
/// its rules.
fn check_placed(view: &Snapshot, change: &Change) -> Result<(), String> {
    let Change::AssignTasks(pairs) = change else { return Ok(()) };
    for (task, node) in pairs {
        let task = view.task(*task).unwrap();
        let node = view.node(*node).unwrap();
        let revision = view.revision(task.service, task.revision).unwrap();
        let usage = view.usage(node.id);
        let has = &node.description.resources;
        let wants = &revision.spec.resources.reservations;
        // A task that is held back until its predecessor has exited may share that task's place.
        let shares_place = |task: &Task| {
            let is_predecessor = |old: &Task| {
                let is_same_slot = (old.service, old.slot) == (task.service, task.slot);
                old.id != task.id && is_same_slot && old.holds_resources()
            };
            task.desired == TaskState::Ready
                && view.tasks_on_node(node.id).any(|old| is_predecessor(old))
        };
        let is_full = wants.cpu_nanos > 0 && usage.cpu_nanos > has.cpu_nanos
            || wants.memory_bytes > 0 && usage.memory_bytes > has.memory_bytes;
        if is_full && !shares_place(task) {
            return Err(format!("{} was placed on {}, which is full", task.id, node.hostname()));
        }
        if !node.is_schedulable() || !revision.allows(node) {
            return Err(format!("{} was placed on {} against rules", task.id, node.hostname()));
        }
        let max = revision.spec.placement.max_replicas;
        let placed =
            view.tasks_on_node(node.id).filter(|it| it.is_active() && it.holds_resources());
        let own = placed.filter(|it| it.service == task.service && !shares_place(it)).count();
        let replicated = view
            .service(task.service)
            .is_some_and(|service| matches!(service.spec.mode, ServiceMode::Replicated(_)));
        if replicated && max > 0 && own as u64 > max {
            return Err(format!("{own} tasks of one service on {}, not {max}", node.hostname()));
        }
    }
    Ok(())
}

/// Checks that each service has the right number of slots, each with one task that should run, or
/// two while one replaces the other.
fn check_counts(view: &Snapshot) -> Result<(), String> {
    for service in view.services() {
        let mut slots: BTreeMap<_, Vec<_>> = BTreeMap::new();
        for task in view.tasks_of_service(service.id) {
            if task.desired <= TaskState::Running {
                slots.entry(task.slot_key().unwrap()).or_default().push(task);
            }
        }
        for (slot, tasks) in &mut slots {
            tasks.sort_by_key(|task| (task.meta.spec_version, task.id));
            let state = |at: usize| tasks[at].status.state;
            // An assigned task may be running before its node has reported that.
            let works = |at| (TaskState::Assigned..=TaskState::Running).contains(&state(at));
            let is_pair = tasks.len() == 2 && works(0) && state(1) != TaskState::Running;
            if tasks.len() > 1 && !is_pair {
                let name = &service.spec.name;
                let count = tasks.len();
                return Err(format!("{name} wants {count} tasks in {slot:?}"));
            }
        }
        let want = match service.spec.mode {
            ServiceMode::Replicated(_) if service.spec.is_stopped() => 0,
            ServiceMode::Replicated(count) => count,
            _ => continue,
        };
        let waits =
            service.reasons.iter().any(|reason| reason.code == types::ReasonCode::WaitsForService);
        if slots.len() as u64 != want && !waits {
            return Err(format!("{} has {} slots, not {want}", service.spec.name, slots.len()));
        }
    }
    Ok(())
}
