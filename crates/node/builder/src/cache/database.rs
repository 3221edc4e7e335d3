//! Stores the cache's records in `build.redb`.
//!
//! A damaged file is discarded. That loses the cache, but never stops the daemon from starting.

use std::path::Path;

use buildkit::BuildError;
use redb::{Database, ReadableDatabase, ReadableTable, TableDefinition};
use runtime::build::BuildLayer;
use serde::{Deserialize, Serialize};

use super::directories::Label;
use super::{LayerStamp, Usage};

#[derive(Serialize, Deserialize)]
pub(super) enum Row {
    Step { layers: Vec<BuildLayer>, stamps: Vec<LayerStamp>, usage: Usage },
    Mount(Label),
    Pruned { at_ns: u64 },
}

type AnyResult<T> = Result<T, Box<dyn std::error::Error>>;

pub(super) fn read(dir: &Path) -> Vec<(String, Row)> {
    let path = dir.join(FILE);
    if !path.exists() {
        return Vec::new();
    }
    read_rows(&path).unwrap_or_else(|error| {
        tracing::warn!(%error, "cannot read the build cache; starting with an empty one");
        let _ = std::fs::remove_file(path);
        Vec::new()
    })
}

fn read_rows(path: &Path) -> AnyResult<Vec<(String, Row)>> {
    let database = localdb::open(path)?;
    let mut rows = Vec::new();
    for entry in database.begin_read()?.open_table(ROWS)?.iter()? {
        let (key, row) = entry?;
        rows.push((key.value().to_owned(), serde_json::from_slice(row.value())?));
    }
    Ok(rows)
}

/// `None` removes the row of its key.
pub(super) fn write(dir: &Path, rows: &[(Option<Row>, String)]) -> crate::Result<()> {
    if rows.is_empty() {
        Ok(())
    } else {
        write_rows(&dir.join(FILE), rows).map_err(BuildError::new)
    }
}

fn write_rows(path: &Path, rows: &[(Option<Row>, String)]) -> AnyResult<()> {
    let database = Database::create(path)?;
    let transaction = database.begin_write()?;
    let mut table = transaction.open_table(ROWS)?;
    for (row, key) in rows {
        match row {
            Some(row) => table.insert(key.as_str(), serde_json::to_vec(row)?.as_slice())?,
            None => table.remove(key.as_str())?,
        };
    }
    drop(table);
    Ok(transaction.commit()?)
}

const FILE: &str = "build.redb";
const ROWS: TableDefinition<'_, &str, &[u8]> = TableDefinition::new("rows");

#[cfg(test)]
mod tests {
    use super::*;

    /// Rows of format level 3. Never change them; add new ones for a later format.
    const RECORDED: &str = include_str!("recorded-rows.json");

    #[test]
    fn recorded_rows_are_read_and_a_damaged_file_is_discarded() {
        let dir = tempfile::tempdir().unwrap();
        let rows: Vec<Row> = serde_json::from_str(RECORDED).unwrap();
        write(
            dir.path(),
            &Vec::from_iter(rows.into_iter().map(Some).zip(["a", "b", "c"].map(String::from))),
        )
        .unwrap();
        let back = Vec::from_iter(read(dir.path()).into_iter().map(|(_, row)| row));
        assert_eq!(serde_json::json!(back), RECORDED.parse::<serde_json::Value>().unwrap());
        std::fs::write(dir.path().join(FILE), "damaged").unwrap();
        assert!(read(dir.path()).is_empty());
        write(dir.path(), &[(None, "a".into())]).unwrap();
    }
}
