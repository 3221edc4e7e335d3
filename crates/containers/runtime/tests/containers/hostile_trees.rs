//! Containers that build very deep trees, or swap names while the daemon works on their files.

use std::os::unix::fs::{MetadataExt, symlink};
use std::path::{Path, PathBuf};

use futures::StreamExt;
use interfaces::runtime::{ContainerBackend, ContainerState};
use runtime::NewImage;
use types::Mount;

use crate::files::{FILE, archive};
use crate::support::{TestHost, block_on, eventually, shell};

pub(crate) const TESTS: &[crate::Test] = &[
    ("a_copy_does_not_follow_a_name_that_becomes_a_symlink", || block_on(copy_meets_a_symlink())),
    ("deep_trees_are_measured_refused_and_removed", || block_on(deep_trees())),
    ("a_deep_tree_in_the_trash_is_removed_at_startup", || block_on(deep_trash())),
];

/// Creates `levels` nested directories with a file of five bytes in the innermost.
fn nest(top: &Path, name: &str, levels: usize) {
    let top = safefs::open(top).unwrap();
    let last = (0..levels).fold(top, |dir, _| safefs::create_dir(dir, name.as_ref()).unwrap());
    safefs::create_file(last, "file".as_ref()).unwrap().set_len(5).unwrap();
}

async fn copy_meets_a_symlink() {
    let host = TestHost::new().await;
    let victim = host.dir.path().join("victim");
    std::fs::write(&victim, "").unwrap();
    let mode = victim.metadata().unwrap().mode();
    host.start(&shell("a", "sleep 1000")).await.unwrap();
    let inside = PathBuf::from(format!("/proc/{}/root/tmp/note", host.pid("a").await));
    let mut first = archive(&[(FILE, "note", &"x".repeat(1 << 20))]);
    let second = first.split_off(1 << 19);
    let (sender, receiver) = tokio::sync::oneshot::channel();
    let swap = async {
        eventually("the file to appear", async || inside.exists()).await;
        std::fs::remove_file(&inside).unwrap();
        symlink(&victim, &inside).unwrap();
        sender.send(second.into()).unwrap();
    };
    let late = futures::stream::once(async { Ok(receiver.await.unwrap()) });
    let pieces = futures::stream::iter([Ok(first.into())]).chain(late);
    let (copied, ()) =
        tokio::join!(host.runtime.copy_in("a", "/tmp", false, Box::pin(pieces)), swap);
    copied.unwrap();
    assert_eq!(victim.metadata().unwrap().mode(), mode);
}

async fn deep_trees() {
    let host = TestHost::new().await;
    let volume = Mount { source: "data".into(), target: "/data".into(), ..Mount::default() };
    let config =
        host.create_standalone("a", "sleep 1000", |c| c.container.spec.mounts = vec![volume]).await;
    host.start_run(&config, 1).await;
    let upper = host.data_dir().join("containers/a/upper");
    let runtime = &host.runtime;
    let ContainerState::Running { pid, .. } = runtime.inspect("a").unwrap().state else { panic!() };
    for dir in ["tmp", "data"] {
        nest(Path::new(&format!("/proc/{pid}/root/{dir}")), &"d".repeat(100), 50);
    }
    assert_eq!((runtime.layer_size("a").await, runtime.volumes().size("data").await), (5, 5));
    let errors = [
        runtime.changes("a").await.err(),
        runtime.export("a").await.err(),
        runtime.copy_out("a", "/data").await.err(),
        runtime.commit("a", NewImage::default()).await.err(),
    ];
    for error in errors {
        let error = error.unwrap().to_string();
        assert!(error.ends_with("is longer than the limit of 4095 bytes"), "{error}");
    }
    host.stop("a", 0).await;
    runtime.remove("a").await.unwrap();
    runtime
        .volumes()
        .remove("data", types::last_copy::DeletionPermit::named_by_user())
        .await
        .unwrap();
    assert!(!upper.exists() && !runtime.volumes().path("data").exists());
    trash_is_emptied(&host).await;
}

async fn deep_trash() {
    let mut host = TestHost::new().await;
    // In memory where possible: on some disks each removed directory takes milliseconds.
    let memory = tempfile::tempdir_in("/dev/shm").or_else(|_| tempfile::tempdir()).unwrap();
    nest(memory.path(), "d", 25_000);
    let trash = host.data_dir().join("trash");
    safefs::remove(&trash).unwrap();
    symlink(memory.path(), trash).unwrap();
    host.reopen().await;
    trash_is_emptied(&host).await;
}

async fn trash_is_emptied(host: &TestHost) {
    let trash = host.data_dir().join("trash");
    eventually("an empty trash", async || trash.read_dir().unwrap().next().is_none()).await;
}
