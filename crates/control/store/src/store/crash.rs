//! Cuts a manager's power at every possible disk operation, with the log, snapshots and compaction
//! all active.

use std::collections::BTreeMap;
use std::path::Path;
use std::sync::Arc;
use std::time::Duration;

use base::{IdGenerator, Millis};

use super::recorded::{Lengths, SMALL, options};
use crate::disk::faulty::FaultyDisk;
use crate::{OpenError, ProposeError, RaftStore, RaftTiming, StoreOptions, StoreTuning};

fn quick() -> StoreOptions<Lengths> {
    let timing =
        RaftTiming { heartbeat: Millis(10), election_min: Millis(30), election_max: Millis(60) };
    let tuning = StoreTuning {
        timing,
        snapshot_entries: 15,
        keep_entries: 3,
        free_bytes_floor: 1,
        proposal_timeout: Millis::from_secs(10),
        ..StoreTuning::default()
    };
    StoreOptions { tuning, ..options(Path::new("unused")) }
}

async fn open(disk: &FaultyDisk) -> Result<RaftStore<Lengths>, OpenError> {
    RaftStore::open_on(Arc::new(disk.clone()), SMALL, quick()).await
}

/// Proposes until the disk fails, and adds the acknowledged entries to `answered`.
async fn work(
    store: &RaftStore<Lengths>,
    random: &mut IdGenerator,
    responded: &mut BTreeMap<u64, u64>,
) {
    if !store.is_initialized() && store.bootstrap().await.is_err() {
        return;
    }
    let mut leadership = store.leadership();
    let ready = leadership.wait_for(|now| now.ready);
    if !matches!(tokio::time::timeout(Duration::from_secs(2), ready).await, Ok(Ok(_))) {
        return;
    }
    for _ in 0..60 {
        let lens: Vec<u64> =
            (0..1 + random.random_below(6)).map(|_| random.random_below(1_500)).collect();
        let proposals = lens.iter().map(|len| store.propose(vec![b'c'; *len as usize]));
        for (len, outcome) in lens.iter().zip(futures::future::join_all(proposals).await) {
            match outcome {
                Ok(index) => drop(responded.insert(index, *len)),
                Err(ProposeError::Halted(_) | ProposeError::Unknown) => return,
                Err(error) => panic!("{error}"),
            }
        }
    }
}

async fn run(seed: u64) {
    let mut random = IdGenerator::new(u128::from(seed) << 64 | 0xC4A5);
    let mut disk = FaultyDisk::new();
    let mut responded = BTreeMap::new();
    for life in 0..3 {
        disk.kill_after(60 + random.random_below(900));
        if let Ok(store) = open(&disk).await {
            work(&store, &mut random, &mut responded).await;
            store.shutdown().await;
        }
        disk = disk.crash(&mut random);
        let store = open(&disk).await.unwrap_or_else(|error| {
            panic!("seed {seed} life {life}: {}", base::chain(&error));
        });
        if store.is_initialized() {
            let mut leadership = store.leadership();
            let ready = leadership.wait_for(|now| now.ready);
            let ready = tokio::time::timeout(Duration::from_secs(20), ready).await;
            assert!(matches!(ready, Ok(Ok(_))), "seed {seed} life {life}: nobody leads");
        }
        let found = store.view().0;
        for (index, len) in &responded {
            assert_eq!(found.get(index), Some(len), "seed {seed} life {life}: entry {index}");
        }
        store.shutdown().await;
    }
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn acknowledged_entries_survive_power_loss_at_any_moment() {
    for first in (0..30).step_by(6) {
        let runs = (first..first + 6).map(|seed| tokio::spawn(run(seed)));
        for outcome in futures::future::join_all(runs).await {
            outcome.unwrap();
        }
    }
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_failed_sync_stops_the_manager_with_the_reason() {
    let disk = FaultyDisk::new();
    let store = open(&disk).await.unwrap();
    store.bootstrap().await.unwrap();
    let index = store.propose(vec![1; 7]).await.unwrap();
    disk.fail_syncs();
    let rejected = store.propose(vec![1; 8]).await;
    assert!(matches!(rejected, Err(ProposeError::Unknown)), "{rejected:?}");
    let rejected = store.propose(vec![1; 9]).await;
    assert!(matches!(rejected, Err(ProposeError::Halted(_))), "{rejected:?}");
    let reason = store.halted().borrow().clone().unwrap();
    assert!(reason.contains("Input/output error"), "{reason}");
    assert_eq!(store.view().0.get(&index), Some(&7));
    store.shutdown().await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_running_store_survives_the_loss_of_all_its_files() {
    let mut random = IdGenerator::new(1);
    let disk = FaultyDisk::new();
    let store = open(&disk).await.unwrap();
    work(&store, &mut random, &mut BTreeMap::new()).await;
    let expected = store.view();

    disk.contents().keys().for_each(|name| disk.lose(name));
    store.heal().await;
    store.shutdown().await;

    let store = open(&disk.crash(&mut random)).await.unwrap();
    store.leadership().wait_for(|now| now.ready).await.unwrap();
    assert_eq!(store.view(), expected);
    store.shutdown().await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_raft_id_without_its_log_is_damage() {
    let disk = FaultyDisk::new();
    open(&disk).await.unwrap().shutdown().await;

    let names = disk.contents().into_keys();
    names.filter(|name| name != crate::identity::FILE).for_each(|name| disk.lose(&name));
    assert!(open(&disk).await.is_err_and(|error| error.is_damage()));
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_repair_is_still_reported_after_restarts() {
    let disk = FaultyDisk::new();
    let mut store = open(&disk).await.unwrap();
    store.announce("a file was written again".to_owned());

    for _ in 0..2 {
        store.shutdown().await;
        store = open(&disk).await.unwrap();
        assert_eq!(store.health().warning(), Some("a file was written again"));
    }
    store.shutdown().await;
}
