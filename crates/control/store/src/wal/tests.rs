//! Tests the log on a disk that crashes, tears writes, gets corrupted and fills up.

use std::sync::Arc;
use std::time::{Duration, Instant};

use base::IdGenerator;
use bytes::Bytes;
use parking_lot::Mutex;
use pki::DataKey;

use super::{Wal, WalError, WalOptions};
use crate::disk::Disk;
use crate::disk::faulty::FaultyDisk;

const SMALL: WalOptions =
    WalOptions { segment_bytes: 16 * 1024, reserve_bytes: 1_024, cache_bytes_max: 4_096 };

fn key() -> DataKey {
    DataKey::from_bytes([9; 32])
}

fn open(disk: &FaultyDisk) -> Result<Wal, WalError> {
    Wal::open(Arc::new(disk.clone()), key(), SMALL, Box::new(|_| {}))
}

/// Everything a log says.
#[derive(Debug, Clone, PartialEq, Eq, Default)]
struct State {
    vote: Option<Bytes>,
    purged: Option<u64>,
    entries: Vec<(u64, Bytes)>,
}

fn state(wal: &Wal) -> State {
    try_state(wal).unwrap()
}

fn try_state(wal: &Wal) -> Result<State, WalError> {
    let (first, end) = wal.range();
    let entries = wal.read(first, end, usize::MAX)?;
    assert_eq!(entries.len() as u64, end - first);
    Ok(State {
        vote: wal.vote(),
        purged: wal.purged().map(|(to, _)| to),
        entries: (first..end).zip(entries).collect(),
    })
}

/// Appends and waits for the disk.
async fn append(wal: &Wal, entries: Vec<(u64, Bytes)>) -> Result<(), Arc<str>> {
    let (sender, receiver) = tokio::sync::oneshot::channel();
    let done = Box::new(move |result| drop(sender.send(result)));
    wal.append(entries, done).await.map_err(|error| error.to_string())?;
    receiver.await.unwrap_or_else(|_| Err("dropped".into()))
}

fn is_segment(name: &str) -> bool {
    super::sequence_of(name).is_some()
}

fn entry(index: u64, len: usize) -> (u64, Bytes) {
    (index, Bytes::from(vec![(index % 251) as u8; len]))
}

async fn fill(wal: &Wal, from: u64, to: u64, len: usize) {
    for index in from..to {
        append(wal, vec![entry(index, len)]).await.unwrap();
    }
}

#[tokio::test]
async fn everything_survives_segment_rolls_and_restarts() {
    let disk = FaultyDisk::new();
    let wal = open(&disk).unwrap();
    fill(&wal, 0, 60, 700).await;
    wal.save_vote(Bytes::from_static(b"vote")).await.unwrap();
    wal.truncate(50).await.unwrap();
    wal.purge(9, Bytes::from_static(b"nine")).await.unwrap();
    fill(&wal, 50, 55, 900).await;
    let before = state(&wal);
    assert_eq!(before.entries.len(), 45);
    assert_eq!(before.entries[40].1.len(), 900);
    drop(wal);
    for _ in 0..5 {
        let again = open(&disk).unwrap();
        assert_eq!(state(&again), before);
        assert_eq!(again.purged(), Some((9, Bytes::from_static(b"nine"))));
    }
}

#[tokio::test]
async fn purged_segments_are_used_again_and_restarts_leave_few_files() {
    let disk = FaultyDisk::new();
    let wal = open(&disk).unwrap();
    for round in 0..40 {
        fill(&wal, round * 20, round * 20 + 20, 700).await;
        wal.purge(round * 20 + 15, Bytes::new()).await.unwrap();
    }
    drop(wal);
    for _ in 0..20 {
        drop(open(&disk).unwrap());
    }
    assert!(
        disk.list().unwrap().iter().filter(|it| it.ends_with(".wal")).count() <= 4,
        "{:?}",
        disk.list()
    );
    assert!(disk.used() <= 4 * SMALL.segment_bytes, "{}", disk.used());
}

#[tokio::test]
async fn nothing_readable_is_on_the_disk() {
    let disk = FaultyDisk::new();
    let wal = open(&disk).unwrap();
    append(&wal, vec![(0, Bytes::from_static(b"hunter2-hunter2-hunter2"))]).await.unwrap();
    drop(wal);
    assert!(!disk.contains(b"hunter2"));
    let other = DataKey::from_bytes([8; 32]);
    let rejected = Wal::open(Arc::new(disk), other, SMALL, Box::new(|_| {}));
    assert!(matches!(rejected.err(), Some(WalError::Key(_))));
}

#[tokio::test]
async fn a_failed_sync_stops_the_log_and_is_never_tried_again() {
    let disk = FaultyDisk::new();
    let reported = Arc::new(Mutex::new(None));
    let hook = Arc::clone(&reported);
    let on_poison = Box::new(move |reason| *hook.lock() = Some(reason));
    let wal = Wal::open(Arc::new(disk.clone()), key(), SMALL, on_poison).unwrap();
    fill(&wal, 0, 3, 10).await;
    disk.fail_syncs();
    let first = append(&wal, vec![entry(3, 10)]).await.unwrap_err();
    assert!(first.contains("Input/output error"), "{first}");
    let commits = wal.commits();
    let second = append(&wal, vec![entry(4, 10)]).await.unwrap_err();
    assert_eq!(first, second);
    assert!(matches!(wal.save_vote(Bytes::new()).await, Err(WalError::Poisoned(_))));
    assert_eq!(wal.commits(), commits);
    assert_eq!(reported.lock().as_deref(), Some(&*first));
}

#[tokio::test]
async fn damage_before_the_last_commit_is_reported_with_its_offset() {
    let disk = FaultyDisk::new();
    let wal = open(&disk).unwrap();
    fill(&wal, 0, 8, 300).await;
    drop(wal);
    let name = disk.list().unwrap().into_iter().find(|name| is_segment(name)).unwrap();
    for offset in [520, 900, 2_000] {
        disk.damage(&name, offset);
        match open(&disk).err() {
            Some(WalError::Corrupt { path, .. }) => assert!(path.ends_with(&name)),
            other => panic!("{offset}: {other:?}"),
        }
        disk.damage(&name, offset);
    }
    assert_eq!(state(&open(&disk).unwrap()).entries.len(), 8);
}

#[tokio::test]
async fn a_lost_end_or_newest_segment_is_detected() {
    let disk = FaultyDisk::new();
    let wal = open(&disk).unwrap();
    fill(&wal, 0, 20, 1_000).await;
    drop(wal);
    let newest = disk.list().unwrap().into_iter().rfind(|name| is_segment(name)).unwrap();

    let zeroed = disk.restart();
    zeroed.zero(&newest, 2_048..SMALL.segment_bytes as usize);
    assert!(matches!(open(&zeroed).err(), Some(WalError::Corrupt { .. })));

    disk.lose(&newest);
    assert!(matches!(open(&disk).err(), Some(WalError::Missing(path)) if path.ends_with(&newest)));
}

#[tokio::test]
async fn entries_whose_sync_has_failed_are_written_again_at_the_next_start() {
    let disk = FaultyDisk::new();
    let wal = open(&disk).unwrap();
    fill(&wal, 0, 10, 1_000).await;
    disk.fail_syncs();
    append(&wal, vec![entry(10, 1_000)]).await.unwrap_err();
    drop(wal);

    // The restarted daemon finds the entry in the page cache, and may confirm it.
    disk.heal();
    let found = state(&open(&disk).unwrap());
    assert_eq!(found.entries.len(), 11);
    assert_eq!(state(&open(&disk.crash(&mut IdGenerator::new(1))).unwrap()), found);
}

#[tokio::test]
async fn a_deleted_segment_is_detected() {
    let disk = FaultyDisk::new();
    let wal = open(&disk).unwrap();
    fill(&wal, 0, 10, 1_000).await;
    wal.purge(0, Bytes::new()).await.unwrap();
    fill(&wal, 10, 60, 1_000).await;
    drop(wal);
    let segments: Vec<_> =
        disk.list().unwrap().into_iter().filter(|name| is_segment(name)).collect();
    assert!(segments.len() >= 3, "{segments:?}");
    disk.remove(&segments[0]).unwrap();
    assert!(matches!(open(&disk).err(), Some(WalError::Missing(_))));
}

#[tokio::test]
async fn a_deleted_segment_is_detected_although_the_next_has_no_entries() {
    let disk = FaultyDisk::new();
    let wal = open(&disk).unwrap();
    fill(&wal, 0, 10, 1_000).await;
    wal.purge(0, Bytes::new()).await.unwrap();
    wal.close().await;
    open(&disk).unwrap().close().await;

    disk.lose(&super::segment_name(1));
    assert!(matches!(open(&disk).err(), Some(WalError::Missing(_))));
}

#[tokio::test]
async fn a_rewrite_saves_a_log_whose_files_are_gone() {
    let disk = FaultyDisk::new();
    let wal = open(&disk).unwrap();
    fill(&wal, 0, 40, 1_000).await;
    wal.purge(34, Bytes::new()).await.unwrap();
    wal.save_vote(Bytes::from_static(b"vote")).await.unwrap();
    let expected = state(&wal);

    disk.list().unwrap().iter().filter(|it| !it.contains("spare")).for_each(|it| disk.lose(it));
    assert!(wal.synced_end().restore(&disk));
    wal.rewrite().await;
    assert_eq!(state(&wal), expected);
    wal.close().await;

    assert!(super::synced_end::SyncedEnd::read(&disk).is_some());
    assert_eq!(state(&open(&disk).unwrap()), expected);
}

#[tokio::test]
async fn a_missing_segment_is_named_and_the_others_stay() {
    for (purge, restarts) in [(false, 0), (false, 1), (true, 0), (true, 1)] {
        let disk = FaultyDisk::new();
        let wal = open(&disk).unwrap();
        fill(&wal, 0, 10, 1_000).await;
        if purge {
            wal.purge(0, Bytes::new()).await.unwrap();
        }
        fill(&wal, 10, 60, 1_000).await;
        let whole = state(&wal);
        drop(wal);
        // A restart begins a segment without entries.
        (0..restarts).for_each(|_| drop(open(&disk).unwrap()));

        let segments = disk.list().unwrap().into_iter().filter(|name| is_segment(name));
        let segments: Vec<String> = segments.collect();
        for name in &segments[1..segments.len() - 1] {
            disk.rename(name, "aside").unwrap();
            let files = disk.list().unwrap();

            let error = open(&disk).err().unwrap();
            assert!(matches!(&error, WalError::Missing(path) if path.ends_with(name)), "{error}");
            assert_eq!(disk.list().unwrap(), files);
            disk.rename("aside", name).unwrap();
        }
        assert_eq!(state(&open(&disk).unwrap()), whole);
    }
}

#[tokio::test]
async fn a_full_disk_delays_entries_and_later_votes_and_recovers() {
    let disk = FaultyDisk::new();
    let wal = open(&disk).unwrap();
    fill(&wal, 0, 2, 100).await;
    wait(|| disk.list().unwrap().iter().any(|name| name == super::SPARE)).await;
    disk.set_capacity(Some(disk.used()));
    let appending = {
        let wal = wal.clone();
        tokio::spawn(async move { append(&wal, (2..100).map(|i| entry(i, 700)).collect()).await })
    };
    wait(|| wal.is_stalled()).await;

    // A vote that overtook the entries would make openraft count them as stored.
    let mut voting = Box::pin(wal.save_vote(Bytes::from_static(b"later")));
    assert!(tokio::time::timeout(Duration::from_millis(200), &mut voting).await.is_err());
    assert!(wal.spare_missing() && !appending.is_finished());
    disk.set_capacity(None);
    voting.await.unwrap();
    appending.await.unwrap().unwrap();
    wait(|| !wal.spare_missing()).await;
    let before = state(&wal);
    drop(wal);
    assert_eq!(state(&open(&disk).unwrap()), before);
    assert_eq!(before.entries.len(), 100);
}

#[tokio::test]
async fn old_entries_are_read_from_the_disk() {
    let disk = FaultyDisk::new();
    let wal = open(&disk).unwrap();
    fill(&wal, 0, 50, 500).await;
    for index in 0..50 {
        assert_eq!(wal.read(index, index + 1, 1).unwrap(), [entry(index, 500).1]);
    }
    assert_eq!(wal.read(0, 50, 1_600).unwrap().len(), 3);
    assert_eq!(wal.read(48, 99, usize::MAX).unwrap().len(), 2);
}

/// Random operations, a kill at a random disk operation, a loss of power: what is found must be
/// the state after some operation that is not before the last acknowledged one.
#[tokio::test]
async fn a_crash_at_any_moment_loses_nothing_acknowledged() {
    for seed in 0..300 {
        crash_run(seed).await;
    }
}

async fn crash_run(seed: u64) {
    let mut random = IdGenerator::new(u128::from(seed) << 64 | 0x5EED);
    let mut disk = FaultyDisk::new();
    let mut history = vec![State::default()];
    for life in 0..3 {
        disk.kill_after(40 + random.random_below(400));
        let mut acknowledged = 0;
        if let Ok(wal) = open(&disk)
            && let Ok(begin) = try_state(&wal)
        {
            assert!(history.contains(&begin), "seed {seed} life {life}");
            history = vec![begin];
            acknowledged = operate(&wal, &mut random, &mut history).await;
        }
        disk = disk.crash(&mut random);
        let found = open(&disk).unwrap_or_else(|error| panic!("seed {seed} life {life}: {error}"));
        let found = state(&found);
        let position = history.iter().rposition(|state| *state == found);
        assert!(
            position.is_some_and(|position| position >= acknowledged),
            "seed {seed} life {life}: found {position:?}, acknowledged {acknowledged}"
        );
    }
}

/// Returns the position in `history` of the last state that was acknowledged.
async fn operate(wal: &Wal, random: &mut IdGenerator, history: &mut Vec<State>) -> usize {
    let mut acknowledged = 0;
    let deadline = Instant::now() + Duration::from_secs(20);
    for step in 0..120u64 {
        assert!(Instant::now() < deadline);
        let mut now = history.last().unwrap().clone();
        let end = now.entries.last().map_or(now.purged.map_or(0, |to| to + 1), |(i, _)| i + 1);
        let done = match random.random_below(10) {
            0 => {
                let vote = Bytes::from(step.to_le_bytes().to_vec());
                now.vote = Some(vote.clone());
                history.push(now);
                wal.save_vote(vote).await.is_ok()
            }
            1 if now.entries.len() > 3 => {
                let from = end - random.random_below(3);
                now.entries.retain(|(index, _)| *index < from);
                history.push(now);
                wal.truncate(from).await.is_ok()
            }
            2 if now.entries.len() > 10 => {
                let to = now.entries[random.random_below(8) as usize].0;
                now.entries.retain(|(index, _)| *index > to);
                now.purged = Some(to);
                history.push(now);
                drop(wal.purge(to, Bytes::new()).await);
                false
            }
            _ => {
                let mut added = Vec::new();
                for offset in 0..1 + random.random_below(4) {
                    added.push(entry(end + offset, random.random_below(1_500) as usize));
                    now.entries.push(added[offset as usize].clone());
                    history.push(now.clone());
                }
                append(wal, added).await.is_ok()
            }
        };
        if done {
            acknowledged = history.len() - 1;
        }
    }
    acknowledged
}

async fn wait(condition: impl Fn() -> bool) {
    let deadline = Instant::now() + Duration::from_secs(10);
    while !condition() {
        assert!(Instant::now() < deadline, "condition not met in time");
        tokio::time::sleep(Duration::from_millis(5)).await;
    }
}
