//! Replaces a store's files with those of a cluster whose only member is this manager.
//!
//! The new state is written beside the old files, under a name that has the new Raft ID. Replacing
//! `raft.id` then switches from one to the other in a single step, and the next start removes the
//! old files. So an interruption leaves either the old store or the new one.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;

use pki::DataKey;

use crate::disk::{Disk, RealDisk};
use crate::errors::OpenError;
use crate::history::History;
use crate::identity::{self, Owner};
use crate::machine::Machine;
use crate::options::StoreOptions;
use crate::raft_types::{Ballot, Leader, LogId, Membership, Peer, SnapshotMeta, StoredMembership};
use crate::snapshot::{self, SnapshotFile, SnapshotStore};
use crate::wal::{self, WalOptions};
use crate::{applied_index, codec, health, tasks};

/// Makes the store in `options.dir` start with `view` at `index`, and with no other member. No
/// store may be open there. The Raft ID must be new, so that returning members are rejected. It
/// blocks.
///
/// # Errors
/// When the files cannot be written. The old store is then still complete.
pub fn seed_store<M: Machine>(
    options: &StoreOptions<M>,
    view: &M::View,
    index: u64,
) -> Result<(), OpenError> {
    let disk: Arc<dyn Disk> = Arc::new(RealDisk::open(&options.dir)?);
    seed_on(&disk, WalOptions::default(), options, view, index)
}

pub(crate) fn seed_on<M: Machine>(
    disk: &Arc<dyn Disk>,
    wal_options: WalOptions,
    options: &StoreOptions<M>,
    view: &M::View,
    index: u64,
) -> Result<(), OpenError> {
    let raft_id = options.raft_id;
    let peer = Peer { node: options.node.as_u128(), address: options.address.clone() };
    let alone = Membership::new(vec![BTreeSet::from([raft_id])], BTreeMap::from([(raft_id, peer)]))
        .map_err(|error| OpenError::Raft { reason: error.to_string() })?;
    let first = LogId { leader_id: Leader { term: 1, node_id: raft_id }, index };
    let meta = SnapshotMeta {
        last_log_id: Some(first),
        last_membership: StoredMembership::new(Some(first), alone),
    };

    let snapshots = SnapshotStore::new(Arc::clone(disk), options.key.clone());
    let written = snapshots.write::<M>(meta, History::from_iter([first]), view);
    let written = written.map_err(OpenError::Snapshot)?;
    // A full disk should fail this command, and not the start that follows it.
    wal::reserve_segment(&**disk, wal_options)?;
    disk.rename(&written.name, &pending_name(raft_id))
        .and_then(|()| disk.sync_dir())
        .map_err(OpenError::Snapshot)?;

    Ok(identity::replace(&**disk, &Owner::of(options))?)
}

/// Returns the new state if the switch has happened, but the old files haven't been removed.
pub(crate) fn verified_pending(
    disk: &Arc<dyn Disk>,
    key: &DataKey,
) -> Result<Option<SnapshotFile>, OpenError> {
    let names = disk.list().map_err(|source| OpenError::dir(&**disk, source))?;
    if !names.iter().any(|name| is_pending(name)) {
        return Ok(None);
    }

    let Some(owner) = identity::load(&**disk)? else { return Ok(None) };
    let name = pending_name(owner.raft_id);
    let snapshots = SnapshotStore::new(Arc::clone(disk), key.clone());
    let found = names.contains(&name).then(|| snapshots.verify(&name));
    found.transpose().map_err(snapshot::open_error)
}

/// Replaces the old files with a pending state, if there is one. It is safe to repeat, because that
/// state only gets its final name in the last step.
pub(crate) fn finish(
    disk: &Arc<dyn Disk>,
    key: &DataKey,
    wal_options: WalOptions,
) -> Result<(), OpenError> {
    let Some(pending) = verified_pending(disk, key)? else { return Ok(()) };
    let first = pending.meta.last_log_id.ok_or(OpenError::NoState)?;
    tasks::reached("new cluster started");

    remove_files(&**disk, |name| {
        wal::is_log_file(name)
            || snapshot::is_snapshot(name)
            || [applied_index::FILE, health::FILE].contains(&name)
    })?;

    let vote = codec::encode_ballot(&Ballot { leader_id: first.leader_id, committed: false });
    wal::create(&**disk, key, wal_options, vote, (first.index, codec::encode_log_id(&first)))?;

    let snapshots = SnapshotStore::new(Arc::clone(disk), key.clone());
    snapshots.install(&pending).map(drop).map_err(OpenError::Snapshot)
}

/// Removes temporary files, and the states of recoveries that were interrupted before their switch.
pub(crate) fn remove_abandoned(disk: &dyn Disk) -> Result<(), OpenError> {
    remove_files(disk, |name| is_pending(name) || name.ends_with(".tmp"))
}

fn remove_files(disk: &dyn Disk, is_old: impl Fn(&str) -> bool) -> Result<(), OpenError> {
    let failed = |source| OpenError::dir(disk, source);
    let mut names = disk.list().map_err(failed)?;
    names.retain(|name| is_old(name));
    if names.is_empty() {
        return Ok(());
    }

    names.iter().try_for_each(|name| disk.remove(name)).map_err(failed)?;
    disk.sync_dir().map_err(failed)
}

fn pending_name(raft_id: u64) -> String {
    format!("{PREFIX}{raft_id:016x}")
}

fn is_pending(name: &str) -> bool {
    name.starts_with(PREFIX)
}

const PREFIX: &str = "seed-";
