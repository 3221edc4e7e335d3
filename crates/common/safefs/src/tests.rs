//! Deep trees, mounts, and names that change while they are in use. Some tests need root.

use std::ffi::OsStr;
use std::fs::{self, File};
use std::io::Write;
use std::os::fd::OwnedFd;
use std::os::unix::fs::{MetadataExt, symlink};
use std::sync::atomic::{AtomicBool, Ordering};

use nix::fcntl::{AT_FDCWD, OFlag, RenameFlags, renameat2};
use nix::mount::{MsFlags, mount};
use nix::sched::{CloneFlags, unshare};
use nix::sys::stat::{Mode, SFlag};
use nix::sys::time::TimeSpec;

use super::*;

fn name(text: &str) -> &OsStr {
    OsStr::new(text)
}

/// In memory where possible, which is several times faster.
fn scratch() -> tempfile::TempDir {
    tempfile::tempdir_in("/dev/shm").or_else(|_| tempfile::tempdir()).unwrap()
}

/// Creates `levels` nested directories, and returns the innermost.
fn nest(top: &Path, levels: usize) -> OwnedFd {
    (0..levels).fold(open(top).unwrap(), |dir, _| create_dir(dir, name("d")).unwrap())
}

#[test]
fn a_tree_25000_levels_deep_is_measured_and_removed_with_a_small_stack() {
    let dir = scratch();
    create_file(nest(dir.path(), 25_000), name("file")).unwrap().write_all(b"12345").unwrap();
    let top = dir.path().join("d");
    let work = move || {
        assert_eq!(size(&top), 5);
        remove(&top).unwrap();
    };
    std::thread::Builder::new().stack_size(128 << 10).spawn(work).unwrap().join().unwrap();
    assert_eq!(fs::read_dir(dir.path()).unwrap().count(), 0);
}

#[test]
fn a_walk_keeps_two_descriptors_open_at_any_depth() {
    let dir = scratch();
    nest(dir.path(), 100);
    let mut walk = Walk::new(open(dir.path()).unwrap(), Mounts::Enter).unwrap();
    while walk.depth() < 100 {
        let name = walk.next_name().unwrap().unwrap();
        assert!(walk.enter(&name).unwrap());
    }
    let targets = fs::read_dir("/proc/self/fd").unwrap().flat_map(|fd| fd?.path().read_link());
    assert_eq!(targets.filter(|target| target.starts_with(dir.path())).count(), 2);
}

#[test]
fn two_threads_can_remove_the_same_tree() {
    let dir = scratch();
    nest(dir.path(), 2_000);
    let top = dir.path().join("d");
    std::thread::scope(|scope| {
        scope.spawn(|| remove(&top).unwrap());
        remove(&top).unwrap();
    });
    assert!(!top.exists());
    remove(&top.join("missing")).unwrap();
}

#[test]
fn a_walk_does_not_follow_a_directory_that_is_moved_out_of_the_tree() {
    let dir = scratch();
    for path in ["tree/a/b/c", "tree/a/z", "tree/z", "outside/z/secret"] {
        fs::create_dir_all(dir.path().join(path)).unwrap();
    }
    let mut walk = Walk::new(open(&dir.path().join("tree")).unwrap(), Mounts::Enter).unwrap();
    let mut seen = Vec::new();
    while let Some(name) = walk.next_name().unwrap() {
        seen.push(walk.path().join(&name).display().to_string());
        walk.enter(&name).unwrap();
        if name == "c" {
            fs::rename(dir.path().join("tree/a/b"), dir.path().join("outside/b")).unwrap();
        }
    }
    assert_eq!(seen, ["a", "a/b", "a/b/c", "a/z", "z"]);
}

#[test]
fn removal_stays_inside_while_a_directory_and_a_symlink_trade_places() {
    let dir = scratch();
    let outside = dir.path().join("outside");
    let tree = dir.path().join("tree");
    fs::create_dir(&outside).unwrap();
    fs::write(outside.join("file"), "").unwrap();
    let is_over = AtomicBool::new(false);
    std::thread::scope(|scope| {
        scope.spawn(|| {
            let [a, b] = ["a", "b"].map(|name| tree.join(name));
            while !is_over.load(Ordering::Relaxed) {
                let _ = renameat2(AT_FDCWD, &a, AT_FDCWD, &b, RenameFlags::RENAME_EXCHANGE);
            }
        });
        for _ in 0..500 {
            let _ = fs::create_dir_all(tree.join("a"));
            let _ = symlink(&outside, tree.join("b"));
            let _ = remove(&tree);
        }
        is_over.store(true, Ordering::Relaxed);
    });
    remove(&tree).unwrap();
    assert!(outside.join("file").exists());
}

#[test]
fn removal_skips_a_bind_mount_and_removes_the_rest() {
    let dir = scratch();
    for path in ["tree/a/mounted", "tree/z/z", "data/kept"] {
        fs::create_dir_all(dir.path().join(path)).unwrap();
    }
    let none = None::<&str>;
    let mounted = dir.path().join("tree/a/mounted");
    // The mount is gone with the thread's namespace.
    let work = || {
        unshare(CloneFlags::CLONE_FS | CloneFlags::CLONE_NEWNS).unwrap();
        mount(none, "/", none, MsFlags::MS_REC | MsFlags::MS_PRIVATE, none).unwrap();
        mount(Some(&dir.path().join("data")), &mounted, none, MsFlags::MS_BIND, none).unwrap();
        [&dir.path().join("tree"), &mounted].map(|path| remove(path).unwrap_err().to_string())
    };
    let errors = std::thread::scope(|scope| scope.spawn(work).join().unwrap());
    assert_eq!(errors, ["mounted is a mount point: unmount it first"; 2]);
    assert!(dir.path().join("data/kept").exists());
    assert!(!dir.path().join("tree/z").exists());
}

#[test]
fn metadata_goes_to_the_created_inode_and_never_through_a_symlink() {
    let dir = scratch();
    let victim = dir.path().join("victim");
    let facts = |path: &Path| {
        let meta = path.symlink_metadata().unwrap();
        (meta.mode() & 0o7777, meta.uid(), meta.mtime())
    };
    fs::write(&victim, "").unwrap();
    let before = facts(&victim);
    let top = open(dir.path()).unwrap();
    let all = [
        ("file", create_file(&top, name("file")).unwrap().into(), 0o751),
        ("dir", create_dir(&top, name("dir")).unwrap(), 0o751),
        ("fifo", create_node(&top, name("fifo"), SFlag::S_IFIFO, 0).unwrap(), 0o751),
        ("link", create_symlink(&top, name("link"), victim.as_os_str()).unwrap(), 0o777),
    ];
    for (text, fd, mode) in all {
        let path = dir.path().join(text);
        fs::rename(&path, path.with_extension("moved")).unwrap();
        symlink(&victim, &path).unwrap();
        set_owner(&fd, 7, 7).unwrap();
        set_mode(&fd, 0o751).unwrap();
        set_times(&fd, TimeSpec::new(5, 0), TimeSpec::new(5, 0)).unwrap();
        set_attribute(&fd, b"trusted.test", b"1").unwrap();
        assert_eq!(facts(&path.with_extension("moved")), (mode, 7, 5), "{text}");
        assert_eq!(facts(&victim), before, "{text}");
        assert_eq!(attribute(File::open(&victim).unwrap(), b"trusted.test").unwrap(), None);
        assert!(create_dir(&top, name(text)).is_err() && create_file(&top, name(text)).is_err());
    }
}

#[test]
fn a_special_file_is_never_opened_for_reading() {
    let dir = scratch();
    let path = dir.path().join("passwd");
    nix::unistd::mkfifo(&path, Mode::S_IRWXU).unwrap();
    let root = Root::open(dir.path()).unwrap();
    assert!(open_regular(open(&path).unwrap(), OFlag::empty()).is_err());
    assert!(!Cursor::new(&root, Mounts::Enter).unwrap().enter(name("passwd")).unwrap());
    // A writer blocks until somebody opens the FIFO for reading, which `O_PATH` doesn't do.
    let was_woken = std::thread::scope(|scope| {
        let writer = scope.spawn(|| File::options().write(true).open(&path).unwrap());
        for _ in 0..2_000 {
            assert_eq!(root.read_text(Path::new("passwd")).unwrap(), None);
            std::thread::yield_now();
        }
        let was_woken = writer.is_finished();
        let _reader = File::options().read(true).write(true).open(&path).unwrap();
        writer.join().unwrap();
        was_woken
    });
    assert!(!was_woken, "the FIFO was opened");
}

#[test]
fn a_path_that_is_too_long_is_refused_with_the_limit() {
    let dir = scratch();
    let error = Root::open(dir.path()).unwrap().open_or_create_dir("d/".repeat(25_000).as_ref());
    let error = error.unwrap_err().to_string();
    assert!(error.ends_with("is longer than the limit of 4095 bytes") && error.len() < 200);
    assert_eq!(fs::read_dir(dir.path()).unwrap().count(), 0);
}

#[test]
fn a_parent_is_not_reached_through_a_symlink_with_or_without_openat2() {
    let dir = scratch();
    fs::create_dir_all(dir.path().join("a/b")).unwrap();
    symlink("a", dir.path().join("link")).unwrap();
    let root = Root::open(dir.path()).unwrap();
    for (path, is_reached) in [("", true), ("a/b", true), ("link", false), ("link/b", false)] {
        assert_eq!(root.open_parent(&Path::new(path).join("x")).is_ok(), is_reached, "{path}");
        assert_eq!(root.open_dir_stepwise(Path::new(path)).is_ok(), is_reached, "{path}");
    }
    assert!(root.open_dir_stepwise(Path::new("a/../..")).is_err());
}

#[test]
fn files_are_made_where_dangling_links_lead() {
    let dir = scratch();
    let dir = dir.path();
    fs::create_dir_all(dir.join("etc")).unwrap();
    for (name, target) in [("a", "../run/x/stub"), ("b", "/run/b"), ("c", "c"), ("d", "a")] {
        symlink(target, dir.join("etc").join(name)).unwrap();
    }
    let root = Root::open(dir).unwrap();
    for name in ["a", "b", "d", "plain"] {
        root.ensure_file(&Path::new("/etc").join(name)).unwrap();
    }
    assert!(root.ensure_file(Path::new("/etc/c")).is_err(), "it leads to itself");
    for created in ["run/x/stub", "run/b", "etc/plain"] {
        assert!(dir.join(created).is_file(), "{created}");
    }
}

#[test]
fn links_do_not_lead_out_of_the_root() {
    let dir = scratch();
    let dir = dir.path();
    fs::create_dir_all(dir.join("inside")).unwrap();
    symlink("/etc", dir.join("link")).unwrap();
    symlink("../../../../../etc/passwd", dir.join("inside/up")).unwrap();
    let root = Root::open(dir).unwrap();
    assert_eq!(root.read_text(Path::new("link/passwd")).unwrap(), None);
    assert_eq!(root.read_text(Path::new("/inside/up")).unwrap(), None);
    root.open_or_create_dir(Path::new("/inside/a/b")).unwrap();
    assert!(dir.join("inside/a/b").is_dir());
    root.open_or_create_dir(Path::new("/link/evil")).unwrap();
    assert!(dir.join("etc/evil").is_dir() && !Path::new("/etc/evil").exists());
}
