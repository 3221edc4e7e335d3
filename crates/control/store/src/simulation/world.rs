//! The simulated hosts, and the course of one run: a cluster forms, suffers its faults while a
//! client writes, and must then recover.

use std::collections::BTreeMap;
use std::sync::{Arc, LazyLock};
use std::time::Duration;

use base::{Id, Millis};
use parking_lot::Mutex;
use pki::{DataKey, NodeTls};
use state::ChangeSet;
use testkit::bottleneck::Bottleneck;
use tokio::time::{Instant, sleep};
use types::{NodeId, NodeRole};

use super::chain::{self, Chain, Load};
use super::host::{Host, Memory};
use super::invariants::{self, CrashedCopy};
use super::operator::{self, Help};
use super::oracle::{self, Oracle};
use super::scheduler::{Process, below, choose, generator, millis, note, one_in};
use super::{commands, daemon, faults, minority};
use crate::disk::Disk;
use crate::disk::faulty::FaultyDisk;
use crate::wal::WalOptions;
use crate::{ProposeError, RaftStore, RaftTiming, StoreOptions, StoreTuning, report};

pub(super) const HOSTS: usize = 5;
/// Small enough that rolls, purges and transfers overlap all the time.
pub(super) const WAL_OPTIONS: WalOptions =
    WalOptions { segment_bytes: 16 * 1024, reserve_bytes: 1_024, cache_bytes_max: 4_096 };
pub(super) const TICK: Duration = Duration::from_millis(100);

pub(super) type SharedWorld = Arc<Mutex<World>>;
pub(super) type Store = RaftStore<Chain>;

pub(super) struct World {
    pub(super) hosts: Vec<Host>,
    pub(super) tuning: StoreTuning,
    /// The configured timing of each host.
    timings: [RaftTiming; HOSTS],
    pub(super) retained_snapshots: u64,
    load: Load,
    /// The time until which nothing gets from the first host to the second.
    pub(super) cuts: BTreeMap<(usize, usize), Instant>,
    pub(super) lossy_until: Instant,
    pub(super) uplinks: [Bottleneck; HOSTS],
    pub(super) downlinks: [Bottleneck; HOSTS],
    pub(super) oracle: Oracle,
    /// Copies of the disks that haven't been examined yet.
    pub(super) crashed_copies: Arc<Mutex<Vec<CrashedCopy>>>,
    /// Every unlock key that the operator has ever set.
    pub(super) unlock_keys: Vec<String>,
    pub(super) have_faults_ended: bool,
    /// Counts nodes, Raft IDs and writes.
    numbers: u64,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum Stop {
    /// The page cache survives.
    Kill,
    PowerCut,
}

impl World {
    fn new() -> Self {
        let tuning = StoreTuning {
            snapshot_entries: 5 + below(16),
            keep_entries: if one_in(3) { 40 } else { below(4) },
            free_bytes_floor: 1,
            proposal_timeout: Millis::from_secs(3),
            leaderless_timeout: Millis::from_secs(5),
            hang_timeout: Millis::from_secs(1),
            check_period: Millis(1_000 + below(2_000)),
            scrub_period: Millis(1_000 + below(5_000)),
            ..StoreTuning::default()
        };
        let do_timings_differ = one_in(3);
        let timing = |_| {
            let election_max = Millis(360 + if do_timings_differ { below(700) } else { 0 });
            RaftTiming { election_min: Millis(election_max.0 / 2), election_max, ..RaftTiming::LAN }
        };
        let mut world = Self {
            hosts: Vec::new(),
            tuning,
            timings: std::array::from_fn(timing),
            retained_snapshots: below(3),
            load: choose(&[Load::RealProposals, Load::Padding(1_200), Load::Padding(6_000)])
                .unwrap(),
            cuts: BTreeMap::new(),
            lossy_until: Instant::now(),
            uplinks: Default::default(),
            downlinks: Default::default(),
            oracle: Oracle::default(),
            crashed_copies: Arc::default(),
            unlock_keys: Vec::new(),
            have_faults_ended: false,
            numbers: 0,
        };

        world.hosts = (0..HOSTS).map(|host| Host::new(world.new_node(host))).collect();
        world
    }

    pub(super) fn next_number(&mut self) -> u64 {
        self.numbers += 1;
        self.numbers
    }

    fn new_node(&mut self, host: usize) -> NodeId {
        let number = self.next_number() as usize * HOSTS + host;
        NodeId(Id::from_u128(number as u128).unwrap())
    }

    /// Leaves the host without files, and in no cluster.
    pub(super) fn wipe(&mut self, number: usize) {
        self.stop(number, Stop::Kill, Duration::ZERO);
        let node = self.new_node(number);
        let host = &mut self.hosts[number];
        host.node = node;
        host.files = None;
        host.keys.reset();
        host.empty_raft_dir();
    }

    pub(super) fn stop(&mut self, number: usize, how: Stop, downtime: Duration) {
        let host = &mut self.hosts[number];
        if let Some(process) = &host.memory.process {
            note(&format!("h{number} stops: {how:?}"));
            process.kill();
        }

        // The dead process keeps the old disk, so nothing that it still does has any effect.
        host.disk.observe(None);
        host.disk = match how {
            Stop::Kill => host.disk.restart(),
            Stop::PowerCut => host.disk.crash(&mut generator()),
        };
        host.log.may_lack_records |= how == Stop::PowerCut;
        host.starts_at = Instant::now() + downtime;
        host.memory = Memory::default();
    }

    /// The hosts that consider themselves part of a cluster.
    pub(super) fn members(&self) -> Vec<usize> {
        (0..HOSTS).filter(|host| self.hosts[*host].files.is_some()).collect()
    }

    pub(super) fn is_present(&self, node: NodeId) -> bool {
        let host = &self.hosts[host_of(node)];
        host.node == node && host.files.is_some()
    }

    /// The managers that claim to lead.
    pub(super) fn leaders(&self) -> Vec<usize> {
        (0..HOSTS).filter(|host| self.hosts[*host].store().is_some_and(leads)).collect()
    }

    /// The leader of the cluster that the operator wants to keep, which is the newest one.
    pub(super) fn leader(&self) -> Option<usize> {
        let store = |host: &usize| self.hosts[*host].store().unwrap();
        let leaders = self.leaders().into_iter();
        let genuine = leaders.filter(|host| self.oracle.is_genuine(&store(host).view()));
        genuine.max_by_key(|host| (store(host).view().rank(), store(host).members().len()))
    }

    /// Another manager that leads a quorum, and that this host knows and can reach.
    pub(super) fn reachable_leader(&self, host: usize) -> Option<usize> {
        let now = Instant::now();
        let is_cut = |link| self.cuts.get(&link).is_some_and(|until| *until > now);
        let is_paused =
            |host: usize| self.hosts[host].memory.process.iter().any(Process::is_paused);
        let is_congested = |host: usize| {
            let speeds = [&self.uplinks[host], &self.downlinks[host]].map(Bottleneck::speed);
            speeds.iter().flatten().any(|speed| !speed.queue.is_zero())
        };

        self.leaders().into_iter().filter(|leader| *leader != host).find(|leader| {
            report::leads(self.hosts[*leader].store().unwrap().core())
                && self.hosts[host].knows_any_of(&[leader.to_string()])
                && self.lossy_until <= now
                && ![(host, *leader), (*leader, host)].into_iter().any(is_cut)
                && ![host, *leader].into_iter().any(|host| is_paused(host) || is_congested(host))
        })
    }

    pub(super) fn options(&self, host: usize, raft_id: u64, key: DataKey) -> StoreOptions<Chain> {
        // Only its cluster ID is used.
        static TLS: LazyLock<Arc<NodeTls>> = LazyLock::new(crate::store::recorded::tls);
        StoreOptions {
            dir: "unused".into(),
            key,
            raft_id,
            node: self.hosts[host].node.0,
            address: host.to_string(),
            tls: Arc::clone(&TLS),
            machine: Chain::default(),
            on_apply: Box::new(|_| {}),
            tuning: StoreTuning { timing: self.timings[host], ..self.tuning },
        }
    }
}

pub(super) fn leads(store: &Store) -> bool {
    let leadership = store.leadership();
    let leadership = leadership.borrow();
    leadership.is_me && leadership.ready
}

pub(super) fn host_of(node: NodeId) -> usize {
    node.0.as_u128() as usize % HOSTS
}

pub(super) fn host_at(address: &str) -> usize {
    address.parse().unwrap()
}

/// Reading this copy has no effect on the disk's own faults.
pub(super) fn copy_of(disk: &FaultyDisk) -> Arc<dyn Disk> {
    let copy = disk.restart();
    copy.heal();
    Arc::new(copy)
}

pub(super) async fn run() {
    let world = Arc::new(Mutex::new(World::new()));
    let process = Process::current().unwrap();
    process.spawn(Box::pin(supervise(Arc::clone(&world))));

    commands::init(&mut world.lock(), 0);
    while world.lock().hosts[0].leader().is_none() {
        sleep(TICK / 10).await;
    }
    while_writing(&world, async {
        form_cluster(&world).await;
        faults::inject(&world).await;
    })
    .await;

    faults::end(&mut world.lock());
    if operator::recover_cluster(&world, Help::Anything).await {
        minority::revert_one_host(&world).await;
    }

    // The stores and their disks refer back to the world.
    (0..HOSTS).for_each(|host| world.lock().wipe(host));
}

/// The managers either join as such, or are promoted after all nodes have joined.
async fn form_cluster(world: &SharedWorld) {
    let managers = choose(&[1, 2, 3, 3, 3, 3, 4, 5]).unwrap();
    let nodes = (managers + below(3) as usize).min(HOSTS);
    let are_promoted = one_in(2);

    world.lock().hosts[0].take_image();
    for host in 1..nodes {
        let is_manager = host < managers && !are_promoted;
        let role = if is_manager { NodeRole::Manager } else { NodeRole::Worker };
        commands::join(world, 0, host, role).await;
    }
    if are_promoted {
        sleep(millis(200..600)).await;
        world.lock().hosts.iter_mut().for_each(Host::take_image);
        for host in 1..managers {
            let node = world.lock().hosts[host].node;
            commands::set_role(world, 0, node, NodeRole::Manager).await;
        }
    }

    if one_in(4) {
        commands::set_autolock(world, 0, true).await;
    }
    sleep(millis(0..2_500)).await;
}

/// Starts afresh from a cluster that has recovered, and returns its state.
pub(super) fn settle(world: &mut World) -> Chain {
    let state = world.hosts[world.leader().unwrap()].store().unwrap().view();
    world.hosts.iter_mut().for_each(|host| host.is_forgetful = false);
    world.oracle.settle(&state);
    state
}

/// Restarts hosts, and checks the invariants that hold at every moment.
async fn supervise(world: SharedWorld) {
    loop {
        for number in 0..HOSTS {
            let mut locked = world.lock();
            if locked.hosts[number].memory.process.as_ref().is_some_and(Process::is_dead) {
                let how = choose(&[Stop::Kill, Stop::PowerCut]).unwrap();
                locked.stop(number, how, millis(0..800));
            }

            let host = &locked.hosts[number];
            let is_down = host.files.is_some() && host.memory.process.is_none();
            if is_down && host.starts_at <= Instant::now() {
                daemon::start(&world, &mut locked, number);
            }
            invariants::check_running(&mut locked, number);
        }
        oracle::update(&mut world.lock());

        let copies = std::mem::take(&mut *world.lock().crashed_copies.lock());
        copies.into_iter().for_each(|copy| invariants::examine(&world, copy));
        sleep(TICK).await;
    }
}

/// Meanwhile, a client writes to any manager that claims to lead.
pub(super) async fn while_writing(world: &SharedWorld, scenario: impl Future<Output = ()>) {
    let client = async {
        // Damage lasts longer in a quiet cluster, whose files are rarely replaced.
        let pause_max = choose(&[250, 250, 1_200]).unwrap();
        loop {
            sleep(millis(20..pause_max)).await;
            for _ in 0..1 + below(3) {
                let leader = choose(&world.lock().leaders());
                leader.into_iter().for_each(|leader| _ = write(world, leader));
            }
            (0..HOSTS).for_each(|host| super::leases::read(world, host));
        }
    };
    tokio::select! {
        biased;
        () = scenario => {}
        () = client => {}
    }
}

/// Sends a write to the running manager on this host, and returns the number of that write.
pub(super) fn write(shared: &SharedWorld, manager: usize) -> u64 {
    let mut world = shared.lock();
    let write = world.next_number();
    let payload = chain::payload(write, world.load);
    let store = world.hosts[manager].store().unwrap().clone();

    let shared = Arc::clone(shared);
    let submitted = async move { _ = submit(&shared, &store, write, payload).await };
    world.hosts[manager].memory.manager_part.as_ref().unwrap().spawn(Box::pin(submitted));
    write
}

/// Returns `true` if the proposal is acknowledged.
pub(super) async fn propose(shared: &SharedWorld, store: &Store, changes: ChangeSet) -> bool {
    let write = shared.lock().next_number();
    submit(shared, store, write, chain::proposal(write, changes)).await
}

async fn submit(shared: &SharedWorld, store: &Store, write: u64, payload: Vec<u8>) -> bool {
    let outcome = store.propose(payload).await;
    note(&format!("write {write}: {:?}", outcome.as_ref().map(|link| link.index)));
    match &outcome {
        Ok(link) => {
            let mut world = shared.lock();
            world.oracle.acknowledged.push(*link);
            world.oracle.acknowledged_at.push(Instant::now());
        }
        Err(ProposeError::Unknown) => {}
        Err(_) => shared.lock().oracle.rejected.push(write),
    }
    outcome.is_ok()
}
