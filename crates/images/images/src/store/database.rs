//! Reads and writes the tables of `images.redb`.

use std::collections::BTreeMap;
use std::path::Path;

use redb::{Database, ReadableDatabase, ReadableTable, TableDefinition};

use super::{DATABASE, StoreIndex};
use crate::StoredImage;
use crate::error::{ImageError, database_failed, refused};

const META: TableDefinition<'_, &str, u64> = TableDefinition::new("meta");
const IMAGES: TableDefinition<'_, &str, &[u8]> = TableDefinition::new("images");
const LAYERS: TableDefinition<'_, &str, u64> = TableDefinition::new("layers");

/// The version of the tables. A higher one was written by a later release.
const FORMAT: u64 = 1;

pub(super) fn open_database(data_dir: &Path) -> Result<Database, ImageError> {
    let path = data_dir.join(DATABASE);
    Database::create(&path)
        .map_err(|error| database_failed("cannot open the image records", &error))
}

pub(super) fn load(database: &Database) -> Result<StoreIndex, ImageError> {
    let step = "cannot read the image records";
    read(database)
        .map_err(|error| database_failed(step, &*error))?
        .ok_or_else(|| refused(step, "they were written by a newer release"))
}

type AnyError = Box<dyn std::error::Error + Send + Sync>;

/// Returns `None` if a later release wrote the database.
fn read(database: &Database) -> Result<Option<StoreIndex>, AnyError> {
    let transaction = database.begin_write()?;
    {
        let mut meta = transaction.open_table(META)?;
        let format = meta.get("format")?.map(|value| value.value());
        match format {
            None => drop(meta.insert("format", FORMAT)?),
            Some(FORMAT) => {}
            Some(_) => return Ok(None),
        }
        transaction.open_table(IMAGES)?;
        transaction.open_table(LAYERS)?;
    }
    transaction.commit()?;
    let transaction = database.begin_read()?;
    let mut known = StoreIndex::default();
    for row in transaction.open_table(IMAGES)?.iter()? {
        let image: StoredImage = serde_json::from_slice(row?.1.value())?;
        known.images.insert(image.id.clone(), image);
    }
    for row in transaction.open_table(LAYERS)?.iter()? {
        let (id, size) = row?;
        known.layers.insert(id.value().to_owned(), size.value());
    }
    Ok(Some(known))
}

pub(super) fn write(
    database: &Database,
    changed: &[StoredImage],
    removed: &[String],
    layers: &BTreeMap<String, u64>,
) -> Result<(), AnyError> {
    let transaction = database.begin_write()?;
    {
        let mut images = transaction.open_table(IMAGES)?;
        for image in changed {
            images.insert(image.id.as_str(), serde_json::to_vec(image)?.as_slice())?;
        }
        for id in removed {
            images.remove(id.as_str())?;
        }
        let mut table = transaction.open_table(LAYERS)?;
        table.retain(|id, _| layers.contains_key(id))?;
        for (id, size) in layers {
            table.insert(id.as_str(), size)?;
        }
    }
    transaction.commit()?;
    Ok(())
}
