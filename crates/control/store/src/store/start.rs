//! Opens a store's files, and starts openraft, its server and the tasks that watch it.

use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};

use openraft::Raft;
use openraft::async_runtime::watch::WatchReceiver;
use openraft::storage::RaftLogStorage;
use parking_lot::Mutex;
use pki::{DataKey, ProtocolDivert};
use tokio::sync::watch;

use super::{Core, Inner, RaftOf};
use crate::applied_index::AppliedIndex;
use crate::apply::Applier;
use crate::client::ClientFactory;
use crate::contradiction::Contradiction;
use crate::disk::Disk;
use crate::disk_monitor::{DiskMonitor, DiskSpace};
use crate::errors::OpenError;
use crate::files::{self, VerifiedFiles};
use crate::halt::Halt;
use crate::identity::{self, Owner};
use crate::leadership::{self, RaftLeadership};
use crate::limits::ADDRESS_BYTES_MAX;
use crate::log_store::LogStore;
use crate::machine::Machine;
use crate::options::{StoreOptions, StoreTuning};
use crate::pacing::Pacing;
use crate::raft_types::{LogId, Peer, Types};
use crate::server::RaftService;
use crate::snapshot::SnapshotStore;
use crate::state_machine::StateMachine;
use crate::strangers::Strangers;
use crate::thread::RaftThread;
use crate::timers::RaftTimers;
use crate::transport::{Dialer, Listener};
use crate::wal::{Wal, WalOptions};
use crate::write_queue::WriteQueue;
use crate::{compare, hung_leader, scrub, seed, snapshot_trigger, tasks};

/// The disk and the network that a store runs on.
pub(crate) struct Environment {
    pub(crate) disk: Arc<dyn Disk>,
    pub(crate) wal_options: WalOptions,
    pub(crate) pacing: Arc<Pacing>,
    pub(crate) dialer: Arc<dyn Dialer>,
    pub(crate) listener: Box<dyn Listener>,
    /// Feeds the listener.
    pub(crate) divert: ProtocolDivert,
}

/// Starts the store, with openraft and all tasks on a new thread.
pub(super) async fn start<M: Machine>(
    environment: Environment,
    options: StoreOptions<M>,
) -> Result<Inner<M>, OpenError> {
    if options.address.len() > ADDRESS_BYTES_MAX {
        return Err(OpenError::Address);
    }
    let Environment { disk, wal_options, pacing, dialer, listener, divert } = environment;
    let owner = Owner::of(&options);
    let StoreOptions { key, node, address, machine, on_apply, tuning, .. } = options;

    let halt = Halt::new();
    let files = open_files(&disk, &key, wal_options, &owner, &halt)?;
    let (progress, last_served) = AppliedIndex::open(&*disk, files.wal.range().1);
    let applier = Applier::start(machine, on_apply, progress.clone()).map_err(OpenError::Thread)?;
    let machine = StateMachine::open(applier.clone(), files.snapshots.clone(), halt.clone())
        .await
        .map_err(OpenError::Snapshot)?;

    let peer = Peer { node: node.as_u128(), address };
    let parts = Parts { owner, peer, tuning, pacing, dialer, disk, key, files, progress, halt };
    let thread = RaftThread::start().map_err(OpenError::Thread)?;
    let starting = thread.spawn("raft-start", parts.start(machine, last_served, listener));
    let core = starting.await.map_err(|_| OpenError::Panicked)??;
    if let Err(error) = core.health.load_notice(&*core.disk) {
        tracing::warn!(%error, "cannot read the record of the last repair");
    }

    // These loops end when the store halts. Its owner then decides whether to reopen it.
    let (leadership_tx, leadership) = watch::channel(RaftLeadership::default());
    thread.spawn("raft-leadership", leadership::watch_metrics(Arc::clone(&core), leadership_tx));
    let (space_tx, space) = watch::channel(DiskSpace::Enough);
    let (may_lead, may_lead_rx) = watch::channel(true);
    let monitor = DiskMonitor { core: Arc::clone(&core), space_tx, may_lead: may_lead_rx };
    thread.spawn("raft-disk", monitor.run());
    thread.spawn("raft-hang", hung_leader::run(Arc::clone(&core)));
    thread.spawn("raft-timers", RaftTimers { core: Arc::clone(&core) }.run());
    let (snapshot_entries, entries_rx) = watch::channel(tuning.snapshot_entries);
    thread.spawn("raft-snapshots", snapshot_trigger::run(core.raft.clone(), entries_rx));
    let (writes, forwarding) = WriteQueue::new(core.raft.clone());
    thread.spawn("proposals", forwarding);
    thread.spawn("raft-checks", run_checks(Arc::clone(&core)));

    Ok(Inner {
        core,
        writes,
        applier,
        leadership,
        space,
        may_lead,
        snapshot_entries,
        divert,
        thread,
    })
}

struct OpenFiles {
    wal: Wal,
    snapshots: SnapshotStore,
    has_damaged_snapshot: bool,
}

/// Changes no file unless all of them pass verification.
fn open_files(
    disk: &Arc<dyn Disk>,
    key: &DataKey,
    options: WalOptions,
    owner: &Owner,
    halt: &Halt,
) -> Result<OpenFiles, OpenError> {
    let has_owner = identity::check(&**disk, owner)?;
    seed::finish(disk, key, options)?;
    files::check_not_condemned(&**disk)?;
    let VerifiedFiles { log, snapshots, skipped } =
        VerifiedFiles::read(disk, key, options.cache_bytes_max)?;

    // A daemon that was killed may have renamed a file without making that durable.
    disk.sync_dir().map_err(|source| OpenError::dir(&**disk, source))?;
    if !has_owner {
        identity::begin_creation(&**disk, owner)?;
    }
    seed::remove_abandoned(&**disk)?;

    let halt = halt.clone();
    let on_poison = Box::new(move |reason| drop(halt.stop(reason)));
    let wal = Wal::resume(Arc::clone(disk), key.clone(), options, log, on_poison)?;
    identity::finish_creation(&**disk).map_err(|source| OpenError::dir(&**disk, source))?;
    Ok(OpenFiles { wal, snapshots, has_damaged_snapshot: skipped.is_some() })
}

/// The parts that are made before the Raft thread takes them over.
struct Parts {
    owner: Owner,
    peer: Peer,
    tuning: StoreTuning,
    pacing: Arc<Pacing>,
    dialer: Arc<dyn Dialer>,
    disk: Arc<dyn Disk>,
    key: DataKey,
    files: OpenFiles,
    progress: AppliedIndex,
    halt: Halt,
}

impl Parts {
    /// Runs on the Raft thread: everything that is spawned here stays there. `last_served` is the
    /// last entry that was visible to readers before the restart.
    async fn start<M: Machine>(
        self,
        machine: StateMachine<M>,
        last_served: Option<LogId>,
        listener: Box<dyn Listener>,
    ) -> Result<Arc<Core<M>>, OpenError> {
        let Self { owner, peer, tuning, pacing, dialer, disk, key, files, progress, halt } = self;
        let config = tuning.config().map_err(|it| OpenError::Timing { reason: it.to_string() })?;
        let network = ClientFactory::new(owner.raft_id, &peer, Arc::clone(&dialer), pacing);
        let mut log = LogStore::new(files.wal.clone(), last_served);
        let end = log.get_log_state().await.map_err(raft_error)?.last_log_id;

        let opening = machine.opening();
        let view = machine.views();
        let health = machine.health.clone();
        let history = Arc::clone(&machine.history);
        let checkpoints = machine.checkpoints.clone();
        let raft = Raft::new(owner.raft_id, Arc::new(config), network.clone(), log, machine).await;
        let raft = raft.map_err(raft_error)?;
        opening.store(false, Ordering::Relaxed);
        network.metrics.get_or_init(|| raft.metrics());
        if halt.reason().is_some() {
            drop(raft.shutdown().await);
        }
        tasks::spawn("raft-catch-up", wait_until_caught_up(raft.clone(), end, progress.clone()));
        wait_for_membership(&raft, tuning).await;

        if files.has_damaged_snapshot {
            network.scrub_requests.notify_one();
        }
        let core = Arc::new(Core {
            raft,
            raft_id: owner.raft_id,
            peer,
            owner,
            tuning,
            pacing: network.pacing,
            dialer,
            disk,
            key,
            wal: files.wal,
            snapshots: files.snapshots,
            progress,
            view,
            last_leader_contact: Mutex::default(),
            last_heartbeat: Mutex::default(),
            last_handover: Mutex::default(),
            catch_up: network.catch_up,
            entry_ages: Mutex::default(),
            may_campaign: AtomicBool::new(true),
            halt,
            contradiction: Contradiction::new(Arc::clone(&history), health.clone()),
            health,
            history,
            checkpoints,
            reversion: network.reversion,
            strangers: Strangers::new(tuning.timing),
            scrub_requests: network.scrub_requests,
            scrub_turn: tokio::sync::Mutex::default(),
            repair_turn: Mutex::default(),
        });

        serve(&core, listener).map(|()| core)
    }
}

fn raft_error(error: impl std::error::Error) -> OpenError {
    OpenError::Raft { reason: error.to_string() }
}

fn serve<M: Machine>(core: &Arc<Core<M>>, listener: Box<dyn Listener>) -> Result<(), OpenError> {
    let served = Arc::clone(core);
    let accept = move |caller| Box::new(RaftService { core: Arc::clone(&served), caller }) as _;
    listener.serve(Arc::new(accept))
}

/// Checks the files and the state until the store halts, and then stops openraft too.
async fn run_checks<M: Machine>(core: Arc<Core<M>>) {
    let mut halted = core.halt.watch();
    tokio::select! {
        biased;
        _ = halted.wait_for(Option::is_some) => {}
        () = scrub::run(Arc::clone(&core)) => {}
        () = compare::run(Arc::clone(&core)) => {}
    }

    let shutdown = async { drop(core.raft.shutdown().await) };
    let diagnosis = async {
        // A damaged entry stops openraft when it is read, and a restart would fail too.
        if !core.halt.is_closed()
            && let Some(damage) = scrub::verify(&core).await.err().and_then(|it| it.damage())
        {
            core.health.report(damage);
        }
    };
    futures::future::join(shutdown, diagnosis).await;
}

/// Waits for openraft's first metrics, so that the members are known as soon as the store is open.
async fn wait_for_membership<M: Machine>(raft: &RaftOf<M>, tuning: StoreTuning) {
    if raft.is_initialized().await.unwrap_or(false) {
        let known = |metrics: &openraft::RaftMetrics<Types>| {
            metrics.membership_config.membership().nodes().next().is_some()
        };
        let limit = Some(tuning.timing.election_max());
        drop(raft.wait(limit).metrics(known, "Raft members updated").await);
    }
}

/// Without a recorded index, a copy is caught up once it has everything that a leader reports as
/// committed, and that covers the log found at startup. Any of those entries may have been served.
async fn wait_until_caught_up<M: Machine>(
    raft: RaftOf<M>,
    end: Option<LogId>,
    progress: AppliedIndex,
) {
    let mut metrics = raft.metrics();
    while !progress.is_caught_up() {
        let applied = {
            let now = metrics.borrow_and_update();
            let committed = now.cluster_committed.filter(|id| Some(*id) >= end);
            now.last_applied.filter(|applied| {
                now.current_leader.is_some() && committed.is_some_and(|id| *applied >= id)
            })
        };
        if let Some(applied) = applied {
            progress.set_caught_up(&applied);
        } else if metrics.changed().await.is_err() {
            return;
        }
    }
}
