//! Opens a node's own databases, and replaces one that is damaged.
//!
//! These files hold state that the managers or a registry can supply again, so damage to one must
//! not keep the node out of its cluster. A damaged file is renamed, never deleted.

use std::fs::{self, File};
use std::io;
use std::panic::catch_unwind;
use std::path::{Path, PathBuf};

use redb::{Database, Error};

/// Failure to read or write a database.
#[derive(Debug, thiserror::Error)]
pub enum DbError {
    /// Another daemon has it open, the disk is full, or the file is damaged.
    #[error("database {path}")]
    Database {
        path: PathBuf,
        #[source]
        source: Box<Error>,
    },
    /// Another version wrote the file. Run that version.
    #[error("database {path} has format {found}, but this version reads {supported}")]
    Format { path: PathBuf, found: u32, supported: u32 },
    /// The file is damaged. Leave the cluster and join again.
    #[error("database {path} is damaged")]
    Damaged {
        path: PathBuf,
        #[source]
        source: Box<dyn std::error::Error + Send + Sync>,
    },
    /// This version cannot interpret the content. Remove the file, which loses its records.
    #[error("database {path} has invalid content: {fault}")]
    Invalid { path: PathBuf, fault: Box<types::Fault> },
}

/// Opens or creates a database after verifying the checksums of all its pages. A damaged file is
/// renamed to `NAME.damaged`, or `NAME.damaged-N` if that exists, and an empty one takes its place.
///
/// # Errors
/// The file is in use, was written by a later version of redb, or cannot be opened.
pub fn open(path: &Path) -> Result<Database, Error> {
    // redb trusts pages that it has not verified, and panics on some kinds of damage.
    let checked = catch_unwind(|| -> Result<Database, Error> {
        let is_new = !path.exists();
        let mut database = Database::create(path)?;
        if !is_new {
            database.check_integrity()?;
        }
        Ok(database)
    });
    let damage = match checked {
        Ok(Ok(database)) => return Ok(database),
        Ok(Err(error)) if is_damage(&error) => error.to_string(),
        // The check may need disk space, and a node has to start on a full disk.
        Ok(Err(_)) => return Ok(Database::create(path)?),
        Err(_) => "its pages are corrupt".to_owned(),
    };
    let aside = set_aside(path).map_err(Error::Io)?;
    tracing::error!(
        path = %path.display(),
        moved_to = %aside.display(),
        damage,
        "database is damaged; starting with an empty one"
    );
    Ok(Database::create(path)?)
}

fn is_damage(error: &Error) -> bool {
    match error {
        Error::Corrupted(_) => true,
        Error::Io(error) => {
            matches!(error.kind(), io::ErrorKind::InvalidData | io::ErrorKind::UnexpectedEof)
        }
        _ => false,
    }
}

fn set_aside(path: &Path) -> io::Result<PathBuf> {
    let mut aside = path.with_added_extension("damaged");
    for number in 2.. {
        if !aside.exists() {
            break;
        }
        aside = path.with_added_extension(format!("damaged-{number}"));
    }
    fs::rename(path, &aside)?;
    path.parent().map_or(Ok(()), |dir| File::open(dir)?.sync_all())?;
    Ok(aside)
}

#[cfg(test)]
mod tests {
    use redb::{ReadableDatabase, ReadableTable, TableDefinition};

    use super::*;

    const ROWS: TableDefinition<'_, u64, &[u8]> = TableDefinition::new("rows");

    fn fill(path: &Path) {
        let database = open(path).unwrap();
        let write = database.begin_write().unwrap();
        for key in 0..100 {
            write.open_table(ROWS).unwrap().insert(key, &[7; 300][..]).unwrap();
        }
        write.commit().unwrap();
    }

    /// `None` if the database is empty.
    fn count_intact_rows(database: &Database) -> Option<usize> {
        let table = database.begin_read().unwrap().open_table(ROWS).ok()?;
        Some(
            table.iter().unwrap().filter(|row| row.as_ref().unwrap().1.value() == [7; 300]).count(),
        )
    }

    #[test]
    fn a_damaged_file_opens_whole_or_is_set_aside() {
        let dir = tempfile::tempdir().unwrap();
        fill(&dir.path().join("sound"));
        let sound = fs::read(dir.path().join("sound")).unwrap();
        let used = sound.chunks(4096).enumerate().filter(|(_, page)| page.iter().any(|b| *b != 0));
        let mut damaged: Vec<Vec<u8>> = used
            .flat_map(|(page, _)| [page * 4096, page * 4096 + 100])
            .map(|at| [&sound[..at], &[0xa5; 64], &sound[at + 64..]].concat())
            .collect();
        damaged.extend([5, 300, sound.len() / 2].map(|length| sound[..length].to_vec()));
        let mut replaced = 0;
        for (number, bytes) in damaged.iter().enumerate() {
            let path = dir.path().join(number.to_string());
            fs::write(&path, bytes).unwrap();
            let rows = count_intact_rows(&open(&path).unwrap());
            assert!(rows.is_none_or(|rows| rows == 100), "damage {number}: {rows:?}");
            replaced += usize::from(path.with_added_extension("damaged").exists());
        }
        assert!(replaced > 10, "{replaced}");
    }

    #[test]
    fn an_intact_file_stays_even_while_it_is_in_use() {
        let dir = tempfile::tempdir().unwrap();
        let path = dir.path().join("db");
        fill(&path);
        let database = open(&path).unwrap();
        assert!(matches!(open(&path), Err(Error::DatabaseAlreadyOpen)));
        assert_eq!(count_intact_rows(&database), Some(100));
        assert_eq!(fs::read_dir(dir.path()).unwrap().count(), 1);
    }
}
