//! Tests the reader with every format of GNU tar, and with malformed headers.

use std::os::unix::fs::{FileExt, MetadataExt};
use std::path::Path;
use std::process::Command;

use super::*;

/// Returns the path, type and content of each entry.
fn read(archive: &[u8]) -> io::Result<Vec<(String, EntryKind, Vec<u8>)>> {
    let mut reader = TarReader::new(archive);
    let mut all = Vec::new();
    while let Some(entry) = reader.next()? {
        let mut file = tempfile::tempfile()?;
        reader.write_content(&entry, &mut file)?;
        let mut content = vec![0; usize::try_from(file.metadata()?.len()).unwrap()];
        file.read_exact_at(&mut content, 0)?;
        all.push((String::from_utf8_lossy(&entry.path).into_owned(), entry.kind, content));
    }
    Ok(all)
}

fn gnu_tar(dir: &Path, options: &[&str]) -> Vec<u8> {
    let output = Command::new("tar").arg("-C").arg(dir).args(options).args(["-c", "."]).output();
    let output = output.expect("tar, which every Debian has");
    assert!(output.status.success(), "{}", String::from_utf8_lossy(&output.stderr));
    output.stdout
}

#[test]
fn every_gnu_tar_format_is_read() {
    let dir = tempfile::tempdir().unwrap();
    let long = format!("{}/{}", "d".repeat(120), "f".repeat(130));
    std::fs::create_dir(dir.path().join("d".repeat(120))).unwrap();
    std::fs::write(dir.path().join(&long), "long").unwrap();
    std::fs::write(dir.path().join("short"), "x".repeat(513)).unwrap();
    std::os::unix::fs::symlink("t".repeat(150), dir.path().join("link")).unwrap();
    for format in ["gnu", "oldgnu", "posix"] {
        let archive = gnu_tar(dir.path(), &["--format", format, "--sort=name"]);
        let entries = read(&archive).unwrap();
        let content = |name: &str| {
            let found = entries.iter().find(|(path, ..)| path == &format!("./{name}"));
            found.map(|(_, _, content)| content.as_slice())
        };
        assert_eq!(entries.len(), 5, "{format}");
        assert_eq!(content(&long), Some(&b"long"[..]), "{format}");
        assert_eq!(content("short").unwrap().len(), 513, "{format}");
        let mut reader = TarReader::new(archive.as_slice());
        let link =
            std::iter::from_fn(|| reader.next().unwrap()).find(|e| e.kind == EntryKind::Symlink);
        assert_eq!(link.unwrap().target, "t".repeat(150).as_bytes(), "{format}");
    }
    safefs::remove(&dir.path().join("d".repeat(120))).unwrap();
    std::fs::remove_file(dir.path().join("link")).unwrap();
    for format in ["v7", "ustar"] {
        let entries = read(&gnu_tar(dir.path(), &["--format", format])).unwrap();
        assert_eq!(entries[0].1, EntryKind::Directory, "{format}");
        assert_eq!((entries.len(), entries[1].2.len()), (2, 513), "{format}");
    }
}

#[test]
fn sparse_files_stay_sparse_in_every_format() {
    let dir = tempfile::tempdir().unwrap();
    let file = File::create(dir.path().join("sparse")).unwrap();
    file.set_len(30_000_000).unwrap();
    // More segments than fit in a header, in an extension block, or in one block of text.
    for piece in 0..60u64 {
        file.write_all_at(format!("piece {piece}").as_bytes(), piece * 400_000).unwrap();
    }
    let original = std::fs::read(dir.path().join("sparse")).unwrap();
    for form in ["gnu", "0.0", "0.1", "1.0"] {
        let options = match form {
            "gnu" => vec!["-S", "--format=gnu"],
            version => vec!["-S", "--format=posix", "--sparse-version", version],
        };
        let archive = gnu_tar(dir.path(), &options);
        assert!(archive.len() < 2_000_000, "{form}: {} bytes", archive.len());
        let entries = read(&archive).unwrap();
        assert_eq!(entries[1].0, "./sparse", "{form}");
        assert!(entries[1].2 == original, "{form}");
        let mut reader = TarReader::new(archive.as_slice());
        let entry = std::iter::from_fn(|| reader.next().unwrap()).last().unwrap();
        let mut written = tempfile::tempfile().unwrap();
        let mut reader = TarReader::new(archive.as_slice());
        while reader.next().unwrap().is_some_and(|next| next != entry) {}
        reader.write_content(&entry, &mut written).unwrap();
        assert!(written.metadata().unwrap().blocks() * 512 < 2_000_000, "{form}");
    }
}

/// Returns a ustar header with a correct checksum.
fn block(kind: u8, path: &str, size: &[u8]) -> Block {
    let mut block = [0; BLOCK_BYTES];
    block[..path.len()].copy_from_slice(path.as_bytes());
    block[100..107].copy_from_slice(b"0000644");
    block[124..124 + size.len()].copy_from_slice(size);
    block[156] = kind;
    block[257..265].copy_from_slice(b"ustar\x0000");
    with_checksum(block)
}

fn with_checksum(mut block: Block) -> Block {
    block[148..156].fill(b' ');
    let sum: u32 = block.iter().map(|byte| u32::from(*byte)).sum();
    block[148..155].copy_from_slice(format!("{sum:06o}\0").as_bytes());
    block
}

fn padded(text: &[u8]) -> Vec<u8> {
    let mut text = text.to_vec();
    text.resize(text.len().next_multiple_of(BLOCK_BYTES), 0);
    text
}

fn record(key: &str, value: &[u8]) -> Vec<u8> {
    let rest = [b" ", key.as_bytes(), b"=", value, b"\n"].concat();
    let length = (1..).find(|n: &usize| n.to_string().len() + rest.len() == *n).unwrap();
    [length.to_string().as_bytes(), &rest].concat()
}

fn with_records(records: &[Vec<u8>], behind: &[u8]) -> Vec<u8> {
    let text = records.concat();
    let header = block(b'x', "records", format!("{:011o}", text.len()).as_bytes());
    [&header[..], &padded(&text), behind].concat()
}

#[test]
fn records_may_hold_any_byte() {
    let records = [
        record("SCHILY.xattr.user.text", b"two\nlines\n7 a=b\n"),
        record("SCHILY.xattr.user.empty", b""),
        record("comment", b"\xff\0\xfe"),
        record("mtime", b"-1.25"),
        record("size", b"3"),
    ];
    let file = [&block(b'0', "f", b"00000000001")[..], &padded(b"abc")].concat();
    let archive = [with_records(&records, &file), block(b'5', "d", b"0").to_vec()].concat();
    let mut reader = TarReader::new(archive.as_slice());
    let entry = reader.next().unwrap().unwrap();
    let attributes = [
        (b"user.empty".to_vec(), b"".to_vec()),
        (b"user.text".to_vec(), b"two\nlines\n7 a=b\n".to_vec()),
    ];
    assert_eq!(entry.attributes, attributes);
    assert_eq!(entry.modified, Time { seconds: -2, nanoseconds: 750_000_000 });
    assert_eq!(entry.stored, 3);
    assert_eq!(reader.next().unwrap().unwrap().path, b"d");
    assert_eq!(reader.next().unwrap(), None);
}

fn with_content(kind: u8, content: &[u8]) -> Vec<u8> {
    let size = format!("{:o}", content.len());
    [&block(kind, "plain", size.as_bytes())[..], &padded(content)].concat()
}

/// Returns a pax header with records that are written as `KEY=VALUE KEY=VALUE`.
fn pax(kind: u8, records: &str) -> Vec<u8> {
    let pairs = records.split(' ').map(|pair| pair.split_once('=').unwrap());
    with_content(
        kind,
        &Vec::from_iter(pairs.flat_map(|(key, value)| record(key, value.as_bytes()))),
    )
}

/// `tests/compat/builds/run archives` checks such cases against dockerd.
#[test]
fn conflicting_headers_are_read_as_docker_reads_them() {
    let local = |records: &str| pax(b'x', records);
    let sparse = |records: &str| local(&records.replace('~', "GNU.sparse."));
    let long = |name: &str| with_content(b'L', name.as_bytes());
    let cases = [
        (vec![pax(b'g', "path=other size=1")], "plain", "ab"),
        (vec![local("path=other"), long("long"), pax(b'g', "a=b")], "plain", "ab"),
        (vec![local("path=other size=1"), local("a=b")], "plain", "ab"),
        (vec![long("long"), local("path=other")], "long", "ab"),
        (vec![long("long"), long("")], "plain", "ab"),
        (vec![local("size=+1")], "plain", "a"),
        (vec![sparse("~name=other ~size=9")], "plain", "ab"),
        (vec![sparse("~major=0 ~name=other ~size=3 ~numblocks=1 ~map=1,2")], "plain", "ab"),
        (vec![sparse("~name=other ~realsize=3 ~numblocks=1 ~map=1,2")], "other", "\0ab"),
        (vec![sparse("~size=3 ~numblocks=1 ~offset=0 ~numbytes=2 ~map=1,2")], "plain", "ab\0"),
    ];
    for (at, (headers, path, content)) in cases.into_iter().enumerate() {
        let entries = read(&[headers.concat(), with_content(b'0', b"ab")].concat()).unwrap();
        assert_eq!(entries, [(path.into(), EntryKind::File, content.into())], "case {at}");
    }

    let link = [
        pax(b'g', "uid=7 SCHILY.xattr.user.a=b"),
        with_content(b'K', b"long"),
        local("linkpath=other"),
        with_content(b'2', b""),
    ];
    let link = TarReader::new(link.concat().as_slice()).next().unwrap().unwrap();
    assert_eq!((link.uid, link.attributes.len(), &link.target[..]), (0, 0, &b"long"[..]));
}

#[test]
fn a_gnu_header_has_a_prefix_only_in_place_of_valid_times() {
    for (field, path) in [("etc", "etc/f"), ("1 2", "1 2/f"), ("123", "f"), ("é", "f")] {
        let mut header = block(b'0', "f", b"0");
        header[257..265].copy_from_slice(b"ustar  \0");
        header[345..345 + field.len()].copy_from_slice(field.as_bytes());
        assert_eq!(read(&with_checksum(header)).unwrap()[0].0, path);
    }
}

#[test]
fn an_endless_sparse_map_is_rejected() {
    let mut header = block(b'S', "f", b"0");
    header[257..265].copy_from_slice(b"ustar  \0");
    header[482] = 1;
    let old = [&with_checksum(header)[..], &vec![b'0'; 48_000 * BLOCK_BYTES]].concat();
    let new = [
        pax(b'x', "GNU.sparse.major=1 GNU.sparse.minor=0"),
        with_content(b'0', &padded(b"9999999\n")),
    ]
    .concat();
    for archive in [old, new] {
        assert!(read(&archive).unwrap_err().to_string().contains("too many segments"));
    }
}

#[test]
fn large_numbers_are_read_as_binary() {
    let size = [&[0x80u8; 1][..], &[0; 7], &[1, 0, 0, 0]].concat();
    let archive = block(b'0', "large", &size);
    let mut reader = TarReader::new(&archive[..]);
    assert_eq!(reader.next().unwrap().unwrap().stored, 1 << 24);
    assert!(reader.next().is_err(), "its content is missing");
}

#[test]
fn malformed_headers_are_rejected_with_a_message() {
    let sparse = |map: &str, size: &str| {
        let records =
            [record("GNU.sparse.size", size.as_bytes()), record("GNU.sparse.map", map.as_bytes())];
        with_records(&records, &[&block(b'0', "s", b"4")[..], &padded(b"abcd")].concat())
    };
    let mut broken = block(b'0', "f", b"0");
    broken[0] = b'g';
    let mut zeros = vec![0; BLOCK_BYTES];
    zeros.extend(block(b'0', "f", b"0"));
    for (archive, words) in [
        (broken.to_vec(), "checksum"),
        (vec![b'x'; 1024], "not a tar archive"),
        (zeros, "unexpected block of zeros"),
        (block(b'0', "f", b"9").to_vec(), "invalid number"),
        (block(b'M', "f", b"0").to_vec(), "type 'M'"),
        (pax(b'X', "path=other"), "type 'X'"),
        (block(b'V', ".wh.f", b"0").to_vec(), "type 'V'"),
        ([pax(b'x', "path=other"), with_content(b'V', b"")].concat(), "type 'V'"),
        (block(b'x', "r", b"77777777777").to_vec(), "larger than"),
        (with_records(&[b"99 a=b\n".to_vec()], b""), "is truncated"),
        (with_records(&[b"5 ab\n".to_vec()], b""), "has no value"),
        (with_records(&[record("path", b"p")], b""), "in the middle of an entry"),
        (with_records(&[record("uid", b"-1")], &block(b'0', "f", b"0")), "invalid number"),
        (sparse("0,2,1,2", "9"), "overlap"),
        (sparse("0,2,8,2", "9"), "overlap"),
        (sparse("0,2,3,1", "9"), "does not match"),
        (sparse("0,2,3", "9"), "odd number of values"),
    ] {
        let error = read(&archive).unwrap_err().to_string();
        assert!(error.contains(words), "{words}: {error}");
    }
}
