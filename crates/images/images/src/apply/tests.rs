//! Compares what overlayfs shows for generated images with a model of the OCI rules.
//!
//! The output of `umoci` for some of the images is recorded, as an independent check of the model.

mod case;
mod generate;
mod model;

use std::path::{Path, PathBuf};
use std::process::Command;

use nix::mount::{MsFlags, mount};
use nix::sched::{CloneFlags, unshare};
use registry::digest_of;

use crate::apply::apply_layer;
use crate::copies::{FileContent, extract_changes, flatten};
use crate::pack::write_layer;
use crate::unpack::unpack_layer;
use case::{EntryView, Line, Listing, archive, list};
use generate::{Rng, WhiteoutOrder, image};
use model::Tree;

fn archives(layers: &[Vec<Line>]) -> Vec<Vec<u8>> {
    let mut tree = Tree::default();
    let pack = |(at, lines): (usize, &Vec<Line>)| {
        tree.apply(at, lines);
        archive(at, lines, &tree.linked)
    };
    layers.iter().enumerate().map(pack).collect()
}

/// Unpacks and applies the layers in a new directory, as the store would.
fn apply_all(archives: &[Vec<u8>], dir: &Path) -> std::io::Result<Vec<PathBuf>> {
    std::fs::create_dir(dir)?;
    let mut below = Vec::new();
    for (at, archive) in archives.iter().enumerate() {
        let path = dir.join(at.to_string());
        std::fs::create_dir(&path)?;
        let unpacked = unpack_layer(archive.as_slice(), &path)?;
        apply_layer(&path, unpacked.needs, &below)?;
        below.push(path);
    }
    Ok(below)
}

/// Mounts such layers with overlayfs and lists the files that a container sees. The mount stays.
fn mounted(below: &[PathBuf], dir: &Path) -> Listing {
    let part = |name: &str| {
        let path = dir.join(name);
        std::fs::create_dir(&path).unwrap();
        path
    };
    let upper = part("upper");
    let work = part("work");
    let root = part("root");
    let lower: Vec<String> = below.iter().rev().map(|path| path.display().to_string()).collect();
    let data = format!(
        "lowerdir={},upperdir={},workdir={},volatile",
        lower.join(":"),
        upper.display(),
        work.display()
    );
    let overlay = Some("overlay");
    mount(overlay, &root, overlay, MsFlags::empty(), Some(data.as_str())).unwrap();
    list(&root)
}

fn modelled(layers: &[Vec<Line>]) -> Listing {
    let mut tree = Tree::default();
    for (at, lines) in layers.iter().enumerate() {
        tree.apply(at, lines);
    }
    tree.list()
}

/// One line for each difference.
fn differences(expected: &Listing, actual: &Listing) -> Vec<String> {
    let mut all = Vec::new();
    for (path, seen) in expected {
        let found = actual.get(path);
        let agrees = |found: &&EntryView| {
            found.what == seen.what && seen.time.is_none_or(|time| found.time == Some(time))
        };
        if found.filter(agrees).is_none() {
            all.push(format!("{}: expected {seen:?}, found {found:?}", path.display()));
        }
    }
    let more = actual.iter().filter(|(path, _)| !expected.contains_key(*path));
    all.extend(more.map(|(path, seen)| format!("{}: unexpected {seen:?}", path.display())));
    all
}

fn text(layers: &[Vec<Line>]) -> String {
    let layer = |lines: &Vec<Line>| {
        lines.iter().fold("layer\n".to_owned(), |text, line| format!("{text}{line}\n"))
    };
    layers.iter().map(layer).collect()
}

/// Set `SHOAL_CASES` to run more cases.
#[test]
fn generated_images_match_the_model() {
    let count = std::env::var("SHOAL_CASES").ok().and_then(|count| count.parse().ok());
    let seeds: Vec<u64> = (0..count.unwrap_or(200)).collect();
    for seeds in seeds.chunks(100) {
        let dir = tempfile::tempdir().unwrap();
        std::thread::scope(|scope| {
            // Unmounting one by one is slow, so let all mounts go with the thread's namespace.
            let checked = scope.spawn(|| {
                unshare(CloneFlags::CLONE_NEWNS).unwrap();
                let private = MsFlags::MS_REC | MsFlags::MS_PRIVATE;
                mount(None::<&str>, "/", None::<&str>, private, None::<&str>).unwrap();
                seeds.iter().for_each(|seed| check(*seed, dir.path()));
            });
            if let Err(panic) = checked.join() {
                std::panic::resume_unwind(panic);
            }
        });
    }
}

fn check(seed: u64, dir: &Path) {
    let layers = image(&mut Rng::new(seed), WhiteoutOrder::Anywhere);
    let failed = |error| panic!("seed {seed}: {error:?}\n{}", text(&layers));
    let dir = dir.join(seed.to_string());
    let below = apply_all(&archives(&layers), &dir).unwrap_or_else(failed);
    let seen = mounted(&below, &dir);
    let wrong = differences(&modelled(&layers), &seen);
    assert!(wrong.is_empty(), "seed {seed}\n{}{}", text(&layers), wrong.join("\n"));
    // Saving and loading it again gives the same result.
    let saved = |files: &PathBuf| {
        let mut archive = Vec::new();
        write_layer(files, &mut archive).map(|_| archive)
    };
    let saved = below.iter().map(saved).collect::<std::io::Result<Vec<_>>>();
    let again = dir.join("again");
    let below = saved.and_then(|saved| apply_all(&saved, &again)).unwrap_or_else(failed);
    let wrong = differences(&seen, &mounted(&below, &again));
    assert!(wrong.is_empty(), "saved, seed {seed}\n{}{}", text(&layers), wrong.join("\n"));
}

#[test]
fn plain_copies_of_generated_images_match_the_model() {
    let dir = tempfile::tempdir().unwrap();
    std::thread::scope(|scope| {
        scope.spawn(|| {
            let none = None::<&str>;
            unshare(CloneFlags::CLONE_NEWNS).unwrap();
            mount(none, "/", none, MsFlags::MS_REC | MsFlags::MS_PRIVATE, none).unwrap();

            // Overlayfs itself is a file system that can't store its usual whiteouts.
            mounted(&apply_all(&[vec![0; 1024]], &dir.path().join("empty")).unwrap(), dir.path());
            (0..40).for_each(|seed| check_copies(seed, &dir.path().join(format!("root/{seed}"))));
        });
    });
}

fn check_copies(seed: u64, dir: &Path) {
    let layers = image(&mut Rng::new(seed), WhiteoutOrder::Anywhere);
    let below = apply_all(&archives(&layers), dir).unwrap();
    let [tree, upper, again] = ["tree", "upper", "again"].map(|name| dir.join(name));
    flatten(&below, &tree).unwrap();
    assert_eq!(differences(&modelled(&layers), &list(&tree)), [""; 0], "seed {seed}");

    // The changes since the first layer can replace all later ones.
    std::fs::create_dir(&upper).unwrap();
    extract_changes(&tree, &below[..1], &upper, FileContent::Data).unwrap();
    flatten(&[below[0].clone(), upper], &again).unwrap();
    assert_eq!(differences(&list(&tree), &list(&again)), [""; 0], "changes, seed {seed}");
}

/// To record the results again, install `umoci` and set `SHOAL_RECORD_UMOCI=FILE`.
#[test]
fn the_model_agrees_with_umoci() {
    if let Ok(path) = std::env::var("SHOAL_RECORD_UMOCI") {
        std::fs::write(path, record()).unwrap();
        return testkit::skip("it has written a new recording instead");
    }
    let recorded = include_str!("../../tests/data/umoci.txt");
    let mut count = 0;
    for case in recorded.split("case\n").skip(1) {
        let (layers, result) = case.split_once("result\n").unwrap();
        let lines = |text: &str| text.lines().map(Line::parse).collect();
        let layers: Vec<Vec<Line>> = layers.split("layer\n").skip(1).map(lines).collect();
        let seen = |line: &str| {
            let mut parts = line.splitn(3, ' ');
            let path = parts.next().unwrap();
            let time = parts.next().unwrap();
            let what = parts.next().unwrap().to_owned();
            (PathBuf::from(path), EntryView { what, time: time.parse().ok() })
        };
        let differences = differences(&result.lines().map(seen).collect(), &modelled(&layers));
        assert!(differences.is_empty(), "{case}{}", differences.join("\n"));
        count += 1;
    }
    assert_eq!(count, RECORDED);
}

fn record() -> String {
    let mut all = String::new();
    let images = (1_000_000..).map(|seed| image(&mut Rng::new(seed), WhiteoutOrder::First));
    let recorded = images.filter_map(|layers| Some((unpacked_by_umoci(&layers)?, layers)));
    for (listing, layers) in recorded.take(RECORDED) {
        all.push_str(&format!("case\n{}result\n", text(&layers)));
        for (path, seen) in listing {
            // A directory without an entry of its own has the current time.
            let time = seen.time.filter(|time| *time < 1_100_000_000);
            let time = time.map_or_else(|| "-".to_owned(), |time| time.to_string());
            all.push_str(&format!("{} {time} {}\n", path.display(), seen.what));
        }
    }
    all
}

/// Returns `None` if umoci fails, as it does for a symlink loop.
fn unpacked_by_umoci(layers: &[Vec<Line>]) -> Option<Listing> {
    let dir = tempfile::tempdir().unwrap();
    let blobs = dir.path().join("image/blobs/sha256");
    std::fs::create_dir_all(&blobs).unwrap();
    let blob = |kind: &str, bytes: &[u8]| {
        let digest = digest_of(bytes);
        std::fs::write(blobs.join(&digest["sha256:".len()..]), bytes).unwrap();
        let media_type = format!("application/vnd.oci.image.{kind}");
        serde_json::json!({ "mediaType": media_type, "digest": digest, "size": bytes.len() })
    };
    let archives = archives(layers);
    let config = serde_json::json!({
        "architecture": "amd64", "os": "linux", "config": {},
        "rootfs": { "type": "layers", "diff_ids":
            archives.iter().map(|archive| digest_of(archive)).collect::<Vec<_>>() },
    });
    let layers: Vec<_> = archives.iter().map(|archive| blob("layer.v1.tar", archive)).collect();
    let manifest = serde_json::json!({
        "schemaVersion": 2,
        "config": blob("config.v1+json", &serde_json::to_vec(&config).unwrap()),
        "layers": layers,
    });
    let mut entry = blob("manifest.v1+json", &serde_json::to_vec(&manifest).unwrap());
    entry["annotations"] = serde_json::json!({ "org.opencontainers.image.ref.name": "one" });
    let index = serde_json::json!({ "schemaVersion": 2, "manifests": [entry] });
    let write = |name: &str, text: String| {
        std::fs::write(dir.path().join("image").join(name), text).unwrap();
    };
    write("index.json", index.to_string());
    write("oci-layout", "{\"imageLayoutVersion\":\"1.0.0\"}".into());
    let image = dir.path().join("image");
    let bundle = dir.path().join("bundle");
    let output = Command::new("umoci")
        .args(["unpack", "--image"])
        .arg(format!("{}:one", image.display()))
        .arg(&bundle)
        .output()
        .expect("umoci, of the package umoci");
    if !output.status.success() {
        eprintln!("{}", String::from_utf8_lossy(&output.stderr));
        return None;
    }
    Some(list(&bundle.join("rootfs")))
}

const RECORDED: usize = 200;
