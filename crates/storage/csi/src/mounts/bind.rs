//! Binds what a driver has published to a path of Shoal's own, which containers then mount.
//!
//! That path exists only while the volume is bound, so a container can never get an empty directory
//! of the host in its place. All functions block, possibly for ever.

use std::fs::{self, File};
use std::io;
use std::os::unix::fs::MetadataExt;
use std::path::Path;

use nix::fcntl::OFlag;
use nix::mount::{MntFlags, MsFlags, mount, umount2};
use nix::sys::stat::{SFlag, fstat};
use safefs::Root;
use safefs::mount::is_mounted;

use crate::node::SharedPath;

/// Creates the directories that the specification leaves to the orchestrator.
pub(super) fn create_dirs(staging: Option<&SharedPath>, target: &SharedPath) -> io::Result<()> {
    let root = Root::open(&target.root)?;
    let parent = target.below_root.parent().filter(|parent| !parent.as_os_str().is_empty());
    let mut dirs = staging.map(|staging| staging.below_root.as_path()).into_iter().chain(parent);
    dirs.try_for_each(|dir| root.open_or_create_dir(dir).map(drop))
}

pub(super) fn bind(
    published: &SharedPath,
    staging: Option<&SharedPath>,
    is_block: bool,
    target: &Path,
) -> io::Result<()> {
    const NONE: Option<&str> = None;

    let flags = OFlag::O_PATH | OFlag::O_CLOEXEC;
    let source = Root::open(&published.root)?.open_no_symlinks(&published.below_root, flags);
    let kind = source.as_ref().ok().and_then(|fd| fstat(fd).ok()).map(|stat| safefs::kind(&stat));
    let is_published = match is_block {
        true => kind == Some(SFlag::S_IFBLK),
        false => {
            kind == Some(SFlag::S_IFDIR)
                && is_mounted(&published.on_host())
                && !staging.is_some_and(|it| is_bare_staging(published, it))
        }
    };
    if !is_published {
        return Err(io::Error::other("the driver reported success, but has mounted nothing"));
    }

    unbind(target)?;
    if is_block { File::create(target).map(drop) } else { fs::create_dir(target) }?;
    let source = source?;
    mount(Some(&safefs::fd_path(&source)), target, NONE, MsFlags::MS_BIND, NONE)?;
    Ok(mount(NONE, target, NONE, MsFlags::MS_PRIVATE, NONE)?)
}

/// `true` if the driver has published its staging directory, or one in it, without mounting the
/// volume there. Other directories of the host are fine, because some drivers serve those.
fn is_bare_staging(published: &SharedPath, staging: &SharedPath) -> bool {
    let identity = |path: &Path| fs::symlink_metadata(path).ok().map(|it| (it.dev(), it.ino()));
    let staging = staging.on_host();
    if is_mounted(&staging) {
        return false;
    }

    let below = fs::read_dir(&staging).into_iter().flatten().flatten().map(|entry| entry.path());
    let mut bare = below.chain([staging]).filter(|path| !is_mounted(path));
    bare.any(|path| identity(&path) == identity(&published.on_host()))
}

/// Writes cached data to the volume, and removes the bind mount if there is one.
pub(super) fn unbind(target: &Path) -> io::Result<()> {
    if is_mounted(target) {
        // A mount namespace that is just ending can keep the file system alive past the unmount,
        // and so delay its last writes until the disk is gone. A disk that is gone already fails
        // here, and must still be unmounted.
        if target.is_dir() {
            let _ = File::open(target).map(nix::unistd::syncfs);
        }
        umount2(target, MntFlags::MNT_DETACH | MntFlags::UMOUNT_NOFOLLOW)?;
    }

    // Removing the mount point also removes the copies of the mount that shims have inherited.
    match fs::remove_dir(target).or_else(|_| fs::remove_file(target)) {
        Err(error) if error.kind() != io::ErrorKind::NotFound => Err(error),
        _ => Ok(()),
    }
}

/// `false` if the mount is gone, or if its FUSE server has exited.
pub(super) fn is_usable(target: &Path) -> bool {
    is_mounted(target) && nix::sys::statfs::statfs(target).is_ok()
}
