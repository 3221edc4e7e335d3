//! Tests the IDs of containers with user namespaces: in the kernel, on disk and in archives.

use std::collections::BTreeMap;
use std::os::unix::fs::MetadataExt;
use std::path::Path;

use bytes::Bytes;
use futures::{Stream, StreamExt};
use runtime::NewImage;
use shim::cgroup::Cgroups;
use types::{Mount, MountKind, TmpfsOptions};

use crate::exec::{command, exec};
use crate::files::{FILE, archive, pieces};
use crate::sandboxes::{USERNS, inside, is_available};
use crate::support::{
    IMAGE, TestHost, base_layer, block_on, config_json, eventually, image_archive, shell, with,
};

pub(crate) const TESTS: &[crate::Test] = &[
    ("each_user_namespace_has_its_own_host_ids", || block_on(ids_are_its_own())),
    ("a_user_namespace_keeps_owners_on_disk", || block_on(owners_are_kept())),
    ("a_user_namespace_fills_volumes_with_any_owner", || block_on(fills_keep_owners())),
    ("a_user_namespace_never_falls_back", || block_on(there_is_no_fallback())),
];

fn mount(kind: MountKind, source: &str, target: &str) -> Mount {
    Mount { kind, source: source.into(), target: target.into(), ..Mount::default() }
}

/// Returns all user and group IDs that the processes of a container have on the host.
fn host_ids(host: &TestHost, id: &str) -> Vec<u32> {
    let pids = Cgroups::detect().unwrap().processes(&host.group().join(id));
    let read = |pid| std::fs::read_to_string(format!("/proc/{pid}/status")).unwrap_or_default();
    let statuses: String = pids.into_iter().map(read).collect();
    let is_ids = |line: &&str| ["Uid:", "Gid:", "Groups:"].iter().any(|it| line.starts_with(it));
    let words = statuses.lines().filter(is_ids).flat_map(|line| line.split_whitespace().skip(1));
    words.map(|word| word.parse().unwrap()).collect()
}

async fn ids_are_its_own() {
    let host = TestHost::new().await;
    if !is_available(&host, USERNS) {
        return;
    }

    let mut ranges = Vec::new();
    for id in ["a", "b"] {
        let options = vec![vec!["uid".into(), "7".into()]];
        let tmpfs = Some(TmpfsOptions { options, ..TmpfsOptions::default() });
        let config = with(inside(USERNS, shell(id, "sleep 1000")), |c| {
            c.spec.tty = true;
            c.spec.mounts = vec![
                Mount { tmpfs, ..mount(MountKind::Tmpfs, "", "/scratch") },
                mount(MountKind::Image, IMAGE, "/image"),
            ];
        });
        host.start(&config).await.unwrap();
        let exec = host.runtime.create_exec(id, command("sleep 1000")).unwrap();
        host.runtime.start_exec(&exec, None).await.unwrap();

        let mut found: Vec<u32> = host_ids(&host, id).iter().map(|id| id >> 16).collect();
        found.dedup();
        assert!(matches!(found[..], [range] if range >= 0x7000), "{found:x?}");
        ranges.extend(found);
    }
    assert_ne!(ranges[0], ranges[1]);

    let script = "stat -c %u:%g / /bin/sh /dev /dev/null /dev/shm /etc/hosts /image/etc/passwd \
                  /scratch /dev/console; \
                  echo >> /etc/hosts && touch /dev/x /dev/shm/x && echo writes";
    let expected = format!("{}7:0\n0:5\nwrites\n", "0:0\n".repeat(7));
    assert_eq!(exec(&host, "a", command(script)).await, (expected, String::new(), 0));
}

async fn owners_in(
    stream: impl Stream<Item = std::io::Result<Bytes>>,
) -> BTreeMap<String, (u64, u64)> {
    let bytes = stream.map(|piece| piece.unwrap()).collect::<Vec<_>>().await.concat();
    let mut archive = tar::Archive::new(&bytes[..]);
    let entries = archive.entries().unwrap().map(Result::unwrap).map(|entry| {
        let header = entry.header();
        (
            entry.path().unwrap().display().to_string(),
            (header.uid().unwrap(), header.gid().unwrap()),
        )
    });
    entries.collect()
}

fn owner_of(path: &Path) -> (u32, u32) {
    path.metadata().map(|found| (found.uid(), found.gid())).unwrap()
}

async fn fills_keep_owners() {
    let host = TestHost::new().await;
    if !is_available(&host, USERNS) {
        return;
    }

    let mut header = tar::Header::new_gnu();
    header.set_size(0);
    header.set_mode(0o644);
    header.set_uid(100_000);
    header.set_gid(0);
    header.set_mtime(0);
    let mut layer = tar::Builder::new(Vec::new());
    layer.append_data(&mut header, "etc/high", &b""[..]).unwrap();
    let layers = [&base_layer(), &layer.into_inner().unwrap()];
    host.load(image_archive(&layers, &["high:latest"], config_json())).await.unwrap();

    // This task fills the volume from the image, and creates its working directory.
    let filler = with(inside(USERNS, shell("fill", "stat -c %u:%g /etc/group .")), |c| {
        c.spec.image = "high".into();
        c.spec.mounts = vec![mount(MountKind::Volume, "filled", "/etc")];
        (c.spec.user, c.spec.workdir) = ("app".into(), "/work".into());
    });
    assert_eq!(host.run(&filler).await.1, "0:0\n1000:1001\n");
    let filled = host.runtime.volumes().path("filled");
    assert_eq!(["group", "high"].map(|it| owner_of(&filled.join(it))), [(0, 0), (100_000, 0)]);
}

async fn owners_are_kept() {
    let host = TestHost::new().await;
    if !is_available(&host, USERNS) {
        return;
    }

    let script = "touch /data/f /f; busybox chown 5:6 /data/f /f /etc/passwd; \
                  busybox rm /bin/plain; echo ready; sleep 1000";
    let mut config = host
        .create_standalone("a", script, |c| {
            c.container.spec.set_sandbox("auto", "");
            c.container.spec.mounts = vec![mount(MountKind::Volume, "data", "/data")];
        })
        .await;
    host.start_run(&config, 1).await;
    eventually("it has written", async || host.output("a").await.contains("ready")).await;

    let volume = host.runtime.volumes().path("data");
    for path in ["/data", "/"] {
        let files = pieces(archive(&[(FILE, "new/g", "1")]));
        host.runtime.copy_in("a", path, false, files).await.unwrap();
    }
    assert_eq!(
        ["f", "new", "new/g"].map(|it| owner_of(&volume.join(it))),
        [(5, 6), (0, 0), (0, 0)]
    );
    assert_eq!(owners_in(host.runtime.copy_out("a", "/data/f").await.unwrap()).await["f"], (5, 6));
    let exported = owners_in(host.runtime.export("a").await.unwrap()).await;
    assert_eq!(["f", "new/g", "bin/busybox"].map(|it| exported[it]), [(5, 6), (0, 0), (0, 0)]);

    // A commit and a later run without the namespace see the same files.
    let look = "stat -c %u:%g /f /etc/passwd /new/g; test ! -e /bin/plain";
    let new = NewImage { reference: Some("committed".into()), ..NewImage::default() };
    host.runtime.commit("a", new).await.unwrap();
    let copy = host.create_standalone("copy", look, |c| c.image_name = "committed".into()).await;
    assert_eq!(host.run_once(&copy, 1).await, "5:6\n5:6\n0:0\n");

    host.stop("a", 0).await;
    config.container.spec.set_sandbox("host", "");
    *config.container.spec.args.last_mut().unwrap() = look.into();
    assert_eq!(host.run_once(&config, 2).await, "5:6\n5:6\n0:0\n");
}

async fn there_is_no_fallback() {
    let host = TestHost::new().await;
    if !is_available(&host, USERNS) {
        return;
    }

    let unmappable = with(inside(USERNS, shell("a", "true")), |c| {
        c.spec.mounts = vec![mount(MountKind::Bind, "/sys/kernel", "/kernel")];
    });
    let error = host.start(&unmappable).await.unwrap_err().to_string();
    assert!(error.contains("/sys/kernel") && error.contains("idmapped mounts"), "{error}");

    let privileged = with(inside(USERNS, shell("b", "true")), |c| c.spec.host.privileged = true);
    let error = host.start(&privileged).await.unwrap_err().to_string();
    assert!(error.contains("can't have --privileged"), "{error}");

    host.start(&inside(USERNS, shell("c", "sleep 1000"))).await.unwrap();
    let privileged = runtime::ExecConfig { privileged: true, ..command("true") };
    let id = host.runtime.create_exec("c", privileged).unwrap();
    assert!(host.runtime.start_exec(&id, None).await.is_err());

    let stranger = runtime::ExecConfig { user: "70000".into(), ..command("true") };
    let id = host.runtime.create_exec("c", stranger).unwrap();
    let error = host.runtime.start_exec(&id, None).await.unwrap_err().to_string();
    assert!(error.contains("has no ID 70000"), "{error}");
}
