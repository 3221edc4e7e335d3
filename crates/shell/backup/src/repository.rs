//! An opened repository.
//!
//! Owns: its configuration and key, the files that hold one document, and the list of snapshots.
//! Does not know: packs. Invariant: a repository is begun only where none has been.

use std::io::{self, Read};

use base::Timestamp;
use serde::de::DeserializeOwned;
use serde::{Deserialize, Serialize};
use serde_json::{Value, json};

use crate::crypto::{Id, Key, random};
use crate::target::FILE_BYTES_MAX;
use crate::{Target, bad};

pub struct Repository {
    pub(crate) target: Target,
    pub(crate) key: Key,
}

/// One backup of a volume.
#[derive(Clone, Debug, PartialEq, Eq, Serialize)]
#[serde(rename_all = "PascalCase")]
pub struct Snapshot {
    #[serde(rename = "ID")]
    pub(crate) id: Id,
    /// The moment of its data, in milliseconds since 1970.
    pub time_ms: u64,
    pub size_bytes: u64,
    /// Bytes by which it made the repository grow.
    pub added_bytes: u64,
    #[serde(skip)]
    pub(crate) tree: Id,
}

#[derive(Deserialize)]
struct SnapshotFile {
    time: String,
    tree: Id,
    paths: Option<Vec<String>>,
    tags: Option<Vec<String>>,
    #[serde(default)]
    summary: Value,
}

impl std::fmt::Display for Snapshot {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        write!(f, "{:.8} of {}", self.id.to_string(), Timestamp(self.time_ms))
    }
}

impl Repository {
    /// # Errors
    /// `NotFound` where there is none.
    pub fn open(target: Target, password: &str) -> io::Result<Self> {
        let config = target.get(CONFIG, None)?;
        let key = find_key(&target, password)?;
        let config: Value = serde_json::from_slice(&target.about(CONFIG, key.open(&config))?)?;
        if config["version"] != 2 {
            return target.about(CONFIG, Err(bad(format!("version {}, not 2", config["version"]))));
        }
        Ok(Self { target, key })
    }

    pub fn open_or_create(target: Target, password: &str) -> io::Result<Self> {
        // Before the look at the configuration: another node may be beginning it just now.
        let has_data = !target.list("data")?.is_empty();
        match target.get(CONFIG, None) {
            Err(error) if error.kind() != io::ErrorKind::NotFound => return Err(error),
            Err(_) if has_data => return target.about("data", Err(bad("files of no repository"))),
            Err(_) => {}
            Ok(_) => return Self::open(target, password),
        }
        if ids(&target, KEYS)?.is_empty() {
            let file = Key::derive(password, &target.name()).wrap(password)?;
            target.put(&format!("{KEYS}/{}", Id::of(&file)), file)?;
        }
        let key = find_key(&target, password)?;
        let config = json!({ "version": 2, "id": Id(random()?), "chunker_polynomial": POLYNOMIAL });
        target.put(CONFIG, key.seal(config.to_string().as_bytes())?)?;
        Ok(Self { target, key })
    }

    /// Those that Shoal has made of a volume, the oldest first.
    pub fn snapshots(&self, volume: &str) -> io::Result<Vec<Snapshot>> {
        let mut own = Vec::new();
        for (id, file) in self.documents::<SnapshotFile>(SNAPSHOTS)? {
            if file.paths == Some(vec![format!("/{volume}")])
                && file.tags.is_some_and(|tags| tags.iter().any(|tag| tag == TAG))
            {
                let time: jiff::Timestamp = file.time.parse().map_err(io::Error::other)?;
                own.push(Snapshot {
                    id,
                    time_ms: time.as_millisecond().try_into().unwrap_or(0),
                    size_bytes: file.summary["total_bytes_processed"].as_u64().unwrap_or(0),
                    added_bytes: file.summary["data_added_packed"].as_u64().unwrap_or(0),
                    tree: file.tree,
                });
            }
        }
        own.sort_by_key(|snapshot| snapshot.time_ms);
        Ok(own)
    }

    /// The trees of all snapshots, also of those that restic has made.
    pub(crate) fn roots(&self) -> io::Result<Vec<Id>> {
        Ok(self.documents::<SnapshotFile>(SNAPSHOTS)?.iter().map(|(_, file)| file.tree).collect())
    }

    /// Writes a snapshot, and gives it its ID.
    pub(crate) fn add_snapshot(&self, volume: &str, snapshot: Snapshot) -> io::Result<Snapshot> {
        let Snapshot { time_ms, size_bytes, added_bytes, tree, .. } = snapshot;
        let file = json!({
            "time": base::time::rfc3339_ns(time_ms * 1_000_000), "tree": tree,
            "paths": [format!("/{volume}")], "hostname": TAG, "username": "root", "tags": [TAG],
            "summary": { "total_bytes_processed": size_bytes, "data_added_packed": added_bytes },
        });
        Ok(Snapshot { id: self.put_document(SNAPSHOTS, &file)?, ..snapshot })
    }

    pub(crate) fn put_document(&self, dir: &str, document: &impl Serialize) -> io::Result<Id> {
        let packed = zstd::bulk::compress(&serde_json::to_vec(document)?, 0)?;
        let sealed = self.key.seal(&[&[COMPRESSED], &packed[..]].concat())?;
        let id = Id::of(&sealed);
        self.target.put(&format!("{dir}/{id}"), sealed).map(|()| id)
    }

    pub(crate) fn documents<T: DeserializeOwned>(&self, dir: &str) -> io::Result<Vec<(Id, T)>> {
        let mut all = Vec::new();
        for id in ids(&self.target, dir)? {
            let path = format!("{dir}/{id}");
            let sealed = match self.target.get(&path, None) {
                Err(error) if error.kind() == io::ErrorKind::NotFound && dir != INDEX => continue,
                sealed => sealed?,
            };
            let document = self.key.open(&sealed).and_then(|plain| match &plain[..] {
                [COMPRESSED, packed @ ..] => {
                    let text = zstd::Decoder::new(packed)?.take(FILE_BYTES_MAX);
                    Ok(serde_json::from_reader(io::BufReader::new(text))?)
                }
                text => Ok(serde_json::from_slice(text)?),
            });
            all.push((id, self.target.about(&path, document)?));
        }
        Ok(all)
    }
}

/// Files with other names are not the repository's.
pub(crate) fn ids(target: &Target, dir: &str) -> io::Result<Vec<Id>> {
    Ok(target.list(dir)?.into_iter().filter_map(|name| name.try_into().ok()).collect())
}

fn find_key(target: &Target, password: &str) -> io::Result<Key> {
    for id in ids(target, KEYS)?.into_iter().take(KEYS_MAX) {
        if let Ok(key) = Key::unwrap(&target.get(&format!("{KEYS}/{id}"), None)?, password) {
            return Ok(key);
        }
    }
    Err(bad(format!(
        "{} has another password: add that of `shoal volume backups --key` with `restic key add`",
        target.name()
    )))
}

pub(crate) const SNAPSHOTS: &str = "snapshots";
pub(crate) const INDEX: &str = "index";
const CONFIG: &str = "config";
const KEYS: &str = "keys";
const TAG: &str = "shoal";

/// First byte of a document that zstd has packed.
const COMPRESSED: u8 = 2;

/// Irreducible, as restic demands. Only its own backups into the repository are cut by it.
const POLYNOMIAL: &str = "25b468838dcb75";

/// Each try takes a tenth of a second or more.
const KEYS_MAX: usize = 20;
