//! Gives containers and build steps plain copies of their layers, in [`StorageMode::Copies`].
//!
//! The copies are made with the container, so that a large image can't make its start time out.
//! Such a container has no writable layer, so one is computed whenever it is needed.

use std::fs::File;
use std::io;
use std::path::{Path, PathBuf};

use images::copies::{FileContent, extract_changes, flatten};
use interfaces::runtime::RuntimeError;
use interfaces::runtime_errors::{io_failed, refused};
use shim::files;
use shim::launch::LaunchRecord;

use crate::storage_mode::StorageMode;

impl StorageMode {
    /// Copies the layers and image mounts of `launch` into `staging`, if this mode needs that.
    /// `launch` refers to that directory by its final name, `dir`. Blocks.
    pub(crate) fn copy_layers(
        self,
        launch: &LaunchRecord,
        staging: &Path,
        dir: &Path,
    ) -> Result<(), RuntimeError> {
        if self == Self::Overlay {
            return Ok(());
        }
        if staging.join(files::QUOTA_IMAGE).exists() {
            let problem = "this node doesn't use overlayfs: remove `--storage-opt size`";
            return Err(refused("cannot limit the size of the container's layer", problem));
        }

        let locate = |layer: &String| match Path::new(layer).strip_prefix(dir) {
            Ok(own) => staging.join(own),
            Err(_) => launch.layers_dir.join(layer),
        };
        let copy = |layers: &[String], name: &str| {
            let layers: Vec<PathBuf> = layers.iter().map(locate).collect();
            flatten(&layers, &staging.join(name))
                .map_err(io_failed("cannot copy the image's files", staging))
        };

        copy(&launch.layers, files::COPY)?;
        for (index, image) in launch.more.images.iter().enumerate() {
            copy(&image.layers, &files::image_copy(index))?;
        }
        Ok(())
    }
}

pub(crate) fn has_copy(dir: &Path) -> bool {
    dir.join(files::COPY).exists()
}

/// Makes the copies in `dir`, if it has any, survive a power cut.
pub(crate) fn sync(dir: &Path) -> io::Result<()> {
    if has_copy(dir) {
        nix::unistd::syncfs(File::open(dir)?)?;
    }
    Ok(())
}

pub(crate) fn read_launch(dir: &Path) -> io::Result<LaunchRecord> {
    safefs::read_record(&dir.join(files::LAUNCH))?.ok_or_else(|| io::ErrorKind::NotFound.into())
}

/// Writes the changes to the copy in `dir` into the empty directory `upper`, as a layer. Blocks.
pub(crate) fn write_changes(
    dir: &Path,
    launch: &LaunchRecord,
    upper: &Path,
    content: FileContent,
) -> io::Result<()> {
    let layers: Vec<_> = launch.layers.iter().map(|layer| launch.layers_dir.join(layer)).collect();
    safefs::set_mode(safefs::open(upper)?, 0o755)?;
    extract_changes(&dir.join(files::COPY), &layers, upper, content)
}

/// Ensures that the upper directory of a finished build step holds its changes. Blocks.
pub(crate) fn fill_upper(dir: &Path, launch: &LaunchRecord) -> io::Result<()> {
    match has_copy(dir) {
        true => write_changes(dir, launch, &dir.join("upper"), FileContent::Data),
        false => Ok(()),
    }
}
