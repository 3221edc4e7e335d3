//! Mounts a container's root file system in a private mount namespace.

use std::io;
use std::path::{Path, PathBuf};

use nix::mount::{MsFlags, mount};
use nix::sched::{CloneFlags, unshare};

use crate::launch::LaunchRecord;

/// Leaves the daemon's mount namespace, so that later mounts disappear with this process. The
/// daemon's unmounts still propagate here.
pub(crate) fn leave_mount_namespace() -> io::Result<()> {
    unshare(CloneFlags::CLONE_NEWNS)?;
    let flags = MsFlags::MS_REC | MsFlags::MS_SLAVE;
    mount(None::<&str>, "/", None::<&str>, flags, None::<&str>)?;
    Ok(())
}

/// Mounts the container's files on `dir/rootfs`: its plain copy if it has one, or else an overlay.
pub(crate) fn mount_root(launch: &LaunchRecord, own: &Path, dir: &Path) -> io::Result<PathBuf> {
    let copy = dir.join(crate::files::COPY);
    if !copy.try_exists()? {
        return mount_overlay(launch, own, dir);
    }
    bind_copy(&copy, dir)
}

/// Mounts a plain copy of the layers on `dir/rootfs`.
pub(crate) fn bind_copy(copy: &Path, dir: &Path) -> io::Result<PathBuf> {
    let rootfs = dir.join(crate::files::ROOTFS);
    mount(Some(copy), &rootfs, None::<&str>, MsFlags::MS_BIND, None::<&str>)?;

    // An overlay doesn't inherit these from the data directory either.
    let cleared = MsFlags::MS_NOEXEC | MsFlags::MS_NOSUID | MsFlags::MS_NODEV;
    safefs::mount::remount(&safefs::open(&rootfs)?, MsFlags::empty(), cleared)?;
    Ok(rootfs)
}

/// Mounts the layers of `launch` on `dir/rootfs`, with the upper directory below `own`.
///
/// `volatile` avoids a sync of the whole file system at unmount. Use it only for a layer that is
/// removed with its container: after any write error on the disk, every sync in such a mount fails
/// and new mounts are refused (`Documentation/filesystems/overlayfs.rst`, "Volatile mount").
pub(crate) fn mount_overlay(launch: &LaunchRecord, own: &Path, dir: &Path) -> io::Result<PathBuf> {
    std::env::set_current_dir(&launch.layers_dir)?;
    let rootfs = dir.join(crate::files::ROOTFS);
    let lower: Vec<&str> = launch.layers.iter().rev().map(String::as_str).collect();
    let upper = own.join("upper");
    let work = own.join("work");
    // The upper directory is later read as a layer, so it must hold whole files under their own
    // names, whatever the kernel's defaults are.
    let options = match safefs::is_in_user_namespace() {
        // This implies the other two options, and some kernels reject the combination.
        true => "userxattr",
        false => "redirect_dir=off,metacopy=off",
    };
    let data = format!(
        "lowerdir={},upperdir={},workdir={},index=off,{options}",
        lower.join(":"),
        upper.display(),
        work.display()
    );
    let with = |data: &str| {
        // The kernel refuses to mount while the marker of an earlier volatile mount exists.
        let _ = safefs::remove(&work.join("work/incompat"));
        mount(Some("overlay"), &rootfs, Some("overlay"), MsFlags::empty(), Some(data))
    };
    let mounted = match launch.more.volatile {
        true => with(&format!("{data},volatile")).or_else(|_| with(&data)),
        false => with(&data),
    };
    std::env::set_current_dir("/")?;
    mounted?;
    Ok(rootfs)
}
