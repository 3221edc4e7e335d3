//! The node's task database.
//!
//! A transaction is on disk before the call returns, unless the disk is full or has
//! just begun to fail.

use std::collections::BTreeMap;
use std::path::{Path, PathBuf};
use std::time::Duration;

use base::Millis;
pub use localdb::DbError;
use parking_lot::Mutex;
use prost::Message;
use redb::{Database, ReadableDatabase, ReadableTable, TableDefinition};
use tokio::runtime::{Handle, RuntimeFlavor};
use tokio::time::Instant;
use types::{TaskId, TaskSpec};
use wire::agent_v1::{StoredNode, StoredTask};

/// Format of the records that this version writes and reads.
pub(crate) const FORMAT: u32 = 1;

/// A disk that fails for longer is taken for dead, so the agent stops and its tasks move.
const ERROR_PATIENCE: Duration = Duration::from_secs(60);

const TASKS: TableDefinition<'_, &[u8], &[u8]> = TableDefinition::new("tasks");
const NODE: TableDefinition<'_, &str, &[u8]> = TableDefinition::new("node");
const NODE_KEY: &str = "node";

/// The database of one node's tasks.
pub struct TaskDb {
    open: Mutex<OpenFile>,
    path: PathBuf,
}

/// The database file and the writes that are still pending.
struct OpenFile {
    /// `None` after a failed write. The file must be reopened before the next write.
    db: Option<Database>,
    late: Batch,
    /// The first I/O error since the last successful write.
    failing_since: Option<Instant>,
}

/// Everything that is written in one transaction.
#[derive(Debug, Default)]
pub(crate) struct Batch {
    pub put: Vec<(TaskId, StoredTask)>,
    pub delete: Vec<TaskId>,
    pub node: Option<StoredNode>,
}

impl Batch {
    pub(crate) fn is_empty(&self) -> bool {
        self.put.is_empty() && self.delete.is_empty() && self.node.is_none()
    }

    /// Merges a later batch into this one. If both change a record, the later one wins.
    fn add(&mut self, later: &Self) {
        let is_told = |id: &TaskId| later.put.iter().any(|(put, _)| put == id);
        if !self.put.is_empty() || !self.delete.is_empty() {
            self.put.retain(|(id, _)| !is_told(id) && !later.delete.contains(id));
            self.delete.retain(|id| !is_told(id));
        }
        self.put.extend(later.put.iter().cloned());
        self.delete.extend(&later.delete);
        self.node = later.node.clone().or(self.node.take());
    }
}

impl TaskDb {
    /// Opens the database, or creates it if it is missing or damaged. The managers then resend the
    /// tasks.
    ///
    /// # Errors
    /// When the file cannot be opened or another daemon has it.
    pub fn open(path: &Path) -> Result<Self, DbError> {
        let failed = |source: redb::Error| DbError::Database {
            path: path.to_owned(),
            source: Box::new(source),
        };
        let db = localdb::open(path).map_err(failed)?;
        Self::prepare(db, path)
    }

    /// Creates an in-memory database for simulations.
    ///
    /// # Errors
    /// Never in practice: memory does not fail.
    pub fn in_memory() -> Result<Self, DbError> {
        let path = Path::new("memory");
        let failed = |source: redb::Error| DbError::Database {
            path: path.to_owned(),
            source: Box::new(source),
        };
        let backend = redb::backends::InMemoryBackend::new();
        let db = Database::builder().create_with_backend(backend);
        Self::prepare(db.map_err(|error| failed(error.into()))?, path)
    }

    fn prepare(db: Database, path: &Path) -> Result<Self, DbError> {
        let failed = |source: redb::Error| DbError::Database {
            path: path.to_owned(),
            source: Box::new(source),
        };
        create_tables(&db).map_err(failed)?;
        let open = OpenFile { db: Some(db), late: Batch::default(), failing_since: None };
        Ok(Self { open: Mutex::new(open), path: path.to_owned() })
    }

    fn failed(&self, source: redb::Error) -> DbError {
        DbError::Database { path: self.path.clone(), source: Box::new(source) }
    }

    /// Loads all tasks and the node's own record.
    pub(crate) fn load(&self) -> Result<(Vec<StoredTask>, StoredNode), DbError> {
        let (tasks, node) = self.load_bytes().map_err(|source| self.failed(source))?;
        let tasks = tasks
            .iter()
            .map(|bytes| {
                let task: StoredTask = self.decode(bytes)?;
                self.check(task.format)?;
                Ok(task)
            })
            .collect::<Result<_, DbError>>()?;
        let node = match node {
            None => StoredNode { format: FORMAT, ..StoredNode::default() },
            Some(bytes) => {
                let node: StoredNode = self.decode(&bytes)?;
                self.check(node.format)?;
                node
            }
        };
        Ok((tasks, node))
    }

    /// Returns the addresses of the managers that the agent last knew.
    ///
    /// # Errors
    /// When the record cannot be read.
    pub fn managers(&self) -> Result<Vec<String>, DbError> {
        Ok(self.load()?.1.managers)
    }

    /// Returns the epoch of the last leader that the agent has obeyed.
    ///
    /// # Errors
    /// When the record cannot be read.
    pub fn epoch(&self) -> Result<u64, DbError> {
        Ok(self.load()?.1.epoch)
    }

    /// Returns the Raft index of the last order that the agent has obeyed.
    ///
    /// # Errors
    /// When the record cannot be read.
    pub fn order_index(&self) -> Result<u64, DbError> {
        Ok(self.load()?.1.index)
    }

    /// Makes the next agent follow these managers, whatever their epoch.
    ///
    /// # Errors
    /// When the record cannot be read or written.
    pub fn redirect(&self, managers: Vec<String>) -> Result<(), DbError> {
        let known = self.load()?.1;
        let node = StoredNode { managers, epoch: 0, term: 0, index: 0, node_version: 0, ..known };
        let batch = Batch { node: Some(node), ..Batch::default() };
        let mut open = self.open.lock();
        let written = opened(&mut open.db, &self.path).and_then(|db| commit(db, &batch));
        written.map_err(|error| self.failed(error))
    }

    /// Returns the stop grace period of each task's container, by name.
    ///
    /// # Errors
    /// When the records cannot be read.
    pub fn stop_graces(&self) -> Result<BTreeMap<String, Millis>, DbError> {
        let grace = |task: StoredTask| {
            let id = TaskId::from_bytes(&task.assignment?.task)?;
            let spec: TaskSpec = task.revision?.spec?.try_into().ok()?;
            Some((id.to_string(), spec.container.stop_grace()))
        };
        Ok(self.load()?.0.into_iter().filter_map(grace).collect())
    }

    #[allow(clippy::type_complexity)]
    fn load_bytes(&self) -> Result<(Vec<Vec<u8>>, Option<Vec<u8>>), redb::Error> {
        let mut open = self.open.lock();
        let read = opened(&mut open.db, &self.path)?.begin_read()?;
        let mut tasks = Vec::new();
        for entry in read.open_table(TASKS)?.iter()? {
            tasks.push(entry?.1.value().to_vec());
        }
        let node = read.open_table(NODE)?.get(NODE_KEY)?.map(|bytes| bytes.value().to_vec());
        Ok((tasks, node))
    }

    fn decode<M: Message + Default>(&self, bytes: &[u8]) -> Result<M, DbError> {
        M::decode(bytes)
            .map_err(|source| DbError::Damaged { path: self.path.clone(), source: source.into() })
    }

    fn check(&self, found: u32) -> Result<(), DbError> {
        match found == FORMAT {
            true => Ok(()),
            false => Err(DbError::Format { path: self.path.clone(), found, supported: FORMAT }),
        }
    }

    /// Writes a batch durably. If the disk is full, the batch is kept and written with the next
    /// one, because a node that stopped here could not free any space. So it is after an I/O error
    /// that may pass. The managers resend whatever a crash then loses.
    pub(crate) fn write(&self, batch: &Batch) -> Result<(), DbError> {
        let OpenFile { db, late, failing_since } = &mut *self.open.lock();
        late.add(batch);
        let written = wait_for_disk(|| opened(db, &self.path).and_then(|db| commit(db, late)));
        let Err(error) = written else {
            *late = Batch::default();
            *failing_since = None;
            return Ok(());
        };

        if is_full(&error) {
            tracing::warn!(%error, "cannot write the task database; waiting for free disk space");
        } else if matches!(error, redb::Error::Io(_))
            && failing_since.get_or_insert_with(Instant::now).elapsed() < ERROR_PATIENCE
        {
            tracing::warn!(%error, "cannot write the task database; retrying");
        } else {
            return Err(self.failed(error));
        }
        *db = None;
        Ok(())
    }

    /// Returns `true` while a batch is waiting for the disk.
    pub(crate) fn is_behind(&self) -> bool {
        !self.open.lock().late.is_empty()
    }
}

/// Moves this thread's other tasks to another thread first, so that a slow disk doesn't hold up
/// heartbeats. Only tests have a runtime that can't do that.
fn wait_for_disk<T>(write: impl FnOnce() -> T) -> T {
    match Handle::try_current().map(|runtime| runtime.runtime_flavor()) {
        Ok(RuntimeFlavor::MultiThread) => tokio::task::block_in_place(write),
        _ => write(),
    }
}

/// Returns the open database, and reopens it if necessary.
fn opened<'a>(db: &'a mut Option<Database>, path: &Path) -> Result<&'a Database, redb::Error> {
    let open = match db.take() {
        Some(open) => open,
        None => Database::create(path)?,
    };
    Ok(db.insert(open))
}

/// A full disk must not keep a node from starting, so existing tables are not written.
fn create_tables(db: &Database) -> Result<(), redb::Error> {
    let read = db.begin_read()?;
    if read.open_table(TASKS).is_ok() && read.open_table(NODE).is_ok() {
        return Ok(());
    }
    let write = db.begin_write()?;
    write.open_table(TASKS)?;
    write.open_table(NODE)?;
    write.commit()?;
    Ok(())
}

fn commit(db: &Database, batch: &Batch) -> Result<(), redb::Error> {
    let write = db.begin_write()?;
    {
        let mut tasks = write.open_table(TASKS)?;
        for (id, task) in &batch.put {
            tasks.insert(id.to_bytes().as_slice(), task.encode_to_vec().as_slice())?;
        }
        for id in &batch.delete {
            tasks.remove(id.to_bytes().as_slice())?;
        }
        if let Some(node) = &batch.node {
            let mut nodes = write.open_table(NODE)?;
            nodes.insert(NODE_KEY, node.encode_to_vec().as_slice())?;
        }
    }
    write.commit()?;
    Ok(())
}

fn is_full(error: &redb::Error) -> bool {
    use std::io::ErrorKind::{QuotaExceeded, StorageFull};
    matches!(error, redb::Error::Io(io) if matches!(io.kind(), StorageFull | QuotaExceeded))
}

#[cfg(test)]
pub(crate) mod full_disk;
#[cfg(test)]
mod recorded;
