//! Runs one simulation: starts the hosts and managers, injects faults for a while, and then checks
//! that the cluster converges.
//!
//! Every choice comes from the seed. The `users` module simulates what users do meanwhile.

mod holds;
mod maintenance;
mod overload;
mod plan;
mod records;
mod releases;
pub mod scenes;
mod users;
mod volumes;

use std::collections::BTreeSet;
use std::fmt::Write as _;
use std::sync::Arc;

use agent::{Agent, AgentOptions, TaskDb};
use base::{Id, IdGenerator, Millis};
use interfaces::Clock;
use interfaces::store::Store;
use manager::{Dispatcher, ManagerTiming};
use state::{Change, ChangeAuthor, ChangeSet, Proposal, Snapshot};
use testkit::fake::{FakeHost, SimClock, SuspendGate};
use tokio::sync::watch;
use tokio::task::JoinHandle;
use tokio::time::{Duration, sleep};
use types::{
    Availability, Cluster, ClusterId, ClusterSpec, ManagerStatus, Node, NodeDescription, NodeId,
    NodeRole, NodeSpec, NodeStatus, Platform, Resources, ServiceId,
};

use crate::invariants::{
    AtMostOnceCheck, AvailabilityCheck, HoldCheck, MonotonicCheck, check_converged, check_jobs,
    check_running, check_services, check_slots, check_updates,
};
use crate::link::{Dialer, SimNetwork};
use crate::raft_group::{RaftGroup, SimStore, address};
pub use plan::{Scenario, SimPlan};
use records::{cluster, describe, description, node};

/// Result of a simulation run.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct SimOutcome {
    /// Digest of everything that was stored, in order: equal runs have equal digests.
    pub digest: u64,
    /// Entries of the log.
    pub entries: u64,
    pub faults: u64,
    /// The number of promotions after a failover, and after a move.
    pub openings: (u64, u64),
    /// The first violation.
    pub violation: Option<String>,
    /// The services and tasks at the time of the violation.
    pub state: String,
}

/// Simulated time in which the cluster must converge once faults stop.
const CONVERGENCE_TIMEOUT: Millis = Millis::from_secs(900);
/// Hosts fail now and then, so it seldom takes more than two.
const REPAIR_ATTEMPTS_MAX: usize = 10;
/// How far a node's wall clock is off at most.
const SKEW_MAX: Millis = Millis::from_secs(20);
const CHECK_PERIOD: Millis = Millis(500);

/// Runs one seed to its end, in virtual time.
#[must_use]
pub fn run(plan: SimPlan) -> SimOutcome {
    in_virtual_time(async move {
        let mut world = World::new(plan).await;
        let violation = match plan.kind {
            Scenario::Faults => world.play().await.err(),
            Scenario::Maintenance => world.maintain().await.err(),
            Scenario::Holds => world.play_holds().await.err(),
            Scenario::Overload => world.play_overload().await.err(),
            Scenario::Volumes => world.play_volumes().await.err(),
            Scenario::Releases => world.play_releases().await.err(),
            Scenario::Edits => world.play_edits().await.err(),
        };
        SimOutcome {
            digest: world.group.digest(),
            entries: world.group.committed().index(),
            faults: world.faults,
            openings: world.disks.openings,
            state: if violation.is_some() {
                describe(&world.group.committed())
            } else {
                String::new()
            },
            violation,
        }
    })
}

/// The clock advances only when every task is idle.
fn in_virtual_time<T>(play: impl Future<Output = T>) -> T {
    let runtime = tokio::runtime::Builder::new_current_thread()
        .enable_time()
        .start_paused(true)
        .build()
        .expect("a runtime without I/O can always be built");

    // Tokio catches the panics of tasks, and the cluster may well recover from them.
    let before = supervision::panics_on_this_thread();
    let output = runtime.block_on(play);
    assert_eq!(supervision::panics_on_this_thread(), before, "a simulated loop panicked");
    output
}

struct HostState {
    host: FakeHost,
    db: Arc<TaskDb>,
    node: NodeId,
    clock: SimClock,
    gate: SuspendGate,
    agent: Option<(JoinHandle<()>, watch::Sender<bool>)>,
    conditions: watch::Sender<Vec<types::NodeCondition>>,
    cut_until: Option<Millis>,
    down_until: Option<Millis>,
    stopped_until: Option<Millis>,
}

struct World {
    plan: SimPlan,
    clock: SimClock,
    random: IdGenerator,
    group: RaftGroup,
    net: SimNetwork,
    hosts: Vec<HostState>,
    managers: Vec<Vec<JoinHandle<()>>>,
    /// Only the scenario of releases needs them.
    apis: releases::Apis,
    /// Acknowledged services.
    known: BTreeSet<ServiceId>,
    backwards: MonotonicCheck,
    floors: AvailabilityCheck,
    twice: AtMostOnceCheck,
    holds: HoldCheck,
    disks: crate::disks::Disks,
    task_services: std::collections::BTreeMap<types::TaskId, ServiceId>,
    names: u64,
    faults: u64,
    looks: u64,
    // Held, so that loops see no shutdown.
    stop: watch::Sender<bool>,
}

impl World {
    async fn new(plan: SimPlan) -> Self {
        let mut random = IdGenerator::new(u128::from(plan.seed) << 1 | 1);
        let mut split = || IdGenerator::new(random.generate().as_u128());
        let gates: Vec<SuspendGate> = (0..plan.hosts).map(|_| SuspendGate::default()).collect();
        let group = RaftGroup::new(&gates[..plan.managers], split());
        let net = SimNetwork::new(split(), gates.clone());
        if plan.seed.is_multiple_of(4) && plan.hosts > plan.managers {
            net.make_slow(plan.hosts - 1);
        }
        let clock = SimClock::default();
        let rate = |host: usize| match plan.kind {
            Scenario::Volumes => 1_000 + 50 * (plan.seed >> host & 1),
            _ => 1_000,
        };
        let hosts = gates.iter().enumerate().map(|(number, gate)| HostState {
            host: match plan.kind {
                Scenario::Faults | Scenario::Volumes | Scenario::Holds => {
                    FakeHost::flaky(split(), gate.clone()).with_rate(rate(number))
                }
                _ => FakeHost::reliable(split()),
            },
            db: Arc::new(TaskDb::in_memory().expect("memory does not fail")),
            node: NodeId(Id::from_u128(number as u128 + 1).expect("not zero")),
            clock: clock.of_node(gate).with_rate(rate(number)),
            gate: gate.clone(),
            agent: None,
            conditions: watch::Sender::default(),
            cut_until: None,
            down_until: None,
            stopped_until: None,
        });
        let hosts = hosts.collect();
        let stop = watch::Sender::new(false);
        let mut world = Self {
            plan,
            clock,
            random,
            group,
            net,
            hosts,
            managers: (0..plan.managers).map(|_| Vec::new()).collect(),
            apis: releases::Apis::default(),
            known: BTreeSet::new(),
            backwards: MonotonicCheck::default(),
            floors: AvailabilityCheck::default(),
            twice: AtMostOnceCheck::default(),
            holds: HoldCheck::default(),
            disks: crate::disks::Disks::default(),
            task_services: Default::default(),
            names: 0,
            faults: 0,
            looks: 0,
            stop,
        };
        // `status` reports wrong clocks, and these scenarios need it to fall silent.
        if !matches!(plan.kind, Scenario::Edits | Scenario::Releases) {
            (0..plan.hosts).for_each(|host| world.set_clock(host));
        }
        (0..plan.managers).for_each(|seat| world.start_manager(seat));
        world.init_cluster().await;
        (0..plan.hosts).for_each(|host| world.start_agent(host));
        world
    }

    fn split(&mut self) -> IdGenerator {
        IdGenerator::new(self.random.generate().as_u128())
    }

    fn start_manager(&mut self, seat: usize) {
        self.group.set_alive(seat, true);
        let store = interfaces::AnyStore::new(self.group.store(seat));
        let timing = ManagerTiming::default();
        let clock = interfaces::AnyClock::new(self.hosts[seat].clock.clone());
        let (dispatcher, handle) = Dispatcher::new(store.clone(), clock.clone(), timing);
        let stop = self.stop.subscribe();
        let reconcile = manager::reconcile::run(
            store.clone(),
            clock.clone(),
            self.split(),
            timing,
            &handle,
            stop,
        );
        self.managers[seat] =
            vec![tokio::spawn(reconcile), tokio::spawn(dispatcher.run(self.stop.subscribe()))];
        if self.plan.kind == Scenario::Releases {
            let api = releases::new_api((store, clock), self.split(), handle.clone());
            let api = api.expect("a new certificate is valid");
            self.apis.lock().insert(seat, api.clone());
            self.managers[seat].push(tokio::spawn(async move { api.conclude_deploys().await }));
        }
        let leadership = self.group.store(seat).leadership();
        let port = crate::link::ManagerPort { dispatcher: handle, leadership };
        self.net.set_manager(seat, Some(port));
    }

    fn start_agent(&mut self, number: usize) {
        let ids = self.split();
        let state = &self.hosts[number];
        let dialer = Dialer { net: self.net.clone(), host: number, node: state.node };
        let (_, description) = watch::channel(description(number));
        state.conditions.send_replace(Vec::new());
        let conditions = state.conditions.subscribe();
        let (agent, handle) = Agent::new(AgentOptions {
            node: state.node,
            hostname: format!("host-{number}"),
            runtime: state.host.clone(),
            network: state.host.clone(),
            clock: state.clock.clone(),
            dialer,
            db: Arc::clone(&state.db),
            map_file: None,
            ids,
            managers: (0..self.plan.managers).map(address).collect(),
            stable_managers: Vec::new(),
            own_address: None,
            declines_web: false,
            description,
            conditions,
            paths: interfaces::network::PathLinks {
                bad: watch::channel(Vec::new()).1,
                failed_requests: watch::channel(Vec::new()).1,
                used_services: watch::channel(Vec::new()).1,
                load: Default::default(),
                contact: watch::Sender::new(true),
                floating: Default::default(),
            },
            calls: tokio::sync::mpsc::channel(1).0,
            images: None,
            csi: None,
        })
        .expect("memory does not fail");
        self.disks.start_daemon(state.node, handle.volumes, state.clock.clone());
        let (stop, stopped) = watch::channel(false);
        let task = tokio::spawn(async move {
            if let Err(error) = agent.run(stopped).await {
                tracing::error!(%error, "agent ended");
            }
        });
        self.hosts[number].agent = Some((task, stop));
    }

    /// Sets a node's wall clock, possibly to a wrong time.
    fn set_clock(&mut self, number: usize) {
        let skew = self.random.random_below(2 * SKEW_MAX.0 + 1) as i64 - SKEW_MAX.0 as i64;
        self.hosts[number].clock.set_skew(skew);
    }

    /// Suspends or resumes a node's daemon. Its containers keep running.
    fn set_stopped(&mut self, number: usize, stopped: bool) {
        if number < self.plan.managers {
            self.group.set_stopped(number, stopped);
        }
        self.hosts[number].gate.set_stopped(stopped);
    }

    /// Kills a node's agent and, on a manager, its control loops.
    fn kill_daemon(&mut self, number: usize) {
        if let Some((task, _)) = self.hosts[number].agent.take() {
            task.abort();
        }
        if self.hosts[number].stopped_until.take().is_some() {
            // The kill ends a stopped process too.
            self.set_stopped(number, false);
        }
        self.net.close_host(number);
        if number < self.plan.managers {
            self.stop_manager(number);
        }
    }

    fn stop_manager(&mut self, seat: usize) {
        self.managers[seat].drain(..).for_each(|task| task.abort());
        self.net.set_manager(seat, None);
        self.group.set_alive(seat, false);
    }

    fn start_daemon(&mut self, number: usize) {
        if number < self.plan.managers {
            self.start_manager(number);
        }
        self.start_agent(number);
    }

    async fn leader(&self) -> SimStore {
        loop {
            if let Some(leader) = self.group.leader() {
                return self.group.store(leader);
            }
            sleep(Duration::from_millis(20)).await;
        }
    }

    /// Proposes as a user; `true` when it was acknowledged.
    async fn write(&self, change: Change) -> bool {
        let rejection = self.propose(change).await.map(Result::err);
        let is_invalid = matches!(rejection, Some(Some(state::ApplyError::Invalid(_))));
        assert!(!is_invalid, "a simulated user's valid write was rejected: {rejection:?}");
        matches!(rejection, Some(None))
    }

    /// Adds the rollouts' transitions as the leader's API does. Returns `None` without a response.
    async fn propose(&self, change: Change) -> Option<Result<(), state::ApplyError>> {
        let store = self.leader().await;
        let now = self.clock.now();
        let change_set = ChangeSet::one(ChangeAuthor::Api, change);
        let decided = match rollout::decide(&store.snapshot(), now, "", change_set) {
            Ok(decided) => decided,
            Err(rejection) => return Some(Err(rejection)),
        };
        let applied = store.propose(Proposal::new(now, vec![decided.change_set])).await.ok()?;
        applied.results.into_iter().next()
    }

    async fn init_cluster(&mut self) {
        let created = Change::CreateCluster(Box::new(cluster()));
        while !self.write(created.clone()).await && self.group.committed().cluster().is_none() {}
        for number in 0..self.plan.hosts {
            let node = node(number, self.hosts[number].node, self.plan.managers);
            let id = node.id;
            let create = Change::CreateNode(Box::new(node));
            while !self.write(create.clone()).await && self.group.committed().node(id).is_none() {}
        }
    }

    /// Uses the product's default heartbeat and grace periods instead of the simulation's shorter
    /// ones.
    async fn use_default_timing(&self) {
        let is_short = |cluster: &Arc<Cluster>| cluster.spec != ClusterSpec::default();
        while let Some(cluster) = self.group.committed().cluster().cloned().filter(is_short) {
            let expect = cluster.meta.spec_version;
            self.write(Change::UpdateCluster { expect, spec: Box::default() }).await;
        }
    }

    async fn play(&mut self) -> Result<(), String> {
        let end = Millis(self.clock.monotonic().0 + self.plan.chaos.0);
        while self.clock.monotonic() < end {
            let wait = 50 + self.random.random_below(900);
            sleep(Duration::from_millis(wait)).await;
            self.act().await;
            self.heal_due(self.clock.monotonic());
            self.check(false)?;
        }
        self.heal_due(Millis::MAX);
        self.settle().await
    }

    /// Waits until every update has finished, repairs the services that cannot run, and waits for
    /// convergence.
    async fn settle(&mut self) -> Result<(), String> {
        // A repair may fail too, and be rolled back to the broken version.
        for _ in 0..REPAIR_ATTEMPTS_MAX {
            self.wait_for(|world, _| check_updates(&world.group.committed())).await?;
            if !self.repair().await {
                break;
            }
        }
        self.wait_for(|world, (running, left)| {
            check_converged(&world.group.committed(), &world.known, running, left)
        })
        .await
    }

    /// On a timeout, returns the last reason why the condition was not met.
    async fn wait_for(
        &mut self,
        is_met: impl Fn(&Self, &(Vec<(usize, String)>, Vec<String>)) -> Result<(), String>,
    ) -> Result<(), String> {
        let end = Millis(self.clock.monotonic().0 + CONVERGENCE_TIMEOUT.0);
        let mut last = Ok(());
        while self.clock.monotonic() < end {
            sleep(CHECK_PERIOD.as_duration()).await;
            self.check(true)?;
            last = is_met(self, &self.seen());
            if last.is_ok() {
                return Ok(());
            }
        }
        last.map_err(|reason| format!("did not converge: {reason}"))
    }

    fn seen(&self) -> (Vec<(usize, String)>, Vec<String>) {
        let item = |(number, state): (usize, &HostState)| {
            state.host.running().into_iter().map(move |id| (number, id))
        };
        let running = self.hosts.iter().enumerate().flat_map(item).collect();
        let left = self.hosts.iter().flat_map(|state| state.host.leftovers()).collect();
        (running, left)
    }

    fn check(&mut self, calm: bool) -> Result<(), String> {
        let view: Snapshot = self.group.committed();
        state::verify(&view)?;
        if self.plan.kind == Scenario::Holds {
            // The other checks expect one set of tasks in a service's slots.
            self.backwards.check(&view)?;
            return self.holds.check(&view, &self.seen().0);
        }

        check_slots(&view)?;
        check_jobs(&view)?;
        check_services(&view, &self.known)?;
        self.twice.check(&view, &self.seen().0)?;
        self.backwards.check(&view)?;
        let settled: Vec<bool> = self
            .hosts
            .iter()
            .map(|host| {
                let faults = [host.cut_until, host.down_until, host.stopped_until];
                calm || faults.iter().all(Option::is_none)
            })
            .collect();
        check_running(&view, &self.seen().0, &settled)
    }

    /// Makes one random change to a service, or injects one fault.
    async fn act(&mut self) {
        let host = self.random.random_below(self.plan.hosts as u64) as usize;
        let span = Millis(1_000 + self.random.random_below(25_000));
        let until = Some(Millis(self.clock.monotonic().0 + span.0));
        self.faults += 1;
        match self.random.random_below(20) {
            0..=7 if self.plan.kind == Scenario::Holds => self.act_as_deployer().await,
            0..=7 => self.act_as_user().await,
            8..=10 => self.hosts[host].host.exit_nth(span.0, (span.0 % 3) as i32),
            11..=12 if self.hosts[host].down_until.is_none() => {
                self.kill_daemon(host);
                self.hosts[host].down_until = until;
            }
            13 if self.hosts[host].down_until.is_none() => {
                self.kill_daemon(host);
                self.hosts[host].host.reboot();
                self.hosts[host].down_until = until;
            }
            14..=15 if self.hosts[host].cut_until.is_none() => {
                self.cut(host, true);
                self.hosts[host].cut_until = until;
            }
            16 => self.restart_all_daemons(),
            17 => self.stop(host, until),
            18 => self.stop(self.group.leader().unwrap_or(host), until),
            19 => self.set_clock(host),
            _ => {}
        }
    }

    fn stop(&mut self, host: usize, until: Option<Millis>) {
        let state = &mut self.hosts[host];
        if state.stopped_until.is_none() && state.down_until.is_none() {
            state.stopped_until = until;
            self.set_stopped(host, true);
        }
    }

    /// Every daemon dies and comes back at once.
    fn restart_all_daemons(&mut self) {
        for number in 0..self.plan.hosts {
            if self.hosts[number].down_until.is_none() {
                self.kill_daemon(number);
                self.start_daemon(number);
            }
        }
    }

    /// Cuts a host off from all others, or reconnects it.
    fn cut(&mut self, host: usize, cut: bool) {
        for manager in 0..self.plan.managers {
            if manager != host {
                self.net.set_cut(host, manager, cut);
                if host < self.plan.managers {
                    self.group.set_cut(host, manager, cut);
                }
            }
        }
        if host < self.plan.managers {
            (0..self.plan.hosts)
                .filter(|other| *other != host)
                .for_each(|other| self.net.set_cut(other, host, cut));
        }
    }

    fn heal_due(&mut self, now: Millis) {
        for number in 0..self.plan.hosts {
            if self.hosts[number].cut_until.is_some_and(|until| until <= now) {
                self.hosts[number].cut_until = None;
                self.cut(number, false);
            }
            if self.hosts[number].stopped_until.is_some_and(|until| until <= now) {
                self.hosts[number].stopped_until = None;
                self.set_stopped(number, false);
            }
            if self.hosts[number].down_until.is_some_and(|until| until <= now) {
                self.hosts[number].down_until = None;
                self.start_daemon(number);
            }
        }
        // A repaired host may be the other end of a partition that is still in place.
        for number in 0..self.plan.hosts {
            if self.hosts[number].cut_until.is_some() {
                self.cut(number, true);
            }
        }
    }
}
