//! Opens the backup to restore, and copies its images into this node's store.

use std::io;
use std::sync::Arc;

use bytes::Bytes;
use futures::StreamExt;
use interfaces::Clock as _;
use interfaces::runtime::BoxStream;
use pki::DataKey;
use state::Snapshot;
use store::export::BackupPlace;
use streams::Watched;
use tokio::io::AsyncWriteExt;
use tokio::task::spawn_blocking;
use types::{Fault, ImageKey, SharedImage};

use super::archive::Archive;
use super::catalog::{CATALOG, Catalog};
use super::files::{self, Files};
use super::image_directory::ImageDirectory;
use super::{BackupContents, CLIENT_STALL_TIMEOUT, MissingImages, blocking, target_fault};
use crate::Membership;

/// Where a restore gets its backup.
pub enum RestoreSource {
    /// A file from the client. If it is a scheduled backup, its images are in `directory`.
    Upload { file: BoxStream<io::Result<Bytes>>, directory: Option<String> },
    /// A directory or bucket with scheduled backups, or one file in it.
    Target { place: String, credentials: Option<String> },
}

pub(crate) struct OpenedBackup {
    pub(crate) view: Snapshot,
    /// Says which file was chosen, and whether a later one was passed over. It may be empty.
    pub(crate) message: String,
    parts: Option<Arc<PartSource>>,
}

enum PartSource {
    Archive(Archive),
    Directory(ImageDirectory),
}

impl Membership {
    pub(crate) async fn open_backup(
        &self,
        source: RestoreSource,
        key: DataKey,
        contents: BackupContents,
    ) -> Result<OpenedBackup, Fault> {
        let invalid = |error: io::Error| Fault::invalid("FILE", error.to_string());
        let own_key = key.clone();
        let (state, archive, target, mut message) = match source {
            RestoreSource::Upload { file, directory } => {
                let file = self.spool(file).await.map_err(invalid)?;
                let (state, archive) =
                    blocking(|| Archive::open(file, own_key)).await.map_err(invalid)?;
                let target = directory.map(|path| backup::BackupTarget::Directory(path.into()));
                (state, archive, target, String::new())
            }
            RestoreSource::Target { place, credentials } => {
                let now = self.clock.now();
                let found =
                    blocking(move || files::find(&place, credentials.as_deref(), &own_key, now));
                let (target, state, message) = found.await.map_err(target_fault)?;
                (state, None, Some(target), message)
            }
        };

        let opened = spawn_blocking(move || {
            let view = store::export::import(state, &key)
                .map_err(|error| Fault::invalid("FILE", error.to_string()))?;
            let cluster = manager::api::cluster_record(&view)?;
            if message.is_empty() {
                message = format!("The backup's last change is from {}.", view.time());
            }
            let files = target.map(|target| Files::new(target, cluster));
            let warning = files.as_ref().and_then(|it| it.warn_of_later(BackupPlace::of(&view)));
            if let Some(warning) = warning {
                message = format!("{message}\n{warning}").trim_start().to_owned();
            }

            let parts = match (archive, files) {
                _ if contents == BackupContents::StateOnly => None,
                (Some(archive), _) => {
                    let hint = "to restore everything but the images, add --no-images";
                    archive.verify().map_err(|error| invalid(error).hint(hint))?;
                    Some(PartSource::Archive(archive))
                }
                (None, Some(files)) => Some(PartSource::Directory(files.images(&key))),
                (None, None) => None,
            };
            Ok(OpenedBackup { view, message, parts: parts.map(Arc::new) })
        });
        opened.await.map_err(|error| crate::internal(&error.into()))?
    }

    /// The file has no name, so that a crash leaves nothing behind.
    async fn spool(&self, upload: BoxStream<io::Result<Bytes>>) -> io::Result<std::fs::File> {
        let mut file = tokio::fs::File::from_std(tempfile::tempfile_in(&self.options.data_dir)?);
        let mut upload = Watched::new(upload, CLIENT_STALL_TIMEOUT);
        while let Some(piece) = upload.next().await {
            file.write_all(&piece??).await?;
        }
        file.flush().await?;
        Ok(file.into_std().await)
    }

    /// Returns the records whose images this node now has, and a warning about the others.
    pub(crate) async fn restore_images(
        &self,
        backup: &OpenedBackup,
    ) -> (Vec<ImageKey>, Option<String>) {
        let parts = backup.parts.clone();
        let stored = blocking(move || {
            let parts = parts.ok_or_else(not_in_backup)?;
            Ok((serde_json::from_slice::<Catalog>(&parts.read(CATALOG)?)?, parts))
        });
        let stored = stored.await;

        let mut restored = Vec::new();
        let mut missing = MissingImages::default();
        let records: Vec<_> = backup.view.images().collect();
        for record in records {
            let result = match &stored {
                _ if record.image_ids().all(|id| self.has_image(id)) => Ok(()),
                Ok((catalog, parts)) => self.restore_record(record, catalog, parts).await,
                Err(error) if error.kind() == io::ErrorKind::NotFound => Err(not_in_backup()),
                Err(error) => Err(io::Error::other(error.to_string())),
            };
            match result {
                Ok(()) => restored.push(record.key()),
                Err(error) => missing.add(&record.name, &error),
            }
        }
        (restored, missing.describe("could not restore"))
    }

    async fn restore_record(
        &self,
        record: &SharedImage,
        catalog: &Catalog,
        parts: &Arc<PartSource>,
    ) -> io::Result<()> {
        for id in record.image_ids().collect::<Vec<_>>() {
            let offer = &catalog.images.get(id).ok_or_else(not_in_backup)?.offer;
            let fetch = |index: usize| {
                Arc::clone(parts).stream(catalog.parts_of(&offer.layers[index].digest))
            };
            let restored = self.parts.image_sharing.restore_image(record, offer.clone(), fetch);
            restored.await.map_err(io::Error::other)?;
        }
        Ok(())
    }
}

impl PartSource {
    fn read(&self, part: &str) -> io::Result<Vec<u8>> {
        match self {
            Self::Archive(archive) => archive.read(part),
            Self::Directory(directory) => directory.read(part),
        }
    }

    fn stream(self: Arc<Self>, parts: Vec<String>) -> BoxStream<io::Result<Bytes>> {
        let read = move |part: String| {
            let source = Arc::clone(&self);
            blocking(move || source.read(&part).map(Bytes::from))
        };
        futures::stream::iter(parts).then(read).boxed()
    }
}

fn not_in_backup() -> io::Error {
    io::Error::other("not in the backup")
}
