//! An opened repository: its configuration, its key, and the files that hold one document each.
//!
//! A repository is created only in a place that has no trace of another one.

use std::io::{self, Read};
use std::path::Path;
use std::sync::Arc;

use serde::Serialize;
use serde::de::DeserializeOwned;
use serde_json::{Value, json};

use crate::BackupOwner;
use crate::crypto::{ContentId, MasterKey, random};
use crate::lineage::Lineage;
use crate::target::{FILE_BYTES_MAX, ListedFile};
use crate::{BackupTarget, invalid_data, parallel};

#[derive(Clone)]
pub struct Repository {
    pub(crate) target: Arc<BackupTarget>,
    pub(crate) key: Arc<MasterKey>,
    id: Option<String>,
    /// The password that has opened it, if no key file goes with that.
    unfiled_password: Option<String>,
    pub(crate) lineage: Lineage,
    pub(crate) owner: BackupOwner,
}

/// The files of one directory of a repository.
pub(crate) struct Documents<T> {
    pub(crate) read: Vec<(ContentId, ListedFile, T)>,
    pub(crate) unreadable: Vec<(ContentId, ListedFile)>,
    /// A file was removed between the listing and the reading.
    pub(crate) has_changed: bool,
}

impl Repository {
    /// The first password is the present one, and any others are former ones.
    ///
    /// # Errors
    /// `NotFound` where there is no repository.
    pub fn open(target: BackupTarget, passwords: &[&str]) -> io::Result<Self> {
        let config = target.get(CONFIG, None)?;
        let unlock = |password: &&str| -> io::Result<_> {
            let found = find_key(&target, password)?.map(|key| (key, None));
            // The key of a repository that Shoal created follows from the password, so a damaged
            // key file does not lock us out.
            Ok(found.or_else(|| {
                let key = MasterKey::derive(password, &target.name());
                key.open(&config).is_ok().then(|| (key, Some((*password).to_owned())))
            }))
        };
        let unlocked = passwords.iter().find_map(|it| unlock(it).transpose());
        let (key, unfiled_password) = unlocked.ok_or_else(|| other_password(&target))??;
        let id = read_id(&target, &key, &config)?;
        Ok(Self {
            target: Arc::new(target),
            key: Arc::new(key),
            id,
            unfiled_password,
            lineage: Lineage::default(),
            owner: BackupOwner::default(),
        })
    }

    /// Also replaces a damaged configuration, which gives the repository a new ID.
    pub fn open_or_create(target: BackupTarget, passwords: &[&str]) -> io::Result<Self> {
        // Listed first, because another node may be creating the repository just now.
        let has_data = !target.list("data")?.is_empty();
        let config = target.find(CONFIG, None)?;
        if config.is_none() && has_data {
            let problem = invalid_data("the target has data files but no repository config");
            return target.with_path("data", Err(problem));
        }
        let mut repository = match config {
            Some(_) => Self::open(target, passwords)?,
            None => Self::create_key(target, passwords[0])?,
        };
        // Deriving a key takes long enough for another volume to write the configuration.
        if repository.id.is_none() && repository.read_id()?.is_none() {
            let id = ContentId(random()?);
            let config = json!({ "version": 2, "id": id, "chunker_polynomial": POLYNOMIAL });
            repository.target.put(CONFIG, repository.key.seal(config.to_string().as_bytes())?)?;
        }
        repository.id = repository.read_id()?;
        Ok(repository)
    }

    fn create_key(target: BackupTarget, password: &str) -> io::Result<Self> {
        let key = match find_key(&target, password)? {
            Some(key) => key,
            None if !key_files(&target)?.is_empty() => {
                // The file may have appeared only now.
                find_key(&target, password)?.ok_or_else(|| other_password(&target))?
            }
            None => {
                let key = MasterKey::derive(password, &target.name());
                let file = key.to_key_file(password)?;
                target.put(&format!("{KEYS}/{}", ContentId::of(&file)), file)?;
                key
            }
        };
        Ok(Self {
            target: Arc::new(target),
            key: Arc::new(key),
            id: None,
            unfiled_password: None,
            lineage: Lineage::default(),
            owner: BackupOwner::default(),
        })
    }

    /// Sets the cluster on whose behalf backups are written, listed and expired.
    #[must_use]
    pub fn with_lineage(self, lineage: Lineage) -> Self {
        Self { lineage, ..self }
    }

    #[must_use]
    pub fn with_owner(self, owner: BackupOwner) -> Self {
        Self { owner, ..self }
    }

    /// Writes a key file if none opens with the password, because restic needs one.
    pub fn repair_key_file(&self) -> io::Result<()> {
        let Some(password) = &self.unfiled_password else { return Ok(()) };
        let file = self.key.to_key_file(password)?;
        self.target.put(&format!("{KEYS}/{}", ContentId::of(&file)), file)
    }

    /// Returns `true` if the repository is on the same file system as this directory.
    #[must_use]
    pub fn is_beside(&self, directory: &Path) -> bool {
        self.target.is_beside(directory)
    }

    /// The ID that the repository had when it was opened; `None` if its configuration is damaged.
    #[must_use]
    pub fn id(&self) -> Option<&str> {
        self.id.as_deref()
    }

    /// The ID as it is now; `None` if the configuration is missing or damaged.
    pub fn read_id(&self) -> io::Result<Option<String>> {
        let config = self.target.find(CONFIG, None)?;
        config.map_or(Ok(None), |config| read_id(&self.target, &self.key, &config))
    }

    pub(crate) fn put_document(
        &self,
        dir: &str,
        document: &impl Serialize,
    ) -> io::Result<ContentId> {
        let packed = zstd::bulk::compress(&serde_json::to_vec(document)?, 0)?;
        let sealed = self.key.seal(&[&[COMPRESSED], &packed[..]].concat())?;
        let id = ContentId::of(&sealed);
        self.target.put(&format!("{dir}/{id}"), sealed).map(|()| id)
    }

    pub(crate) fn document<T: DeserializeOwned>(&self, dir: &str, id: ContentId) -> io::Result<T> {
        let path = format!("{dir}/{id}");
        self.target.with_path(&path, self.decode(&self.target.get(&path, None)?))
    }

    fn decode<T: DeserializeOwned>(&self, sealed: &[u8]) -> io::Result<T> {
        match &self.key.open(sealed)?[..] {
            [COMPRESSED, packed @ ..] => {
                let text = zstd::Decoder::new(packed)?.take(FILE_BYTES_MAX);
                Ok(serde_json::from_reader(io::BufReader::new(text))?)
            }
            text => Ok(serde_json::from_slice(text)?),
        }
    }

    /// Sets damaged files aside. Fails if the target doesn't deliver a file that it has.
    pub(crate) fn documents<T: DeserializeOwned + Send>(
        &self,
        dir: &str,
    ) -> io::Result<Documents<T>> {
        let files = list_files(&self.target, dir)?;
        let results = parallel::map(&files, |(id, _)| {
            let sealed = self.target.find(&format!("{dir}/{id}"), None)?;
            Ok(sealed.map(|sealed| self.decode::<T>(&sealed)))
        })?;
        let mut all = Documents { read: Vec::new(), unreadable: Vec::new(), has_changed: false };
        for ((id, file), result) in files.into_iter().zip(results) {
            match result {
                Some(Ok(document)) => all.read.push((id, file, document)),
                Some(Err(_)) => all.unreadable.push((id, file)),
                None => all.has_changed = true,
            }
        }
        Ok(all)
    }
}

/// Files with other names do not belong to the repository.
pub(crate) fn list_files(
    target: &BackupTarget,
    dir: &str,
) -> io::Result<Vec<(ContentId, ListedFile)>> {
    let with_id = |file: ListedFile| Some((file.name.clone().try_into().ok()?, file));
    Ok(target.list(dir)?.into_iter().filter_map(with_id).collect())
}

fn read_id(target: &BackupTarget, key: &MasterKey, sealed: &[u8]) -> io::Result<Option<String>> {
    let Ok(plain) = key.open(sealed) else { return Ok(None) };
    let config: Value = serde_json::from_slice(&plain)?;
    if config["version"] != 2 {
        return target
            .with_path(CONFIG, Err(invalid_data(format!("version {}, not 2", config["version"]))));
    }
    let id = config["id"].as_str().and_then(|id| ContentId::try_from(id.to_owned()).ok());
    Ok(id.map(String::from))
}

fn key_files(target: &BackupTarget) -> io::Result<Vec<ContentId>> {
    let written = list_files(target, KEYS)?.into_iter().filter(|(_, file)| file.size > 0);
    Ok(written.map(|(id, _)| id).take(KEYS_MAX).collect())
}

fn find_key(target: &BackupTarget, password: &str) -> io::Result<Option<MasterKey>> {
    for id in key_files(target)? {
        let file = target.find(&format!("{KEYS}/{id}"), None)?;
        if let Some(key) = file.and_then(|file| MasterKey::from_key_file(&file, password).ok()) {
            return Ok(Some(key));
        }
    }
    Ok(None)
}

fn other_password(target: &BackupTarget) -> io::Error {
    invalid_data(format!(
        "{} {}: pass that one to `shoal volume backups --use-key`",
        target.name(),
        types::volume_policy::OTHER_PASSWORD
    ))
}

const CONFIG: &str = "config";
const KEYS: &str = "keys";

/// The first byte of a document that is compressed with zstd.
const COMPRESSED: u8 = 2;

/// Restic requires an irreducible polynomial. Only its own backups into this repository use it for
/// chunking.
const POLYNOMIAL: &str = "25b468838dcb75";

/// Trying a key file takes 100 ms or more.
const KEYS_MAX: usize = 20;
