//! Tests freezes, leases and the write tracker against a program that writes in every known way.

use std::collections::BTreeMap;
use std::os::unix::fs::MetadataExt;
use std::path::PathBuf;
use std::process::Command;
use std::time::Duration;
use std::{fs, io};

use base::Millis;
use interfaces::runtime::{ContainerBackend, ContainerConfig};
use nix::time::{ClockId, clock_gettime};
use replication::{DirectoryWriters, Scanner, WrittenRanges};
use runtime::VolumeWriters;
use shim::cgroup::Cgroups;
use types::{Mount, MountKind};

use crate::scribble::{FILE_BYTES, WRITE_METHODS};
use crate::support::{TestHost, block_on, eventually, probe, shell, with};

pub(crate) const TESTS: &[crate::Test] = &[
    ("volume_freezes_expire", || block_on(freezes_end_by_themselves())),
    ("volume_leases_kill_frozen_containers", || block_on(leases_kill_also_the_frozen())),
    ("volume_syncs_see_all_ways_on_ext4", || block_on(rounds_see_all_ways("ext4"))),
    ("volume_syncs_see_all_ways_on_xfs", || block_on(rounds_see_all_ways("xfs"))),
    ("volume_syncs_see_all_ways_untracked", || block_on(rounds_see_all_ways("tmpfs"))),
    ("volume_tracker_is_precise_on_ext4", || block_on(tracker_is_precise("ext4"))),
    ("volume_tracker_is_precise_on_xfs", || block_on(tracker_is_precise("xfs"))),
];

fn with_volume(config: ContainerConfig) -> ContainerConfig {
    let source = "data".into();
    let target = "/v".into();
    let mount = Mount { kind: MountKind::Volume, source, target, ..Mount::default() };
    with(config, |config| config.spec.mounts = vec![mount])
}

async fn freezes_end_by_themselves() {
    let host = TestHost::new().await;
    host.start(&with_volume(shell("a", "sleep 600"))).await.unwrap();
    let is_frozen = || Cgroups::detect().unwrap().is_frozen(&host.group().join("a"));
    let mut writers = host.runtime.volume_writers("data");
    writers.freeze().unwrap();
    assert!(is_frozen() && writers.thaw() && !is_frozen());

    writers.freeze().unwrap();
    eventually("the thaw, though the reader hangs", async || !is_frozen()).await;
    writers.keep_alive().unwrap();
    assert!(!writers.thaw(), "the program has run meanwhile");

    writers.freeze().unwrap();
    host.run(&with_volume(shell("b", "true"))).await;
    assert!(!writers.thaw(), "another program has run meanwhile");

    host.runtime.pause("a").await.unwrap();
    writers.freeze().unwrap();
    assert!(writers.thaw() && is_frozen(), "a user's pause stays");
    host.runtime.unpause("a").await.unwrap();

    writers.freeze().unwrap();
    drop(writers);
    eventually("the thaw, when the reader is gone", async || !is_frozen()).await;
}

fn killed_at(kill_at: Millis) -> interfaces::volumes::VolumeLease {
    interfaces::volumes::VolumeLease { kill_at, pause_at: None }
}

async fn leases_kill_also_the_frozen() {
    let host = TestHost::new().await;
    let now = || Millis::from_duration(clock_gettime(ClockId::CLOCK_BOOTTIME).unwrap().into());
    for id in ["late", "lifted"] {
        host.runtime.create(&shell(id, "sleep 600")).await.unwrap();
        host.runtime.lease_container(id, Some(killed_at(now()))).await;
    }
    let error = host.runtime.start("late").await.unwrap_err();
    assert!(error.to_string().contains("must not run twice"), "{error}");
    host.runtime.lease_container("lifted", None).await;
    host.runtime.start("lifted").await.unwrap();
    host.runtime.pause("lifted").await.unwrap();
    let until = Millis(now().0 + 300);
    host.runtime.lease_container("lifted", Some(killed_at(until))).await;
    assert_eq!(host.wait("lifted").await.code, 137);
    assert!(now() >= until);
}

/// Records the contents of all files at the end of each freeze.
struct CheckedWriters {
    writers: VolumeWriters,
    dir: PathBuf,
    files: BTreeMap<PathBuf, Vec<u8>>,
    /// Freezes at which the ranges were known.
    tracked: u32,
}

impl DirectoryWriters for CheckedWriters {
    fn freeze(&mut self) -> io::Result<WrittenRanges> {
        self.writers.freeze().inspect(|changes| self.tracked += u32::from(changes.ranges.is_some()))
    }

    fn keep_alive(&mut self) -> io::Result<()> {
        self.writers.keep_alive()
    }

    fn thaw(&mut self) -> bool {
        let files = fs::read_dir(&self.dir).unwrap().flatten();
        let read =
            |file: fs::DirEntry| Some((file.file_name().into(), fs::read(file.path()).ok()?));
        self.files = files.filter_map(read).collect();
        self.writers.thaw()
    }
}

/// A new file system mounted over the host's volume directory.
struct Disk(PathBuf);

impl Disk {
    fn mount(host: &TestHost, kind: &str) -> Option<Self> {
        let image = host.dir.path().join("disk");
        let place = host.data_dir().join("volumes");
        let mut mount = Command::new("/bin/busybox");
        mount.args(["mount", "-t", kind]);
        if kind != "tmpfs" {
            fs::File::create(&image).unwrap().set_len(512 << 20).unwrap();
            let created = Command::new(format!("/sbin/mkfs.{kind}")).arg("-q").arg(&image).status();
            assert!(created.ok()?.success());
            mount.args(["-o", "loop"]);
        }
        mount.args([&image, &place]).status().unwrap().success().then_some(Self(place))
    }
}

impl Drop for Disk {
    fn drop(&mut self) {
        let _ = nix::mount::umount2(&self.0, nix::mount::MntFlags::MNT_DETACH);
    }
}

async fn rounds_see_all_ways(kind: &str) {
    let host = TestHost::new().await;
    let Some(_disk) = Disk::mount(&host, kind) else {
        return testkit::skip(format!("this machine cannot make and mount {kind}"));
    };
    let mut config = with_volume(probe("a", &["scribble"]));
    // The default profile forbids io_uring.
    config.spec.privileges = serde_json::from_str(r#"{"Seccomp":{"Mode":"unconfined"}}"#).unwrap();
    host.start(&config).await.unwrap();
    eventually("all ways", async || host.output("a").await.contains("anew")).await;
    let writers = host.runtime.volume_writers("data");
    let dir = host.runtime.volumes().path("data");
    let is_tracked = kind != "tmpfs";
    assert_eq!(writers.untracked().is_none(), is_tracked, "{:?}", writers.untracked());
    let mut scanner = Scanner::new(dir.clone());
    let mut copy = BTreeMap::<u64, Vec<u8>>::new();
    let mut witness = CheckedWriters { writers, dir, files: BTreeMap::new(), tracked: 0 };
    let rounds = std::env::var("SHOAL_ROUNDS").map_or(25, |text| text.parse().unwrap());
    for left in (0..rounds).rev() {
        tokio::time::sleep(Duration::from_millis(25)).await;
        if left == 0 {
            assert_eq!(host.stop("a", 0).await.code, 137, "{}", host.output("a").await);
        }
        let round = scanner.capture(&mut witness, &mut |object, at, bytes| {
            let file = copy.entry(object).or_default();
            let end = at as usize + bytes.len();
            file.resize(file.len().max(end), 0xff);
            file[at as usize..end].copy_from_slice(bytes);
            Ok(())
        });
        let round = match round {
            Err(error) if error.kind() == io::ErrorKind::ResourceBusy && left > 0 => continue,
            round => round.unwrap(),
        };
        assert!(!is_tracked || round.whole_bytes <= 3 * FILE_BYTES as u64, "{round:?}");
        assert_eq!(scanner.tree().entries.len() - 1, witness.files.len());
        for (at, entry) in scanner.tree().entries.iter().enumerate().skip(1) {
            let path = scanner.tree().path(at);
            let own = copy.entry(entry.object).or_default();
            let is_same = own[..entry.size as usize] == witness.files[&path];
            assert!(is_same || left > 0 && entry.name.starts_with(b"async"), "{path:?} differs");
        }
        scanner.audit_next_blocks().unwrap();
        assert_eq!(scanner.missed_write(), None);
    }
    assert_eq!(witness.tracked > rounds / 2, is_tracked, "{} rounds had ranges", witness.tracked);
    let taken = host.output("a").await;
    let rejected: Vec<_> =
        WRITE_METHODS.iter().filter(|way| !taken.lines().any(|item| item == **way)).collect();
    println!("ways that {kind} refuses: {rejected:?}");
    assert!(!is_tracked || rejected.iter().all(|way| ["clone", "async-uring"].contains(way)));
}

/// Direct reads are not writes, a truncation affects only the end of a file, and a large directory
/// stays right without being listed in the pause.
async fn tracker_is_precise(kind: &str) {
    let host = TestHost::new().await;
    let Some(_disk) = Disk::mount(&host, kind) else {
        return testkit::skip(format!("this machine cannot make and mount {kind}"));
    };
    host.run(&with_volume(shell("a", "true"))).await;
    let dir = host.runtime.volumes().path("data");
    let run = |script: &str| {
        let status = Command::new("sh").args(["-ec", script]).current_dir(&dir).status();
        assert!(status.unwrap().success(), "{script}");
    };
    run(
        "head -c 4194304 /dev/urandom >table; mkdir -p many/below; cd many; seq 2500 | xargs touch",
    );
    let inode = dir.join("table").metadata().unwrap().ino();
    let mut writers = host.runtime.volume_writers("data");
    let mut written = |script: &str| {
        run(script);
        let ranges = writers.freeze().unwrap().ranges.unwrap_or_default().remove(&inode);
        assert!(writers.thaw());
        ranges.unwrap_or_default()
    };
    written("true");
    assert_eq!(written("dd if=table of=/dev/null bs=64k iflag=direct status=none"), []);
    // A read may still be taken for a write that begins in its range right after it.
    written("true");
    let direct =
        written("dd if=/dev/zero of=table bs=8k count=1 oflag=direct conv=notrunc status=none");
    assert_eq!(direct.iter().map(|range| range.end).max(), Some(8_192));
    let cut = written("truncate -s 4000000 table; truncate -s 4194304 table");
    assert!(cut.iter().any(|range| range.start <= 4_000_000 && range.end >= 4_194_304), "{cut:?}");
    assert!(cut.iter().all(|range| range.end <= 8_192 || range.start > 3_900_000), "{cut:?}");

    let mut scanner = Scanner::new(dir.clone());
    for script in [
        "true",
        "chmod 600 many/1; touch -d 2001-01-01 many/2; truncate -s 9 many/3; rm many/4",
        "chmod 700 . many/below",
        "ln many/5 many/below/link; mv many moved; echo more >>moved/5; ln -s table moved/below/s",
        "mkdir -p ../../new/dir; echo x >../../new/dir/file; mv ../../new .; mv moved/below ../..",
    ] {
        run(script);
        let round = scanner.capture(&mut writers, &mut |_, _, _| Ok(())).unwrap();
        assert!(round.listed < 10, "{script}: {round:?}");
        let mut fresh = Scanner::new(dir.clone());
        fresh.capture(&mut replication::NoWriters, &mut |_, _, _| Ok(())).unwrap();
        assert!(scanner.tree() == fresh.tree(), "{script}");
    }
}
