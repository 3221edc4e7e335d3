//! The images of scheduled backups, in the directory `STEM.images-KEY` beside their files.
//!
//! Layers are written before the catalog that lists them, and the catalog before the backup that
//! needs it. They are removed in the opposite order. All calls block.

use std::collections::BTreeSet;
use std::io;
use std::sync::Arc;

use backup::BackupTarget;
use base::Timestamp;
use pki::DataKey;
use store::export::{key_fingerprint, open_part};
use types::last_copy::DeletionPermit;

use super::catalog::{CATALOG, Catalog};
use super::seal;

/// Every backup depends on the catalog, so it is stored twice.
const SPARE_CATALOG: &str = "catalog-spare";
/// Up to this size, each backup reads all the layers that it reuses.
const READ_BACK_BYTES: u64 = 256 << 20;

#[derive(Clone)]
pub(super) struct ImageDirectory {
    target: Arc<BackupTarget>,
    name: String,
    key: DataKey,
}

impl ImageDirectory {
    /// Each key has its own directory, so that a new key leaves the earlier backups whole.
    pub(super) fn new(target: Arc<BackupTarget>, stem: &str, key: &DataKey) -> Self {
        Self {
            target,
            name: format!("{stem}.images-{:08x}", key_fingerprint(key)),
            key: key.clone(),
        }
    }

    /// Fails with `InvalidData` if the part is damaged.
    pub(super) fn read(&self, part: &str) -> io::Result<Vec<u8>> {
        match self.read_file(part) {
            Err(error) if part == CATALOG && is_lost(&error) => self.read_file(SPARE_CATALOG),
            read => read,
        }
    }

    fn read_file(&self, part: &str) -> io::Result<Vec<u8>> {
        let path = format!("{}/{part}", self.name);
        open_part(&self.key, part, self.target.get_uncached(&path)?).map_err(|_| {
            let message = format!("{}/{path} is damaged", self.target.name());
            io::Error::new(io::ErrorKind::InvalidData, message)
        })
    }

    /// Writes a part and reads it back.
    pub(super) fn write(&self, part: &str, plain: &[u8]) -> io::Result<()> {
        self.target.put(&format!("{}/{part}", self.name), seal(&self.key, part, plain)?)?;
        self.read_file(part)?;
        if part == CATALOG { self.write(SPARE_CATALOG, plain) } else { Ok(()) }
    }

    /// Returns the catalog without the layers that have to be written again. `wanted` are the IDs
    /// of the images to check, and `is_read_back_due` has them read whatever their size.
    pub(super) fn check(&self, wanted: &[String], is_read_back_due: bool) -> io::Result<Catalog> {
        let Some(mut catalog) = self.catalog()? else { return Ok(Catalog::default()) };
        let listed = self.target.list(&self.name)?;
        let reads =
            is_read_back_due || listed.iter().map(|it| it.size).sum::<u64>() <= READ_BACK_BYTES;
        let present: BTreeSet<String> = listed.into_iter().map(|file| file.name).collect();

        let layers =
            wanted.iter().filter_map(|id| catalog.images.get(id)).flat_map(|it| &it.offer.layers);
        for digest in layers.map(|layer| layer.digest.clone()).collect::<BTreeSet<_>>() {
            for part in catalog.parts_of(&digest) {
                if !present.contains(&part) || reads && self.read_if_intact(&part)?.is_none() {
                    catalog.layers.remove(&digest);
                }
            }
        }
        Ok(catalog)
    }

    /// Removes everything that the backups with these times don't need.
    pub(super) fn prune(&self, backups: &[Timestamp], _permit: DeletionPermit) -> io::Result<()> {
        let Some(mut catalog) = self.catalog()? else { return Ok(()) };
        let before = catalog.images.len();
        catalog.retain_for(backups);
        if catalog.images.len() == before {
            return Ok(());
        }
        self.write(CATALOG, &serde_json::to_vec(&catalog)?)?;

        let used: BTreeSet<String> =
            catalog.layers.keys().flat_map(|it| catalog.parts_of(it)).collect();
        let listed = self.target.list(&self.name)?;
        let mut unused = listed.iter().filter(|it| {
            ![CATALOG, SPARE_CATALOG].contains(&&*it.name) && !used.contains(&it.name)
        });
        unused.try_for_each(|file| self.target.remove(&format!("{}/{}", self.name, file.name)))
    }

    fn catalog(&self) -> io::Result<Option<Catalog>> {
        Ok(self.read_if_intact(CATALOG)?.map(|json| serde_json::from_slice(&json)).transpose()?)
    }

    /// An outage is an error, because it says nothing about the part.
    fn read_if_intact(&self, part: &str) -> io::Result<Option<Vec<u8>>> {
        match self.read(part) {
            Err(error) if is_lost(&error) => Ok(None),
            read => read.map(Some),
        }
    }
}

fn is_lost(error: &io::Error) -> bool {
    matches!(error.kind(), io::ErrorKind::InvalidData | io::ErrorKind::NotFound)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_damaged_catalog_is_read_from_its_spare() {
        let dir = tempfile::tempdir().unwrap();
        let target = Arc::new(BackupTarget::Directory(dir.path().into()));
        let images = ImageDirectory::new(target, "swarm", &DataKey::from_bytes([7; 32]));
        images.write(CATALOG, b"listing").unwrap();

        std::fs::write(dir.path().join(&images.name).join(CATALOG), "damaged").unwrap();
        assert_eq!(images.read(CATALOG).unwrap(), b"listing");
    }
}
