//! A listing that follows reported changes equals one that is read from scratch.

use std::time::Duration;

use prost::Message;
use safefs::Root;

use super::*;
use crate::frame::TreePatch;
use crate::listing::Listing;

/// Reports changes as fanotify does.
#[derive(Default)]
struct Reporter {
    inodes: BTreeSet<u64>,
    names: BTreeSet<(u64, Vec<u8>)>,
    freezes: u32,
    /// The time that each step of the work takes.
    delay: Duration,
}

impl DirectoryWriters for Reporter {
    fn freeze(&mut self) -> io::Result<WrittenRanges> {
        let ranges = (self.freezes > 0).then(BTreeMap::new);
        self.freezes += 1;
        Ok(WrittenRanges { ranges, is_tracked: true, ..WrittenRanges::default() })
    }

    fn touched(&mut self, _: usize) -> MetadataChanges {
        let inodes = std::mem::take(&mut self.inodes);
        MetadataChanges::Known { inodes, names: std::mem::take(&mut self.names) }
    }

    fn keep_alive(&mut self) -> io::Result<()> {
        std::thread::sleep(self.delay);
        Ok(())
    }

    fn thaw(&mut self) -> bool {
        true
    }
}

impl Reporter {
    fn name(&mut self, path: &Path) -> io::Result<()> {
        let dir = path.parent().unwrap().metadata()?.ino();
        self.names.insert((dir, path.file_name().unwrap().as_encoded_bytes().to_vec()));
        Ok(())
    }

    fn change(&mut self, kind: u8, path: &Path, other: &Path) -> io::Result<()> {
        if kind == 0 {
            self.inodes.insert(path.symlink_metadata()?.ino());
            return safefs::set_mode(
                safefs::open(path)?,
                0o700 + other.as_os_str().len() as u32 % 8,
            );
        }
        self.name(path)?;
        match kind {
            1..=3 => fs::create_dir(path),
            4 => File::create_new(path).map(drop),
            5 => symlink("no/where", path),
            6 => fs::remove_file(path).or_else(|_| fs::remove_dir(path)),
            7 => fs::hard_link(other, path),
            _ => self.name(other).and_then(|()| fs::rename(other, path)),
        }
    }
}

fn listed(primary: &Path) -> FileTree {
    let mut listing = Listing::default();
    assert!(listing.refresh(&Root::open(primary).unwrap(), true, &mut || Ok(())).unwrap());
    listing.tree().unwrap()
}

proptest! {
    #![proptest_config(ProptestConfig {
        cases: 64, rng_seed: RngSeed::Fixed(1), ..Default::default()
    })]

    #[test]
    fn listings_and_patches_follow_renames_and_reused_inodes(
        rounds in prop::collection::vec(
            prop::collection::vec((0..12u8, "[vab](/[ab]){1,3}", "[vab](/[ab]){1,3}"), 0..60),
            1..8,
        ),
    ) {
        // Not in memory: ext4 and XFS reuse inode numbers at once. `v` is the volume, and `a` and
        // `b` are outside it.
        let dir = tempfile::tempdir().unwrap();
        ["v", "a", "b"].iter().for_each(|name| fs::create_dir(dir.path().join(name)).unwrap());
        let primary = dir.path().join("v");
        let mut scanner = Scanner::new(primary.clone());
        scanner.wants_names = true;
        let mut reporter = Reporter::default();
        let mut patched = FileTree::default();
        for changes in rounds {
            for (kind, path, other) in changes {
                let [path, other] = [path, other].map(|path| dir.path().join(path));
                // Most are impossible, such as a name in a directory that is not there.
                let _ = reporter.change(kind, &path, &other);
            }
            scanner.capture(&mut reporter, &mut |_, _, _| Ok(())).unwrap();
            prop_assert_eq!(scanner.tree(), &listed(&primary));
            let header = SyncHeader::default();
            let patch = TreePatch::between(&patched, scanner.tree(), header).unwrap();
            patched = patch.apply(&patched).unwrap().tree;
            prop_assert_eq!(&patched, scanner.tree());
        }
    }
}

#[test]
fn a_large_directory_is_not_listed_in_the_pause_and_not_sent_again() {
    let pair = Pair::new(true);
    (0..3_000)
        .for_each(|name| drop(File::create(pair.primary.join(format!("dir/{name}"))).unwrap()));
    let mut scanner = Scanner::new(pair.primary.clone());
    let mut reporter = Reporter::default();
    assert_eq!(scanner.capture(&mut reporter, &mut |_, _, _| Ok(())).unwrap().listed, 0);
    let before = scanner.tree().clone();
    reporter.change(4, &pair.primary.join("a"), Path::new("")).unwrap();
    assert_eq!(scanner.capture(&mut reporter, &mut |_, _, _| Ok(())).unwrap().listed, 0);
    assert_eq!(scanner.tree(), &listed(&pair.primary));
    assert!(
        TreePatch::between(&before, scanner.tree(), SyncHeader::default()).unwrap().encoded_len()
            < 200
    );
}

#[test]
fn many_changes_that_were_listed_ahead_are_not_planned_in_the_pause() {
    let pair = Pair::new(true);
    let paths: Vec<_> = (0..5_000).map(|name| pair.primary.join(format!("dir/{name}"))).collect();
    paths.iter().for_each(|path| drop(File::create(path).unwrap()));
    let mut scanner = Scanner::new(pair.primary.clone());
    let mut reporter = Reporter::default();
    scanner.capture(&mut reporter, &mut |_, _, _| Ok(())).unwrap();
    for (count, freezes) in [(10, 1), (4_990, 2)] {
        let before = reporter.freezes;
        let left = paths.iter().filter(|path| path.exists());
        left.take(count).for_each(|path| reporter.change(6, path, path).unwrap());
        scanner.capture(&mut reporter, &mut |_, _, _| Ok(())).unwrap();
        assert_eq!(reporter.freezes - before, freezes);
    }
    assert_eq!(scanner.tree(), &listed(&pair.primary));
}

#[test]
fn slow_reads_go_on_while_the_writers_run() {
    let pair = Pair::new(true);
    (0..100).for_each(|name| fs::write(pair.primary.join(format!("dir/{name}")), "x").unwrap());
    let mut reporter = Reporter { delay: Duration::from_millis(10), ..Reporter::default() };
    let round =
        Scanner::new(pair.primary.clone()).capture(&mut reporter, &mut |_, _, _| Ok(())).unwrap();
    assert_eq!(round.bytes, 100);
    assert!(reporter.freezes > 1, "all files were read in one pause of {:?}", round.pause);
}

#[test]
fn holes_are_not_read() {
    let pair = Pair::new(false);
    let file = File::create(pair.primary.join("sparse")).unwrap();
    file.write_all_at(b"end", 256 << 20).unwrap();
    let read_bytes = || {
        let counters = fs::read_to_string("/proc/thread-self/io").unwrap();
        counters.split_whitespace().nth(1).unwrap().parse::<u64>().unwrap()
    };
    let before = read_bytes();
    let mut data = Vec::new();
    let mut sink = |_, offset, bytes: &[u8]| {
        data.extend((bytes[0] != 0).then(|| (offset, bytes.to_vec())));
        Ok(())
    };
    Scanner::new(pair.primary.clone()).capture(&mut NoWriters, &mut sink).unwrap();
    assert_eq!(data, [(256 << 20, b"end".to_vec())]);
    assert!(read_bytes() - before < PIECE_BYTES);
}

#[test]
fn a_block_that_changes_without_a_write_does_not_replace_the_standbys() {
    let mut pair = Pair::new(true);
    pair.change((1, 0, 0, 50_000)).unwrap();
    // Change times count only once they are two seconds old.
    std::thread::sleep(Duration::from_millis(2_050));
    pair.sync(Crash::None).unwrap();
    // A test cannot change a block and keep the change time, so the hash changes instead.
    pair.sender.scanner.objects.values_mut().for_each(|object| object.hashes[2] ^= 1);
    pair.sender.scanner.audit_next_blocks().unwrap();
    assert_eq!(pair.sync(Crash::None).unwrap().bytes, 0);
    assert_eq!(pair.sender.scanner.damaged_file(), Some("a".into()));
    assert_eq!(pair.sender.scanner.missed_write(), None);

    // A missed write to another file has everything else read again.
    pair.change((1, 1, 0, 50_000)).unwrap();
    let_files_age();
    pair.sync(Crash::None).unwrap();
    pair.change((2, 1, 0, 1)).unwrap();
    pair.writers.freeze().unwrap();
    pair.sender.scanner.audit_next_blocks().unwrap();
    pair.change((1, 1, 49_999, 1)).unwrap();
    assert_eq!(pair.sync(Crash::None).unwrap().bytes, BLOCK_BYTES);
    assert_eq!(pair.sender.scanner.missed_write(), Some(&"b".into()));
}
