//! Moves one volume's data between Docker's directory and Shoal's. All calls block.
//!
//! Invariant: no data is overwritten or deleted. A copy is built next to its target and takes the
//! target's place once it is complete, and the previous directory is kept under another name.

use std::collections::BTreeMap;
use std::fs::{self, File};
use std::io;
use std::os::unix::fs::MetadataExt;
use std::path::{Path, PathBuf};
use std::time::{Duration, UNIX_EPOCH};

use local_volumes::CONTENT_DIR;
use replication::LocalCopy;
use runtime::{ContainerRuntime, Volume, VolumeDirError};
use rustix::fs::{CWD, RenameFlags, renameat_with};
use serde::{Deserialize, Serialize};
use swarm_import::{Side, SyncRequest, VolumeRequest};
use types::Labels;

#[derive(Debug, thiserror::Error)]
pub(crate) enum TransferError {
    #[error("a newer command has taken over")]
    Superseded,
    #[error("Shoal has a different volume with this name: remove it")]
    Foreign,
    #[error("the imported volume is no longer on this node: move it back here first")]
    Missing,
    #[error(
        "it is empty, but the volume that it would replace is not: check the node's disks, or \
         create a file in it if it was emptied on purpose"
    )]
    Empty,
    #[error(
        "its directory has been replaced: check the node's disks, or run `touch {}` on the node if \
         the new directory has the right files",
        .0.display()
    )]
    Replaced(PathBuf),
    #[error(transparent)]
    Directory(#[from] VolumeDirError),
    #[error(transparent)]
    Io(#[from] io::Error),
}

/// A copy in progress, with its scratch directory.
pub(crate) type PendingCopy = (PathBuf, LocalCopy);

pub(crate) struct Transfer {
    runtime: ContainerRuntime,
    name: String,
    /// The directory for the state, and for a copy on its way to Shoal.
    directory: PathBuf,
    state: TransferState,
    /// The stored state belongs to a different import, which may be a later one.
    has_other_import: bool,
}

#[derive(Default, Serialize, Deserialize)]
struct TransferState {
    import: String,
    run: u64,
    /// The creation time of Shoal's volume, which tells it from another one with the same name.
    created_at_ms: u64,
    /// The target of the last complete copy, and the fingerprint of its source.
    completed: Option<(Side, u64)>,
    /// The scratch directory that was used last.
    scratch: Option<PathBuf>,
    /// The directories that were last copied from or to.
    in_docker: Option<DirectoryIdentity>,
    in_shoal: Option<DirectoryIdentity>,
}

/// The inode number, which may be reused, and the creation time if the file system stores it.
///
/// Local volumes trust these values only on a few file systems. Here they always count, because a
/// false alarm costs one confirmation, while a missed replacement overwrites the good copy.
type DirectoryIdentity = (u64, Option<Duration>);

/// `true` until the volume's import is finished or undone.
#[must_use]
pub fn is_being_imported(runtime: &ContainerRuntime, volume: &str) -> bool {
    state_directory(runtime, volume).exists()
}

impl Transfer {
    /// The caller must have validated the volume's name.
    pub(crate) fn open(
        runtime: ContainerRuntime,
        request: &VolumeRequest,
    ) -> Result<Self, TransferError> {
        let directory = state_directory(&runtime, &request.name);
        let stored: Option<TransferState> = safefs::read_record(&directory.join(STATE_FILE))?;
        let has_other_import = stored.as_ref().is_some_and(|state| state.import != request.import);
        let state = stored.filter(|_| !has_other_import).unwrap_or_else(|| {
            let import = request.import.clone();
            TransferState { import, created_at_ms: clock::now_ms(), ..TransferState::default() }
        });
        if request.run < state.run {
            return Err(TransferError::Superseded);
        }

        let state = TransferState { run: request.run, ..state };
        Ok(Self { runtime, name: request.name.clone(), directory, state, has_other_import })
    }

    /// `docker` and `labels` are the directory and the labels of Docker's volume.
    pub(crate) fn sync(
        &mut self,
        copies: &mut BTreeMap<String, PendingCopy>,
        request: &SyncRequest,
        docker: &Path,
        labels: Labels,
    ) -> Result<Option<String>, TransferError> {
        let docker = fs::canonicalize(docker)?;
        let shoal = self.runtime.volumes().path(&self.name);
        let (source, target, scratch) = match request.to {
            Side::Shoal => (&docker, &shoal, self.directory.join("copy")),
            Side::Swarm => (&shoal, &docker, docker.with_added_extension("shoal-copy")),
        };
        let own = self.check(request, source, target)?;
        self.check_not_replaced(request.to.other(), source)?;
        self.remember(request.to.other(), source)?;
        if let Some((side, fingerprint)) = self.state.completed
            && side == request.to
            && own.is_some()
            && self.check_not_replaced(side, target).is_ok()
            && fingerprint == LocalCopy::fingerprint(source)?
        {
            self.save()?;
            return Ok(None);
        }

        let previous = self.state.scratch.replace(scratch.clone());
        if let Some(abandoned) = previous.filter(|path| *path != scratch) {
            safefs::remove(&abandoned)?;
        }
        self.state.completed = None;
        self.save()?;

        let copy = match copies.remove(&self.name) {
            Some((path, copy)) if path == scratch && path.exists() => copy,
            _ => LocalCopy::new(source.clone(), &scratch)?,
        };
        let free_space = |_: &io::Error| drop(safefs::remove(&scratch));
        if !request.is_final {
            let copy = copy.catch_up().inspect_err(free_space)?;
            copies.insert(self.name.clone(), (scratch, copy));
            return Ok(None);
        }

        let fingerprint = copy.finish(&scratch.join(CONTENT_DIR)).inspect_err(free_space)?;

        // After a crash, the import's own new directory must not look like a replaced one.
        *self.identity(request.to) = None;
        self.save()?;
        let kept = match request.to {
            Side::Shoal => self.install_in_shoal(&scratch, own, labels)?,
            Side::Swarm => Some(install_in_docker(&scratch, &docker)?),
        };
        self.remember(request.to, target)?;
        self.state.completed = Some((request.to, fingerprint));
        self.save()?;
        Ok(kept)
    }

    pub(crate) fn check_shoals_copy(&self) -> Result<(), TransferError> {
        self.own_volume()?.ok_or(TransferError::Missing)?;
        match self.runtime.volumes().check_directory(&self.name) {
            // The import's own check notices this too, and lets a user accept a restored directory.
            Err(VolumeDirError::Replaced) if self.state.in_shoal.is_some() => {}
            checked => _ = checked?,
        }
        self.check_not_replaced(Side::Shoal, &self.runtime.volumes().path(&self.name))
    }

    /// Only a user can vouch for a different directory. Its files prove nothing, because a database
    /// that starts without its disk creates new ones.
    pub(crate) fn check_not_replaced(
        &self,
        side: Side,
        directory: &Path,
    ) -> Result<(), TransferError> {
        let known = match side {
            Side::Swarm => self.state.in_docker,
            Side::Shoal => self.state.in_shoal,
        };
        let found = identify(directory)?;
        let (inode, created) = found;
        let created = created.unwrap_or_default().as_nanos();
        let approval = self.directory.join(format!("accept-{inode}-{created}"));
        if known.is_some_and(|known| known != found) && !approval.exists() {
            return Err(TransferError::Replaced(approval));
        }
        Ok(())
    }

    fn remember(&mut self, side: Side, directory: &Path) -> io::Result<()> {
        *self.identity(side) = Some(identify(directory)?);
        Ok(())
    }

    fn identity(&mut self, side: Side) -> &mut Option<DirectoryIdentity> {
        match side {
            Side::Swarm => &mut self.state.in_docker,
            Side::Shoal => &mut self.state.in_shoal,
        }
    }

    pub(crate) fn retire(self) -> Result<Option<String>, TransferError> {
        let kept = match self.own_volume() {
            Ok(Some(_)) => {
                let check_idle = |name: &str| self.runtime.check_volume_idle(name);
                self.runtime.volumes().retire(&self.name, "was moved back to Swarm", &check_idle)?
            }
            Ok(None) | Err(TransferError::Foreign) => None,
            Err(error) => return Err(error),
        };
        self.close()?;
        Ok(kept)
    }

    /// Removes the state and any incomplete copy.
    pub(crate) fn close(self) -> Result<(), TransferError> {
        if self.has_other_import {
            return Ok(());
        }

        if let Some(scratch) = self.state.scratch.filter(|path| path.exists()) {
            safefs::remove(&scratch)?;
        }
        Ok(safefs::remove(&self.directory)?)
    }

    /// Fails unless the source may replace the target. Returns Shoal's volume, if it exists.
    fn check(
        &self,
        request: &SyncRequest,
        source: &Path,
        target: &Path,
    ) -> Result<Option<Volume>, TransferError> {
        let own = match (request.to, self.own_volume()) {
            (Side::Swarm, Ok(None) | Err(TransferError::Foreign)) => Err(TransferError::Missing),
            (_, found) => found,
        }?;
        if own.is_some() {
            match request.to {
                Side::Swarm => self.check_shoals_copy()?,
                Side::Shoal => _ = self.runtime.volumes().check_directory(&self.name)?,
            }
            if is_empty(source)? && !is_empty(target)? {
                return Err(TransferError::Empty);
            }
        }

        match request.is_final {
            true => self.runtime.check_volume_idle(&self.name)?,
            false => self.runtime.check_no_standalone_user(&self.name)?,
        }
        Ok(own)
    }

    fn own_volume(&self) -> Result<Option<Volume>, TransferError> {
        match self.runtime.volumes().find(&self.name).map_err(io::Error::other)? {
            Some(found) if found.created_at_ms != self.state.created_at_ms => {
                Err(TransferError::Foreign)
            }
            found => Ok(found),
        }
    }

    fn install_in_shoal(
        &self,
        scratch: &Path,
        own: Option<Volume>,
        labels: Labels,
    ) -> io::Result<Option<String>> {
        let created_at_ms = self.state.created_at_ms;
        let new = Volume { name: self.name.clone(), labels, created_at_ms, ..Volume::default() };
        self.runtime.replace_volume(scratch, own.unwrap_or(new), "was imported from Swarm again")
    }

    fn save(&self) -> io::Result<()> {
        safefs::create_private_dir(&self.directory)?;
        safefs::write_record(&self.directory.join(STATE_FILE), &self.state)
    }
}

fn state_directory(runtime: &ContainerRuntime, volume: &str) -> PathBuf {
    runtime.volumes().dir().join(format!(".import-{volume}"))
}

fn identify(directory: &Path) -> io::Result<DirectoryIdentity> {
    let metadata = fs::metadata(directory)?;
    let created = metadata.created().ok().and_then(|time| time.duration_since(UNIX_EPOCH).ok());
    Ok((metadata.ino(), created))
}

fn is_empty(directory: &Path) -> io::Result<bool> {
    Ok(fs::read_dir(directory)?.all(|entry| entry.is_ok_and(|it| it.file_name() == "lost+found")))
}

/// Returns the new path of Docker's previous directory.
fn install_in_docker(scratch: &Path, docker: &Path) -> io::Result<String> {
    // The copy leaves the scratch directory first, so that Docker's data never gets into it.
    let kept = docker.with_added_extension(format!("before-shoal-{}", clock::now_ms()));
    fs::rename(scratch.join(CONTENT_DIR), &kept)?;

    match renameat_with(CWD, &kept, CWD, docker, RenameFlags::EXCHANGE) {
        // NFS and older versions of ZFS can't exchange two names.
        Err(rustix::io::Errno::INVAL) => {
            let copy = kept.with_added_extension("new");
            fs::rename(&kept, &copy)?;
            fs::rename(docker, &kept)?;
            fs::rename(&copy, docker)?;
        }
        exchanged => exchanged?,
    }

    File::open(docker.join(".."))?.sync_all()?;
    safefs::remove(scratch)?;
    Ok(kept.display().to_string())
}

const STATE_FILE: &str = "state.json";
