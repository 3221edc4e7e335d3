//! Creates the directory for an image's `VOLUME` that lies below one of the user's mounts.
//!
//! Programs rely on their `VOLUME` to exist and to have the image's owner, even in a host
//! directory or a volume that isn't filled from the image.

use std::io;
use std::path::Path;

use nix::fcntl::OFlag;
use nix::sys::stat::fstat;
use safefs::Root;

use crate::launch::InnerDirectory;

/// Call this after the volumes have been filled, because only an empty one is.
pub(crate) fn create_missing(image: &Root, directories: &[InnerDirectory]) {
    for directory in directories {
        // A share may forbid this to root, and still let the container's user do it.
        let _ = create(image, directory);
    }
}

fn create(image: &Root, directory: &InnerDirectory) -> io::Result<()> {
    let mount = Root::open(&directory.source)?.subdir(&Path::new(".").join(&directory.subpath))?;
    match mount.open_beneath(&directory.below, OFlag::O_PATH | OFlag::O_NOFOLLOW) {
        Err(error) if error.kind() == io::ErrorKind::NotFound => {}
        other => return other.map(drop),
    }

    let created = mount.open_or_create_dir(&directory.below)?;
    let like = fstat(image.open_at(&directory.target, OFlag::O_PATH | OFlag::O_DIRECTORY)?)?;
    safefs::set_owner(&created, like.st_uid, like.st_gid)?;
    safefs::set_mode(&created, like.st_mode)
}
