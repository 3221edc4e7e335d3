//! Property tests with generated changes and crashes. A copy must always equal the directory at its
//! last committed sync.

mod checksums;
mod listing;
mod local_copy;
mod standby;

use std::fs::{self, File};
use std::os::unix::fs::{FileExt, MetadataExt, symlink};
use std::os::unix::net::UnixStream;
use std::path::{Path, PathBuf};

use proptest::prelude::*;
use proptest::test_runner::RngSeed;

use super::frame::{Frame, SyncHeader};
use super::*;

/// Writers that report their ranges if they have a map for them.
struct FakeWriters(Option<BTreeMap<u64, Vec<Range<u64>>>>);

impl DirectoryWriters for FakeWriters {
    fn freeze(&mut self) -> io::Result<WrittenRanges> {
        let ranges = self.0.as_mut().map(std::mem::take);
        Ok(WrittenRanges { is_tracked: ranges.is_some(), ranges, ..WrittenRanges::default() })
    }

    fn keep_alive(&mut self) -> io::Result<()> {
        Ok(())
    }

    fn thaw(&mut self) -> bool {
        true
    }
}

#[derive(Clone, Copy, Debug, PartialEq)]
enum Crash {
    None,
    PrimaryRestarts,
    StandbyDiesBeforeCommit,
    StandbyDiesAfterCommit,
    StandbyDiesWhileApplying,
}

struct Pair {
    dir: tempfile::TempDir,
    primary: PathBuf,
    sender: ReplicationSender,
    writers: FakeWriters,
}

impl Pair {
    fn new(is_tracked: bool) -> Self {
        // Use a tmpfs if possible, because each sync calls fsync ten times.
        let dir = tempfile::tempdir_in("/dev/shm").or_else(|_| tempfile::tempdir()).unwrap();
        let primary = dir.path().join("home");
        fs::create_dir_all(primary.join("dir")).unwrap();
        let writers = FakeWriters(is_tracked.then(BTreeMap::new));
        Self { dir, sender: ReplicationSender::new(primary.clone()), primary, writers }
    }

    fn change(&mut self, (kind, name, at, length): Change) -> io::Result<()> {
        let path = |n: usize| self.primary.join(["a", "b", "dir/c", "dir/d"][n % 4]);
        let other = path(at as usize);
        let path = path(name);
        let file = || File::options().write(true).create(true).truncate(false).open(&path);
        let written = match kind {
            0..=3 => {
                file()?.write_all_at(&vec![kind; length as usize], at).map(|()| at..at + length)
            }
            4 => file()?.set_len(at).map(|()| 0..u64::MAX),
            5 => return fs::rename(path, other),
            6 => return fs::hard_link(path, other),
            7 => return fs::remove_file(path),
            8 => return symlink("no/where", path),
            9 => return xattr::set(path, "user.note", &at.to_le_bytes()),
            _ => return safefs::set_mode(safefs::open(&path)?, at as u32 | 0o600),
        };
        if let Some(all) = &mut self.writers.0 {
            all.entry(path.metadata()?.ino()).or_default().push(written?);
        }
        Ok(())
    }

    fn sync(&mut self, fault: Crash) -> io::Result<SyncStats> {
        if fault == Crash::PrimaryRestarts {
            self.sender = ReplicationSender::new(self.primary.clone());
        }
        let (mut ours, mut theirs) = UnixStream::pair()?;
        let dir = self.dir.path().join("copy");
        let standby = std::thread::spawn(move || {
            let Frame::Rounds(head) = Frame::read(&mut theirs)? else { panic!("no greeting") };
            let mut copy = Replica::open(&dir, &head, CopyChecksums::default())?;
            let unused = dir.with_file_name("unused");
            answer_greeting(
                &mut theirs,
                &mut copy,
                &head,
                ReusableData { directories: &[], scratch: &unused },
            )?;
            handle_request(&mut theirs, &mut copy, &unused)?;
            commit_sync(&mut theirs, &mut copy, |_| {
                match fault {
                    Crash::None | Crash::PrimaryRestarts => return Replica::commit(&dir),
                    Crash::StandbyDiesBeforeCommit => {}
                    Crash::StandbyDiesAfterCommit => Replica::commit(&dir)?,
                    Crash::StandbyDiesWhileApplying => {
                        Replica::commit(&dir)?;
                        let paths = ["state", "committed", "journal"].map(|name| dir.join(name));
                        let before = paths.map(|path| (fs::read(&path).unwrap(), path));
                        Replica::open(&dir, &head, CopyChecksums::default())?;
                        before.iter().try_for_each(|(bytes, path)| fs::write(path, bytes))?;
                    }
                }
                Err(invalid_data("killed"))
            })
        });
        self.sender.greet(&mut ours, SyncHeader::default())?;
        let round = self.sender.sync(&mut ours, &mut self.writers);
        drop(ours);
        standby.join().unwrap().and(round)
    }

    fn opened(&self) -> Vec<String> {
        let [copy, twin, dir] = ["copy", "twin", "folder"].map(|name| self.dir.path().join(name));
        let copied = std::process::Command::new("cp").arg("-r").args([&copy, &twin]).status();
        assert!(copied.unwrap().success());
        Replica::open(&twin, &SyncHeader::default(), CopyChecksums::default())
            .unwrap()
            .build(&dir)
            .unwrap();
        safefs::remove(&twin).unwrap();
        described(&dir)
    }
}

fn described(path: &Path) -> Vec<String> {
    let facts = path.symlink_metadata().unwrap();
    let content = fs::read(path).map(|bytes| twox_hash::XxHash3_64::oneshot(&bytes)).ok();
    let extra = (fs::read_link(path).ok(), xattr::get(path, "user.note").ok());
    let links = facts.is_file().then_some(facts.nlink());
    let mut lines = vec![format!("{:?}", (facts.mode(), facts.modified(), links, content, extra))];
    for item in fs::read_dir(path).into_iter().flatten().flatten() {
        lines.extend(
            described(&item.path()).iter().map(|line| format!("{:?}/{line}", item.file_name())),
        );
    }
    lines.sort();
    lines
}

/// Kind, file, offset and length.
type Change = (u8, usize, u64, u64);

fn rounds() -> impl Strategy<Value = Vec<(Vec<Change>, Crash)>> {
    let size = || prop_oneof![0..50_000u64, (0..5u64).prop_map(|blocks| blocks * BLOCK_BYTES)];
    let faults = prop::sample::select(vec![
        Crash::None,
        Crash::PrimaryRestarts,
        Crash::StandbyDiesBeforeCommit,
        Crash::StandbyDiesAfterCommit,
        Crash::StandbyDiesWhileApplying,
    ]);
    let changes = prop::collection::vec((0..11u8, 0..4usize, size(), size()), 0..8);
    prop::collection::vec((changes, faults), 1..12)
}

proptest! {
    #![proptest_config(ProptestConfig {
        cases: 64, rng_seed: RngSeed::Fixed(1), ..Default::default()
    })]

    #[test]
    fn a_local_copy_equals_its_source_after_the_last_pass(rounds in rounds()) {
        let mut pair = Pair::new(false);
        let scratch = pair.dir.path().join("scratch");
        let mut copy = LocalCopy::new(pair.primary.clone(), &scratch).unwrap();
        for (changes, _) in rounds {
            copy = copy.catch_up().unwrap();
            changes.into_iter().for_each(|change| drop(pair.change(change)));
        }

        let dest = scratch.join("dest");
        let fingerprint = copy.finish(&dest).unwrap();
        prop_assert_eq!(described(&dest), described(&pair.primary));
        prop_assert_eq!(fingerprint, LocalCopy::fingerprint(&pair.primary).unwrap());
    }

    #[test]
    fn a_copy_equals_its_last_committed_sync(rounds in rounds(), is_tracked: bool) {
        let mut pair = Pair::new(is_tracked);
let mut expected = None;
        for (at, (changes, fault)) in rounds.into_iter().enumerate() {
            // Some changes fail, such as removing a file that doesn't exist.
            changes.into_iter().for_each(|change| drop(pair.change(change)));
            if is_tracked && at == 1 {
                let_files_age();
            }
            let is_confirmed = matches!(fault, Crash::None | Crash::PrimaryRestarts);
            prop_assert_eq!(pair.sync(fault).is_ok(), is_confirmed);
            if fault != Crash::StandbyDiesBeforeCommit {
                expected = Some(described(&pair.primary));
            }
            if let Some(expected) = &expected {
                prop_assert_eq!(&pair.opened(), expected);
            }
        }
    }
}

/// Waits for the kernel's clock to advance, because very recent files are always read in full.
fn let_files_age() {
    std::thread::sleep(std::time::Duration::from_millis(25));
}

#[test]
fn only_changed_blocks_are_sent_even_after_a_rename_or_restart() {
    let mut pair = Pair::new(true);
    pair.change((1, 0, 0, 9 * PIECE_BYTES)).unwrap();
    assert_eq!(pair.sync(Crash::None).unwrap().bytes, 9 * PIECE_BYTES);
    for (fault, name) in [(Crash::None, 0), (Crash::PrimaryRestarts, 1)] {
        pair.change((2 + name as u8, name, PIECE_BYTES - 1, 2)).unwrap();
        pair.change((5, name, name as u64 + 1, 0)).unwrap();
        assert_eq!(pair.sync(fault).unwrap().bytes, 2 * BLOCK_BYTES);
    }
    assert_eq!(pair.opened(), described(&pair.primary));
}

#[test]
fn an_unreported_write_is_found() {
    let deceived = || {
        let mut pair = Pair::new(true);
        pair.change((1, 0, 0, 50_000)).unwrap();
        let_files_age();
        pair.sync(Crash::None).unwrap();
        pair.change((2, 0, 40_000, 1)).unwrap();
        pair.writers.freeze().unwrap();
        pair.change((2, 0, 0, 1)).unwrap();
        pair.sync(Crash::None).unwrap();
        pair
    };
    assert!(!deceived().sender.has_sent_all(&|| Ok(())).unwrap());
    let mut pair = deceived();
    pair.sender.scanner.audit_next_blocks().unwrap();
    pair.sync(Crash::None).unwrap();
    assert_eq!(pair.sender.scanner.missed_write(), Some(&"a".into()));
    assert_eq!(pair.opened(), described(&pair.primary));
    assert!(pair.sender.has_sent_all(&|| Ok(())).unwrap());
}

#[test]
fn a_sync_that_lost_blocks_is_not_retryable() {
    let mut pair = Pair::new(false);
    pair.change((1, 0, 0, 1)).unwrap();
    let busy = io::ErrorKind::ResourceBusy;
    let round = pair.sender.scanner.capture(&mut NoWriters, &mut |_, _, _| Err(busy.into()));
    assert_ne!(round.unwrap_err().kind(), busy);
}

#[test]
fn a_tree_creates_nothing_outside_its_directory() {
    let entry = |parent, name: &str, mode| TreeEntry {
        parent,
        name: name.into(),
        mode,
        target: "..".into(),
        ..TreeEntry::default()
    };
    let dir = 0o40_755;
    let link = 0o120_777;
    for rest in [
        vec![entry(0, "../out", dir)],
        vec![entry(1, "own parent", dir)],
        vec![entry(0, "link", link), entry(1, "out", dir)],
        vec![entry(0, "twice", link), entry(0, "twice", dir), entry(2, "out", dir)],
    ] {
        let place = tempfile::tempdir().unwrap();
        let tree = FileTree { entries: [vec![entry(0, "", dir)], rest].concat() };
        assert!(tree.build(place.path(), &place.path().join("folder")).is_err());
        assert!(!place.path().join("out").exists());
    }
}

#[test]
fn a_tree_25000_levels_deep_is_refused_before_anything_is_made() {
    let level = |at: u32| TreeEntry {
        parent: at.saturating_sub(1),
        name: "d".into(),
        mode: 0o40_755,
        ..TreeEntry::default()
    };
    let place = tempfile::tempdir().unwrap();
    let tree = FileTree { entries: (0..25_000).map(level).collect() };
    let error = tree.build(place.path(), &place.path().join("folder")).unwrap_err().to_string();
    assert!(error.ends_with("is longer than the limit of 4095 bytes"), "{error}");
    assert_eq!(fs::read_dir(place.path()).unwrap().count(), 0);
}

#[test]
fn a_volume_that_is_too_deep_is_refused_with_the_limit() {
    let mut pair = Pair::new(false);
    let top = safefs::open(&pair.primary).unwrap();
    (0..2_500).fold(top, |dir, _| safefs::create_dir(dir, "d".as_ref()).unwrap());
    let round = pair.sender.scanner.capture(&mut NoWriters, &mut |_, _, _| Ok(()));
    safefs::remove(&pair.primary).unwrap();
    let expected = format!("a path has more than 3800 bytes, starting with {:?}", "d/".repeat(30));
    assert_eq!(round.unwrap_err().to_string(), expected);
}
