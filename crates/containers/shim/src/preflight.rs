//! Finds the mistakes in a created container that would otherwise only show when it starts.
//!
//! An update checks its new task with this while the old one still runs, so nothing here may write
//! to a volume.

use std::fs::{self, File};
use std::io;
use std::path::Path;

use nix::fcntl::OFlag;
use safefs::Root;

use crate::launch::{LaunchRecord, VolumeSetup};
use crate::oci::{Mount, OciConfig};
use crate::view::{FilesystemView, ViewScope};
use crate::{files, start, volumes};

/// Why a container could not start.
pub enum StartProblem {
    User(String),
    Mount(String),
}

/// Describes why the container in `dir` could not start, if it finds a reason. Blocks.
pub fn find_problem(dir: &Path, are_volumes_mounted: bool) -> io::Result<Option<StartProblem>> {
    let launch: LaunchRecord =
        safefs::read_record(&dir.join(files::LAUNCH))?.ok_or(io::ErrorKind::NotFound)?;
    let config: OciConfig =
        safefs::read_record(&dir.join(files::SPEC))?.ok_or(io::ErrorKind::NotFound)?;
    let image = FilesystemView::of_stopped(dir, ViewScope::Rootfs)?;
    if let Err(failure) = start::find_user(&image.root, &launch, &config) {
        return Ok(Some(StartProblem::User(failure.message)));
    }

    let all = &launch.more.volumes;
    let mut volumes = all.iter().filter(|it| are_volumes_mounted && !will_be_filled(it, all));
    let mut mounts = config.mounts.iter().filter(|mount| !is_nested(mount, &config));
    let problem = volumes.find_map(missing_subpath);
    let problem = problem.or_else(|| mounts.find_map(|mount| wrong_kind(&image.root, mount)));
    Ok(problem.map(StartProblem::Mount))
}

/// `true` if another mount of the same volume will copy the image's files into it.
fn will_be_filled(volume: &VolumeSetup, all: &[VolumeSetup]) -> bool {
    let fills = |other: &VolumeSetup| {
        other.fill && other.path == volume.path && other.subpath.as_os_str().is_empty()
    };
    all.iter().any(fills) && fs::read_dir(&volume.path).is_ok_and(|mut it| it.next().is_none())
}

fn missing_subpath(volume: &VolumeSetup) -> Option<String> {
    let subpath = Some(&volume.subpath).filter(|path| !path.as_os_str().is_empty())?;
    let error = Root::open(&volume.path).ok()?.open_beneath(subpath, OFlag::O_PATH).err()?;
    let error = volumes::subpath_error(&error, subpath);
    Some(format!("volume for {}: {error}", volume.target.display()))
}

/// The target of such a mount is in another mount, and not in the image.
fn is_nested(mount: &Mount, config: &OciConfig) -> bool {
    let mut others = config.mounts.iter().filter(|other| !std::ptr::eq(*other, mount));
    others.any(|other| mount.destination.starts_with(&other.destination))
}

/// A source or a target that is still missing will be created with the right kind.
fn wrong_kind(image: &Root, mount: &Mount) -> Option<String> {
    let source = fs::metadata(&mount.source).ok().filter(|_| mount.kind == "bind")?;
    let target = File::from(image.open_at(&mount.destination, OFlag::O_PATH).ok()?);
    let kinds = match (source.is_dir(), target.metadata().ok()?.is_dir()) {
        (true, false) => "a directory onto a file",
        (false, true) => "a file onto a directory",
        _ => return None,
    };
    Some(format!(
        "cannot mount {} at {}: that is {kinds}",
        mount.source,
        mount.destination.display()
    ))
}
