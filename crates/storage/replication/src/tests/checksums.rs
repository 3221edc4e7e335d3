//! Damage in a copy's journal and state, and the same files from releases without checksums.

use prost::Message;

use super::*;
use crate::frame::CopyState;

impl Pair {
    fn open_copy(&self) -> Replica {
        Replica::open(&self.copy_dir(), &SyncHeader::default(), CopyChecksums::default()).unwrap()
    }

    fn synced() -> Self {
        let mut pair = Self::filled();
        pair.sync(Crash::None).unwrap();
        pair
    }

    /// Leaves a committed sync whose journal has one block of `a`, and then one of `b`.
    fn with_journal() -> Self {
        let mut pair = Self::synced();
        (0..2).for_each(|name| pair.change((0, name, 100, 1)).unwrap());
        pair.sync(Crash::StandbyDiesAfterCommit).unwrap_err();
        pair
    }

    fn edit(&self, name: &str, edit: impl FnOnce(&mut Vec<u8>)) {
        let path = self.copy_dir().join(name);
        let mut bytes = fs::read(&path).unwrap();
        edit(&mut bytes);
        fs::write(path, bytes).unwrap();
    }

    /// Builds the directory as a promotion does once the user has accepted the loss.
    fn salvage(&self) -> PathBuf {
        let dest = self.dir.path().join("salvaged");
        let mut copy = self.open_copy();
        copy.fill_gaps().and_then(|()| copy.build(&dest)).unwrap();
        dest
    }

    fn assert_is_repaired_by_one_sync(&mut self) {
        self.sync(Crash::None).unwrap();
        assert_eq!(self.open_copy().checksums().damaged_blocks(), 0);
        assert_eq!(self.opened(), described(&self.primary));
    }
}

/// Changes the first byte of the first occurrence of `text`.
fn flip_bit_in(bytes: &mut [u8], text: &[u8]) {
    let at = bytes.windows(text.len()).position(|window| window == text).unwrap();
    bytes[at] ^= 1;
}

#[test]
fn a_damaged_journal_is_not_applied_and_stays_reported_until_it_is_repaired() {
    type Damage = fn(&mut Vec<u8>);
    let damages: [(Damage, u64); 4] = [
        (|journal| journal[5_000] ^= 0x40, 1),
        (|journal| journal[0] ^= 1, 1),
        (|journal| journal.truncate(journal.len() / 2 + 20), 1),
        (Vec::clear, 2),
    ];
    for (damage, blocks) in damages {
        let mut pair = Pair::with_journal();
        pair.edit("journal", damage);

        for _restart in 0..2 {
            let mut copy = pair.open_copy();
            while !copy.scrub_locally(PIECE_BYTES).unwrap() {}
            assert_eq!(copy.checksums().damaged_blocks(), blocks);
        }
        let salvaged = pair.salvage();
        let is_current = |name: &&str| {
            let content = fs::read(salvaged.join(name)).unwrap();
            assert!(content.iter().all(|byte| *byte <= 2), "damage has reached {name}");
            content == fs::read(pair.primary.join(name)).unwrap()
        };
        assert_eq!(["a", "b"].into_iter().filter(is_current).count() as u64, 2 - blocks);

        pair.assert_is_repaired_by_one_sync();
    }
}

#[test]
fn a_vanished_journal_is_reported_and_repaired() {
    let mut pair = Pair::with_journal();
    fs::remove_file(pair.copy_dir().join("journal")).unwrap();
    assert_eq!(pair.open_copy().checksums().damaged_blocks(), 2);
    pair.assert_is_repaired_by_one_sync();
}

#[test]
fn a_journal_that_is_damaged_while_the_standby_runs_ends_the_stream() {
    let mut pair = Pair::synced();
    pair.change((0, 0, 100, 1)).unwrap();
    let (mut ours, mut theirs) = UnixStream::pair().unwrap();
    let mut copy = pair.open_copy();
    let dir = pair.copy_dir();
    let standby = std::thread::spawn(move || {
        let Frame::Rounds(head) = Frame::read(&mut theirs).unwrap() else { panic!("no greeting") };
        let scratch = &dir.with_file_name("unused");
        let reusable = ReusableData { directories: &[], scratch };
        answer_greeting(&mut theirs, &mut copy, &head, reusable).unwrap();
        handle_request(&mut theirs, &mut copy, scratch).unwrap();
        standby::overwrite(&dir.join("journal"), 5_000);
        assert!(commit_sync(&mut theirs, &mut copy, |_| Replica::commit(&dir)).is_err());
        copy.close()
    });
    pair.sender.greet(&mut ours, SyncHeader::default()).unwrap();
    pair.sender.sync(&mut ours, &mut pair.writers).unwrap();

    let known = standby.join().unwrap();
    let mut copy = Replica::open(&pair.copy_dir(), &SyncHeader::default(), known).unwrap();
    while !copy.scrub_locally(PIECE_BYTES).unwrap() {}
    assert_eq!(copy.checksums().damaged_blocks(), 1);
    pair.assert_is_repaired_by_one_sync();
}

#[test]
fn no_damaged_bit_of_the_state_is_trusted() {
    let pair = Pair::synced();
    let head = Replica::read_header(&pair.copy_dir()).unwrap().unwrap();
    let path = pair.copy_dir().join("state");
    let intact = fs::read(&path).unwrap();

    let mut usable = 0;
    for bit in 0..8 * intact.len() {
        let mut bytes = intact.clone();
        bytes[bit / 8] ^= 1 << (bit % 8);
        fs::write(&path, bytes).unwrap();
        let Some(found) = Replica::read_header(&pair.copy_dir()).unwrap() else { continue };
        assert_eq!(found, head, "bit {bit}");
        assert_eq!(pair.open_copy().checksums().damaged_blocks(), 1, "bit {bit}");
        usable += 1;
    }
    assert!(usable > 4 * intact.len(), "most damage must leave a copy that can be promoted");
}

#[test]
fn a_damaged_state_destroys_no_data_and_is_repaired() {
    for (mut pair, file) in [(Pair::synced(), "state"), (Pair::with_journal(), "committed")] {
        // The size of a file, 80,000, becomes 63,616.
        pair.edit(file, |state| {
            let at = state.windows(3).position(|it| it == [0x80, 0xf1, 0x04]).unwrap();
            state[at + 2] = 0x03;
        });

        let salvaged = pair.salvage();
        assert_eq!(pair.open_copy().checksums().damaged_blocks(), 1);
        for name in ["a", "b", "dir/c", "dir/d"] {
            assert!(fs::read(salvaged.join(name)).ok() == fs::read(pair.primary.join(name)).ok());
        }
        pair.assert_is_repaired_by_one_sync();
    }
}

#[test]
fn a_committed_sync_replaces_an_unusable_state() {
    let mut pair = Pair::synced();
    pair.change((4, 0, 100, 0)).unwrap();
    pair.sync(Crash::StandbyDiesAfterCommit).unwrap_err();
    pair.edit("state", |state| state.fill(0));
    assert_eq!(pair.opened(), described(&pair.primary));
    assert_eq!(pair.open_copy().checksums().damaged_blocks(), 0);
}

#[test]
fn a_new_primary_does_not_hide_a_damaged_state_before_its_first_sync() {
    let mut pair = Pair::synced();
    pair.edit("state", |state| flip_bit_in(state, b"dir"));
    pair.fail_over();
    pair.connect(2, &[]).close();
    assert_eq!(pair.open_copy().checksums().damaged_blocks(), 1);

    let mut stream = pair.connect(2, &[]);
    pair.sync_over(&mut stream);
    assert_eq!(stream.close().0.damaged_blocks(), 0);
    assert_eq!(pair.opened(), described(&pair.primary));
}

#[test]
fn files_of_releases_without_checksums_are_read_and_written() {
    let mut pair = Pair::with_journal();
    // Those releases decode the whole file as this message, and write nothing else.
    for name in ["state", "committed"] {
        pair.edit(name, |bytes| *bytes = CopyState::decode(&bytes[..]).unwrap().encode_to_vec());
    }
    assert_eq!(pair.opened(), described(&pair.primary));
    assert_eq!(pair.open_copy().checksums().damaged_blocks(), 0);
    assert_eq!(pair.sync(Crash::None).unwrap().bytes, 2 * BLOCK_BYTES);
}
