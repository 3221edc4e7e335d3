//! Recovers from a lost quorum by rewriting one manager's files as a single-member cluster. No
//! store may be open meanwhile.
//!
//! Uncommitted entries at the end of the log are kept, because they may have been acknowledged
//! without this manager learning of it.

use std::collections::{BTreeMap, BTreeSet};
use std::io;
use std::sync::Arc;

use openraft::EntryPayload as Kind;
use openraft::storage::{RaftLogReader, RaftLogStorage};

use crate::codec;
use crate::disk::{Disk, RealDisk};
use crate::errors::OpenError;
use crate::files::StoreFiles;
use crate::identity;
use crate::log_store::LogStore;
use crate::machine::Machine;
use crate::options::StoreOptions;
use crate::raft_types::{
    Ballot, Entry, Leader, LogId, Membership, Peer, SnapshotMeta, StoredMembership,
};
use crate::snapshot::SnapshotStore;
use crate::wal::WalOptions;

/// Turns the store in `options.dir` into a cluster of only this manager. The Raft ID in `options`
/// must be new, so that messages from returning members are rejected. `begin` receives the full
/// state and its new index, and returns the state to start from. Safe to repeat after an
/// interruption.
pub async fn force_new_cluster<M: Machine>(
    options: StoreOptions<M>,
    begin: impl FnOnce(&M::View, u64) -> M::View,
) -> Result<(), OpenError> {
    write_single_member_store(options, None, begin).await
}

/// Creates a store in an empty directory, whose only manager starts with `view` at `index`.
///
/// # Errors
/// When the files cannot be written.
pub async fn seed_store<M: Machine>(
    options: StoreOptions<M>,
    view: M::View,
    index: u64,
) -> Result<(), OpenError> {
    let before =
        LogId { leader_id: Leader { term: 0, node_id: options.raft_id }, index: index - 1 };
    write_single_member_store(options, Some((view, before)), |view, _| view.clone()).await
}

async fn write_single_member_store<M: Machine>(
    options: StoreOptions<M>,
    given: Option<(M::View, LogId)>,
    begin: impl FnOnce(&M::View, u64) -> M::View,
) -> Result<(), OpenError> {
    let StoreOptions { dir, key, raft_id, node, address, tls, machine, .. } = options;
    let disk =
        RealDisk::open(&dir).map_err(|source| OpenError::Dir { path: dir.clone(), source })?;
    let disk: Arc<dyn Disk> = Arc::new(disk);
    let on_poison = Box::new(|reason| tracing::error!(%reason, "log stopped"));
    let StoreFiles { wal, snapshots } =
        StoreFiles::open(&disk, key, WalOptions::default(), on_poison)?;
    let mut log = LogStore::new(wal.clone(), None);
    let failed = |error: io::Error| OpenError::Raft { reason: error.to_string() };
    let (view, last) = match given {
        Some(given) => given,
        None => replay(machine, &snapshots, &mut log).await.map_err(failed)?,
    };
    let vote = log.read_vote().await.map_err(failed)?.map_or(0, |vote| vote.leader_id.term);
    let leader_id = Leader { term: last.leader_id.term.max(vote) + 1, node_id: raft_id };
    let first = LogId { leader_id, index: last.index + 1 };
    let peer = Peer { node: node.as_u128(), address };
    let alone = Membership::new(vec![BTreeSet::from([raft_id])], BTreeMap::from([(raft_id, peer)]))
        .map_err(|error| OpenError::Raft { reason: error.to_string() })?;
    let meta = SnapshotMeta {
        last_log_id: Some(first),
        last_membership: StoredMembership::new(Some(first), alone),
    };
    let view = begin(&view, first.index);
    write::<M>(&snapshots, &meta, &view).map_err(failed)?;
    wal.save_vote(codec::encode_ballot(&Ballot { leader_id, committed: false })).await?;
    wal.purge(first.index, codec::encode_log_id(&first)).await?;
    identity::replace(&dir, raft_id, node, tls.identity().cluster)?;
    Ok(())
}

fn write<M: Machine>(
    snapshots: &SnapshotStore,
    meta: &SnapshotMeta,
    view: &M::View,
) -> io::Result<()> {
    let mut writer = snapshots.create("reform", meta)?;
    M::encode_snapshot(view, &mut |bytes| writer.write(bytes))?;
    snapshots.install(&writer.finish()?).map(drop)
}

/// The state after the last entry of the log, committed or not.
async fn replay<M: Machine>(
    machine: M,
    snapshots: &SnapshotStore,
    log: &mut LogStore,
) -> io::Result<(M::View, LogId)> {
    let mut machine = machine;
    let mut last = None;
    if let Some(snapshot) = snapshots.current() {
        machine = M::restore(&mut snapshots.read(&snapshot)?)?;
        last = snapshot.meta.last_log_id;
    }
    let end = log.get_log_state().await?.last_log_id;
    loop {
        let from = last.map_or(0, |id: LogId| id.index + 1);
        let entries = log.limited_get_log_entries(from, u64::MAX).await?;
        if entries.is_empty() {
            break;
        }
        for Entry { log_id, payload } in entries {
            if let Kind::Normal(payload) = payload {
                machine.apply(log_id.index, &payload.0).map_err(io::Error::other)?;
            }
            last = Some(log_id);
        }
    }
    let last = last.max(end).ok_or_else(|| io::Error::other("this manager has no state"))?;
    Ok((machine.view(), last))
}
