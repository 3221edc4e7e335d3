//! Repositories against restic itself, of the package of that name.

#![allow(clippy::unwrap_used)] // A test: see the lints of the workspace.

use std::fs;
use std::io;
use std::path::Path;
use std::process::Command;

use backup::{Repository, Snapshot, Target};
use copy::{Changes, NoWriters, Writers};

const FILES: &str = r#"mkdir -p data/sub/empty && cd data
    head -c 3500000 /dev/urandom > big; ln big sub/link; : > none; truncate -s 3M holes
    echo odd > "$(printf 'a"b\\c\n\377é')"; ln -s ../nowhere sub/soft; mkfifo pipe
    chown -h 70:71 big sub/soft . 2>/dev/null; chmod 6751 big; chmod 1770 sub; chmod 700 .
    touch -d '1999-01-02 03:04:05.678' none"#;

const DESCRIBE: &str = r"find . -printf '%p %M %U:%G %n %l %T@\n' | sort
    find . -type f -exec sha256sum {} + | sort";

struct Place(tempfile::TempDir, Repository);

fn sh(dir: &Path, script: &str) -> String {
    let mut command = Command::new("sh");
    command.env("RESTIC_PASSWORD", "word").env("RESTIC_REPOSITORY", "repo");
    command.env("RESTIC_CACHE_DIR", dir.join("cache"));
    let output = command.current_dir(dir).args(["-c", script]).output().unwrap();
    assert!(output.status.success(), "{script}: {output:?}");
    output.stdout.escape_ascii().to_string()
}

impl Place {
    fn new() -> Self {
        let dir = tempfile::tempdir().unwrap();
        sh(dir.path(), FILES);
        let repository =
            Repository::open_or_create(Target::Folder(dir.path().join("repo")), "word");
        Self(dir, repository.unwrap())
    }

    fn sh(&self, script: &str) -> String {
        sh(self.0.path(), script)
    }

    fn save(&self, writers: &mut dyn Writers) -> Snapshot {
        self.1.save("data", &self.0.path().join("data"), self.0.path(), writers).unwrap()
    }

    fn restore(&self, snapshot: &Snapshot) -> io::Result<()> {
        self.1.restore(snapshot, &self.0.path().join("ours"), &|| Ok(()))
    }

    fn check_same(&self, folder: &str) {
        let [expected, found] =
            ["data", folder].map(|name| sh(&self.0.path().join(name), DESCRIBE));
        assert_eq!(found, expected);
    }
}

/// Writers that run a script after each pass but the last.
struct Busy<'a>(&'a Place, Vec<&'a str>);

impl Writers for Busy<'_> {
    fn freeze(&mut self) -> io::Result<Changes> {
        NoWriters.freeze()
    }

    fn proceed(&mut self) -> io::Result<()> {
        Ok(())
    }

    fn thaw(&mut self) -> bool {
        self.1.pop().map(|script| self.0.sh(script)).is_none()
    }
}

#[test]
fn restic_restores_a_folder_that_changed_while_it_was_saved() {
    let place = Place::new();
    xattr::set(place.0.path().join("data/none"), "user.note", b"\0\xff").unwrap();
    let scripts = vec![
        "truncate -s 3300000 data/big; echo new > data/sub/new; truncate -s 16384 data/holes",
        "truncate -s 1500000 data/big",
        "echo changed | dd of=data/big bs=1 seek=1048572 conv=notrunc",
    ];
    let snapshot = place.save(&mut Busy(&place, scripts));
    assert_eq!(place.1.snapshots("data").unwrap(), std::slice::from_ref(&snapshot));
    place.sh("restic check --read-data && restic restore latest --verify --target theirs");
    place.restore(&snapshot).unwrap();
    for folder in ["ours", "theirs/data"] {
        place.check_same(folder);
        let note = xattr::get(place.0.path().join(folder).join("none"), "user.note");
        assert_eq!(note.unwrap().unwrap(), b"\0\xff");
    }
}

#[test]
fn pruning_leaves_the_data_of_all_other_snapshots() {
    let place = Place::new();
    let first = place.save(&mut NoWriters);
    place.sh("echo changed | dd of=data/big bs=1 seek=1500000 conv=notrunc");
    let second = place.save(&mut NoWriters);
    assert!((1 << 20..1_060_000).contains(&second.added_bytes), "{second:?}");
    place.sh("echo own > foreign; restic backup foreign; truncate -s 1M data/big");
    let last = place.save(&mut NoWriters);
    place.1.forget(&[first, second], &|| Ok(())).unwrap();
    assert_eq!(place.1.snapshots("data").unwrap(), std::slice::from_ref(&last));
    place.sh("test $(cat repo/data/*/* | wc -c) -lt 1100000");
    place.sh("restic check --read-data && restic prune --max-unused 0");
    assert_eq!(place.sh("restic dump latest /foreign --path $PWD/foreign"), "own\\n");
    place.restore(&last).unwrap();
    place.check_same("ours");
}

#[test]
fn nothing_is_pruned_during_a_backup() {
    struct Pruner<'a>(&'a Repository, Vec<Snapshot>);
    impl Writers for Pruner<'_> {
        fn freeze(&mut self) -> io::Result<Changes> {
            let error = self.0.forget(&self.1, &|| Ok(())).unwrap_err();
            assert_eq!(error.kind(), io::ErrorKind::ResourceBusy);
            NoWriters.freeze()
        }
        fn proceed(&mut self) -> io::Result<()> {
            Ok(())
        }
        fn thaw(&mut self) -> bool {
            true
        }
    }
    let place = Place::new();
    place.save(&mut Pruner(&place.1, vec![place.save(&mut NoWriters)]));
    assert_eq!(place.1.snapshots("data").unwrap().len(), 2);
}

#[test]
fn a_repository_shows_neither_names_nor_contents() {
    let place = Place::new();
    // Random bytes do not compress, so only encryption can hide them.
    place.sh("head -c 99 /dev/urandom | tr -d '\\n\\0' > data/confidential");
    place.save(&mut NoWriters);
    let find = |folder| {
        place.sh(&format!("LC_ALL=C grep -rlaF -f data/confidential -e confidential {folder} || :"))
    };
    assert_eq!([find("data"), find("repo")], ["data/confidential\\n", ""]);
}

#[test]
fn damage_and_foreign_places_are_refused() {
    let place = Place::new();
    let snapshot = place.save(&mut NoWriters);
    place.sh("echo damage | dd of=$(ls -S repo/data/*/* | head -1) bs=1 seek=99999 conv=notrunc");
    let error = place.restore(&snapshot).unwrap_err().to_string();
    assert!(error.contains("repo/data/") && error.contains("damaged"), "{error}");
    assert!(!fs::exists(place.0.path().join("ours")).unwrap());
    // The next backup mends a repository whose damaged pack was removed.
    place.sh("rm $(ls -S repo/data/*/* | head -1)");
    place.save(&mut NoWriters);
    place.restore(&snapshot).unwrap();
    for (folder, words) in [("repo", "another password"), ("", "files of no repository")] {
        let opened =
            Repository::open_or_create(Target::Folder(place.0.path().join(folder)), "other");
        assert!(opened.err().unwrap().to_string().contains(words));
    }
}
