//! What must hold in every run.
//!
//! 1. **Agreement:** within one cluster, an index has one entry, whether replayed or installed.
//! 2. **Durability:** acknowledged writes survive, and rejected ones never appear.
//! 3. **Restart:** a crashed copy of a disk starts, with everything that its manager has confirmed.
//!    Only injected damage excuses a refusal, and a refusal changes no file. After a clean stop,
//!    not even damage does.
//! 4. **Recovery:** forcing a new cluster keeps all those entries too, or refuses.
//! 5. **Order:** the vote, the snapshot and the purge point never go back.
//! 6. **Last copy:** a log is only deleted if another manager has its acknowledged writes.
//! 7. **Liveness:** once the faults end and the operator has followed the advice, all nodes obey
//!    one leader, and all files verify.
//! 8. **Minority:** no cluster is forced beside a reachable leader, and a reverted host can't harm
//!    the others.
//! 9. **Leases:** whatever each manager's timeouts are, a confirmed read has every acknowledged
//!    write, and a leader's confirmation is older than the writes of its successors.
//! 10. **Replay:** a seed gives the same trace twice, which a test of its own checks.
//!
//! Once a disk has forgotten something without a trace, the first two only cover the writes that
//! [`super::oracle`] counts as secured. Even then, no manager may give up an applied entry without
//! reporting it.

use std::collections::BTreeMap;
use std::sync::Arc;

use openraft::async_runtime::watch::WatchReceiver;
use pki::DataKey;
use tonic::Status;
use wire::raft_v1 as pb;

use super::chain::{Chain, Link};
use super::host::Host;
use super::oracle::Oracle;
use super::scheduler::{Process, below, fail, generator, one_in};
use super::world::{SharedWorld, Store, World};
use super::{convergence, daemon};
use crate::disk::Disk;
use crate::disk::faulty::{DiskEvent, FaultyDisk};
use crate::files::VerifiedFiles;
use crate::raft_types::{Leader, LogId, Peer};
use crate::recover::{Recovered, recover_on};
use crate::transport::{Acceptor, Dialer, Listener, Rpcs};
use crate::{
    DamageKind, OpenError, OwnEntries, StoreOptions, applied_index, codec, convert, seed, tasks,
};

impl Oracle {
    /// After a majority has lost data, its leader may truncate what a manager had confirmed.
    pub(super) fn binding(&self, confirmed: Confirmed) -> Confirmed {
        if self.has_amnesia { Confirmed::default() } else { confirmed }
    }
}

/// What a manager has told the others about its disk.
#[derive(Clone, Copy, Debug, Default)]
pub(super) struct Confirmed {
    vote: Option<Leader>,
    /// The latest leader that has called.
    leader: Option<Leader>,
    /// The end of the entries that it has stored for that leader.
    stored_end: u64,
    /// The end of those that were committed too, which no leader may replace.
    committed_end: u64,
}

impl Confirmed {
    pub(super) fn note_vote(&mut self, ballot: Option<pb::Ballot>) {
        self.vote = self.vote.max(leader_of(ballot));
    }

    pub(super) fn note_leader(&mut self, ballot: Option<pb::Ballot>) {
        if leader_of(ballot) > self.leader {
            self.leader = leader_of(ballot);
            self.stored_end = self.committed_end;
        }
    }

    pub(super) fn note_stored(
        &mut self,
        ballot: Option<pb::Ballot>,
        last: u64,
        committed: Option<u64>,
    ) {
        self.note_vote(ballot);
        self.note_committed(committed.map(|committed| committed.min(last)));
        if leader_of(ballot) == self.leader {
            self.stored_end = self.stored_end.max(last + 1);
        }
    }

    fn note_committed(&mut self, index: Option<u64>) {
        self.committed_end = self.committed_end.max(index.map_or(0, |index| index + 1));
        self.stored_end = self.stored_end.max(self.committed_end);
    }

    fn check(&self, end: u64, vote: Option<Leader>) {
        if end < self.stored_end || vote < self.vote {
            fail(&format!("restart: the log ends at {end} with {vote:?}, but had {self:?}"));
        }
    }
}

fn leader_of(ballot: Option<pb::Ballot>) -> Option<Leader> {
    convert::required_ballot(ballot).ok().map(|ballot| ballot.leader_id)
}

/// What a power cut would have left at some moment.
pub(super) struct CrashedCopy {
    host: usize,
    raft_id: u64,
    key: DataKey,
    disk: FaultyDisk,
    confirmed: Confirmed,
}

/// Takes a copy after every rename and removal, and after some other operations.
pub(super) fn observe_disk(world: &World, number: usize, options: &StoreOptions<Chain>) {
    let host = &world.hosts[number];
    let raft_id = options.raft_id;
    let key = options.key.clone();
    let confirmed = Arc::clone(&host.confirmed);
    let copies = Arc::clone(&world.crashed_copies);

    host.disk.observe(Some(Arc::new(move |disk, event| {
        if event == DiskEvent::NameChanged || one_in(40) {
            let disk = disk.crash(&mut generator());
            let confirmed = *confirmed.lock();
            let key = key.clone();
            copies.lock().push(CrashedCopy { host: number, raft_id, key, disk, confirmed });
        }
    })));
}

pub(super) fn examine(shared: &SharedWorld, copy: CrashedCopy) {
    let CrashedCopy { host, raft_id, key, disk, confirmed } = copy;
    let world = shared.lock();
    // Damage, or an image, may have come before or after the copy.
    let current = &world.hosts[host].log;
    if current.raft_id != Some(raft_id) || !current.is_intact() || disk.is_damaged() {
        return;
    }
    let confirmed = world.oracle.binding(confirmed);

    let dyn_disk: Arc<dyn Disk> = Arc::new(disk.clone());
    let verified = seed::verified_pending(&dyn_disk, &key).and_then(|pending| match pending {
        Some(_) => Ok(None),
        None => VerifiedFiles::read(&dyn_disk, &key, 0).map(Some),
    });
    match &verified {
        Ok(Some(files)) => {
            let vote = files.log.index.vote.clone().map(|it| codec::decode_ballot(it).unwrap());
            let end = files.log.index.range().1.max(files.snapshot_end());
            confirmed.check(end, vote.map(|vote| vote.leader_id));
        }
        Ok(None) => {}
        Err(error) if reveals_revert(&world.hosts[host], error) => return,
        Err(error) => return fail(&format!("restart: a copy of h{host}: {}", base::chain(error))),
    }

    let options = world.options(host, raft_id, key.clone());
    let shared = Arc::clone(shared);
    let process = Process::new(format!("copy of h{host}"), None);
    match below(8) {
        0 => process.spawn(Box::pin(async move {
            match recover_on(&dyn_disk, &key, Chain::default()) {
                Ok(Recovered { loss: Some(loss), .. }) => fail(&format!("recovery: {loss:?}")),
                Ok(recovered) => check_recovery(&shared.lock().oracle, confirmed, &recovered),
                Err(OpenError::NoState) => confirmed.check(0, confirmed.vote),
                Err(error) => fail(&format!("recovery: a copy of h{host}: {error}")),
            }
        })),
        1 => process.clone().spawn(Box::pin(async move {
            let alone =
                daemon::environment(&disk, &options, Arc::new(Unplugged), Box::new(Unplugged));
            match Store::open_in(alone, options).await {
                Ok(store) if store.halted().borrow().is_some() => fail("restart: a copy halts"),
                Ok(_) | Err(OpenError::Condemned(_)) => tasks::reached("crashed copy restarted"),
                Err(error) => fail(&format!("restart: a copy of h{host}: {}", base::chain(&error))),
            }
            process.kill();
        })),
        _ => {}
    }
}

/// The network of a crashed copy.
struct Unplugged;

impl Listener for Unplugged {
    fn serve(self: Box<Self>, _: Acceptor) -> Result<(), OpenError> {
        Ok(())
    }
}

#[tonic::async_trait]
impl Dialer for Unplugged {
    fn connect(&self, _: &Peer) -> Result<Arc<dyn Rpcs>, Status> {
        Err(Status::unavailable("this is only a copy"))
    }

    async fn is_port_closed(&self, _: &str) -> bool {
        false
    }
}

pub(super) fn check_recovery(oracle: &Oracle, confirmed: Confirmed, recovered: &Recovered<Chain>) {
    oracle.check_rejected(&recovered.view);
    if recovered.loss.is_none() {
        confirmed.check(recovered.index, confirmed.vote);
        oracle.check_has_entries("recovery", &recovered.view, confirmed.committed_end);
    }
}

pub(super) fn check_start(world: &mut World, number: usize, store: &Store) {
    let host = &mut world.hosts[number];
    if host.log.may_hide_loss() {
        world.oracle.has_amnesia = true;
        host.is_forgetful = true;
        *host.confirmed.lock() = Confirmed::default();
    }

    let core = store.core();
    let end = core.wal.highest_end().max(core.snapshots.last_entry().map_or(0, |id| id.index + 1));
    if !world.oracle.has_amnesia {
        host.confirmed.lock().check(end, core.saved_vote().map(|vote| vote.leader_id));
    }
}

/// An image in which the host was the only voter can crash after it has applied the real leader's
/// entries, but before it has synced them. It is then right to refuse to lead alone.
fn reveals_revert(host: &Host, error: &OpenError) -> bool {
    host.log.was_reverted && matches!(error, OpenError::LostEnd { .. })
}

pub(super) fn check_refusal(
    world: &World,
    number: usize,
    error: &OpenError,
    before: &BTreeMap<String, Vec<u8>>,
) {
    let host = &world.hosts[number];
    let text = base::chain(error);
    // A failing disk can interrupt a start at any point.
    if host.log.had_errors || host.disk.has_died() {
        return;
    }

    tasks::reached("start refused");
    let is_justified = matches!(error, OpenError::Condemned(_)) || reveals_revert(host, error);
    if host.log.is_intact() && !is_justified {
        fail(&format!("restart: h{number} is intact, but refuses to start: {text}"));
    } else if !error.is_damage() {
        fail(&format!("restart: h{number} doesn't name its damage: {text}"));
    } else if host.disk.contents() != *before {
        fail(&format!("restart: h{number} has changed a file before it refused: {text}"));
    }
}

/// Where a running manager was when it was last checked.
#[derive(Default)]
pub(super) struct Progress {
    vote: Option<Leader>,
    snapshot: Option<LogId>,
    purged: Option<u64>,
    link: Option<Link>,
    applied: Option<LogId>,
}

pub(super) fn check_running(world: &mut World, number: usize) {
    let Some(store) = world.hosts[number].store().cloned() else { return };
    let core = store.core();
    let state = store.view();
    let now = Progress {
        vote: core.saved_vote().map(|vote| vote.leader_id),
        snapshot: core.snapshots.last_entry(),
        purged: core.wal.purged().map(|(to, _)| to),
        link: state.links.last().copied(),
        applied: core.history.lock().last(),
    };
    // A forced cluster also keeps entries that the old one has never committed.
    let own = now.link.filter(|link| link.lineage == state.lineage);
    own.inspect(|link| world.oracle.check_agreement(link));

    let before = &world.hosts[number].memory.progress;
    if now.vote < before.vote || now.snapshot < before.snapshot || now.purged < before.purged {
        fail(&format!("order: the vote, snapshot or purge point of h{number} has gone back"));
    }
    if now.purged > now.snapshot.map(|id| id.index) {
        fail(&format!("order: h{number} has purged entries that no snapshot covers"));
    }
    // A reverted majority can elect the same leader for the same term again. Its entries then have
    // the IDs of the lost ones, and IDs are all that a snapshot says about its past.
    let has_same_ids = before.applied.is_some_and(|id| core.history.lock().contains(&id));
    if let Some(link) = before.link.filter(|link| !state.links.contains(link))
        && !(world.oracle.has_amnesia && has_same_ids)
    {
        fail(&format!("durability: h{number} has silently given up {link:?}"));
    }
    world.hosts[number].memory.progress = now;

    let log = &mut world.hosts[number].log;
    // After a start, the state is behind until the store has learned what is committed.
    if !log.applied.starts_with(&state.links) {
        log.rank = Some(state.rank());
        log.applied = state.links;
    }

    // A leader confirms its own entries without a message.
    let metrics = core.raft.metrics().borrow_watched().clone();
    let own = metrics.replication.and_then(|matched| *matched.get(&core.raft_id)?);
    let host = &world.hosts[number];
    host.confirmed.lock().note_committed(own.min(metrics.local_committed).map(|id| id.index));

    let Some(damage) = store.health().damage else { return };
    let has_cause = match damage.kind {
        DamageKind::Files => host.log.damages > 0 || host.log.had_errors,
        DamageKind::Reverted | DamageKind::Superseded => {
            world.oracle.has_amnesia || world.oracle.has_forced
        }
        DamageKind::Diverged => world.oracle.has_amnesia || world.oracle.has_misapplied,
    };
    if !has_cause {
        fail(&format!("h{number} raises a false alarm: {}", damage.reason));
    }
}

pub(super) fn check_own_entries(world: &World, own: OwnEntries) {
    let is_expected = world.oracle.has_amnesia || world.oracle.has_forced;
    if matches!(own, OwnEntries::Some { .. }) && !is_expected {
        fail(&format!("durability: a repaired manager claims entries of its own: {own:?}"));
    }
}

/// Once the faults have ended, a running manager can write everything again from its memory.
pub(super) fn check_clean_stop(world: &World, number: usize) {
    let host = &world.hosts[number];
    let is_manager = host.files.as_ref().is_some_and(|it| it.role == types::NodeRole::Manager);
    if world.have_faults_ended
        && is_manager
        && let Err(error) = convergence::check_files(world, host)
    {
        fail(&format!("restart: h{number} has stopped cleanly, but can't start: {error}"));
    }
}

fn has_applied(host: &Host, link: &Link) -> bool {
    host.log.applied.contains(link) || host.store().is_some_and(|it| it.view().links.contains(link))
}

/// This host is about to delete a log with this state.
pub(super) fn check_deletion(world: &World, number: usize, state: &Chain) {
    let Some(link) = world.oracle.last_acknowledged(&state.links) else { return };
    let mut others = world.hosts.iter().enumerate().filter(|(other, _)| *other != number);

    // As in `check_running`, the entries of a reverted majority can have the IDs of the lost ones.
    let own = &world.hosts[number];
    let applied = own.memory.progress.applied.or_else(|| applied_index::read(&*own.raft_dir()));
    let has_same_ids = |store: &Store| {
        world.oracle.has_lost_majority
            && applied.is_some_and(|id| store.core().history.lock().contains(&id))
    };
    if !others.any(|(_, host)| has_applied(host, &link) || host.store().is_some_and(has_same_ids)) {
        fail(&format!("last copy: h{number} deletes {link:?}, which no other manager has"));
    }
}

/// The operator has forced a cluster from this state, as advised and without accepting a loss.
pub(super) fn check_nothing_lost(world: &World, kept: &Chain) {
    for (number, host) in world.hosts.iter().enumerate() {
        let is_intact = host.store().is_some_and(|store| store.health().is_sound());
        let is_same_cluster = host.log.rank == Some(kept.rank());
        if let Some(link) = world.oracle.last_acknowledged(&host.log.applied)
            && is_intact
            && is_same_cluster
            && !kept.links.contains(&link)
            && !world.oracle.has_amnesia
        {
            fail(&format!("advice: the new cluster lacks {link:?}, which h{number} has"));
        }
    }
}

/// No recovery has succeeded on any host, so none may have anything left that it had confirmed.
pub(super) fn check_all_lost(world: &World) {
    for (number, host) in world.hosts.iter().enumerate() {
        if host.log.is_intact() && host.confirmed.lock().stored_end > 0 {
            fail(&format!("recovery: h{number} is intact, but can't start a new cluster"));
        }
    }
}
