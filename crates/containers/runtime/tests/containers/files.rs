//! Tests copying files in and out of containers, and reading their processes and usage.

use std::io::Read;

use bytes::Bytes;
use futures::StreamExt;
use types::{Mount, MountKind, VolumeOptions};

use crate::support::{TestHost, append, block_on, eventually, shell, with};

pub(crate) const TESTS: &[crate::Test] = &[
    ("files_are_copied_out_and_in", || block_on(files_are_copied())),
    ("a_copy_does_not_leave_the_container", || block_on(a_copy_stays_inside())),
    ("an_exited_container_can_be_copied_from", || block_on(ended_ones_can_be_read())),
    (
        "an_exited_container_is_copied_with_its_volumes",
        || block_on(ended_ones_keep_their_volumes()),
    ),
    ("processes_and_usage_are_read", || block_on(processes_and_usage_are_read())),
];

/// Names and contents of an archive from a container.
pub(crate) async fn copied_out(host: &TestHost, id: &str, path: &str) -> Vec<(String, String)> {
    let pieces: Vec<_> = host.runtime.copy_out(id, path).await.unwrap().collect().await;
    let bytes: Vec<u8> = pieces.into_iter().flat_map(|piece| piece.unwrap().to_vec()).collect();
    let mut archive = tar::Archive::new(&bytes[..]);
    let entries = archive.entries().unwrap().map(|entry| {
        let mut entry = entry.unwrap();
        let mut text = Vec::new();
        entry.read_to_end(&mut text).unwrap();
        let text = String::from_utf8_lossy(&text).into_owned();
        (entry.path().unwrap().display().to_string(), text)
    });
    entries.collect()
}

pub(crate) fn pieces(archive: Vec<u8>) -> interfaces::runtime::BoxStream<std::io::Result<Bytes>> {
    let pieces: Vec<_> = archive.chunks(1_000).map(|c| Ok(Bytes::copy_from_slice(c))).collect();
    Box::pin(futures::stream::iter(pieces))
}

pub(crate) fn archive(entries: &[(tar::EntryType, &str, &str)]) -> Vec<u8> {
    let mut builder = tar::Builder::new(Vec::new());
    for (kind, name, text) in entries {
        if kind.is_symlink() || kind.is_hard_link() {
            let mut header = tar::Header::new_gnu();
            header.set_entry_type(*kind);
            header.set_mode(0o777);
            header.set_size(0);
            header.set_uid(0);
            header.set_gid(0);
            header.set_mtime(0);
            builder.append_link(&mut header, name, text).unwrap();
        } else {
            append(&mut builder, *kind, name, 0o750, text.as_bytes());
        }
    }
    builder.into_inner().unwrap()
}

pub(crate) const FILE: tar::EntryType = tar::EntryType::Regular;
const DIR: tar::EntryType = tar::EntryType::Directory;

async fn files_are_copied() {
    let host = TestHost::new().await;
    host.start(&shell("a", "touch /tmp/ready; sleep 1000")).await.unwrap();
    let files =
        archive(&[(DIR, "d/", ""), (FILE, "d/one", "1"), (tar::EntryType::Link, "d/two", "d/one")]);
    host.runtime.copy_in("a", "/tmp", false, pieces(files)).await.unwrap();
    let expected = [("d/", ""), ("d/one", "1"), ("d/two", "")];
    let expected = expected.map(|(name, text)| (name.to_owned(), text.to_owned()));
    assert_eq!(copied_out(&host, "a", "/tmp/d").await, expected);
    assert_eq!(copied_out(&host, "a", "tmp/d/one").await, [("one".to_owned(), "1".to_owned())]);
    let names = |all: Vec<(String, String)>| all.into_iter().map(|(name, _)| name);
    // Docker clients replace the first component, or a dot, with their own name.
    let found: Vec<String> = names(copied_out(&host, "a", "/tmp/d/").await).collect();
    assert_eq!(found, ["d/", "d/one", "d/two"]);
    let found: Vec<String> = names(copied_out(&host, "a", "/tmp/d/.").await).collect();
    assert_eq!(found, ["./", "./one", "./two"]);
    assert_eq!(host.runtime.stat_path("a", "/tmp/d/.").await.unwrap().name, ".");
    let whole: Vec<String> = names(copied_out(&host, "a", "/").await).collect();
    assert!(whole.contains(&"/etc/passwd".to_owned()), "{whole:?}");
    let own = whole.iter().filter(|name| name.starts_with("/proc/") || name.starts_with("/sys/"));
    assert_eq!(own.count(), 2, "the kernel's files are no data");

    let facts = host.runtime.stat_path("a", "/tmp/d").await.unwrap();
    assert_eq!((facts.name.as_str(), facts.mode), ("d", 0o040_750));
    let link = host.runtime.stat_path("a", "/bin/sh").await.unwrap();
    assert_eq!((link.name.as_str(), link.target.as_str()), ("sh", "busybox"));
    let missing = host.runtime.stat_path("a", "/no/such").await.unwrap_err().to_string();
    assert!(missing.contains("path /no/such in container"), "{missing}");

    for (path, entry, problem) in [
        ("/tmp", (FILE, "d", "x"), "cannot overwrite directory"),
        ("/tmp/d", (DIR, "one", ""), "cannot overwrite non-directory"),
        ("/tmp", (FILE, "../x", "x"), "points outside"),
    ] {
        let mut files = archive(&[(entry.0, "placeholder", entry.2)]);
        // The tar builder rejects names with `..`.
        files[..100].fill(0);
        files[..entry.1.len()].copy_from_slice(entry.1.as_bytes());
        let mut header = tar::Header::from_byte_slice(&files[..512]).clone();
        header.set_cksum();
        files[..512].copy_from_slice(header.as_bytes());
        let rejected = host.runtime.copy_in("a", path, false, pieces(files)).await.unwrap_err();
        assert!(rejected.to_string().contains(problem), "{rejected}");
    }
}

async fn a_copy_stays_inside() {
    let host = TestHost::new().await;
    let outside = host.dir.path().join("outside");
    std::fs::create_dir(&outside).unwrap();
    std::fs::write(outside.join("key"), "of the host").unwrap();
    let target = outside.to_str().unwrap().to_owned();
    host.start(&shell("a", &format!("ln -s {target} /tmp/link; ln -s / /tmp/root; sleep 1000")))
        .await
        .unwrap();
    eventually("the links are there", async || {
        host.runtime.stat_path("a", "/tmp/root").await.is_ok()
    })
    .await;
    assert!(host.runtime.copy_out("a", "/tmp/link/key").await.is_err());
    assert!(host.runtime.copy_out("a", "/tmp/root/../../../proc/1/root/etc").await.is_err());
    let out = copied_out(&host, "a", "/tmp/root/etc/passwd").await;
    assert!(out[0].1.starts_with("root:x:0:0:root:/root:/bin/sh\napp:"), "the container's own");

    // A symlink from the archive itself can't lead outside either.
    let files = archive(&[(tar::EntryType::Symlink, "way", &target), (FILE, "way/new", "written")]);
    let _ = host.runtime.copy_in("a", "/tmp", false, pieces(files)).await;
    assert!(!outside.join("new").exists());
}

async fn ended_ones_can_be_read() {
    let host = TestHost::new().await;
    let script = "echo kept > /tmp/dump; rm /etc/group; exit 3";
    assert_eq!(host.run(&shell("a", script)).await.0.code, 3);
    let dump = copied_out(&host, "a", "/tmp/dump").await;
    assert_eq!(dump, [("dump".to_owned(), "kept\n".to_owned())]);
    assert!(host.runtime.stat_path("a", "/etc/group").await.is_err(), "it was removed");
    assert!(host.runtime.stat_path("a", "/etc/passwd").await.is_ok());
    let rejected = host.runtime.copy_in("a", "/tmp", false, pieces(archive(&[]))).await;
    assert!(rejected.unwrap_err().to_string().contains("is not running"));
    let mounts = std::fs::read_to_string("/proc/self/mountinfo").unwrap();
    assert!(!mounts.contains(host.dir.path().to_str().unwrap()), "nothing stays mounted");
}

async fn ended_ones_keep_their_volumes() {
    let host = TestHost::new().await;
    let outside = host.dir.path().join("outside");
    std::fs::create_dir(&outside).unwrap();
    std::fs::write(outside.join("conf"), "of the host").unwrap();
    let mount = |kind, source: &str, target: &str, subpath: &str| Mount {
        kind,
        source: source.into(),
        target: target.into(),
        volume: Some(VolumeOptions { subpath: subpath.into(), ..VolumeOptions::default() }),
        ..Mount::default()
    };
    let outside = outside.to_str().unwrap();
    let volume = MountKind::Volume;
    host.runtime.volumes().create("deep", runtime::Volume::default()).await.unwrap();
    std::fs::create_dir_all(host.runtime.volumes().path("deep").join("in/side")).unwrap();
    let script = "echo db >/srv/data/db; mkdir /srv/data/d; echo 1 >/srv/data/d/x; \
                  echo 2 >/srv/deep/y; echo own >/srv/own";
    let config = with(shell("a", script), |c| {
        c.spec.mounts = vec![
            mount(volume, "data", "/srv/data", ""),
            mount(volume, "deep", "/srv/deep", "in/side"),
            mount(MountKind::Bind, &format!("{outside}/conf"), "/srv/conf", ""),
        ];
    });
    assert_eq!(host.run(&config).await.0.code, 0);
    let all = async |path: &str| -> Vec<String> {
        let found = copied_out(&host, "a", path).await.into_iter();
        found.map(|(name, text)| format!("{name} {}", text.trim())).collect()
    };
    let data = ["data/ ", "data/d/ ", "data/d/x 1", "data/db db"];
    assert_eq!(all("/srv/data").await, data);
    assert_eq!(all("/srv/data/d/x").await, ["x 1"]);
    let above = ["srv/ ", "srv/conf of the host", "srv/data/ ", "srv/data/d/ ", "srv/data/d/x 1"];
    let below = ["srv/data/db db", "srv/deep/ ", "srv/deep/y 2", "srv/own own"];
    assert_eq!(all("/srv").await, [&above[..], &below].concat());
    assert_eq!(host.runtime.stat_path("a", "/srv/data/db").await.unwrap().size, 3);
    assert!(host.runtime.stat_path("a", "/srv/data/none").await.is_err());
    assert!(all("/etc/hosts").await[0].contains("localhost"), "the file that it had");
}

async fn processes_and_usage_are_read() {
    let host = TestHost::new().await;
    host.start(&shell("a", "sleep 1234 & i=0; while :; do i=$((i+1)); done")).await.unwrap();
    let busy = async || {
        let usage = host.runtime.usage("a").await.unwrap().unwrap();
        usage.cpu_ns > 50_000_000 && usage.processes == 2
    };
    eventually("it has used a processor", busy).await;
    let usage = host.runtime.usage("a").await.unwrap().unwrap();
    assert!(usage.memory_bytes > 0 && usage.memory_limit >= usage.memory_bytes, "{usage:?}");
    assert!(usage.node_ns > usage.cpu_ns, "{usage:?}");
    let listed = host.runtime.processes("a", "-o pid,comm,args").await.unwrap();
    assert_eq!(listed.titles, ["PID", "COMMAND", "COMMAND"]);
    let commands: Vec<&str> = listed.rows.iter().map(|row| row[2].as_str()).collect();
    assert!(commands.contains(&"sleep 1234"), "{commands:?}");
    host.stop("a", 0).await;
    assert_eq!(host.runtime.usage("a").await.unwrap(), None);
    assert!(host.runtime.processes("a", "").await.is_err());
}
