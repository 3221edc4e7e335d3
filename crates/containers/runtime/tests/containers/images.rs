//! Tests loading, listing and removing images.

use std::io::Write;

use interfaces::runtime::{ContainerBackend, RuntimeError};

use crate::support::{
    IMAGE, TestHost, append, base_layer, block_on, config_json, digest, eventually, image_archive,
    shell, with,
};

pub(crate) const TESTS: &[crate::Test] = &[
    ("archives_of_every_form_are_loaded", || block_on(archives_of_every_form_are_loaded())),
    ("layers_are_shared_hidden_and_collected", || {
        block_on(layers_are_shared_hidden_and_collected())
    }),
    ("layers_are_applied_to_those_below", || block_on(layers_are_applied_to_those_below())),
    ("missing_mount_points_are_created", || block_on(missing_mount_points_are_created())),
    ("bad_archives_are_refused", || block_on(bad_archives_are_refused())),
];

fn layer(entries: &[(&str, &[u8])]) -> Vec<u8> {
    let mut layer = tar::Builder::new(Vec::new());
    for (path, data) in entries {
        append(&mut layer, tar::EntryType::Regular, path, 0o644, data);
    }
    layer.into_inner().unwrap()
}

fn gzip(bytes: &[u8]) -> Vec<u8> {
    let mut encoder = flate2::write::GzEncoder::new(Vec::new(), flate2::Compression::fast());
    encoder.write_all(bytes).unwrap();
    encoder.finish().unwrap()
}

/// An OCI archive with one image; layers are compressed.
fn oci_archive(layers: &[&Vec<u8>], name: &str) -> Vec<u8> {
    let mut archive = tar::Builder::new(Vec::new());
    let mut blob = |bytes: &[u8]| {
        let digest = digest(bytes);
        let path = format!("blobs/{}", digest.replace(':', "/"));
        append(&mut archive, tar::EntryType::Regular, &path, 0o644, bytes);
        serde_json::json!({ "digest": digest, "size": bytes.len() })
    };
    let mut config = config_json();
    let diff_ids: Vec<String> = layers.iter().map(|layer| digest(layer)).collect();
    config["rootfs"] = serde_json::json!({ "type": "layers", "diff_ids": diff_ids });
    let config = blob(&serde_json::to_vec(&config).unwrap());
    let layers: Vec<_> = layers.iter().map(|layer| blob(&gzip(layer))).collect();
    let manifest = serde_json::json!({ "schemaVersion": 2, "config": config, "layers": layers });
    let mut entry = blob(&serde_json::to_vec(&manifest).unwrap());
    entry["mediaType"] = "application/vnd.oci.image.manifest.v1+json".into();
    entry["annotations"] = serde_json::json!({ "org.opencontainers.image.ref.name": name });
    let index = serde_json::json!({ "schemaVersion": 2, "manifests": [entry] });
    let file = tar::EntryType::Regular;
    append(&mut archive, file, "index.json", 0o644, &serde_json::to_vec(&index).unwrap());
    append(&mut archive, file, "oci-layout", 0o644, b"{\"imageLayoutVersion\":\"1.0.0\"}");
    archive.into_inner().unwrap()
}

async fn archives_of_every_form_are_loaded() {
    let host = TestHost::new().await;
    let base = base_layer();
    let top = layer(&[("marker", b"on top\n")]);
    let docker = image_archive(&[&base, &top], &["x/docker:1", "x/docker:2"], config_json());
    for (name, archive) in [
        ("x/docker:2", docker.clone()),
        ("x/docker:1", gzip(&docker)),
        ("x/docker:1", zstd::encode_all(docker.as_slice(), 1).unwrap()),
        ("x/oci:v1", oci_archive(&[&base, &top], "docker.io/x/oci:v1")),
    ] {
        let images = host.load(archive).await.unwrap();
        assert_eq!(images.len(), 1);
        // Layers from earlier archives don't count for this one.
        let of_archive = if name == "x/oci:v1" { 1 } else { 2 };
        assert_eq!(images[0].references.len(), of_archive, "{images:?}");
        let found = host.runtime.find_image(name).await.unwrap().unwrap();
        assert_eq!(found.id, images[0].id);
        assert_eq!(found.created, Some(base::Timestamp(1_767_323_045_000)));
    }
    let images = host.runtime.list_images().await.unwrap();
    let by_name = |name: &str| images.iter().find(|i| i.references.iter().any(|r| r == name));
    let image = by_name("docker.io/x/docker:1").unwrap();
    assert!(image.references.contains(&"docker.io/x/oci:v1".to_owned()), "{image:?}");
    let short = &image.id["sha256:".len()..][..12];
    assert_eq!(host.runtime.find_image(short).await.unwrap().unwrap().id, image.id);
    let config = with(shell("a", "cat /marker"), |c| c.spec.image = "x/oci:v1".into());
    assert_eq!(host.run(&config).await.1, "on top\n");
}

/// The total size of the layer's files.
fn base_size(layer: &[u8]) -> u64 {
    let mut archive = tar::Archive::new(layer);
    archive.entries().unwrap().map(|entry| entry.unwrap().size()).sum()
}

async fn layers_are_shared_hidden_and_collected() {
    let mut host = TestHost::new().await;
    let base = base_layer();
    let middle = layer(&[("dir/one", b"1"), ("dir/two", b"2"), ("file", b"x")]);
    let top = layer(&[("dir/.wh.one", b""), (".wh.file", b""), ("dir/three", b"3")]);
    let archive = image_archive(&[&base, &middle, &top], &["x/y:1"], config_json());
    host.load(archive).await.unwrap();
    let layers_dir = host.data_dir().join("layers");
    let layers = || {
        let entries = std::fs::read_dir(&layers_dir).unwrap();
        entries.flatten().filter(|entry| entry.file_name() != "l").count()
    };
    assert_eq!(layers(), 4, "the base layer is shared");
    let images = host.runtime.list_images().await.unwrap();
    let apart: u64 = images.iter().map(|image| image.size_bytes).sum();
    assert_eq!(apart - host.runtime.images().total_size(), base_size(&base), "it counts once");
    let config = with(shell("a", "ls /dir; ls /file"), |c| c.spec.image = "x/y:1".into());
    let (_, output) = host.run(&config).await;
    assert!(output.starts_with("three\ntwo\n"), "{output}");

    let error = host.runtime.remove_image("x/y:1", false).await.unwrap_err();
    assert!(error.to_string().contains("container a.1 is using"), "{error}");
    let lines = host.runtime.remove_image("x/y:1", true).await.unwrap();
    assert_eq!(lines[0].to_string(), "Untagged: x/y:1");
    assert!(lines[1].to_string().starts_with("Deleted: sha256:"), "{lines:?}");
    assert_eq!(layers(), 4, "the container still holds them");
    host.runtime.remove("a").await.unwrap();
    eventually("unused layers are swept", async || layers() == 2).await;
    let missing = host.runtime.remove_image("x/y:1", false).await.unwrap_err();
    assert!(matches!(missing, RuntimeError::ImageMissing { .. }));

    // Unreferenced layers are removed at startup.
    std::fs::create_dir_all(host.data_dir().join("layers/unknown/fs")).unwrap();
    std::fs::create_dir_all(host.data_dir().join("ingest/half")).unwrap();
    host.reopen().await;
    assert!(!host.data_dir().join("layers/unknown").exists());
    assert!(!host.data_dir().join("ingest/half").exists());
    host.wait_for_empty_ingest().await;
    let image = host.runtime.find_image(IMAGE).await.unwrap();
    assert!(image.is_some());
    assert_eq!(host.run(&shell("b", "echo still")).await.1, "still\n");
}

/// Covers files without directory entries, a parent that is a symlink, and a repeated layer.
async fn layers_are_applied_to_those_below() {
    let host = TestHost::new().await;
    let mut links = tar::Builder::new(Vec::new());
    append(&mut links, tar::EntryType::Directory, "home", 0o700, b"");
    append(&mut links, tar::EntryType::Directory, "usr/lib64", 0o755, b"");
    append(&mut links, tar::EntryType::Regular, "usr/lib64/one", 0o644, b"1");
    let mut header = tar::Header::new_gnu();
    header.set_entry_type(tar::EntryType::Symlink);
    header.set_size(0);
    header.set_mode(0o777);
    header.set_uid(0);
    header.set_gid(0);
    links.append_link(&mut header, "lib64", "usr/lib64").unwrap();
    let links = links.into_inner().unwrap();
    let files = layer(&[("tmp/new", b""), ("home/new", b""), ("lib64/two", b"2")]);
    let removal = layer(&[("lib64/.wh.two", b"")]);
    let back = layer(&[]);
    let layers = [&base_layer(), &links, &back, &files, &removal, &files, &back];
    host.load(image_archive(&layers, &["x/applied:1"], config_json())).await.unwrap();
    let script = "stat -c %a /tmp /home; readlink /lib64; cat /lib64/one /lib64/two; ls /lib64";
    let config = with(shell("a", script), |c| c.spec.image = "x/applied:1".into());
    assert_eq!(host.run(&config).await.1, "1777\n700\nusr/lib64\n12one\ntwo\n");
}

async fn missing_mount_points_are_created() {
    let host = TestHost::new().await;
    let mut links = tar::Builder::new(Vec::new());
    for (name, target) in [
        ("etc/resolv.conf", "../run/systemd/resolve/stub-resolv.conf"),
        ("etc/hosts", "/run/hosts"),
        ("etc/hostname", "hostname.real"),
        ("srv/data", "/var/data"),
    ] {
        let mut header = tar::Header::new_gnu();
        header.set_entry_type(tar::EntryType::Symlink);
        header.set_size(0);
        header.set_mode(0o777);
        header.set_uid(0);
        header.set_gid(0);
        links.append_link(&mut header, name, target).unwrap();
    }
    let mut config = config_json();
    config["config"]["Volumes"] = serde_json::json!({ "/srv/data": {}, "/never/there": {} });
    let layers = [&base_layer(), &links.into_inner().unwrap()];
    host.load(image_archive(&layers, &["x/links:1"], config)).await.unwrap();
    let script = "cat /run/hosts | head -n 1; cat /etc/hostname; touch /srv/data/x /never/there/x; \
                  ls /var/data /never/there; echo; grep -c . /etc/resolv.conf > /tmp/n; echo ok";
    for read_only in [false, true] {
        let id = if read_only { "read-only" } else { "writable" };
        let config = with(shell(id, script), |c| {
            c.spec.image = "x/links:1".into();
            c.spec.read_only = read_only;
        });
        let (exit, output) = host.run(&config).await;
        assert_eq!(exit.code, 0, "{output}");
        assert!(output.starts_with("127.0.0.1\tlocalhost\nprobe-host\n"), "{output}");
        assert!(read_only || output.contains("x\n"), "{output}");
    }
}

async fn bad_archives_are_refused() {
    let host = TestHost::new().await;
    let good = layer(&[("f", b"1")]);
    let other = layer(&[("f", b"2")]);
    let mut lying = config_json();
    lying["rootfs"] = serde_json::Value::Null;
    let archive = image_archive(&[&good], &["bad/a:1"], lying);
    // The same archive with another layer in it.
    let swapped = {
        let mut bytes = archive.clone();
        let at = bytes.windows(other.len()).position(|w| w == good).unwrap();
        bytes[at..at + other.len()].copy_from_slice(&other);
        bytes
    };
    let cases: Vec<(&str, Vec<u8>)> = vec![
        ("empty", Vec::new()),
        ("no archive", b"hello".repeat(1000)),
        ("no image", layer(&[("readme", b"x")])),
        (
            "no layer",
            layer(&[(
                "manifest.json",
                br#"[{"Config":"c","RepoTags":["bad/b:1"],"Layers":["gone"]}]"#,
            )]),
        ),
        ("another layer", swapped),
        ("cut", archive[..700].to_vec()),
    ];
    for (name, bytes) in cases {
        let result = host.load(bytes).await;
        assert!(result.is_err(), "{name}");
        assert_eq!(host.runtime.list_images().await.unwrap().len(), 1, "{name}");
    }
    let truncated = layer(&[("large", &[1; 2_000])])[..1_024].to_vec();
    let result = host.load(image_archive(&[&truncated], &["bad/c:1"], config_json())).await;
    let error = result.unwrap_err().to_string();
    assert!(error.contains("cannot unpack a layer: sha256:"), "{error}");

    assert!(host.load(archive).await.is_ok());
    host.wait_for_empty_ingest().await;
}
