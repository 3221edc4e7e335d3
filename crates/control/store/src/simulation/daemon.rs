//! Stands in for the daemon around a store: it starts and stops the manager, and serves commands.
//!
//! This module and those below it take the same steps as `node/membership`, and leave the decisions
//! to the `recovery` crate. Where the real daemon holds a lock, this one does one thing at a time.

mod force;
mod repair;
mod roles;

use std::sync::Arc;
use std::time::Duration;

use pki::{DataKey, ManagerKeys, ProtocolDivert};
use recovery::ExclusionTimer;
use tokio::sync::oneshot;
use tokio::time::{Instant, sleep, timeout};
use types::NodeRole;

pub(super) use self::force::{ForceOptions, Forced};
use super::host::{Host, Manager, StopReason};
use super::invariants::{self, Progress};
use super::keys::{generate_data_key, is_locked};
use super::network::Interface;
use super::scheduler::{Process, fail, millis, note};
use super::services::{self, Refusal};
use super::world::{self, SharedWorld, Stop, Store, WAL_OPTIONS, World};
use super::{agent, commands};
use crate::disk::faulty::FaultyDisk;
use crate::store::Environment;
use crate::transport::{Dialer, Listener};
use crate::{ApplyEvent, Damage, DamageKind, OpenError, StoreOptions, identity, tasks};

const HANDOVER_TIMEOUT: Duration = Duration::from_secs(2);

pub(super) enum Request {
    Init,
    /// A clean stop, after which the host stays down for this long.
    Stop(Duration),
    /// The sender is dropped if the command fails.
    Force(ForceOptions, oneshot::Sender<Forced>),
}

enum StartError {
    /// The node has been demoted or removed.
    Denied,
    Stopped(StopReason),
}

struct Daemon {
    net: Interface,
    keys: ManagerKeys,
}

pub(super) fn start(shared: &SharedWorld, world: &mut World, number: usize) {
    note(&format!("h{number} starts"));
    let host = &mut world.hosts[number];
    let process = Process::new(format!("h{number}"), Some(host.disk.clone()));
    host.memory.process = Some(process.clone());
    process.spawn(Box::pin(run(Interface { world: Arc::clone(shared), host: number })));
}

pub(super) fn environment(
    disk: &FaultyDisk,
    options: &StoreOptions<super::chain::Chain>,
    dialer: Arc<dyn Dialer>,
    listener: Box<dyn Listener>,
) -> Environment {
    let divert = ProtocolDivert::new(b"unused", tokio::sync::mpsc::channel(1).0);
    let pacing = Arc::new(crate::pacing::Pacing::new(options.tuning.timing));
    let disk = Arc::new(disk.clone());
    Environment { disk, wal_options: WAL_OPTIONS, pacing, dialer, listener, divert }
}

async fn run(net: Interface) {
    let Some(keys) = unlock(&net).await else {
        return fail(&format!("autolock: h{} rejects every key of the cluster", net.host));
    };
    let daemon = Daemon { net, keys };

    let mut is_started = false;
    let mut exclusion = ExclusionTimer::default();
    let mut recover_at = Instant::now();
    let mut heal_at = Instant::now();
    loop {
        // Commands wait for the daemon's start, except for the one that creates the cluster.
        if !daemon.with(|host| matches!(host.memory.requests.front(), Some(Request::Init))) {
            is_started = is_started || daemon.start_member().await;
        }
        if let Some(request) = daemon.with(|host| host.memory.requests.pop_front()) {
            daemon.serve(request).await;
            if Process::current().unwrap().is_dead() {
                return;
            }
        }

        if daemon.with(|host| host.trouble()).is_none() {
            daemon.with(|host| host.show_advice(None));
        } else if recover_at <= Instant::now() {
            daemon.recover().await;
            recover_at = Instant::now() + millis(500..2_000);
        }
        if is_started {
            daemon.follow_orders(&mut exclusion).await;
        }
        if heal_at <= Instant::now() {
            daemon.heal_key();
            heal_at = Instant::now() + millis(1_000..10_000);
        }
        daemon.follow_autolock();
        sleep(millis(100..300)).await;
    }
}

async fn unlock(net: &Interface) -> Option<ManagerKeys> {
    let keys = net.world.lock().hosts[net.host].keys.open();
    if is_locked(&keys) {
        tasks::reached("manager unlocked");
        sleep(millis(0..1_000)).await;
    }

    let world = net.world.lock();
    world.hosts[net.host].keys.unlock(&world.unlock_keys)
}

impl Daemon {
    fn with<T>(&self, use_it: impl FnOnce(&mut Host) -> T) -> T {
        use_it(&mut self.net.world.lock().hosts[self.net.host])
    }

    fn address(&self) -> String {
        self.net.host.to_string()
    }

    fn store(&self) -> Option<Store> {
        self.with(|host| host.store().cloned())
    }

    fn note(&self, event: &str) {
        note(&format!("h{} {event}", self.net.host));
    }

    /// The managers that this node knows, except its own.
    fn other_managers(&self) -> Vec<String> {
        let files = self.with(|host| host.files().clone());
        let mut all = files.managers.clone();
        all.extend(files.remotes.into_iter().filter(|it| !files.managers.contains(it)));
        all.retain(|address| *address != self.address());
        all
    }

    async fn serve(&self, request: Request) {
        match request {
            Request::Init => {
                let raft_id = self.net.world.lock().next_number();
                assert!(self.open_manager(raft_id).await.is_ok());
                commands::create_cluster(&self.net, &self.store().unwrap()).await;
            }
            Request::Stop(downtime) => {
                self.stop_manager().await;
                self.exit(Stop::Kill, downtime);
            }
            Request::Force(options, reply) => self.force(options, reply).await,
        }
    }

    /// The caller must not change the host afterwards.
    fn exit(&self, how: Stop, downtime: Duration) {
        self.net.world.lock().stop(self.net.host, how, downtime);
    }

    /// Returns `false` if the start has failed, so that no agent runs.
    async fn start_member(&self) -> bool {
        if self.with(|host| host.files().role == NodeRole::Manager && host.store().is_none()) {
            let others = self.other_managers();
            if !self.with(|host| host.has_log()) {
                self.with(|host| host.files().remotes = others);
            }

            match self.start_manager().await {
                Ok(()) | Err(StartError::Denied) => {}
                Err(StartError::Stopped(StopReason::Failure)) => return false,
                Err(StartError::Stopped(damage)) => {
                    self.with(|host| host.memory.stopped = Some(damage));
                }
            }
        }

        let own_manager = self.store().map(|_| self.address());
        tasks::spawn("agent", agent::run(self.net.clone(), own_manager));
        true
    }

    /// Starts the manager with its existing Raft ID, or with a new one from the leader.
    async fn start_manager(&self) -> Result<(), StartError> {
        let owner = self.with(|host| identity::load_checked(&host.disk));
        let raft_id = match owner.map_err(|error| stopped_by(&error.into()))? {
            Some(owner) => owner.raft_id,
            None => self.join_managers(&self.with(|host| host.files().remotes.clone())).await?,
        };
        self.open_manager(raft_id).await
    }

    async fn join_managers(&self, managers: &[String]) -> Result<u64, StartError> {
        let address = self.address();
        let joined = self.net.call_leader(managers, |service| service.join_managers(address)).await;
        joined.map_err(|refusal| match refusal {
            Refusal::Denied | Refusal::Removed => StartError::Denied,
            _ => StartError::Stopped(StopReason::Failure),
        })
    }

    async fn open_manager(&self, raft_id: u64) -> Result<(), StartError> {
        let key = self.data_key(raft_id)?;
        let part = Process::current().unwrap().add_part();
        self.with(|host| host.memory.manager_part = Some(part.clone()));

        let opened = part.run(open_store(self.net.clone(), raft_id, key)).await.unwrap();
        if opened.is_err() {
            self.end_manager();
        }
        opened.map_err(|error| stopped_by(&error))
    }

    fn data_key(&self, raft_id: u64) -> Result<DataKey, StartError> {
        let owner = self.with(|host| identity::load_checked(&host.disk));
        if owner.map_err(|error| stopped_by(&error.into()))?.is_none() {
            self.with(|host| {
                host.log.raft_id = Some(raft_id);
                host.log.has_bad_key = false;
            });
            return Ok(self.keys.data_for_new_log(generate_data_key()).unwrap());
        }

        self.keys.require_data().map_err(|error| {
            tasks::reached("key lost");
            if !error.is_damage() || !self.with(|host| host.log.has_bad_key) {
                fail(&format!("restart: h{} can't read its key: {error}", self.net.host));
            }
            let reason = "its key is lost".to_owned();
            StartError::Stopped(StopReason::Damage(Damage { kind: DamageKind::Files, reason }))
        })
    }

    async fn stop_manager(&self) {
        let Some(store) = self.store() else { return };
        if world::leads(&store) {
            drop(timeout(HANDOVER_TIMEOUT, store.transfer_leader()).await);
        }

        self.heal_key();
        store.heal().await;
        let was_running = store.halted().borrow().is_none() && store.health().damage.is_none();
        // Entries that aren't committed yet may be neither in the state nor in the log's cache.
        let applied = store.core().history.lock().last();
        let has_all_in_memory =
            applied.is_some_and(|id| id.index + 1 >= store.core().wal.range().1);
        store.shutdown().await;
        self.heal_key();

        if was_running && (has_all_in_memory || self.with(|host| host.log.damages == 0)) {
            invariants::check_clean_stop(&self.net.world.lock(), self.net.host);
        }
        self.end_manager();
    }

    fn end_manager(&self) {
        self.with(|host| {
            host.disk.observe(None);
            host.memory.manager_part.take().iter().for_each(Process::end_part);
            host.memory.manager = None;
            host.memory.acceptor = None;
            // The agent sees at once that a session with this manager has closed.
            host.memory.orders.connected &= host.memory.orders.leader != self.address();
        });
    }

    fn heal_key(&self) {
        let Some(manager) = self.with(|host| host.memory.manager.clone()) else { return };
        if self.keys.restore_data(&manager.key).unwrap() {
            tasks::reached("key written again");
        }
        self.with(|host| host.log.has_bad_key = false);
    }

    fn follow_autolock(&self) {
        if let Some(manager) = self.with(|host| host.memory.manager.clone())
            && let Some(cluster) = manager.store.view().cluster.cluster()
        {
            self.keys.lock_running_with(&cluster.unlock_key, &manager.key).unwrap();
        }
    }
}

fn stopped_by(error: &OpenError) -> StartError {
    StartError::Stopped(error.damage().map_or(StopReason::Failure, StopReason::Damage))
}

async fn open_store(net: Interface, raft_id: u64, key: DataKey) -> Result<(), OpenError> {
    let Interface { world: shared, host: number } = net.clone();
    let options = shared.lock().options(number, raft_id, key.clone());
    invariants::observe_disk(&shared.lock(), number, &options);
    let applied = Arc::clone(&shared);
    let on_apply = Box::new(move |event: ApplyEvent<'_, _>| {
        if let ApplyEvent::Entry { reply, .. } = event {
            applied.lock().oracle.check_agreement(reply);
        }
    });

    let disk = shared.lock().hosts[number].disk.clone();
    let before = disk.contents();
    let log = shared.lock().hosts[number].log.clone();
    let environment = environment(&disk, &options, Arc::new(net.clone()), Box::new(net));
    let opened = Store::open_in(environment, StoreOptions { on_apply, ..options }).await;

    let mut world = shared.lock();
    let store = opened.inspect_err(|error| {
        note(&format!("h{number} cannot start: {}", base::chain(error)));
        // A start can't have verified what was damaged while it ran. The next one is checked.
        if world.hosts[number].log.damages == log.damages {
            invariants::check_refusal(&world, number, error, &before);
        }
    })?;

    store.keep_snapshots(world.retained_snapshots);
    invariants::check_start(&mut world, number, &store);
    let memory = &mut world.hosts[number].memory;
    memory.progress = Progress::default();
    memory.manager = Some(Manager { store: store.clone(), key });
    tasks::spawn("members", services::reconcile_members(Arc::clone(&shared), store));
    Ok(())
}
