//! Records which task an anonymous volume was created for, and tells whether it holds data.
//!
//! The record outlives the task's container, so the node still knows what to do with the volume
//! after a crash. All calls block.

mod writes;

use std::io;
use std::os::fd::OwnedFd;
use std::path::{Path, PathBuf};

use nix::fcntl::OFlag;
use safefs::Root;
use serde::{Deserialize, Serialize};

use self::writes::has_writes;
use crate::host_directory;
use crate::store::{RECORD_FILE, Volume, VolumeStore};

/// Where a task had an anonymous volume.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(default)]
pub struct TaskOrigin {
    pub service: String,
    /// The slot's number, or the node's ID for a global service.
    pub slot: String,
    pub target: PathBuf,
    /// The mount points inside the volume, relative to it. Creating them is not a write.
    pub mount_points: Vec<PathBuf>,
    /// Without this, the volume belongs to one task.
    pub overlap: Option<Overlap>,
    /// The user's mount had the data when it could last be read.
    pub is_superseded: bool,
    /// It has been its slot's data, so the managers may expect it.
    pub was_slot_data: bool,
    /// A task's environment has named a data directory in it, outside the mounts.
    pub has_data_directory: bool,
}

/// How the volume for an image's `VOLUME` may take the data that was meant for a user's mount.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "lowercase")]
pub enum Overlap {
    /// It hides this directory of the mount.
    Inside(MountedDirectory),
    /// These mounts are inside it.
    Around(Vec<MountedDirectory>),
}

/// A directory in a volume or a bind mount's source.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct MountedDirectory {
    pub root: PathBuf,
    /// Containers can change this part, so it is only resolved beneath `root`.
    pub subpath: PathBuf,
}

impl TaskOrigin {
    /// The last result of [`VolumeStore::is_slot_data`], for callers that must not block.
    #[must_use]
    pub fn is_known_as_slot_data(&self) -> bool {
        self.overlap.is_some() && self.was_slot_data && !self.is_superseded
    }
}

impl Overlap {
    #[must_use]
    pub fn directories(&self) -> &[MountedDirectory] {
        match self {
            Self::Inside(directory) => std::slice::from_ref(directory),
            Self::Around(directories) => directories,
        }
    }
}

impl Volume {
    /// `true` for a task's anonymous volume that is retained until it expires.
    #[must_use]
    pub fn is_expiring(&self) -> bool {
        self.task.is_some() && self.kept.is_some()
    }

    /// `true` if it has been a slot's data, and no user has given it up. A mount that has got files
    /// since then takes its place, but those may be only a part of the data.
    #[must_use]
    pub fn had_slot_data(&self) -> bool {
        self.kept.is_none() && self.task.iter().any(|it| it.was_slot_data && it.overlap.is_some())
    }

    /// Returns `None` once a service has mounted the volume by its name.
    #[must_use]
    pub fn container_origin(&self) -> Option<&TaskOrigin> {
        self.container.as_ref().filter(|_| self.anonymous && self.task.is_none())
    }

    /// `true` if it may have the data that was meant for a user's mount.
    #[must_use]
    pub fn overlaps_mount(&self) -> bool {
        self.task.iter().chain(&self.container).any(|origin| origin.overlap.is_some())
    }

    /// `true` if its files are in the store's own directory.
    #[must_use]
    pub fn is_plain(&self) -> bool {
        self.options.is_empty() && !self.is_from_plugin()
    }
}

impl VolumeStore {
    /// Changes the record of a volume's task. Does nothing if the volume is gone.
    pub fn update_origin(
        &self,
        name: &str,
        change: impl FnOnce(&mut Option<TaskOrigin>),
    ) -> io::Result<()> {
        self.update_record(name, |volume| change(&mut volume.task))
    }

    /// Sets [`Volume::container`]. Does nothing if the volume is gone.
    pub fn set_container_origin(&self, name: &str, origin: TaskOrigin) -> io::Result<()> {
        self.update_record(name, |volume| volume.container = Some(origin))
    }

    fn update_record(&self, name: &str, change: impl FnOnce(&mut Volume)) -> io::Result<()> {
        let _guard = self.turn();
        let Some(before) = self.find(name).map_err(io::Error::other)? else { return Ok(()) };
        let mut volume = before.clone();
        change(&mut volume);
        if volume == before {
            return Ok(());
        }
        safefs::write_record(&self.volume_dir(name)?.join(RECORD_FILE), &volume)
    }

    /// Turns an anonymous volume into an ordinary one, which neither expires nor is pruned as
    /// anonymous.
    pub fn make_named(&self, name: &str) -> io::Result<()> {
        let _guard = self.turn();
        let found = self.find(name).map_err(io::Error::other)?;
        let Some(mut volume) = found.filter(|it| it.anonymous || it.task.is_some()) else {
            return Ok(());
        };
        if volume.task.take().is_some() {
            volume.kept = volume.kept.map(|_| "was a task's anonymous volume".to_owned());
        }
        volume.anonymous = false;
        safefs::write_record(&self.volume_dir(name)?.join(RECORD_FILE), &volume)
    }

    /// `true` unless the volume is known to have only the files that it got from its image.
    #[must_use]
    pub fn is_written(&self, volume: &Volume) -> bool {
        let origin = volume.task.as_ref().or(volume.container.as_ref());
        let mount_points = origin.map_or(&[][..], |origin| &origin.mount_points);
        let found = Root::open(&self.path(&volume.name))
            .and_then(|root| has_writes(&root, volume.created_at_ms, mount_points));
        found.unwrap_or_else(|error| error.kind() != io::ErrorKind::NotFound)
    }

    /// `true` if the volume has the data that was meant for a user's mount.
    ///
    /// That is so once it has been written to, for as long as the mount doesn't get the data. For
    /// example, PostgreSQL 18 writes next to a mount at `/var/lib/postgresql/data` and leaves that
    /// empty. WordPress fills a mount at `wp-content`, so the code around it is not data.
    ///
    /// A file in the mount may also be a dump, or the start of a copy. So it changes nothing if the
    /// volume is inside the mount, or has a data directory such as `PGDATA`.
    #[must_use]
    pub fn is_slot_data(&self, volume: &Volume) -> bool {
        let Some(task) = volume.task.as_ref().filter(|_| volume.kept.is_none()) else {
            return false;
        };
        let Some(overlap) = &task.overlap else { return false };
        let is_superseded = self.supersedes(overlap, volume).unwrap_or(task.is_superseded);
        let is_data = !is_superseded && (task.was_slot_data || self.is_written(volume));

        if is_superseded != task.is_superseded || is_data && !task.was_slot_data {
            let noted = self.update_origin(&volume.name, |task| {
                if let Some(task) = task {
                    task.is_superseded = is_superseded;
                    task.was_slot_data |= is_data;
                }
            });
            if let Err(error) = noted {
                tracing::warn!(volume = volume.name, %error, "cannot update a volume's record");
            }
        }
        is_data
    }

    /// `true` if a standalone container has written to the volume what was meant for a mount.
    ///
    /// Files in the mount show that it has got the data after all. But they may also be a dump, if
    /// the volume is around the mount and has a data directory such as `PGDATA`.
    #[must_use]
    pub fn has_container_data(&self, volume: &Volume) -> bool {
        let Some(origin) = volume.container_origin() else { return false };
        let Some(overlap) = &origin.overlap else { return false };
        let is_named = origin.has_data_directory && matches!(overlap, Overlap::Around(_));
        let lacks_files =
            |directory: &MountedDirectory| self.has_no_entries(directory) != Some(false);
        (is_named || overlap.directories().iter().any(lacks_files)) && self.is_written(volume)
    }

    /// `true` if one of these volumes has data that a container has meant for the mount of `root`.
    #[must_use]
    pub fn has_container_data_for(&self, root: &Path, volumes: &[Volume]) -> bool {
        volumes.iter().any(|volume| {
            let overlap = volume.container_origin().and_then(|origin| origin.overlap.as_ref());
            overlap.is_some_and(|it| it.directories().iter().any(|mount| mount.root == root))
                && self.has_container_data(volume)
        })
    }

    /// `true` if the user's mount has the data, instead of `volume`. Returns `None` if that can't
    /// be read, for example because a share isn't mounted.
    #[must_use]
    pub fn supersedes(&self, overlap: &Overlap, volume: &Volume) -> Option<bool> {
        match overlap {
            Overlap::Inside(_) => Some(false),
            _ if volume.task.as_ref().is_some_and(|task| task.has_data_directory) => Some(false),
            Overlap::Around(directories) => {
                let empty: Vec<_> = directories.iter().map(|it| self.has_no_entries(it)).collect();
                match empty.contains(&Some(true)) {
                    true => Some(false),
                    false => (!empty.contains(&None)).then_some(true),
                }
            }
        }
    }

    fn has_no_entries(&self, directory: &MountedDirectory) -> Option<bool> {
        match self.open_mounted(directory)? {
            Ok(dir) => Some(!host_directory::has_files(&safefs::fd_path(&dir)).ok()?),
            // A mounted file or socket was never meant to hold the data.
            Err(error) => (error.kind() == io::ErrorKind::NotADirectory).then_some(false),
        }
    }

    /// Returns `None` for a volume that is only mounted while it is in use, and isn't now.
    fn open_mounted(&self, directory: &MountedDirectory) -> Option<io::Result<OwnedFd>> {
        let volume = self.name_of(&directory.root).and_then(|name| self.find(&name).ok()?);
        if volume.is_some_and(|it| !it.is_plain()) && !safefs::mount::is_mounted(&directory.root) {
            return None;
        }
        let subpath = PathBuf::from(".").join(&directory.subpath);
        let flags = OFlag::O_RDONLY | OFlag::O_DIRECTORY;
        Some(Root::open(&directory.root).and_then(|root| root.open_beneath(&subpath, flags)))
    }

    /// `true` if a slot's volume is gone, although neither a user nor this node has given it up.
    #[must_use]
    pub fn is_lost(&self, name: &str) -> bool {
        matches!(self.find(name), Ok(None)) && !self.has_tombstone(name)
    }
}
