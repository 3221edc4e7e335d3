//! Tests `cp`, `diff`, `commit` and `export` on standalone containers.

use std::io::Write;

use bytes::Bytes;
use futures::{Stream, StreamExt};
use interfaces::runtime::{ContainerBackend, ContainerState};
use runtime::NewImage;
use serde_json::{Value, json};
use tokio::io::{AsyncBufReadExt, AsyncWriteExt, BufReader};
use types::Mount;

use crate::exec::{command, exec};
use crate::files::{FILE, archive, copied_out, pieces};
use crate::support::{TestHost, base_layer, block_on, config_json, image_archive};

pub(crate) const TESTS: &[crate::Test] = &[
    ("standalone_copies_work_while_stopped", || block_on(copies_reach_a_stopped_one())),
    ("standalone_copies_spare_mounted_files", || block_on(copies_spare_mounted_files())),
    ("standalone_starts_wait_for_a_copy", || block_on(starts_wait_for_a_copy())),
    ("standalone_diff_lists_only_its_changes", || block_on(changes_are_its_own())),
    ("standalone_commits_are_saved_and_loaded", || block_on(commits_are_saved_and_loaded())),
    ("standalone_exports_are_imported", || block_on(exports_are_imported())),
];

fn volume(name: &str, target: &str) -> Mount {
    Mount { source: name.into(), target: target.into(), ..Mount::default() }
}

fn named(reference: &str) -> NewImage {
    NewImage { reference: Some(reference.into()), ..NewImage::default() }
}

async fn bytes(stream: impl Stream<Item = std::io::Result<Bytes>>) -> Vec<u8> {
    stream.map(|piece| piece.unwrap()).collect::<Vec<_>>().await.concat()
}

/// A host with the image `small`, which is quick to write out.
async fn host_with_small_image() -> TestHost {
    let host = TestHost::new().await;
    let more = archive(&[(FILE, "old/deep/file", "1")]);
    host.load(image_archive(&[&base_layer(), &more], &["small:latest"], config_json()))
        .await
        .unwrap();
    host
}

async fn copies_reach_a_stopped_one() {
    let host = TestHost::new().await;
    let config = host
        .create_standalone("a", "cat f /data/f; stat -c %u f", |c| {
            let spec = &mut c.container.spec;
            spec.user = "app".into();
            spec.workdir = "/work".into();
            spec.mounts =
                vec![volume("data", "/data"), Mount { read_only: true, ..volume("fixed", "/etc") }];
        })
        .await;
    assert!(host.runtime.volumes().path("fixed").join("passwd").exists(), "filled when it is made");
    let copy =
        |path, text| host.runtime.copy_in("a", path, true, pieces(archive(&[(FILE, "f", text)])));
    for (run, text) in [(1, "one "), (2, "two ")] {
        copy("/work", text).await.unwrap();
        copy("/data", text).await.unwrap();
        assert_eq!(copied_out(&host, "a", "/data/f").await, [("f".to_owned(), text.to_owned())]);
        assert_eq!(host.run_once(&config, run).await, format!("{text}{text}1000\n"));
    }
    let error = copy("/etc", "").await.unwrap_err().to_string();
    assert!(error.ends_with("mounted volume is marked read-only"), "{error}");
    host.runtime.remove("a").await.unwrap();
    assert_eq!(std::fs::read(host.runtime.volumes().path("data").join("f")).unwrap(), b"two ");
}

async fn copies_spare_mounted_files() {
    let host = TestHost::new().await;
    let file = tempfile::NamedTempFile::new().unwrap();
    std::fs::write(&file, "old").unwrap();
    let mount =
        Mount { kind: types::MountKind::Bind, ..volume(file.path().to_str().unwrap(), "/f") };
    let config =
        host.create_standalone("a", "sleep 600", |c| c.container.spec.mounts = vec![mount]).await;
    host.runtime.prepare_run(&config, 1).await.unwrap();
    host.runtime.start_attached("a", Vec::new()).await.unwrap();

    let copied = host.runtime.copy_in("a", "/", true, pieces(archive(&[(FILE, "f", "new")]))).await;
    let error = copied.unwrap_err().to_string();
    assert!(error.contains("device or resource busy"), "{error}");
    assert_eq!(copied_out(&host, "a", "/f").await, [("f".to_owned(), "old".to_owned())]);
    host.runtime.remove("a").await.unwrap();
}

async fn starts_wait_for_a_copy() {
    let host = TestHost::new().await;
    let config = host.create_standalone("a", "cat /late", |_| ()).await;
    host.runtime.prepare_run(&config, 1).await.unwrap();
    let (sender, receiver) = tokio::sync::oneshot::channel();
    let late = Box::pin(futures::stream::once(async { Ok(receiver.await.unwrap()) }));
    let send = async {
        // A start that didn't wait would finish while another container runs to completion.
        host.run_once(&host.create_standalone("b", "true", |_| ()).await, 1).await;
        assert_eq!(host.runtime.inspect("a").unwrap().state, ContainerState::Created);
        sender.send(archive(&[(FILE, "late", "here")]).into()).unwrap();
    };
    let copy = host.runtime.copy_in("a", "/", false, late);
    let done = tokio::join!(biased; copy, host.runtime.start("a"), send);
    assert_eq!(done, (Ok(()), Ok(()), ()));
    host.wait("a").await;
    assert_eq!(host.output("a").await, "here");
}

const CHANGE: &str = "echo 1234 > /new; busybox rm -r /etc/group /old; mkdir -p /old/deep";

async fn changes_are_its_own() {
    let host = host_with_small_image().await;
    let expected = [
        ("/etc", 0),
        ("/etc/group", 2),
        ("/new", 1),
        ("/old", 0),
        ("/old/deep", 0),
        ("/old/deep/file", 2),
    ];
    let expected = expected.map(|(path, kind)| (path.to_owned(), kind));
    let can_limit = std::path::Path::new("/dev/loop-control").exists()
        && std::process::Command::new("mkfs.ext4").arg("-V").output().is_ok();
    for (id, size) in [("plain", None), ("limited", can_limit.then_some("32m"))] {
        let config = host
            .create_standalone(id, "sleep 1000", |c| {
                c.image_name = "small".into();
                c.durable = size.is_some();
                c.container
                    .spec
                    .host
                    .storage_opt
                    .extend(size.map(|size| ("size".into(), size.into())));
            })
            .await;
        assert_eq!(host.runtime.changes(id).await.unwrap(), []);
        host.start_run(&config, 1).await;
        assert_eq!(host.runtime.changes(id).await.unwrap(), []);
        exec(&host, id, command(CHANGE)).await;
        host.stop(id, 0).await;
        assert_eq!(host.runtime.changes(id).await.unwrap(), expected);
        host.start_run(&config, 2).await;
        assert_eq!(host.runtime.changes(id).await.unwrap(), expected);
        assert_eq!(host.runtime.layer_size(id).await, 5);
    }
}

async fn commits_are_saved_and_loaded() {
    let host = host_with_small_image().await;
    host.run_once(&host.create_standalone("a", CHANGE, |c| c.image_name = "small".into()).await, 1)
        .await;
    let config = json!({ "Env": ["A=1"], "Hostname": "a", "User": "" });
    let new = NewImage { config, changes: vec!["ENV B=$A".into()], ..named("one") };
    let image = host.runtime.commit("a", new).await.unwrap();
    let document: Value = serde_json::from_str(&image.config_json).unwrap();
    assert_eq!(document["config"], json!({ "Env": ["A=1", "B=1"] }));
    assert_eq!(document["history"].as_array().unwrap().len(), 3);
    host.runtime.remove_image("small", true).await.unwrap();
    host.runtime.commit("a", named("two")).await.unwrap();
    let saved =
        bytes(host.runtime.images().save_images(&["one".into(), "two".into()], &[]).unwrap()).await;
    let other = TestHost::new().await;
    other.load(saved).await.unwrap();
    for (host, name) in [(&host, "one"), (&other, "one"), (&other, "two")] {
        let look = "cat /new; ls /old/deep; test ! -e /etc/group";
        let config = host.create_standalone(name, look, |c| c.image_name = name.into()).await;
        assert_eq!(host.run_once(&config, 1).await, "1234\n");
    }
}

/// Serves one request on loopback, and returns the URL.
async fn serve(status: &'static str, body: Vec<u8>) -> String {
    let listener = tokio::net::TcpListener::bind("127.0.0.1:0").await.unwrap();
    let url = format!("http://{}/a.tar", listener.local_addr().unwrap());
    tokio::spawn(async move {
        let mut lines = BufReader::new(listener.accept().await.unwrap().0).lines();
        while lines.next_line().await.unwrap().is_some_and(|line| !line.is_empty()) {}
        let head = format!("HTTP/1.1 {status}\r\nContent-Length: {}\r\n\r\n", body.len());
        lines.into_inner().write_all(&[head.into_bytes(), body].concat()).await.unwrap();
    });
    url
}

async fn exports_are_imported() {
    let host = host_with_small_image().await;
    let config = host
        .create_standalone("a", "sleep 1000", |c| {
            (c.image_name, c.container.spec.mounts) =
                ("small".into(), vec![volume("data", "/data")])
        })
        .await;
    host.start_run(&config, 1).await;
    exec(&host, "a", command("echo own > /new; touch /data/x")).await;
    let running = bytes(host.runtime.export("a").await.unwrap()).await;
    host.stop("a", 0).await;
    assert!(running == bytes(host.runtime.export("a").await.unwrap()).await);
    let cut = pieces(running[..running.len() / 2].to_vec());
    assert!(host.runtime.images().import_image(cut, named("half")).await.is_err());
    assert!(
        host.runtime
            .images()
            .registry()
            .download(&serve("404 Not Found", Vec::new()).await)
            .await
            .is_err()
    );
    let mut packed = flate2::write::GzEncoder::new(Vec::new(), flate2::Compression::none());
    packed.write_all(&running).unwrap();
    let body = host
        .runtime
        .images()
        .registry()
        .download(&serve("200 OK", packed.finish().unwrap()).await)
        .await;
    host.runtime.images().import_image(body.unwrap(), named("flat")).await.unwrap();
    let config =
        host.create_standalone("b", "cat /new; ls /data", |c| c.image_name = "flat".into()).await;
    assert_eq!(host.run_once(&config, 1).await, "own\n");
}
