//! Checks repositories against restic itself, which has to be installed.

#![allow(clippy::unwrap_used)] // A test: see the lints of the workspace.

use std::fs;
use std::io;
use std::path::Path;
use std::process::Command;

use backup::{BackupSnapshot, BackupSource, BackupTarget, Repository, SavedBackup};
use replication::{DirectoryWriters, NoWriters, WrittenRanges};
use types::BackupRetention;
use types::last_copy::DeletionPermit;

const FILES: &str = r#"mkdir -p data/sub/empty && cd data
    head -c 3500000 /dev/urandom > big; ln big sub/link; : > none; truncate -s 3M holes
    echo odd > "$(printf 'a"b\\c\n\377é')"; ln -s ../nowhere sub/soft; mkfifo pipe
    chown -h 70:71 big sub/soft . 2>/dev/null; chmod 6751 big; chmod 1770 sub; chmod 700 .
    touch -d '1999-01-02 03:04:05.678' none"#;

const DESCRIBE: &str = r"find . -printf '%p %M %U:%G %n %l %T@\n' | sort
    find . -type f -exec sha256sum {} + | sort";

struct Fixture(tempfile::TempDir, Repository);

fn sh(dir: &Path, script: &str) -> String {
    let mut command = Command::new("sh");
    command.env("RESTIC_PASSWORD", "word").env("RESTIC_REPOSITORY", "repo");
    command.env("RESTIC_CACHE_DIR", dir.join("cache"));
    let output = command.current_dir(dir).args(["-c", script]).output().unwrap();
    assert!(output.status.success(), "{script}: {output:?}");
    output.stdout.escape_ascii().to_string()
}

impl Fixture {
    fn new() -> Self {
        let dir = tempfile::tempdir().unwrap();
        sh(dir.path(), FILES);
        let repository =
            Repository::open_or_create(BackupTarget::Directory(dir.path().join("repo")), &["word"]);
        Self(dir, repository.unwrap())
    }

    fn sh(&self, script: &str) -> String {
        sh(self.0.path(), script)
    }

    fn source<'a>(&'a self, volume: &'a str) -> BackupSource<'a> {
        BackupSource {
            repository: &self.1,
            volume,
            directory: self.0.path().join(volume),
            group: Vec::new(),
            created_ms: 1,
            is_after_empty_start: false,
            is_initial: false,
            reads_all: false,
        }
    }

    fn save_checked(&self, writers: &mut dyn DirectoryWriters) -> SavedBackup {
        let saved = backup::save(&[self.source("data")], self.0.path(), writers, &|| Ok(()));
        saved.unwrap().remove(0).unwrap()
    }

    fn save(&self, writers: &mut dyn DirectoryWriters) -> BackupSnapshot {
        self.save_checked(writers).snapshot
    }

    fn snapshots(&self) -> Vec<BackupSnapshot> {
        self.1.snapshots("data").unwrap().all
    }

    fn forget_and_prune(&self, old: &[BackupSnapshot]) -> io::Result<()> {
        self.1.forget(old, DeletionPermit::named_by_user()).and_then(|()| self.1.prune(&|| Ok(())))
    }

    fn check_restores(&self, snapshot: &BackupSnapshot) {
        self.sh("rm -rf ours");
        self.restore(snapshot).unwrap();
        self.check_same("ours");
    }

    fn restore(&self, snapshot: &BackupSnapshot) -> io::Result<()> {
        self.1.restore(snapshot, &self.0.path().join("ours"), &|| Ok(()))
    }

    fn check_same(&self, dir: &str) {
        let [expected, found] = ["data", dir].map(|name| sh(&self.0.path().join(name), DESCRIBE));
        assert_eq!(found, expected);
    }
}

/// Writers that run a script after each pass but the last.
struct BusyWriters<'a>(&'a Fixture, Vec<&'a str>);

impl DirectoryWriters for BusyWriters<'_> {
    fn freeze(&mut self) -> io::Result<WrittenRanges> {
        NoWriters.freeze()
    }

    fn keep_alive(&mut self) -> io::Result<()> {
        Ok(())
    }

    fn thaw(&mut self) -> bool {
        self.1.pop().map(|script| self.0.sh(script)).is_none()
    }
}

#[test]
fn restic_restores_a_directory_that_changed_during_the_backup() {
    let place = Fixture::new();
    xattr::set(place.0.path().join("data/none"), "user.note", b"\0\xff").unwrap();
    let scripts = vec![
        "truncate -s 3300000 data/big; echo new > data/sub/new; truncate -s 16384 data/holes",
        "truncate -s 1500000 data/big",
        "echo changed | dd of=data/big bs=1 seek=1048572 conv=notrunc",
    ];
    let snapshot = place.save(&mut BusyWriters(&place, scripts));
    assert_eq!(place.snapshots(), std::slice::from_ref(&snapshot));
    place.sh("restic check --read-data && restic restore latest --verify --target theirs");
    place.restore(&snapshot).unwrap();
    for dir in ["ours", "theirs/data"] {
        place.check_same(dir);
        let note = xattr::get(place.0.path().join(dir).join("none"), "user.note");
        assert_eq!(note.unwrap().unwrap(), b"\0\xff");
    }
}

#[test]
fn pruning_leaves_the_data_of_all_other_snapshots() {
    let place = Fixture::new();
    let first = place.save(&mut NoWriters);
    place.sh("echo changed | dd of=data/big bs=1 seek=1500000 conv=notrunc");
    let second = place.save(&mut NoWriters);
    assert!((1 << 20..1_060_000).contains(&second.added_bytes), "{second:?}");
    place.sh("echo own > foreign; restic backup foreign; truncate -s 1M data/big");
    let last = place.save(&mut NoWriters);
    place.forget_and_prune(&[first, second]).unwrap();
    assert_eq!(place.snapshots(), std::slice::from_ref(&last));
    place.sh("test $(cat repo/data/*/* | wc -c) -lt 1100000");
    place.sh("restic check --read-data && restic prune --max-unused 0");
    assert_eq!(place.sh("restic dump latest /foreign --path $PWD/foreign"), "own\\n");
    place.restore(&last).unwrap();
    place.check_same("ours");
}

#[test]
fn nothing_is_pruned_during_a_backup() {
    struct Pruner<'a>(&'a Fixture, Vec<BackupSnapshot>);
    impl DirectoryWriters for Pruner<'_> {
        fn freeze(&mut self) -> io::Result<WrittenRanges> {
            let error = self.0.forget_and_prune(&self.1).unwrap_err();
            assert_eq!(error.kind(), io::ErrorKind::ResourceBusy);
            NoWriters.freeze()
        }
        fn keep_alive(&mut self) -> io::Result<()> {
            Ok(())
        }
        fn thaw(&mut self) -> bool {
            true
        }
    }
    let place = Fixture::new();
    let last = place.save(&mut Pruner(&place, vec![place.save(&mut NoWriters)]));
    // Snapshots go without the exclusive lock, but the data that the new one reuses has stayed.
    assert_eq!(place.snapshots(), std::slice::from_ref(&last));
    place.check_restores(&last);
}

#[test]
fn a_repository_shows_neither_names_nor_contents() {
    let place = Fixture::new();
    // Random bytes do not compress, so only encryption can hide them.
    place.sh("head -c 99 /dev/urandom | tr -d '\\n\\0' > data/confidential");
    place.save(&mut NoWriters);
    let find = |dir| {
        place.sh(&format!("LC_ALL=C grep -rlaF -f data/confidential -e confidential {dir} || :"))
    };
    assert_eq!([find("data"), find("repo")], ["data/confidential\\n", ""]);
}

#[test]
fn damaged_and_foreign_repositories_are_rejected() {
    let place = Fixture::new();
    let snapshot = place.save(&mut NoWriters);
    place.sh("echo damage | dd of=$(ls -S repo/data/*/* | head -1) bs=1 seek=99999 conv=notrunc");
    let error = place.restore(&snapshot).unwrap_err().to_string();
    assert!(error.contains("repo/data/") && error.contains("damaged"), "{error}");
    assert!(!fs::exists(place.0.path().join("ours")).unwrap());
    // The next backup repairs a repository whose damaged pack was removed.
    place.sh("rm $(ls -S repo/data/*/* | head -1)");
    place.save(&mut NoWriters);
    place.restore(&snapshot).unwrap();
    for (dir, words) in [
        ("repo", "a different password"),
        ("", "the target has data files but no repository config"),
    ] {
        let opened = Repository::open_or_create(
            BackupTarget::Directory(place.0.path().join(dir)),
            &["other"],
        );
        assert!(opened.err().unwrap().to_string().contains(words));
    }
}

/// A valid name for a file in a repository.
const NAME: &str = "0000000000000000000000000000000000000000000000000000000000000000";
const LARGEST_PACK: &str = "$(ls -S repo/data/*/* | head -1)";

#[test]
fn empty_files_block_only_the_prune() {
    let place = Fixture::new();
    let first = place.save(&mut NoWriters);
    let directories = "locks snapshots index keys data/00";
    place.sh(&format!("cd repo; mkdir -p data/00; for d in {directories}; do : > $d/{NAME}; done"));
    place.sh("echo new > data/new");
    let last = place.save(&mut NoWriters);
    let listed = place.1.snapshots("data").unwrap();
    assert_eq!((listed.all.len(), listed.unreadable), (2, vec![format!("snapshots/{NAME}")]));
    place.check_restores(&last);
    let error = place.forget_and_prune(&[first]).unwrap_err().to_string();
    assert!(error.contains(&format!("snapshots/{NAME}")), "{error}");
    place.sh(&format!("rm repo/snapshots/{NAME} repo/keys/{NAME}"));
    place.forget_and_prune(&[]).unwrap();
    place.sh(&format!("rm repo/locks/{NAME}; restic check --read-data"));
}

#[test]
fn a_repository_is_read_without_its_index_key_file_and_configuration() {
    let place = Fixture::new();
    let snapshot = place.save(&mut NoWriters);
    let open = || {
        Repository::open(BackupTarget::Directory(place.0.path().join("repo")), &["word"]).unwrap()
    };
    place.sh("truncate -s 9 repo/index/*");
    place.check_restores(&snapshot);
    place.forget_and_prune(&[]).unwrap();
    place.sh("restic check --read-data; truncate -s 9 repo/keys/*");
    assert_eq!(open().id(), place.1.id());
    place.sh("rm repo/keys/*");
    open().repair_key_file().unwrap();
    place.sh("restic snapshots && : > repo/config");
    assert_eq!((open().id(), open().snapshots("data").unwrap().all), (None, vec![snapshot]));
}

#[test]
fn a_backup_uploads_damaged_data_again_and_a_prune_keeps_the_good_copy() {
    for damage in [
        format!("truncate -s -1000 {LARGEST_PACK}"),
        format!("echo damage | dd of={LARGEST_PACK} bs=1 seek=99999 conv=notrunc"),
    ] {
        let place = Fixture::new();
        let first = place.save(&mut NoWriters);
        place.sh(&damage);
        let saved = place.save_checked(&mut NoWriters);
        assert!(saved.is_read_back && saved.damaged.len() == 1, "{saved:?}");
        place.check_restores(&first);
        place.forget_and_prune(&[]).unwrap();
        place.sh("restic check --read-data");
        assert_eq!(place.save_checked(&mut NoWriters).damaged, [""; 0]);
    }
}

#[test]
fn volumes_with_one_name_neither_restore_nor_expire_each_others_backups() {
    let mut place = Fixture::new();
    let mut ids = base::IdGenerator::new(1);
    let mut hand_to = |place: Fixture, qualifier: &str, service: &str| {
        let id = types::VolumeId(ids.generate());
        let volume = types::Volume {
            qualifier: qualifier.into(),
            owners: vec![service.into()],
            ..types::Volume::new(id, "data".into(), base::Timestamp::ZERO)
        };
        Fixture(place.0, place.1.with_owner(backup::BackupOwner::of(&volume)))
    };
    let choose = |place: &Fixture| {
        let list = place.1.snapshots("data").unwrap();
        backup::choose_snapshot(&list, &[], None, u64::MAX).map(|choice| choice.snapshot.time_ms)
    };
    place.sh("restic backup --tag shoal --tag shoal-service=cache --time '2001-01-01 00:00:00' \
        --stdin --stdin-filename data <data/big");

    let mut times = Vec::new();
    for (qualifier, service) in [("db", "db"), ("", "later")] {
        place = hand_to(place, qualifier, service);
        assert!(choose(&place).is_err(), "{service}");
        let saved = place.save_checked(&mut NoWriters);
        assert_eq!(place.1.expire("data", BackupRetention::default(), &saved).unwrap(), 0);
        times.push(saved.snapshot.time_ms);
    }

    // A volume without a service can restore any backup with its path, but expires none of them.
    let id = types::VolumeId::MAX;
    let unused = types::Volume::new(id, "data".into(), base::Timestamp::ZERO);
    place = Fixture(place.0, place.1.with_owner(backup::BackupOwner::of(&unused)));
    assert_eq!(choose(&place).unwrap(), times[1]);
    let saved = place.save_checked(&mut NoWriters);
    assert_eq!(place.1.expire("data", BackupRetention::default(), &saved).unwrap(), 0);
    let permit = types::last_copy::DeletionPermit::named_by_user();
    place.1.forget(&[saved.snapshot], permit).unwrap();

    // The service has a new record, which has found the name free. The untagged backup is not its
    // own, although it is newer.
    place.sh("restic backup --tag shoal --stdin --stdin-filename data <data/big");
    place = hand_to(place, "", "db");
    assert_eq!(choose(&place).unwrap(), times[0]);
    place.sh("restic restore latest --path /data+db --target theirs");
    place.check_same("theirs/data+db");
}

#[test]
fn backups_expire_only_after_a_newer_one_was_read_back() {
    let place = Fixture::new();
    place.sh("for y in 2001 2002; do restic backup --tag shoal --time \"$y-01-01 00:00:00\" \
        --stdin --stdin-filename data <data/big; done");
    let keep = BackupRetention { years: 2, ..BackupRetention::default() };
    let mut saved = place.save_checked(&mut NoWriters);
    for (is_read_back, expired) in [(false, 0), (true, 1)] {
        saved.is_read_back = is_read_back;
        assert_eq!(place.1.expire("data", keep, &saved).unwrap(), expired);
        assert_eq!(place.snapshots().len(), 3 - expired);
    }
}

#[test]
fn a_restore_holds_a_lock_and_survives_a_prune_that_ignores_it() {
    let place = Fixture::new();
    let first = place.save(&mut NoWriters);
    place.sh("truncate -s 1M data/big");
    let last = place.save(&mut NoWriters);
    let once = std::sync::Once::new();
    let prune = || {
        once.call_once(|| {
            place.sh("rm repo/locks/*");
            place.forget_and_prune(std::slice::from_ref(&first)).unwrap();
        });
        Ok(())
    };
    place.1.restore(&last, &place.0.path().join("ours"), &prune).unwrap();
    assert!(once.is_completed());
    place.check_same("ours");
}

#[test]
fn a_group_shares_one_moment_and_a_broken_target_fails_alone() {
    let place = Fixture::new();
    place.sh("mkdir log third; echo entry > log/file");
    let broken = BackupTarget::Directory(place.0.path().join("broken"));
    let broken = Repository::open_or_create(broken, &["word"]).unwrap();
    place.sh(": > broken/data");
    let sources = [
        BackupSource { group: vec!["log".into()], ..place.source("data") },
        BackupSource { repository: &broken, ..place.source("third") },
        place.source("log"),
    ];
    let saved = backup::save(&sources, place.0.path(), &mut NoWriters, &|| Ok(())).unwrap();
    assert_eq!(saved.iter().map(Result::is_ok).collect::<Vec<_>>(), [true, false, true]);
    let [data, log] = ["data", "log"].map(|name| place.1.snapshots(name).unwrap());
    let choice =
        backup::choose_snapshot(&data, std::slice::from_ref(&log), None, u64::MAX).unwrap();
    assert_eq!(choice.others, [Some(log.all[0].clone())]);
}

#[test]
fn a_volume_is_told_from_an_earlier_one_of_its_name() {
    let place = Fixture::new();
    let is_new = |created| place.1.snapshots("data").unwrap().of_earlier_volume(created).is_some();
    assert!(!is_new(2));
    place.save(&mut NoWriters);
    assert_eq!([is_new(1), is_new(2)], [false, true]);
    for is_after_empty_start in [true, false] {
        let source = BackupSource { created_ms: 2, is_after_empty_start, ..place.source("data") };
        backup::save(&[source], place.0.path(), &mut NoWriters, &|| Ok(())).unwrap();
        assert_eq!(is_new(2), is_after_empty_start);
    }
}

#[test]
fn a_changing_directory_is_backed_up_without_any_scratch_space() {
    let place = Fixture::new();
    let mut writers =
        BusyWriters(&place, vec!["echo changed | dd of=data/big bs=1 seek=1048572 conv=notrunc"]);
    let scratch = place.0.path().join("could not be created");
    let saved = backup::save(&[place.source("data")], &scratch, &mut writers, &|| Ok(()));
    place.check_restores(&saved.unwrap().remove(0).unwrap().snapshot);
}

#[test]
fn a_repository_whose_snapshots_have_vanished_is_not_pruned() {
    let place = Fixture::new();
    let snapshot = place.save(&mut NoWriters);
    place.sh("mv repo/snapshots away");
    let error = place.forget_and_prune(&[]).unwrap_err().to_string();
    assert!(error.contains("lists no snapshots"), "{error}");
    place.check_restores(&snapshot);
}
