//! Creates the init layer, which lies between the image and the writable layer of a standalone
//! container or a build step.
//!
//! It holds the mount points that every container needs, `/etc/mtab` and `/.dockerenv`. Starting
//! the container therefore adds nothing to its writable layer, and these files appear neither in
//! `diff` nor in a committed image.

use std::collections::BTreeSet;
use std::ffi::OsStr;
use std::fs::{self, File};
use std::io;
use std::os::fd::OwnedFd;
use std::os::unix::fs::symlink;
use std::path::{Path, PathBuf};

use nix::fcntl::OFlag;
use nix::sys::stat::{SFlag, fstat};
use safefs::{Root, resolve};

use crate::ImageStore;
use crate::merged_layers::MergedLayers;
use crate::metadata::{FileMetadata, create_implicit_dir, is_dir, kind, link_target};

/// The files that are mounted into the `/etc` of every container.
pub const HOST_FILES: [&str; 3] = ["resolv.conf", "hostname", "hosts"];

/// A merged view of the layers below a container's writable layer.
pub struct LowerLayers(pub(crate) MergedLayers);

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum PathKind {
    Missing,
    Directory,
    Other,
}

impl LowerLayers {
    /// Opens the layers of an image, plus the init layer if it exists.
    pub fn open(store: &ImageStore, layers: &[String], init: &Path) -> io::Result<Self> {
        let mut dirs: Vec<PathBuf> =
            layers.iter().map(|name| store.inner.disk.files_dir(name)).collect();
        dirs.extend(init.exists().then(|| init.to_owned()));
        MergedLayers::open(&dirs).map(Self)
    }

    /// Creates the init layer for an image with these layers.
    pub fn create_init(store: &ImageStore, layers: &[String], init: &Path) -> io::Result<Self> {
        let Self(image) = Self::open(store, layers, init)?;
        fs::create_dir(init)?;
        let top: OwnedFd = File::open(init)?.into();
        // Programs look for it to learn that they are in a container.
        File::create(init.join(".dockerenv"))?;
        for name in ["dev", "proc", "sys"] {
            if image.find(Path::new(name))?.is_none() {
                create_implicit_dir(&top, OsStr::new(name))?;
            }
        }
        let name = OsStr::new("etc");
        let etc = image.find(Path::new("etc"))?;
        // A directory would hide the image's symlink, and everything behind it.
        if etc.as_ref().is_none_or(|(_, stat)| is_dir(stat)) {
            let dir = create_implicit_dir(&top, name)?;
            for file in HOST_FILES {
                File::create(init.join(name).join(file))?;
            }
            symlink("/proc/mounts", init.join("etc/mtab"))?;
            if let Some((fd, stat)) = etc {
                FileMetadata::read(&fd, &stat)?.write(&dir)?;
            }
        }
        Self::open(store, layers, init)
    }

    /// Creates an init layer with the mount points that the layers lack.
    pub fn create_mount_points(
        store: &ImageStore,
        layers: &[String],
        init: &Path,
        points: &[(PathBuf, PathKind)],
    ) -> io::Result<()> {
        let image = Self::open(store, layers, init)?;
        let mut parents = BTreeSet::new();
        fs::create_dir(init)?;
        let root = Root::open(init)?;
        for (target, wanted) in points {
            let path = image.resolve(target)?;
            let kinds = path.ancestors().map(|path| image.kind_of_resolved(path));
            let kinds = kinds.collect::<io::Result<Vec<_>>>()?;
            // If a parent is a file, the mount itself fails and reports why.
            if kinds[0] != PathKind::Missing || kinds.contains(&PathKind::Other) {
                continue;
            }
            match wanted {
                PathKind::Directory => drop(root.open_or_create_dir(&path)?),
                _ => root.ensure_file(&path)?,
            }
            parents.extend(path.ancestors().map(Path::to_owned));
        }
        for path in parents {
            let created = root.open_no_symlinks(&path, OFlag::O_PATH | OFlag::O_NOFOLLOW)?;
            if let Some((fd, stat)) = image.0.find(&path)? {
                FileMetadata::read(&fd, &stat)?.write(&created)?;
            } else if is_dir(&fstat(&created)?) {
                safefs::set_mode(&created, 0o755)?;
            }
        }
        Ok(())
    }

    fn resolve(&self, path: &Path) -> io::Result<PathBuf> {
        resolve(path, |path| {
            let link = self.0.find(path)?.filter(|(_, stat)| kind(stat) == SFlag::S_IFLNK);
            link.map(|(fd, _)| link_target(&fd)).transpose()
        })
    }

    /// Returns the type of the file at `path`, following symlinks as the container would.
    pub fn kind(&self, path: &Path) -> io::Result<PathKind> {
        self.kind_of_resolved(&self.resolve(path)?)
    }

    fn kind_of_resolved(&self, path: &Path) -> io::Result<PathKind> {
        Ok(match self.0.find(path)? {
            Some((_, stat)) if !is_dir(&stat) => PathKind::Other,
            None if path.file_name().is_some() => PathKind::Missing,
            _ => PathKind::Directory,
        })
    }
}
