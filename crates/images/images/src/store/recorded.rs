//! Checks that an image store written by format 1, which is kept in the repository, still opens.
//!
//! When the format changes, keep that directory and record another one next to it with
//! `SHOAL_RECORD_DIR=… cargo test -p images recorded`.

use std::collections::BTreeSet;
use std::path::{Path, PathBuf};

use registry::digest_of;

use super::layers::layer_positions;
use super::{DiskStore, LAYERS_DIR, StoredImage};

/// Returns a layer with one file, so that it cannot be mistaken for an empty directory.
fn layer() -> Vec<u8> {
    let mut layer = tar::Builder::new(Vec::new());
    let mut header = tar::Header::new_ustar();
    header.set_mode(0o644);
    header.set_size(9);
    header.set_uid(0);
    header.set_gid(0);
    header.set_mtime(1_767_225_600);
    layer.append_data(&mut header, "recorded", &b"format 1\n"[..]).unwrap();
    layer.into_inner().unwrap()
}

/// Returns the image record as format 1 wrote it. Never change it: a later format gets its own.
fn image_v1() -> StoredImage {
    StoredImage {
        variants: std::collections::BTreeMap::new(),
        id: format!("sha256:{}", "1".repeat(64)),
        references: vec!["docker.io/shoal/recorded:1".into()],
        digests: vec![format!("docker.io/shoal/recorded@sha256:{}", "2".repeat(64))],
        architecture: "amd64".into(),
        os: "linux".into(),
        size_bytes: 9,
        created_ms: Some(1_767_225_600_000),
        config_json: "{\"config\":{\"Cmd\":[\"/recorded\"]}}".into(),
        layers: vec![digest_of(&layer())],
    }
}

/// Stores the layer and returns its name.
fn store_layer(store: &DiskStore) -> String {
    let layer = layer();
    let place = layer_positions(&[digest_of(&layer)]).remove(0);
    let loose = store.unpack(&place, &mut layer.as_slice(), || Ok(())).unwrap();
    store.store_if_independent(&place, loose).unwrap().unwrap().name
}

fn record(dir: &Path) {
    let store = DiskStore::open(dir).unwrap();
    let layers = vec![store_layer(&store)];
    store.add_image(StoredImage { layers, ..image_v1() }).unwrap();
    let mut database = store.database.into_inner().unwrap();
    while database.compact(redb::CompactionMode::Balanced).unwrap() {}
}

#[test]
fn a_recorded_store_of_format_1_is_opened() {
    if let Ok(dir) = std::env::var("SHOAL_RECORD_DIR") {
        record(Path::new(&dir));
        return;
    }
    let recorded = PathBuf::from(env!("CARGO_MANIFEST_DIR")).join("tests/recorded/format-1");
    let dir = tempfile::tempdir().unwrap();
    copy(&recorded, dir.path());
    let store = DiskStore::open(dir.path()).unwrap();
    let expected = image_v1();
    for text in ["shoal/recorded:1", &expected.id, &expected.digests[0], "111111111111"] {
        assert_eq!(store.find(text).unwrap().as_ref(), Some(&expected), "{text}");
    }
    // GC did not remove the layer as a leftover, and the short link leads to it.
    assert_eq!(store.known().layers.get(&expected.layers[0]), Some(&9));
    let link = store.layer_links(&expected.layers).unwrap().remove(0);
    let file = dir.path().join(LAYERS_DIR).join(link).join("recorded");
    assert_eq!(std::fs::read_to_string(file).unwrap(), "format 1\n");
    // Loading the image again gives it layers in the current form. Containers keep the old ones.
    let again = store_layer(&store);
    let image = store.add_image(StoredImage { layers: vec![again.clone()], ..expected.clone() });
    assert_eq!(image.unwrap().layers, [again]);
    store.trash_unused(&expected.layers.iter().cloned().collect()).unwrap();
    assert!(store.layer_links(&expected.layers).is_ok());
    store.trash_unused(&BTreeSet::new()).unwrap();
    assert!(store.layer_links(&expected.layers).is_err());
    // It can be changed.
    store.remove("shoal/recorded:1", false, |_| None).unwrap();
    drop(store);
    assert!(DiskStore::open(dir.path()).unwrap().list().is_empty());
}

fn copy(from: &Path, to: &Path) {
    for entry in std::fs::read_dir(from).unwrap() {
        let entry = entry.unwrap();
        let target = to.join(entry.file_name());
        let kind = entry.file_type().unwrap();
        if kind.is_dir() {
            std::fs::create_dir(&target).unwrap();
            copy(&entry.path(), &target);
        } else if kind.is_symlink() {
            let leads = std::fs::read_link(entry.path()).unwrap();
            std::os::unix::fs::symlink(leads, &target).unwrap();
        } else {
            std::fs::copy(entry.path(), &target).unwrap();
        }
    }
}

/// Simulates a GC run whose result could not be recorded.
#[test]
fn a_layer_that_is_gone_is_fetched_again() {
    let dir = tempfile::tempdir().unwrap();
    record(dir.path());
    let place = layer_positions(&[digest_of(&layer())]).remove(0);
    let store = DiskStore::open(dir.path()).unwrap();
    let name = store.find_layer(&place).unwrap().name;
    safefs::remove(&store.layer_dir(&name)).unwrap();
    drop(store);
    let store = DiskStore::open(dir.path()).unwrap();
    assert_eq!(store.find_layer(&place), None);
    store_layer(&store);
    assert!(store.find_layer(&place).is_some());
}
