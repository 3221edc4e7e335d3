//! Tests unpacking with ordinary and with malicious layers.

use std::io::Write;
use std::os::unix::fs::{FileTypeExt, MetadataExt, PermissionsExt};

use registry::digest_of;
use tar::{EntryType, Header};

use super::*;
use crate::apply::apply_layer;

struct Archive(tar::Builder<Vec<u8>>);

impl Archive {
    fn new() -> Self {
        Self(tar::Builder::new(Vec::new()))
    }

    fn entry(mut self, kind: EntryType, path: &str, mode: u32, data: &[u8]) -> Self {
        let mut header = header(kind, mode, data.len() as u64);
        set_raw_path(&mut header, path);
        header.set_cksum();
        self.0.append(&header, data).unwrap();
        self
    }

    fn link(self, kind: EntryType, path: &str, target: &str) -> Self {
        self.link_with_mode(kind, path, target, 0o777)
    }

    fn link_with_mode(mut self, kind: EntryType, path: &str, target: &str, mode: u32) -> Self {
        let mut header = header(kind, mode, 0);
        set_raw_path(&mut header, path);
        header.set_link_name_literal(target).unwrap();
        header.set_cksum();
        self.0.append(&header, io::empty()).unwrap();
        self
    }

    fn xattrs(mut self, pairs: &[(&str, &[u8])]) -> Self {
        self.0.append_pax_extensions(pairs.iter().copied()).unwrap();
        self
    }

    fn bytes(self) -> Vec<u8> {
        self.0.into_inner().unwrap()
    }
}

fn header(kind: EntryType, mode: u32, size: u64) -> Header {
    let mut header = Header::new_ustar();
    header.set_entry_type(kind);
    header.set_mode(mode);
    header.set_size(size);
    header.set_uid(12);
    header.set_gid(34);
    header.set_mtime(1_000_000_000);
    header
}

/// Sets a path that the `tar` crate would reject, such as one with `..`.
fn set_raw_path(header: &mut Header, path: &str) {
    header.as_ustar_mut().unwrap().name[..path.len()].copy_from_slice(path.as_bytes());
}

fn unpack(archive: &[u8]) -> (tempfile::TempDir, io::Result<UnpackedLayer>) {
    let dir = tempfile::tempdir().unwrap();
    let result = unpack_layer(archive, dir.path());
    (dir, result)
}

#[test]
fn contents_owners_modes_times_and_links_are_restored() {
    let archive = Archive::new()
        .entry(EntryType::Directory, "d", 0o751, b"")
        .entry(EntryType::Regular, "d/f", 0o4755, b"hello")
        .link(EntryType::Symlink, "d/s", "../../../etc/passwd")
        .link_with_mode(EntryType::Link, "h", "d/f", 0o4755)
        .entry(EntryType::Fifo, "p", 0o640, b"")
        .entry(EntryType::Regular, "deep/er/x", 0o600, b"")
        .bytes();
    let (dir, result) = unpack(&archive);
    let unpacked = result.unwrap();
    assert_eq!((unpacked.diff_id, unpacked.bytes), (digest_of(&archive), 5));
    let at = |path: &str| dir.path().join(path).symlink_metadata().unwrap();
    assert_eq!(std::fs::read(dir.path().join("d/f")).unwrap(), b"hello");
    assert_eq!(at("d/f").permissions().mode() & 0o7777, 0o4755);
    assert_eq!((at("d/f").uid(), at("d/f").gid(), at("d/f").mtime()), (12, 34, 1_000_000_000));
    assert_eq!((at("d").mode() & 0o7777, at("d").mtime()), (0o751, 1_000_000_000));
    assert_eq!(at("h").ino(), at("d/f").ino());
    assert_eq!((at("d/s").uid(), at("d/s").mtime()), (12, 1_000_000_000));
    assert!(at("p").file_type().is_fifo());
    assert_eq!(at("deep/er").mode() & 0o7777, 0o755);
}

#[test]
fn whiteouts_are_written_only_where_they_hide_something() {
    let below = tempfile::tempdir().unwrap();
    let dir = tempfile::tempdir().unwrap();
    for name in ["d", "o"] {
        std::fs::create_dir(below.path().join(name)).unwrap();
        std::fs::write(below.path().join(name).join("gone"), "").unwrap();
    }
    let archive = Archive::new()
        .entry(EntryType::Regular, "d/.wh.gone", 0o644, b"")
        .entry(EntryType::Regular, "d/.wh.never", 0o644, b"")
        .entry(EntryType::Regular, "o/.wh..wh..opq", 0o644, b"")
        .entry(EntryType::Regular, "o/.wh..wh.plnk", 0o644, b"")
        .bytes();
    let needs = unpack_layer(archive.as_slice(), dir.path()).unwrap().needs;
    assert_eq!(std::fs::read_dir(dir.path()).unwrap().count(), 0);
    apply_layer(dir.path(), needs, &[below.path().to_owned()]).unwrap();
    let gone = dir.path().join("d/gone").symlink_metadata().unwrap();
    assert!(gone.file_type().is_char_device());
    assert_eq!(gone.rdev(), 0);
    assert_eq!(std::fs::read_dir(dir.path().join("d")).unwrap().count(), 1);
    let opaque = xattr::get(dir.path().join("o"), "trusted.overlay.opaque").unwrap();
    assert_eq!(opaque.as_deref(), Some(&b"y"[..]));
    assert_eq!(std::fs::read_dir(dir.path().join("o")).unwrap().count(), 0);
}

#[test]
fn xattrs_are_restored_except_those_of_overlayfs() {
    let archive = Archive::new()
        .xattrs(&[
            ("SCHILY.xattr.security.capability", b"\x01\0\0\x02\0\x20\0\0\0\0\0\0\0\0\0\0\0\0\0\0"),
            ("SCHILY.xattr.trusted.overlay.redirect", b"/etc"),
        ])
        .entry(EntryType::Regular, "ping", 0o755, b"x")
        .link_with_mode(EntryType::Link, "ping6", "ping", 0o755)
        .bytes();
    let (dir, result) = unpack(&archive);
    result.unwrap();
    let path = dir.path().join("ping");
    assert!(xattr::get(&path, "security.capability").unwrap().is_some());
    assert_eq!(xattr::get(&path, "trusted.overlay.redirect").unwrap(), None);
}

/// Compresses `plain` with the program `name`.
fn compress_with(name: &str, plain: &[u8]) -> Vec<u8> {
    let dir = tempfile::tempdir().unwrap();
    let path = dir.path().join("plain");
    std::fs::write(&path, plain).unwrap();
    let output = std::process::Command::new(name).arg("-9c").arg(path).output().expect(name);
    assert!(output.status.success(), "{name}");
    output.stdout
}

#[test]
fn compression_is_recognised() {
    let plain = Archive::new().entry(EntryType::Regular, "f", 0o644, b"hello").bytes();
    let gzip = |bytes: &[u8]| {
        let mut encoder = flate2::write::GzEncoder::new(Vec::new(), flate2::Compression::fast());
        encoder.write_all(bytes).unwrap();
        encoder.finish().unwrap()
    };
    let (first, second) = plain.split_at(700);
    for archive in [
        plain.clone(),
        gzip(&plain),
        [gzip(first), gzip(second)].concat(),
        zstd::encode_all(plain.as_slice(), 1).unwrap(),
        [&b"\x50\x2a\x4d\x18\0\0\0\0"[..], &zstd::encode_all(plain.as_slice(), 1).unwrap()]
            .concat(),
        compress_with("xz", &plain),
        compress_with("bzip2", &plain),
    ] {
        let (dir, result) = unpack(&archive);
        assert_eq!(result.unwrap().diff_id, digest_of(&plain));
        assert_eq!(std::fs::read(dir.path().join("f")).unwrap(), b"hello");
    }
}

#[test]
fn nothing_is_written_outside_the_layer() {
    let outside = tempfile::tempdir().unwrap();
    let secret = outside.path().join("secret");
    std::fs::write(&secret, "untouched").unwrap();
    let out = outside.path().to_str().unwrap();
    let file = secret.to_str().unwrap();
    let up = format!("../../../../../../../..{out}");
    let cases: Vec<(&str, Archive)> = vec![
        ("dots", Archive::new().entry(EntryType::Regular, "../evil", 0o644, b"x")),
        ("inner dots", Archive::new().entry(EntryType::Regular, "a/../../evil", 0o644, b"x")),
        (
            "through a link",
            Archive::new().link(EntryType::Symlink, "l", out).entry(
                EntryType::Regular,
                "l/evil",
                0o644,
                b"x",
            ),
        ),
        (
            "through a relative link",
            Archive::new().link(EntryType::Symlink, "l", &up).entry(
                EntryType::Regular,
                "l/evil",
                0o644,
                b"x",
            ),
        ),
        (
            "over a link",
            Archive::new().link(EntryType::Symlink, "l", file).entry(
                EntryType::Regular,
                "l",
                0o644,
                b"overwritten",
            ),
        ),
        ("hard link", Archive::new().link(EntryType::Link, "h", file)),
        (
            "hard link through a link",
            Archive::new().link(EntryType::Symlink, "l", out).link(
                EntryType::Link,
                "h",
                "l/secret",
            ),
        ),
        (
            "whiteout through a link",
            Archive::new().link(EntryType::Symlink, "l", out).entry(
                EntryType::Regular,
                "l/.wh.secret",
                0o644,
                b"",
            ),
        ),
    ];
    for (name, layer) in cases {
        let (dir, result) = unpack(&layer.bytes());
        if let Ok(unpacked) = result {
            let _ = apply_layer(dir.path(), unpacked.needs, &[]);
        }
        assert_eq!(std::fs::read_to_string(&secret).unwrap(), "untouched", "{name}");
        assert_eq!(std::fs::metadata(&secret).unwrap().nlink(), 1, "{name}");
        assert_eq!(std::fs::read_dir(outside.path()).unwrap().count(), 1, "{name}");
        assert!(!dir.path().join("../evil").exists(), "{name}");
    }
}

#[test]
fn later_entries_replace_earlier_ones() {
    let archive = Archive::new()
        .entry(EntryType::Regular, "a", 0o644, b"1")
        .entry(EntryType::Directory, "a", 0o755, b"")
        .entry(EntryType::Regular, "a/in", 0o644, b"2")
        .entry(EntryType::Regular, "b/x", 0o644, b"3")
        .link(EntryType::Symlink, "b", "a")
        .bytes();
    let (dir, result) = unpack(&archive);
    result.unwrap();
    assert_eq!(std::fs::read(dir.path().join("a/in")).unwrap(), b"2");
    assert!(dir.path().join("b").is_symlink());
}

#[test]
fn a_truncated_archive_is_rejected() {
    let archive = Archive::new().entry(EntryType::Regular, "f", 0o644, &[7; 4096]).bytes();
    assert!(unpack(&archive[..2000]).1.is_err());
}

/// An archive of empty files, whose paths can have any length.
fn files_at(paths: &[String]) -> Vec<u8> {
    let mut archive = Archive::new();
    for path in paths {
        archive = archive.xattrs(&[("path", path.as_bytes())]);
        archive = archive.entry(EntryType::Regular, "x", 0o644, b"");
    }
    archive.bytes()
}

#[test]
fn a_path_25000_levels_deep_is_refused_with_the_limit() {
    for name in ["file", ".wh.file"] {
        let error = unpack(&files_at(&["d/".repeat(25_000) + name])).1.unwrap_err();
        let text = base::chain(&error).to_string();
        assert!(
            text.ends_with("longer than the limit of 4095 bytes") && text.len() < 999,
            "{text}"
        );
    }
}

#[test]
fn deep_directories_are_merged_through_a_symlink_with_a_small_stack() {
    let below = tempfile::tempdir().unwrap();
    std::fs::create_dir(below.path().join("real")).unwrap();
    std::os::unix::fs::symlink("real", below.path().join("link")).unwrap();
    let deep = "d/".repeat(300);
    let (dir, result) = unpack(&files_at(&[format!("link/{deep}a"), format!("real/{deep}b")]));
    let work =
        || apply_layer(dir.path(), result.unwrap().needs, &[below.path().to_owned()]).unwrap();
    std::thread::scope(|scope| {
        std::thread::Builder::new().stack_size(128 << 10).spawn_scoped(scope, work).unwrap();
    });
    assert_eq!(std::fs::read_dir(dir.path().join("real").join(deep)).unwrap().count(), 2);
    assert!(!dir.path().join("link").exists());
}

/// Unpacks an archive as a layer, and as `cp` and `ADD` do.
fn unpack_both_ways(archive: Archive) -> [tempfile::TempDir; 2] {
    let bytes = archive.bytes();
    let (layer, result) = unpack(&bytes);
    result.unwrap();

    let copy = tempfile::tempdir().unwrap();
    let root = Root::open(copy.path()).unwrap();
    crate::extract::extract(io::Cursor::new(bytes), &root, Path::new(""), None, <_>::default())
        .unwrap();
    [layer, copy]
}

#[test]
fn an_interrupted_copy_leaves_the_old_file_and_nothing_else() {
    let dir = tempfile::tempdir().unwrap();
    let root = Root::open(dir.path()).unwrap();
    let copy = |name: &str, length: usize| {
        let archive = Archive::new().entry(EntryType::Regular, name, 0o640, b"new").bytes();
        let sent = io::Cursor::new(archive[..length].to_vec());
        crate::extract::extract(sent, &root, Path::new(""), None, <_>::default())
    };
    let read = |name: &str| std::fs::read_to_string(dir.path().join(name)).unwrap();
    std::fs::write(dir.path().join("old"), "old").unwrap();
    std::fs::hard_link(dir.path().join("old"), dir.path().join("link")).unwrap();
    for name in ["old", "other"] {
        copy(name, 513).unwrap_err();
    }
    assert_eq!(read("old"), "old");

    copy("old", 2048).unwrap();
    assert_eq!([read("old"), read("link")], ["new", "old"]);
    assert_eq!(dir.path().read_dir().unwrap().count(), 2);
}

#[test]
fn dots_in_names_and_links_are_resolved_as_text() {
    let archive = Archive::new().entry(EntryType::Regular, "usr/../x", 0o644, b"x").link(
        EntryType::Link,
        "/../y",
        "other/../x",
    );
    for dir in unpack_both_ways(archive) {
        assert_eq!(std::fs::read(dir.path().join("y")).unwrap(), b"x");
        assert_eq!(dir.path().read_dir().unwrap().count(), 2);
    }
}

#[test]
fn a_hard_link_sets_the_mode_of_its_file_but_never_through_a_symlink() {
    let outside = tempfile::NamedTempFile::new().unwrap();
    let archive = Archive::new()
        .entry(EntryType::Regular, "file", 0o4755, b"x")
        .link(EntryType::Link, "second", "file")
        .link(EntryType::Symlink, "symlink", outside.path().to_str().unwrap())
        .link_with_mode(EntryType::Link, "third", "symlink", 0o666);
    for dir in unpack_both_ways(archive) {
        assert_eq!(dir.path().join("file").metadata().unwrap().mode() & 0o7777, 0o777);
        assert!(dir.path().join("third").is_symlink());
    }

    let after = outside.path().metadata().unwrap();
    assert_eq!((after.mode() & 0o7777, after.uid(), after.nlink()), (0o600, 0, 1));
}

#[test]
fn an_entry_follows_the_symlink_that_the_previous_entry_replaced() {
    let archive = Archive::new()
        .entry(EntryType::Directory, "d", 0o755, b"")
        .link(EntryType::Symlink, "l", ".")
        .link(EntryType::Symlink, "l/l", "d")
        .entry(EntryType::Regular, "l/f", 0o644, b"x");
    for dir in unpack_both_ways(archive) {
        assert!(dir.path().join("d/f").is_file());
    }
}

#[test]
fn a_whiteout_device_replaces_an_earlier_file() {
    let archive = Archive::new().entry(EntryType::Regular, "f", 0o644, b"x");
    let (dir, result) = unpack(&archive.entry(EntryType::Char, "f", 0, b"").bytes());
    result.unwrap();
    assert!(!dir.path().join("f").exists());
}

#[test]
fn a_whiteout_follows_an_earlier_symlink_of_its_layer() {
    let archive = Archive::new()
        .entry(EntryType::Directory, "d", 0o755, b"")
        .link(EntryType::Symlink, "l", "d")
        .entry(EntryType::Regular, "l/.wh.f", 0o644, b"");
    assert!(unpack(&archive.bytes()).1.unwrap().needs.whiteouts.contains(Path::new("d/f")));
}

#[test]
fn a_directory_that_replaces_a_symlink_hides_nothing_in_its_target() {
    let lower = Archive::new().entry(EntryType::Regular, "real/f", 0o644, b"x");
    let (below, _) = unpack(&lower.link(EntryType::Symlink, "l", "real").bytes());
    for whiteout in ["l/.wh..wh..opq", "l/.wh.f"] {
        let upper = Archive::new().entry(EntryType::Directory, "l", 0o755, b"");
        let (dir, result) = unpack(&upper.entry(EntryType::Regular, whiteout, 0o644, b"").bytes());
        apply_layer(dir.path(), result.unwrap().needs, &[below.path().to_owned()]).unwrap();
        assert!(!dir.path().join("real").exists(), "{whiteout}");
    }
}
