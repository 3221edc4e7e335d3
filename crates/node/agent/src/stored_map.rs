//! Keeps the node's network map in the run directory, so that its next daemon can start from it.
//!
//! A stored map is never older than the one in the kernel, because starting from an older one would
//! remove routes that are in use. Each update is therefore written before it is applied, and the
//! file is removed if that fails. Nothing waits for the disk, since a reboot voids the map anyway.

use std::fs::{File, OpenOptions};
use std::io::{self, ErrorKind, Read as _};
use std::os::unix::fs::FileExt as _;
use std::path::{Path, PathBuf};

use base::{Millis, chain};
use slices::stored::{self, Header, StoredMapError};
use slices::{Inventory, SliceReader, SliceUpdate};
use supervision::{FailingRepairs, Repair};
use types::{Fault, NetworkMapUpdate, NodeId};

/// The file is rewritten once it has doubled and grown by this much more.
const SLACK_BYTES: u64 = 256 * 1024;
/// Far more than the map of the largest cluster.
const FILE_BYTES_MAX: u64 = 1024 * 1024 * 1024;
/// Keeps a node with a full disk from encoding its whole map for every change.
const RETRY_PERIOD: Millis = Millis::from_secs(5);

/// The place where this host stores its network map.
#[derive(Clone, Debug)]
pub struct MapFile {
    dir: PathBuf,
    boot_id: String,
    repairs: FailingRepairs,
}

/// What the node's other records say, which a stored map has to agree with.
#[derive(Clone, Copy, Debug)]
pub struct MapOwner {
    /// `None` on a locked manager, which can't load its identity.
    pub node: Option<NodeId>,
    /// The Raft index of the last order that the node has obeyed.
    pub order_index: u64,
}

#[derive(Debug, thiserror::Error)]
enum LoadError {
    #[error("cannot read it")]
    Io(#[from] io::Error),
    #[error(transparent)]
    Stored(#[from] StoredMapError),
    #[error(transparent)]
    Invalid(#[from] Fault),
    #[error("it belongs to another node")]
    OtherNode,
    /// For example, an earlier release has run in between.
    #[error("the node has received orders since it was written")]
    Outdated,
}

/// The agent's slices, and their copy in a [`MapFile`].
#[derive(Default)]
pub(crate) struct NodeMap {
    reader: SliceReader,
    file: Option<MapFile>,
    order_index: u64,
    state: FileState,
}

#[derive(Default)]
enum FileState {
    /// There is no map to store.
    #[default]
    Empty,
    Current(OpenLog),
    /// The last write has failed.
    Failed {
        retry_at: Millis,
        repair: Repair,
    },
}

struct OpenLog {
    file: File,
    header: Header,
    /// The length at which the file is rewritten.
    bytes_max: u64,
}

impl MapFile {
    #[must_use]
    pub fn new(run_dir: &Path, boot_id: &str) -> Self {
        Self {
            dir: run_dir.join("network-map"),
            boot_id: boot_id.to_owned(),
            repairs: FailingRepairs::default(),
        }
    }

    /// Records failed writes in this list, so that they are reported if they last.
    #[must_use]
    pub fn reporting_to(self, repairs: FailingRepairs) -> Self {
        Self { repairs, ..self }
    }

    /// Returns the stored map as a full update, without the HTTP proxy's parts. A map that can't be
    /// used is logged and removed. It blocks.
    #[must_use]
    pub fn load(&self, owner: MapOwner) -> Option<NetworkMapUpdate> {
        self.load_with(owner, |update| SliceReader::default().apply(update))
    }

    /// Removes the stored map, if there is one.
    pub fn discard(&self) {
        if let Err(error) = safefs::remove(&self.dir) {
            let path = self.dir.display();
            tracing::warn!(%path, %error, "cannot remove the stored network map");
        }
    }

    fn load_with<T>(
        &self,
        owner: MapOwner,
        convert: impl FnOnce(SliceUpdate) -> Result<T, Fault>,
    ) -> Option<T> {
        match self.read(owner).and_then(|update| Ok(convert(update)?)) {
            Ok(map) => Some(map),
            Err(LoadError::Io(error)) if error.kind() == ErrorKind::NotFound => None,
            Err(error) => {
                let path = self.path();
                let reason = chain(&error);
                tracing::warn!(path = %path.display(), %reason, "ignoring the stored network map");
                self.discard();
                None
            }
        }
    }

    fn read(&self, owner: MapOwner) -> Result<SliceUpdate, LoadError> {
        // If the file is read-only, the last daemon may have been unable to update or remove it.
        let file = self.open()?;
        let length = file.metadata()?.len().min(FILE_BYTES_MAX);
        let mut bytes = Vec::new();
        file.take(length).read_to_end(&mut bytes)?;

        let map = stored::decode(&bytes, &self.boot_id)?;
        let node = map.update.own.as_ref().map(|own| own.node);
        if owner.node.is_some() && owner.node != node {
            return Err(LoadError::OtherNode);
        }
        if owner.order_index > map.order_index {
            return Err(LoadError::Outdated);
        }
        Ok(map.update)
    }

    fn replace(&self, map: &SliceUpdate, order_index: u64) -> io::Result<OpenLog> {
        let record = stored::record(map);
        let mut header = Header::new(&self.boot_id, order_index);
        header.add(&record);

        safefs::create_private_dir(&self.dir)?;
        safefs::write_volatile(&self.path(), &[header.encode(), record].concat())?;
        Ok(OpenLog { file: self.open()?, header, bytes_max: header.end() * 2 + SLACK_BYTES })
    }

    fn open(&self) -> io::Result<File> {
        OpenOptions::new().read(true).write(true).open(self.path())
    }

    fn path(&self) -> PathBuf {
        self.dir.join("slices")
    }
}

impl OpenLog {
    fn append(&mut self, record: &[u8]) -> io::Result<()> {
        self.file.write_all_at(record, self.header.end())?;
        self.header.add(record);
        self.write_header()
    }

    fn write_header(&self) -> io::Result<()> {
        self.file.write_all_at(&self.header.encode(), 0)
    }
}

impl NodeMap {
    /// Starts from the stored slices, so that the leader only has to send those that differ.
    pub(crate) fn open(file: Option<MapFile>, node: NodeId, order_index: u64) -> Self {
        let owner = MapOwner { node: Some(node), order_index };
        let reader = file.as_ref().and_then(|file| file.load_with(owner, SliceReader::resume));
        let mut map =
            Self { reader: reader.unwrap_or_default(), file, order_index, ..Self::default() };
        map.rewrite(Millis::ZERO);
        map
    }

    pub(crate) fn inventory(&self) -> Inventory {
        self.reader.inventory()
    }

    /// Makes the next result of [`Self::apply`] a full update.
    pub(crate) fn restart(&mut self) {
        self.reader.restart();
    }

    /// Stores an update, and returns the parts that it has changed. After an error, the map is
    /// empty.
    pub(crate) fn apply(
        &mut self,
        update: SliceUpdate,
        now: Millis,
    ) -> Result<NetworkMapUpdate, Fault> {
        let record = matches!(self.state, FileState::Current(_)).then(|| stored::record(&update));
        let changes = self.reader.apply(update).inspect_err(|_| self.clear())?;

        match (&mut self.state, record) {
            (FileState::Current(log), Some(record)) if log.header.end() < log.bytes_max => {
                if let Err(error) = log.append(&record) {
                    self.fail(&error, now);
                }
            }
            (FileState::Failed { .. }, _) => self.retry(now),
            (FileState::Current(_) | FileState::Empty, _) => self.rewrite(now),
        }
        Ok(changes)
    }

    /// Forgets all slices.
    pub(crate) fn clear(&mut self) {
        self.reader = SliceReader::default();
        if !matches!(self.state, FileState::Empty) {
            self.discard();
        }
    }

    /// Call this before the index is stored with the node's other records.
    pub(crate) fn set_order_index(&mut self, index: u64, now: Millis) {
        self.order_index = index;
        if let FileState::Current(log) = &mut self.state
            && std::mem::replace(&mut log.header.order_index, index) != index
            && let Err(error) = log.write_header()
        {
            self.fail(&error, now);
        }
    }

    /// Writes the map again if the last attempt has failed, and was long enough ago.
    pub(crate) fn retry(&mut self, now: Millis) {
        if matches!(self.state, FileState::Failed { retry_at, .. } if retry_at <= now) {
            self.rewrite(now);
        }
    }

    fn rewrite(&mut self, now: Millis) {
        let Some(file) = &self.file else { return };
        let Some(map) = self.reader.snapshot() else { return };
        match file.replace(&map, self.order_index) {
            Ok(log) => self.state = FileState::Current(log),
            Err(error) => self.fail(&error, now),
        }
    }

    fn fail(&mut self, error: &io::Error, now: Millis) {
        let Some(repairs) = self.file.as_ref().map(|file| file.repairs.clone()) else { return };
        let repair = match self.discard() {
            FileState::Failed { repair, .. } => repair,
            _ => repairs.add("store the network map in the run directory"),
        };
        repair.fail(error);
        self.state = FileState::Failed { retry_at: Millis(now.0 + RETRY_PERIOD.0), repair };
    }

    /// Removes the file, and returns the state that it was in.
    fn discard(&mut self) -> FileState {
        let before = std::mem::take(&mut self.state);
        if let FileState::Current(log) = &before {
            // This works even if the directory can't be changed.
            let _ = log.file.set_len(0);
        }
        self.file.iter().for_each(MapFile::discard);
        before
    }
}

#[cfg(test)]
mod tests;
