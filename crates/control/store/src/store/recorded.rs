//! A directory that format 1 wrote is kept in the repository, and opened here.
//!
//! When the format changes, this directory stays and another one is recorded beside it, with
//! `SHOAL_RECORD_DIR=… cargo test -p store recorded`.

use std::collections::BTreeMap;
use std::io::{self, Read};
use std::path::{Path, PathBuf};
use std::sync::Arc;

use base::{Id, Millis};
use pki::{CertificateRole, CertificateSubject, DataKey, NodeKey, NodeTls, RootCa, wall_now};

use crate::disk::RealDisk;
use crate::wal::{WalError, WalOptions};
use crate::{ApplyHalt, Machine, OpenError, RaftStore, StoreOptions, StoreTuning};

/// Length of each entry's payload, by index.
#[derive(Clone, Default, PartialEq, Eq, Debug)]
pub(super) struct Lengths(pub(super) BTreeMap<u64, u64>);

impl Machine for Lengths {
    type Reply = u64;
    type View = Self;

    fn apply(&mut self, index: u64, payload: &[u8]) -> Result<u64, ApplyHalt> {
        self.0.insert(index, payload.len() as u64);
        Ok(index)
    }

    fn view(&self) -> Self {
        self.clone()
    }

    fn encode_snapshot(
        view: &Self,
        sink: &mut dyn FnMut(&[u8]) -> io::Result<()>,
    ) -> io::Result<()> {
        let pairs = view.0.iter().flat_map(|(index, len)| [*index, *len]);
        pairs.into_iter().try_for_each(|number| sink(&number.to_le_bytes()))
    }

    fn restore(source: &mut dyn Read) -> io::Result<Self> {
        let mut bytes = Vec::new();
        source.read_to_end(&mut bytes)?;
        let numbers: Vec<u64> =
            bytes.as_chunks().0.iter().copied().map(u64::from_le_bytes).collect();
        Ok(Self(numbers.as_chunks().0.iter().map(|&[first, second]| (first, second)).collect()))
    }
}

pub(super) const SMALL: WalOptions =
    WalOptions { segment_bytes: 16 * 1024, reserve_bytes: 1_024, cache_bytes_max: 4_096 };
const RAFT_ID: u64 = 0x5A5A;

pub(crate) fn tls() -> Arc<NodeTls> {
    let node = Id::from_u128(11).unwrap();
    let cluster = Id::from_u128(22).unwrap();
    let root = RootCa::generate(wall_now()).unwrap();
    let key = NodeKey::generate().unwrap();
    let subject = CertificateSubject { node, role: CertificateRole::Manager, cluster };
    let expiry = Millis::from_secs(7_200);
    let issued = root.issue(&key.signing_request().unwrap(), &subject, expiry, wall_now()).unwrap();
    NodeTls::new(&key, &issued.chain_pem, &root.certificate_pem()).unwrap()
}

pub(super) fn options(dir: &Path) -> StoreOptions<Lengths> {
    let tls = tls();
    let node = tls.identity().node;
    StoreOptions {
        dir: dir.to_owned(),
        key: DataKey::from_bytes([0x11; 32]),
        raft_id: RAFT_ID,
        node,
        address: "192.0.2.1:2377".to_owned(),
        tls,
        machine: Lengths::default(),
        on_apply: Box::new(|_| {}),
        tuning: StoreTuning {
            snapshot_entries: 20,
            keep_entries: 5,
            free_bytes_floor: 1,
            ..StoreTuning::default()
        },
    }
}

async fn record(dir: &Path) {
    let disk = Arc::new(RealDisk::open(dir).unwrap());
    let store = RaftStore::open_on(disk, SMALL, options(dir)).await.unwrap();
    store.bootstrap().await.unwrap();
    for len in 0..50 {
        store.propose(vec![b'r'; len * 20]).await.unwrap();
    }
    store.shutdown().await;
    std::fs::remove_file(dir.join("log-spare.wal")).unwrap();
}

fn copy() -> (tempfile::TempDir, Vec<String>) {
    let recorded = PathBuf::from(env!("CARGO_MANIFEST_DIR")).join("tests/recorded/format-1");
    let dir = tempfile::tempdir().unwrap();
    let mut names = Vec::new();
    for entry in std::fs::read_dir(&recorded).unwrap() {
        let entry = entry.unwrap();
        std::fs::copy(entry.path(), dir.path().join(entry.file_name())).unwrap();
        names.push(entry.file_name().to_string_lossy().into_owned());
    }
    (dir, names)
}

fn contents(dir: &Path) -> BTreeMap<PathBuf, Vec<u8>> {
    let paths = std::fs::read_dir(dir).unwrap().map(|entry| entry.unwrap().path());
    paths.map(|path| (path.clone(), std::fs::read(path).unwrap())).collect()
}

/// Checks that a start, a verification and a recovery find the damage, and change no file.
async fn assert_refused(dir: &Path, is_expected: fn(&OpenError) -> bool) {
    let before = contents(dir);

    let started = RaftStore::open(options(dir)).await.map(drop);
    let key = options(dir).key;
    let verified = crate::verify_store(dir, &key);
    let recovered = crate::recover(dir, &key, Lengths::default());
    let without_loss = recovered.as_ref().is_ok_and(|it| it.loss.is_none());
    assert!(!without_loss, "a recovery has missed the damage");

    for error in
        [started.err(), verified.err()].map(Option::unwrap).into_iter().chain(recovered.err())
    {
        assert!(is_expected(&error) && error.is_damage(), "{error}");
    }
    assert!(contents(dir) == before, "a file has changed");
}

#[tokio::test]
async fn a_deleted_snapshot_is_detected() {
    let (dir, names) = copy();
    let name = names.iter().find(|name| name.ends_with(".snap")).unwrap();
    std::fs::remove_file(dir.path().join(name)).unwrap();

    assert_refused(dir.path(), |error| matches!(error, OpenError::Gap { from: 0, .. })).await;
}

#[tokio::test]
async fn a_store_without_any_segment_is_refused() {
    let (dir, names) = copy();
    for name in names.iter().filter(|name| name.ends_with(".wal")) {
        std::fs::remove_file(dir.path().join(name)).unwrap();
    }

    assert_refused(dir.path(), |error| matches!(error, OpenError::Log(WalError::Missing(_)))).await;
}

#[tokio::test]
async fn a_snapshot_that_ends_before_the_log_begins_is_refused() {
    let (dir, names) = copy();
    let name = names.iter().find(|name| name.ends_with(".snap")).unwrap();
    std::fs::remove_file(dir.path().join(name)).unwrap();

    let earlier = tempfile::tempdir().unwrap();
    crate::seed_store(&options(earlier.path()), &Lengths::default(), 9).unwrap();
    RaftStore::open(options(earlier.path())).await.unwrap().shutdown().await;
    for (path, bytes) in contents(earlier.path()) {
        if path.extension().is_some_and(|extension| extension == "snap") {
            std::fs::write(dir.path().join(path.file_name().unwrap()), bytes).unwrap();
        }
    }

    assert_refused(dir.path(), |error| matches!(error, OpenError::Gap { from: 10, .. })).await;
}

#[tokio::test]
async fn a_damaged_snapshot_is_refused_before_the_log_is_rewritten() {
    let (dir, names) = copy();
    let path = dir.path().join(names.iter().find(|name| name.ends_with(".snap")).unwrap());
    let mut bytes = std::fs::read(&path).unwrap();
    *bytes.last_mut().unwrap() ^= 1;
    std::fs::write(path, bytes).unwrap();

    assert_refused(dir.path(), |error| matches!(error, OpenError::DamagedSnapshot(_))).await;
}

#[tokio::test]
async fn a_sole_voter_notices_a_lost_end_in_files_without_a_recorded_end() {
    let dir = tempfile::tempdir().unwrap();
    record(dir.path()).await;
    std::fs::remove_file(dir.path().join("synced")).unwrap();
    crate::verify_store(dir.path(), &options(dir.path()).key).unwrap();

    let is_segment = |path: &PathBuf| path.extension().is_some_and(|it| it == "wal");
    let newest = contents(dir.path()).into_keys().rfind(is_segment).unwrap();
    let mut bytes = std::fs::read(&newest).unwrap();
    let first_commit_end = 512 + 96;
    bytes[first_commit_end..].fill(0);
    std::fs::write(newest, bytes).unwrap();

    assert_refused(dir.path(), |error| matches!(error, OpenError::LostEnd { .. })).await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_recorded_directory_of_format_1_is_opened() {
    if let Ok(dir) = std::env::var("SHOAL_RECORD_DIR") {
        record(Path::new(&dir)).await;
        return;
    }
    let (dir, names) = copy();
    for part in ["raft.id", ".wal", ".snap"] {
        assert!(names.iter().any(|name| name.ends_with(part)), "{part} in {names:?}");
    }
    assert_eq!(crate::stored_raft_id(dir.path()).unwrap(), Some(RAFT_ID));
    let store = RaftStore::open(options(dir.path())).await.unwrap();
    let mut leadership = store.leadership();
    leadership.wait_for(|now| now.ready).await.unwrap();
    let lengths: Vec<u64> = store.view().0.into_values().collect();
    assert_eq!(lengths, (0..50).map(|len| len * 20).collect::<Vec<u64>>());
    store.propose(vec![1]).await.unwrap();
    store.shutdown().await;
}
