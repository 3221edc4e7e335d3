//! Requests to S3, against a small server on the loopback interface that keeps objects in memory.

#![allow(clippy::unwrap_used)] // A test: see the lints of the workspace.

use std::collections::BTreeMap;
use std::io::{self, BufRead, BufReader, Read, Write};
use std::net::{TcpListener, TcpStream};
use std::path::Path;
use std::sync::Arc;

use backup::{BackupSource, BackupTarget, Repository, S3Bucket, S3Credentials, SavedBackup};
use base64::Engine;
use base64::engine::general_purpose::STANDARD;
use md5::{Digest, Md5};
use parking_lot::Mutex;
use tokio::runtime::Runtime;

#[derive(Default)]
struct Server {
    objects: BTreeMap<String, Vec<u8>>,
    pack_reads: usize,
    has_damaged_an_upload: bool,
    /// Reads of paths that begin like this get status 403.
    refused: Option<&'static str>,
    times_out_once: bool,
}

impl Server {
    fn respond(&mut self, head: &[String], mut body: Vec<u8>) -> (u16, Vec<u8>) {
        let header = |name: &str| head.iter().find_map(|line| line.strip_prefix(name));
        let words: Vec<&str> = head[0].split(' ').collect();
        let (path, query) = words[1].trim_start_matches("/vault/").split_once('?').unwrap();
        match words[0] {
            "GET" if self.refused.is_some_and(|refused| path.starts_with(refused)) => {
                (403, b"<Code>AccessDenied</Code>".to_vec())
            }
            "PUT" if std::mem::take(&mut self.times_out_once) => {
                (400, b"<Code>RequestTimeout</Code>".to_vec())
            }
            "PUT" => {
                if path.starts_with("data/")
                    && !std::mem::replace(&mut self.has_damaged_an_upload, true)
                {
                    body[0] ^= 1;
                }
                if header("content-md5: ") != Some(&STANDARD.encode(Md5::digest(&body))) {
                    return (400, b"<Code>BadDigest</Code>".to_vec());
                }
                self.objects.insert(path.to_owned(), body);
                (200, Vec::new())
            }
            "DELETE" => match self.objects.remove(path) {
                Some(_) => (204, Vec::new()),
                None => (404, b"<Code>NoSuchKey</Code>".to_vec()),
            },
            _ if path.is_empty() => (200, self.list(query).into_bytes()),
            _ => {
                self.pack_reads += usize::from(path.starts_with("data/"));
                let range = header("range: bytes=").and_then(|range| range.split_once('-'));
                let range = range.map(|(from, to)| from.parse().unwrap()..=to.parse().unwrap());
                match (self.objects.get(path), range) {
                    (None, _) => (404, b"<Code>NoSuchKey</Code>".to_vec()),
                    (Some(object), None) => (200, object.clone()),
                    (Some(object), Some(range)) => match object.get(range) {
                        Some(part) => (206, part.to_vec()),
                        None => (416, b"<Code>InvalidRange</Code>".to_vec()),
                    },
                }
            }
        }
    }

    /// Uses Google's namespace and version 1 of the listing, with two objects on each page.
    fn list(&self, query: &str) -> String {
        let parameter = |name: &str| {
            let value = query.split('&').find_map(|pair| pair.strip_prefix(name));
            value.unwrap_or_default().replace("%2F", "/")
        };
        let prefix = parameter("prefix=");
        let marker = parameter("marker=");
        let mut rest =
            self.objects.iter().filter(|(key, _)| key.starts_with(&prefix) && **key > marker);

        let mut xml =
            r#"<ListBucketResult xmlns="http://doc.s3.amazonaws.com/2006-03-01">"#.to_owned();
        for (key, object) in rest.by_ref().take(2) {
            xml += &format!("<Contents><Key>{key}</Key><Size>{}</Size></Contents>", object.len());
        }
        xml + &format!("<IsTruncated>{}</IsTruncated></ListBucketResult>", rest.next().is_some())
    }
}

fn serve(server: &Mutex<Server>, mut stream: TcpStream) {
    let mut reader = BufReader::new(&stream);
    let lines = reader.by_ref().lines().map(Result::unwrap);
    let head: Vec<String> = lines.take_while(|line| !line.is_empty()).collect();
    let length = head.iter().find_map(|line| line.strip_prefix("content-length: "));
    let mut body = vec![0; length.map_or(0, |length| length.parse().unwrap())];
    reader.read_exact(&mut body).unwrap();
    let (status, body) = server.lock().respond(&head, body);
    let length = body.len();
    write!(stream, "HTTP/1.1 {status} X\r\nconnection: close\r\ncontent-length: {length}\r\n\r\n")
        .unwrap();
    stream.write_all(&body).unwrap();
}

fn start(runtime: &Runtime) -> (Arc<Mutex<Server>>, BackupTarget) {
    let listener = TcpListener::bind("127.0.0.1:0").unwrap();
    let secret = format!(
        "AWS_ACCESS_KEY_ID=a\nAWS_SECRET_ACCESS_KEY=b\nAWS_ENDPOINT_URL=http://{}",
        listener.local_addr().unwrap()
    );
    let server = Arc::new(Mutex::new(Server::default()));
    let shared = Arc::clone(&server);
    std::thread::spawn(move || listener.incoming().for_each(|item| serve(&shared, item.unwrap())));

    let access = S3Credentials::parse(&secret).unwrap();
    #[expect(deprecated, reason = "ring is the only TLS provider; see deny.toml")]
    let _ = rustls::crypto::ring::default_provider().install_default();
    let client = reqwest::Client::builder().no_proxy().tls_certs_only([]).build().unwrap();
    let bucket = S3Bucket::new("vault", access, client, runtime.handle().clone()).unwrap();
    (server, BackupTarget::S3(Box::new(bucket)))
}

/// Backs up the subdirectory `data`.
fn save(repository: &Repository, dir: &Path) -> io::Result<SavedBackup> {
    let source = BackupSource {
        repository,
        volume: "data",
        directory: dir.join("data"),
        group: Vec::new(),
        created_ms: 1,
        is_after_empty_start: false,
        is_initial: false,
        reads_all: true,
    };
    backup::save(&[source], dir, &mut replication::NoWriters, &|| Ok(()))?.remove(0)
}

#[test]
fn a_listing_has_every_page_and_a_missing_object_can_be_removed() {
    let runtime = Runtime::new().unwrap();
    let (_server, target) = start(&runtime);
    for name in ["a", "b", "c", "d", "e", "f"] {
        target.put(&format!("locks/{name}"), vec![1]).unwrap();
    }
    for _ in 0..2 {
        target.remove("locks/c").unwrap();
    }

    let names: Vec<_> = target.list("locks").unwrap().into_iter().map(|it| it.name).collect();
    assert_eq!(names, ["a", "b", "d", "e", "f"]);
}

#[test]
fn uploads_carry_checksums_and_a_restore_reads_packs_not_files() {
    let runtime = Runtime::new().unwrap();
    let (server, target) = start(&runtime);
    let repository = Repository::open_or_create(target, &["word"]).unwrap();

    let dir = tempfile::tempdir().unwrap();
    let file =
        |root: &str, number: u32| dir.path().join(format!("{root}/{}/{number}", number % 20));
    for number in 0..200 {
        std::fs::create_dir_all(file("data", number).parent().unwrap()).unwrap();
        std::fs::write(file("data", number), number.to_string()).unwrap();
    }
    let saved = save(&repository, dir.path()).unwrap();
    assert!(server.lock().has_damaged_an_upload && saved.damaged.is_empty());

    server.lock().pack_reads = 0;
    repository.restore(&saved.snapshot, &dir.path().join("restored"), &|| Ok(())).unwrap();
    // One request for each level of directories, and one for all files.
    assert_eq!(server.lock().pack_reads, 4);
    for number in 0..200 {
        assert_eq!(std::fs::read_to_string(file("restored", number)).unwrap(), number.to_string());
    }
}

#[test]
fn a_refused_read_is_shown_and_only_missing_bytes_are_damage() {
    let runtime = Runtime::new().unwrap();
    let (server, target) = start(&runtime);
    server.lock().times_out_once = true;
    let repository = Repository::open_or_create(target, &["word"]).unwrap();
    let dir = tempfile::tempdir().unwrap();
    std::fs::create_dir(dir.path().join("data")).unwrap();
    std::fs::write(dir.path().join("data/file"), "rows").unwrap();
    let snapshot = save(&repository, dir.path()).unwrap().snapshot;
    let restore = |name: &str| repository.restore(&snapshot, &dir.path().join(name), &|| Ok(()));

    let is_shown = |error: Option<io::Error>| {
        error.is_some_and(|error| error.to_string().ends_with("403 AccessDenied"))
    };
    let stored = server.lock().objects.len();
    for refused in ["data/", "index/"] {
        server.lock().refused = Some(refused);
        assert!(is_shown(save(&repository, dir.path()).err()), "{refused}");
        assert!(is_shown(restore(&format!("without-{refused}")).err()), "{refused}");
        assert_eq!(server.lock().objects.len(), stored, "{refused}");
    }
    server.lock().refused = Some("snapshots/");
    assert!(is_shown(repository.snapshots("data").err()));

    server.lock().refused = None;
    for (_, pack) in server.lock().objects.iter_mut().filter(|it| it.0.starts_with("data/")) {
        pack.clear();
    }
    assert_eq!(restore("truncated").unwrap_err().kind(), io::ErrorKind::InvalidData);
    save(&repository, dir.path()).unwrap();
    restore("repaired").unwrap();
}

#[test]
fn a_file_that_a_share_cannot_read_is_no_damage_either() {
    let dir = tempfile::tempdir().unwrap();
    let target = BackupTarget::Directory(dir.path().join("repository"));
    let repository = Repository::open_or_create(target, &["word"]).unwrap();
    let snapshots = dir.path().join("repository/snapshots");
    std::fs::create_dir(&snapshots).unwrap();
    // Even root can't read a symlink loop.
    let name = "0".repeat(64);
    std::os::unix::fs::symlink(&name, snapshots.join(&name)).unwrap();
    assert!(repository.snapshots("data").is_err());
}
