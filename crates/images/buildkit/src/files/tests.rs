//! Tests of a sender and a receiver that are connected in memory.

use std::fs;
use std::os::unix::fs::symlink;
use std::sync::Arc;
use std::sync::atomic::{AtomicUsize, Ordering};

use tokio_stream::wrappers::ReceiverStream;

use super::*;
use crate::FileFilter;

fn mirror(dir: &Path) -> Destination {
    Destination {
        dir: Box::new(dir.to_owned()),
        is_mirror: true,
        limits: SizeLimits { room_bytes: 1 << 20, ..SizeLimits::NONE },
        requested: Vec::new(),
        progress: None,
    }
}

/// Returns the number of content bytes transferred.
async fn transfer(from: &Path, to: &Path, filter: FileFilter) -> Result<usize, Status> {
    let (queue, requests) = request_queue();
    let (packets, incoming) = tokio::sync::mpsc::channel(1);
    let bytes = Arc::new(AtomicUsize::new(0));
    let count = Arc::clone(&bytes);
    let incoming = ReceiverStream::new(incoming).map(move |packet: Packet| {
        count.fetch_add(packet.data.len(), Ordering::Relaxed);
        Ok(packet)
    });
    let sent = send(from.to_owned(), filter, async { Ok(requests.map(Ok)) }, packets);
    futures::join!(receive(incoming, queue, mirror(to)), sent).0?;
    Ok(bytes.load(Ordering::Relaxed))
}

#[tokio::test(flavor = "multi_thread")]
async fn only_changed_files_are_sent() {
    let from = tempfile::tempdir().unwrap();
    let to = tempfile::tempdir().unwrap();
    let from = from.path();
    let to = to.path();
    let all = FileFilter::default;
    fs::create_dir(from.join("d")).unwrap();
    ["a", "b", "d/c", "gone"].iter().for_each(|name| fs::write(from.join(name), "12345").unwrap());
    assert_eq!(transfer(from, to, all()).await.unwrap(), 20);
    assert_eq!(transfer(from, to, all()).await.unwrap(), 0);
    fs::write(from.join("a"), "123").unwrap();
    fs::remove_file(from.join("gone")).unwrap();
    safefs::remove(&from.join("d")).unwrap();
    symlink("a", from.join("d")).unwrap();
    assert_eq!(transfer(from, to, all()).await.unwrap(), 3);
    assert_eq!(fs::read_to_string(to.join("d")).unwrap(), "123");
    assert!(!to.join("gone").exists());
    transfer(from, to, FileFilter { paths: vec!["b*".into()], ..all() }).await.unwrap();
    assert_eq!(fs::read_dir(to).unwrap().count(), 1);
    fs::write(from.join("large"), vec![0; 2 << 20]).unwrap();
    assert!(transfer(from, to, all()).await.unwrap_err().message().contains("no space"));
}

#[tokio::test(flavor = "multi_thread")]
async fn entries_outside_the_directory_are_rejected() {
    let entry = |path: &'static str, mode, link: &'static str| Stat {
        path: path.into(),
        mode,
        link: link.into(),
        ..Stat::default()
    };
    let dir = 1 << 31 | 0o755;
    let link = 1 << 27;
    for entries in [
        vec![entry("../out", dir, "")],
        vec![entry("d", dir, ""), entry("d/..", dir, "")],
        vec![entry("l", link, ".."), entry("l/out", dir, "")],
        vec![entry("d", dir, ""), entry("d", link, "..")],
        vec![entry("hard", 0o644, "../other")],
    ] {
        let top = tempfile::tempdir().unwrap();
        fs::create_dir(top.path().join("in")).unwrap();
        let packets = futures::stream::iter(entries)
            .map(|stat| Ok(Packet { stat: Some(stat), ..Packet::default() }));
        let rejection =
            receive(packets, request_queue().0, mirror(&top.path().join("in"))).await.unwrap_err();
        assert!(rejection.message().contains("outside the directory"), "{rejection}");
        assert_eq!(fs::read_dir(top.path()).unwrap().count(), 1);
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn a_deep_tree_is_not_sent_but_is_removed_from_a_mirror() {
    let deep = tempfile::tempdir().unwrap();
    let empty = tempfile::tempdir().unwrap();
    let top = safefs::open(deep.path()).unwrap();
    (0..50).fold(top, |dir, _| safefs::create_dir(dir, "d".repeat(100).as_ref()).unwrap());
    let requests = async { Ok(futures::stream::empty()) };
    let packets = tokio::sync::mpsc::channel(1).0;
    let sent = send(deep.path().to_owned(), FileFilter::default(), requests, packets).await;
    assert!(sent.unwrap_err().message().ends_with("longer than the limit of 4095 bytes"));
    transfer(empty.path(), deep.path(), FileFilter::default()).await.unwrap();
    assert_eq!(fs::read_dir(deep.path()).unwrap().count(), 0);
}

#[tokio::test(flavor = "multi_thread")]
async fn a_listed_file_that_becomes_a_symlink_is_not_sent() {
    let dir = tempfile::tempdir().unwrap();
    let from = dir.path().join("from");
    fs::create_dir(&from).unwrap();
    fs::write(from.join("file"), "public").unwrap();
    fs::write(dir.path().join("secret"), "secret").unwrap();
    let (packets, mut sent) = tokio::sync::mpsc::channel(PACKETS_MAX);
    let requests = async {
        assert!(sent.recv().await.is_some_and(|packet: Packet| packet.stat.is_some()));
        fs::remove_file(from.join("file")).unwrap();
        symlink("../secret", from.join("file")).unwrap();
        let kinds = [PacketKind::Request, PacketKind::Finish];
        Ok(futures::stream::iter(kinds.map(|kind| Ok(Packet::of(kind, 0)))))
    };
    let error = send(from.clone(), FileFilter::default(), requests, packets).await.unwrap_err();
    assert_eq!(error.message(), "file: not a regular file");
}

#[tokio::test(flavor = "multi_thread")]
async fn a_transfer_never_writes_through_the_symlinks_of_an_earlier_one() {
    let [from, to, outside] = [(); 3].map(|()| tempfile::tempdir().unwrap());
    let victim = outside.path().join("file");
    fs::write(&victim, "old").unwrap();
    let link = |path: &'static str, target: &Path| Stat {
        path: path.into(),
        mode: 1 << 27,
        link: target.display().to_string().into(),
        xattrs: [("user.note".into(), "set".into())].into(),
        ..Stat::default()
    };
    let links = [link("dir", outside.path()), link("file", &victim)];
    let links = links.map(|stat| Ok(Packet { stat: Some(stat), ..Packet::default() }));
    // The client disconnects, and leaves the links behind.
    receive(futures::stream::iter(links), request_queue().0, mirror(to.path())).await.unwrap_err();
    assert!(to.path().join("file").is_symlink());

    fs::create_dir(from.path().join("dir")).unwrap();
    ["dir/file", "file"].iter().for_each(|name| fs::write(from.path().join(name), "new").unwrap());
    transfer(from.path(), to.path(), FileFilter::default()).await.unwrap();

    assert_eq!(fs::read_to_string(&victim).unwrap(), "old");
    assert_eq!(safefs::attribute(safefs::open(&victim).unwrap(), b"user.note").unwrap(), None);
}
