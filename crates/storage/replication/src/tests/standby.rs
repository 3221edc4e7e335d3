//! Scrubbing, proofs, reuse of old data, and groups.

use std::thread::JoinHandle;

use super::*;
use crate::frame::{CopyState, PatchStep, TreePatch};

/// A standby that serves one stream, and returns its checksums and the error that ended it.
pub(super) struct Stream {
    link: UnixStream,
    standby: JoinHandle<(CopyChecksums, io::Error)>,
}

impl Stream {
    fn open(dir: PathBuf, sums: CopyChecksums, directories: Vec<PathBuf>) -> Self {
        let (link, mut theirs) = UnixStream::pair().unwrap();
        let standby = std::thread::spawn(move || {
            let Ok(Frame::Rounds(head)) = Frame::read(&mut theirs) else { panic!("no greeting") };
            let mut copy = Replica::open_for_sync(&dir, &head, sums).unwrap();
            let mut serve = || -> io::Result<()> {
                copy.check_same_directory(&head, None)?;
                let scratch = dir.with_file_name("scratch");
                let reusable = ReusableData { directories: &directories, scratch: &scratch };
                answer_greeting(&mut theirs, &mut copy, &head, reusable)?;
                loop {
                    let received =
                        handle_request(&mut theirs, &mut copy, &dir.with_file_name("built"))?;
                    if let HandledRequest::Prepared(_) = received {
                        commit_sync(&mut theirs, &mut copy, |_| Replica::commit(&dir))?;
                    }
                }
            };
            let error = serve().unwrap_err();
            (copy.close(), error)
        });
        Self { link, standby }
    }

    pub(super) fn close(self) -> (CopyChecksums, io::Error) {
        drop(self.link);
        self.standby.join().unwrap()
    }
}

impl Pair {
    pub(super) fn copy_dir(&self) -> PathBuf {
        self.dir.path().join("copy")
    }

    pub(super) fn connect(&mut self, generation: u64, directories: &[&Path]) -> Stream {
        let directories = directories.iter().map(|path| path.to_path_buf()).collect();
        let mut stream = Stream::open(self.copy_dir(), CopyChecksums::default(), directories);
        self.sender
            .greet(&mut stream.link, SyncHeader { generation, ..SyncHeader::default() })
            .unwrap();
        stream
    }

    pub(super) fn sync_over(&mut self, stream: &mut Stream) -> SyncStats {
        self.sender.sync(&mut stream.link, &mut self.writers).unwrap()
    }

    fn verify(&mut self, stream: &mut Stream) -> VerifyOutcome {
        let batch = || self.sender.verify(&mut stream.link, 3 * BLOCK_BYTES).unwrap();
        std::iter::repeat_with(batch).find(|verdict| *verdict != VerifyOutcome::Unfinished).unwrap()
    }

    fn object(&self, name: &str) -> PathBuf {
        let inode = self.primary.join(name).metadata().unwrap().ino();
        self.copy_dir().join("objects").join(inode.to_string())
    }

    /// Writes four files of ten blocks.
    pub(super) fn filled() -> Self {
        let mut pair = Self::new(true);
        (0..4).for_each(|name| pair.change((1 + name as u8 % 3, name, 0, 80_000)).unwrap());
        let_files_age();
        pair
    }

    /// Puts an equal directory with other inodes in the place of the primary's.
    pub(super) fn fail_over(&mut self) -> PathBuf {
        let former = self.dir.path().join("former");
        fs::rename(&self.primary, &former).unwrap();
        let copied =
            std::process::Command::new("cp").arg("-a").args([&former, &self.primary]).status();
        assert!(copied.unwrap().success());
        self.sender = ReplicationSender::new(self.primary.clone());
        former
    }
}

pub(super) fn overwrite(path: &Path, offset: u64) {
    File::options().write(true).open(path).unwrap().write_all_at(b"rot", offset).unwrap();
}

#[test]
fn damaged_truncated_and_vanished_objects_are_found_and_repaired() {
    let mut pair = Pair::filled();
    let mut stream = pair.connect(1, &[]);
    pair.sync_over(&mut stream);
    assert_eq!(pair.verify(&mut stream), VerifyOutcome::Verified);
    overwrite(&pair.object("a"), 20_000);
    File::options().write(true).open(pair.object("b")).unwrap().set_len(70_000).unwrap();
    fs::remove_file(pair.object("dir/c")).unwrap();
    overwrite(&pair.object("dir/d"), 90_000);
    let mut repaired = 0;
    while let VerifyOutcome::Damaged(_) = pair.verify(&mut stream) {
        repaired += pair.sync_over(&mut stream).bytes.div_ceil(BLOCK_BYTES);
    }
    assert_eq!(repaired, 1 + 2 + 10);
    let (sums, _) = stream.close();
    assert!(sums.damaged_blocks() == 0 && sums.verified_at().is_some());
    assert_eq!(pair.opened(), described(&pair.primary));
}

#[test]
fn a_write_to_a_vanished_object_does_not_hide_the_loss() {
    let mut pair = Pair::filled();
    let mut stream = pair.connect(1, &[]);
    pair.sync_over(&mut stream);
    fs::remove_file(pair.object("a")).unwrap();
    pair.change((3, 0, 0, 1)).unwrap();
    pair.sync_over(&mut stream);
    assert_eq!(stream.close().0.damaged_blocks(), 9);
}

#[test]
fn a_copy_with_a_damaged_state_starts_over_with_its_objects() {
    let mut pair = Pair::filled();
    let mut stream = pair.connect(1, &[]);
    pair.sync_over(&mut stream);
    stream.close();
    fs::write(pair.copy_dir().join("state"), [0xff; 100]).unwrap();
    assert_eq!(Replica::read_header(&pair.copy_dir()).unwrap(), None);
    let mut stream = pair.connect(1, &[]);
    assert_eq!(pair.sync_over(&mut stream).bytes, 0);
    stream.close();
    assert_eq!(pair.opened(), described(&pair.primary));
}

#[test]
fn the_rest_of_a_copy_with_a_vanished_object_can_be_built_after_a_restart() {
    let mut pair = Pair::filled();
    let mut stream = pair.connect(1, &[]);
    pair.sync_over(&mut stream);
    stream.close();
    fs::remove_file(pair.object("a")).unwrap();
    let mut copy =
        Replica::open(&pair.copy_dir(), &SyncHeader::default(), CopyChecksums::default()).unwrap();
    let dest = pair.dir.path().join("built");
    assert!(copy.build(&dest).is_err());
    copy.fill_gaps().and_then(|()| copy.build(&dest)).unwrap();
    assert_eq!(copy.checksums().damaged_blocks(), 10);
    assert_eq!(fs::read(dest.join("b")).unwrap(), fs::read(pair.primary.join("b")).unwrap());
}

#[test]
fn a_standby_finds_damage_without_its_primary() {
    let mut pair = Pair::filled();
    let mut stream = pair.connect(1, &[]);
    pair.sync_over(&mut stream);
    pair.change((0, 1, 8_192, 16_384)).unwrap();
    pair.change((4, 2, 50_000, 0)).unwrap();
    pair.sync_over(&mut stream);
    let mut copy =
        Replica::open(&pair.copy_dir(), &SyncHeader::default(), stream.close().0).unwrap();
    while !copy.scrub_locally(3 * BLOCK_BYTES).unwrap() {}
    assert!(copy.checksums().damaged_blocks() == 0 && copy.checksums().verified_at().is_some());
    overwrite(&pair.object("b"), 9_000);
    while !copy.scrub_locally(3 * BLOCK_BYTES).unwrap() {}
    assert_eq!(copy.checksums().damaged_blocks(), 1);
}

#[test]
fn a_proof_covers_what_was_verified_before_it_and_what_is_sent_after_it() {
    let mut pair = Pair::filled();
    let mut stream = pair.connect(1, &[]);
    pair.sync_over(&mut stream);
    pair.verify(&mut stream);
    pair.sender.set_proving(true);
    assert!(!pair.sender.is_proven());
    assert!(pair.verify(&mut stream) == VerifyOutcome::Verified && pair.sender.is_proven());
    pair.change((3, 0, 0, 1)).unwrap();
    pair.sync_over(&mut stream);
    assert!(!pair.sender.is_proven());
    // The standby applies the sync before it responds to the next request.
    pair.sender.request_build(&mut stream.link).unwrap();
    overwrite(&pair.object("a"), 100);
    assert!(pair.verify(&mut stream) == VerifyOutcome::Damaged(1) && !pair.sender.is_proven());
    pair.sync_over(&mut stream);
    assert!(pair.verify(&mut stream) == VerifyOutcome::Verified && pair.sender.is_proven());
    pair.sender.request_build(&mut stream.link).unwrap();
    let content = |dir: &Path| fs::read(dir.join("a")).unwrap();
    assert_eq!(content(&pair.dir.path().join("built")), content(&pair.primary));
}

#[test]
fn a_trial_build_leaves_no_attribute_behind() {
    let mut pair = Pair::filled();
    let mut stream = pair.connect(1, &[]);
    if pair.change((9, 0, 1, 0)).is_ok() {
        pair.sync_over(&mut stream);
        pair.sender.request_build(&mut stream.link).unwrap();
        xattr::remove(pair.primary.join("a"), "user.note").unwrap();
    }
    pair.sync_over(&mut stream);
    pair.sender.request_build(&mut stream.link).unwrap();
    assert_eq!(xattr::get(pair.dir.path().join("built/a"), "user.note").unwrap_or(None), None);
}

#[test]
fn a_sync_that_could_not_be_promoted_is_refused() {
    let mut pair = Pair::filled();
    let mut stream = pair.connect(1, &[]);
    pair.sync_over(&mut stream);
    let mut tree = pair.sender.scanner.tree().clone();
    tree.entries[1]
        .attributes
        .push(ExtendedAttribute { name: "user.big".into(), value: vec![0; 70_000] });
    let head = SyncHeader { generation: 1, round: 2, ..SyncHeader::default() };
    Frame::End(CopyState { head, tree }).write(&mut stream.link).unwrap();
    let error = stream.close().1.to_string();
    assert!(error.contains("./a: cannot set its owner, mode and 70000 bytes"), "{error}");
    assert_eq!(pair.opened(), described(&pair.primary));
}

#[test]
fn after_a_failover_only_differences_go_to_a_former_standby() {
    let mut pair = Pair::filled();
    fs::hard_link(pair.primary.join("a"), pair.primary.join("dir/link")).unwrap();
    let mut stream = pair.connect(1, &[]);
    pair.sync_over(&mut stream);
    stream.close();
    let before = described(&pair.fail_over());
    pair.change((3, 0, 0, 1)).unwrap();
    pair.connect(2, &[]).close();
    assert_eq!(pair.opened(), before, "the copy stays whole until the next commit");
    let mut stream = pair.connect(2, &[]);
    assert_eq!(pair.sync_over(&mut stream).bytes, BLOCK_BYTES);
    stream.close();
    assert_eq!(pair.opened(), described(&pair.primary));
}

#[test]
fn a_retained_directory_saves_the_transfer_and_stays_intact() {
    let mut pair = Pair::filled();
    let retained = pair.fail_over();
    let before = described(&retained);
    pair.change((3, 0, 0, 1)).unwrap();
    pair.change((4, 1, 2 * BLOCK_BYTES, 0)).unwrap();
    let mut stream = pair.connect(2, &[&retained]);
    assert_eq!(pair.sync_over(&mut stream).bytes, BLOCK_BYTES);
    stream.close();
    assert_eq!(pair.opened(), described(&pair.primary));
    assert_eq!(described(&retained), before);
}

#[test]
fn a_directory_that_moved_away_becomes_a_copy() {
    let mut pair = Pair::filled();
    let mut stream = pair.connect(1, &[]);
    pair.sync_over(&mut stream);
    stream.close();
    safefs::remove(&pair.copy_dir()).unwrap();
    let sender = std::mem::replace(&mut pair.sender, ReplicationSender::new(PathBuf::new()));
    let former = pair.fail_over();
    sender.into_copy(&former, &pair.copy_dir()).unwrap();
    safefs::remove(&former).unwrap();
    assert_eq!(pair.opened(), described(&pair.primary));
    let mut stream = pair.connect(2, &[]);
    assert_eq!(pair.sync_over(&mut stream).bytes, 0);
}

#[test]
fn another_directory_is_refused_unless_a_restore_explains_it() {
    let mut pair = Pair::filled();
    let mut stream = pair.connect(1, &[]);
    pair.sync_over(&mut stream);
    let before = described(&pair.primary);
    fs::rename(&pair.primary, pair.dir.path().join("unmounted")).unwrap();
    fs::create_dir(&pair.primary).unwrap();
    assert!(pair.sender.sync(&mut stream.link, &mut pair.writers).is_err());
    stream.close();
    for (replaced_by, is_refused) in [(0, true), (7, false)] {
        let mut stream = Stream::open(pair.copy_dir(), CopyChecksums::default(), Vec::new());
        let head = SyncHeader { generation: 1, replaced_by, ..SyncHeader::default() };
        assert_eq!(pair.sender.greet(&mut stream.link, head).is_err(), is_refused);
        assert_eq!(is_other_directory(&stream.close().1), is_refused);
        assert_eq!(pair.opened(), before);
    }
}

#[test]
fn a_directory_that_was_rolled_back_is_refused() {
    let mut pair = Pair::filled();
    let mut stream = pair.connect(1, &[]);
    pair.sync_over(&mut stream);
    let Some(snapshot) = xattr::get(&pair.primary, sync_counter::ATTRIBUTE).unwrap_or(None) else {
        // Only root can set the attribute.
        return assert!(!nix::unistd::geteuid().is_root());
    };
    pair.change((3, 0, 0, 1)).unwrap();
    pair.sync_over(&mut stream);
    stream.close();
    assert_eq!(pair.sender.scanner.tree().entries[0].attributes, []);
    pair.sender = ReplicationSender::new(pair.primary.clone());
    pair.connect(1, &[]).close();
    xattr::set(&pair.primary, sync_counter::ATTRIBUTE, &snapshot).unwrap();
    let mut stream = Stream::open(pair.copy_dir(), CopyChecksums::default(), Vec::new());
    let head = SyncHeader { generation: 1, ..SyncHeader::default() };
    assert!(ReplicationSender::new(pair.primary.clone()).greet(&mut stream.link, head).is_err());
    assert!(is_other_directory(&stream.close().1));
}

#[test]
fn a_group_has_one_moment_after_a_crash_at_any_point_of_the_commit() {
    for committed in 0..=2 {
        let mut pairs = [Pair::filled(), Pair::filled()];
        let dirs = pairs.each_ref().map(Pair::copy_dir);
        let mut links = Vec::new();
        let mut standbys = Vec::new();
        for (at, pair) in pairs.iter_mut().enumerate() {
            let (mut ours, mut theirs) = UnixStream::pair().unwrap();
            let dir = pair.copy_dir();
            standbys.push(std::thread::spawn(move || {
                let Frame::Rounds(head) = Frame::read(&mut theirs)? else { panic!("no greeting") };
                let mut copy = Replica::open(&dir, &head, CopyChecksums::default())?;
                let scratch = &dir.with_file_name("unused");
                answer_greeting(
                    &mut theirs,
                    &mut copy,
                    &head,
                    ReusableData { directories: &[], scratch },
                )?;
                handle_request(&mut theirs, &mut copy, scratch)?;
                commit_sync(&mut theirs, &mut copy, |_| {
                    (at < committed).then(|| Replica::commit(&dir)).transpose()?;
                    Err(invalid_data("killed"))
                })
            }));
            pair.sender
                .greet(&mut ours, SyncHeader { id: at.to_string(), ..SyncHeader::default() })
                .unwrap();
            links.push(ours);
        }
        let mut senders = pairs.each_mut().map(|pair| &mut pair.sender);
        let mut links: Vec<_> = links.iter_mut().collect();
        assert!(sync_together(&mut senders, &mut links, &mut NoWriters).is_err());
        standbys.into_iter().for_each(|standby| assert!(standby.join().unwrap().is_err()));
        finish_group_commits(&dirs).unwrap();
        let heads = dirs.map(|dir| Replica::read_header(&dir).unwrap().unwrap());
        assert_eq!(heads.each_ref().map(|head| head.round), [u64::from(committed > 0); 2]);
        assert_eq!(heads[0].moment_ms, heads[1].moment_ms);
        if committed > 0 {
            pairs.iter().for_each(|pair| assert_eq!(pair.opened(), described(&pair.primary)));
        }
    }
}

#[test]
fn a_patch_cannot_use_an_entry_twice() {
    let old = FileTree { entries: vec![TreeEntry::default(); 3] };
    let step = PatchStep { count: 3, ..PatchStep::default() };
    let twice = FileTree { entries: vec![TreeEntry::default(); 6] };
    let checksum = TreePatch::between(&old, &twice, SyncHeader::default()).unwrap().checksum;
    let patch = TreePatch { steps: vec![step.clone(), step], checksum, ..TreePatch::default() };
    assert!(patch.apply(&old).is_err());
}
