//! Decides whether a data directory uses overlayfs or plain copies of the layers.
//!
//! The first daemon tries an overlay mount, and records the result. The mode never changes after
//! that, because overlayfs may not understand the whiteouts of layers that were stored for copying.

use std::ffi::OsStr;
use std::fs;
use std::io;
use std::path::Path;

use images::whiteout::opaque_attribute;
use shim::launch::{LaunchExtras, LaunchRecord};
use shim::view::FilesystemView;

use crate::{CONTAINERS_DIR, ContainerRuntime};

/// How a container gets the files of its image.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum StorageMode {
    Overlay,
    Copies,
}

impl StorageMode {
    /// Returns the name of Docker's equivalent storage driver.
    #[must_use]
    pub fn driver(self) -> &'static str {
        match self {
            Self::Overlay => "overlay2",
            Self::Copies => "vfs",
        }
    }

    #[must_use]
    pub fn warning(self) -> Option<&'static str> {
        (self == Self::Copies).then_some(
            "the data directory doesn't support overlayfs, so containers use plain copies of their \
             images, which takes more time and disk space: load the overlay module, and use a new \
             data directory on ext4, XFS or btrfs",
        )
    }

    pub(crate) fn is_unusable_in(self, data_dir: &Path) -> bool {
        self == Self::Overlay && matches!(probe_storage(data_dir), Ok(Self::Copies))
    }

    /// Returns the mode of the daemon's data directory, and records it at the first start.
    pub(crate) fn open(data_dir: &Path) -> io::Result<Self> {
        if let Some(mode) = recorded(data_dir)? {
            return Ok(mode);
        }

        let decided = detect(data_dir).and_then(|mode| {
            safefs::write_atomic(&data_dir.join(RECORD), mode.driver().as_bytes()).map(|()| mode)
        });
        // The daemon must start on a full disk too. Its next start tries again.
        Ok(decided.unwrap_or_else(|error| {
            tracing::warn!(%error, "cannot check whether the data directory supports overlayfs");
            Self::Overlay
        }))
    }
}

impl ContainerRuntime {
    #[must_use]
    pub fn storage_mode(&self) -> StorageMode {
        self.inner.storage_mode
    }

    /// `true` if the data directory has moved to a file system where its mode doesn't work.
    #[must_use]
    pub fn is_storage_unusable(&self) -> bool {
        self.inner.is_storage_unusable
    }
}

/// Returns the mode that a data directory has, or would get. It need not exist. This needs root.
pub fn storage_mode(data_dir: &Path) -> io::Result<StorageMode> {
    recorded(data_dir)?.map_or_else(|| detect(data_dir), Ok)
}

/// A damaged record counts as missing.
fn recorded(data_dir: &Path) -> io::Result<Option<StorageMode>> {
    let name = match fs::read(data_dir.join(RECORD)) {
        Err(error) if error.kind() == io::ErrorKind::NotFound => return Ok(None),
        name => name?,
    };
    let mut modes = [StorageMode::Overlay, StorageMode::Copies].into_iter();
    Ok(modes.find(|mode| mode.driver().as_bytes() == name.trim_ascii()))
}

fn detect(data_dir: &Path) -> io::Result<StorageMode> {
    mode_of_containers(data_dir).map_or_else(|| probe_storage(data_dir), Ok)
}

/// Returns the best mode that the file system supports now, whatever the directory has recorded.
pub fn probe_storage(data_dir: &Path) -> io::Result<StorageMode> {
    if !nix::unistd::geteuid().is_root() {
        return Err(io::ErrorKind::PermissionDenied.into());
    }

    let data_dir = std::path::absolute(data_dir)?;
    let existing = data_dir.ancestors().find(|dir| dir.is_dir()).ok_or(io::ErrorKind::NotFound)?;
    let dir = existing.join(format!(".shoal-probe-{:.12}", random::random_name()));
    safefs::create_private_dir(&dir)?;
    let tried = try_overlay(&dir);
    let _ = safefs::remove(&dir);

    let Err(error) = tried else { return Ok(StorageMode::Overlay) };
    tracing::info!(%error, "cannot use overlayfs in the data directory");
    match error.raw_os_error() {
        // The module is often missing only between a kernel upgrade and the reboot.
        Some(libc::ENODEV) if data_dir.join("layers").exists() => Err(error),
        Some(libc::EINVAL | libc::ENODEV | libc::EPERM | libc::EACCES | libc::EOPNOTSUPP) => {
            Ok(StorageMode::Copies)
        }
        _ => Err(error),
    }
}

/// Recognizes a directory that is in use but has no record, such as that of an older release.
fn mode_of_containers(data_dir: &Path) -> Option<StorageMode> {
    fs::read_dir(data_dir.join(CONTAINERS_DIR)).ok()?.flatten().find_map(|container| {
        if container.path().join(shim::files::COPY).exists() {
            return Some(StorageMode::Copies);
        }
        fs::read_dir(container.path().join("upper")).ok()?.next().map(|_| StorageMode::Overlay)
    })
}

/// Some file systems accept the mount, but lack extended attributes or whiteouts.
fn try_overlay(dir: &Path) -> io::Result<()> {
    for name in ["lower", "upper", "work", shim::files::ROOTFS] {
        fs::create_dir(dir.join(name))?;
    }
    fs::write(dir.join("lower/old"), "")?;
    safefs::set_attribute(safefs::open(dir)?, opaque_attribute(), b"y")?;

    let launch = LaunchRecord {
        layers_dir: dir.to_owned(),
        layers: vec!["lower".to_owned()],
        more: LaunchExtras { volatile: true, ..LaunchExtras::default() },
        ..LaunchRecord::default()
    };
    let view = FilesystemView::of_layers(dir, &launch)?;
    nix::fcntl::renameat(&view.root, "old", &view.root, "new")?;
    match safefs::names(&view.root)? == [OsStr::new("new")] {
        true => Ok(()),
        false => Err(nix::Error::EOPNOTSUPP.into()),
    }
}

/// The file in the data directory that holds the driver's name.
const RECORD: &str = "storage-driver";

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_data_directory_keeps_its_mode() {
        for (files, mode) in [("copy", StorageMode::Copies), ("upper/etc", StorageMode::Overlay)] {
            let dir = tempfile::tempdir().unwrap();
            let container = dir.path().join("containers/a");
            fs::create_dir_all(container.join(files)).unwrap();
            assert_eq!(StorageMode::open(dir.path()).unwrap(), mode);

            safefs::remove(&container).unwrap();
            assert_eq!(storage_mode(dir.path()).unwrap(), mode);
        }
    }
}
