//! Assembles a container's root file system, protects it, and makes it the process's root.
//!
//! All paths are opened by descriptor below the root, while `/proc` is still the host's. Neither a
//! symlink in the image nor one of the container's mounts can therefore redirect a step.

use std::io;
use std::os::fd::{AsRawFd, OwnedFd};
use std::path::Path;

use nix::fcntl::OFlag;
use nix::mount::{MntFlags, MsFlags, mount, umount2};
use nix::sys::stat::{fstat, makedev};
use nix::sys::statvfs::{FsFlags, fstatvfs};
use nix::unistd::{chdir, pivot_root};
use safefs::Root;
use safefs::mount::{MountOptions, propagation};

use super::{Failure, NOT_STARTED, devices, mounts};
use crate::oci::Config;

const NONE: Option<&str> = None;

/// Returns a path to an open file, for system calls that take only paths.
pub(crate) fn path_of(fd: &OwnedFd) -> String {
    format!("/proc/self/fd/{}", fd.as_raw_fd())
}

/// Mounts everything and creates the devices.
pub(super) fn build(config: &Config) -> Result<Root, Failure> {
    let rootfs = &config.root.path;
    take_propagation(config)?;
    let flags = MsFlags::MS_BIND | MsFlags::MS_REC;
    mount(Some(rootfs), rootfs, NONE, flags, NONE)
        .map_err(Failure::at("mount the root filesystem on itself"))?;
    let root = Root::open(rootfs).map_err(Failure::at("open the root filesystem"))?;
    for one in &config.mounts {
        mounts::make(&root, one, config)
            .map_err(Failure::at(format_args!("mount {}", one.destination.display())))?;
    }
    let foreign_dev = |one: &crate::oci::Mount| {
        one.destination == Path::new("/dev") && MountOptions::parse(&one.options).is_bind()
    };
    if !config.mounts.iter().any(foreign_dev) {
        devices::make(&root, config)?;
    }
    let cwd = &config.process.cwd;
    if root.open_at(cwd, OFlag::O_PATH).is_err() {
        root.open_or_make_dir(cwd).map_err(Failure::at(format_args!("make {}", cwd.display())))?;
    }
    Ok(root)
}

/// Mounts made here do not reach the host unless the configuration asks for that. The kernel also
/// refuses to pivot a root whose mounts are shared.
fn take_propagation(config: &Config) -> Result<(), Failure> {
    let wanted = &config.linux.rootfs_propagation;
    let flags = match wanted.as_str() {
        "" => MsFlags::MS_SLAVE | MsFlags::MS_REC,
        word => propagation(word).ok_or_else(|| {
            let message = format!("rootfsPropagation {word:?} is not private, slave or shared");
            Failure::new(NOT_STARTED, message)
        })?,
    };
    mount(NONE, "/", NONE, flags, NONE).map_err(Failure::at("leave the host's mounts"))?;
    for above in config.root.path.ancestors() {
        match mount(NONE, above, NONE, MsFlags::MS_PRIVATE, NONE) {
            Ok(()) => return Ok(()),
            // It is no mount: the one that holds it is further up.
            Err(nix::Error::EINVAL) => {}
            Err(error) => return Err(Failure::at("keep the root's mount to itself")(error)),
        }
    }
    Ok(())
}

/// Applies read-only paths, masked paths and a read-only root.
pub(super) fn protect(root: &Root, config: &Config) -> Result<(), Failure> {
    // Delayed, as there was something to be made in it.
    let dev = config.mounts.iter().find(|one| one.destination == Path::new("/dev"));
    if dev.is_some_and(|dev| MountOptions::parse(&dev.options).flags.contains(MsFlags::MS_RDONLY)) {
        remount_read_only(root, "/dev".as_ref()).map_err(Failure::at("protect /dev"))?;
    }
    if config.root.readonly {
        remount_read_only(root, "/".as_ref()).map_err(Failure::at("protect the root"))?;
    }
    for path in &config.linux.readonly_paths {
        if_there(make_read_only(root, path))
            .map_err(Failure::at(format_args!("protect {}", path.display())))?;
    }
    for path in &config.linux.masked_paths {
        if_there(hide(root, path)).map_err(Failure::at(format_args!("hide {}", path.display())))?;
    }
    Ok(())
}

fn if_there(result: io::Result<()>) -> io::Result<()> {
    match result {
        Err(error) if error.kind() == io::ErrorKind::NotFound => Ok(()),
        other => other,
    }
}

fn make_read_only(root: &Root, path: &Path) -> io::Result<()> {
    let target = root.open_at(path, OFlag::O_PATH)?;
    let at = path_of(&target);
    mount(Some(at.as_str()), at.as_str(), NONE, MsFlags::MS_BIND | MsFlags::MS_REC, NONE)?;
    remount_read_only(root, path)
}

/// Keeps the mount's other flags. `path` is opened again, because it is a new mount.
fn remount_read_only(root: &Root, path: &Path) -> io::Result<()> {
    let target = match path == Path::new("/") {
        // The descriptor of the root is that of its mount.
        true => root.duplicate()?,
        false => root.open_at(path, OFlag::O_PATH)?,
    };
    let flags = MsFlags::MS_REMOUNT | MsFlags::MS_BIND | MsFlags::MS_RDONLY;
    mount(NONE, path_of(&target).as_str(), NONE, flags | flags_of(&target)?, NONE)?;
    Ok(())
}

/// Returns a mount's current flags in the form that mount(2) takes.
pub(super) fn flags_of(target: &OwnedFd) -> io::Result<MsFlags> {
    let found = fstatvfs(target)?.flags();
    let pairs = [
        (FsFlags::ST_RDONLY, MsFlags::MS_RDONLY),
        (FsFlags::ST_NOSUID, MsFlags::MS_NOSUID),
        (FsFlags::ST_NODEV, MsFlags::MS_NODEV),
        (FsFlags::ST_NOEXEC, MsFlags::MS_NOEXEC),
        (FsFlags::ST_NOATIME, MsFlags::MS_NOATIME),
        (FsFlags::ST_NODIRATIME, MsFlags::MS_NODIRATIME),
        (FsFlags::ST_RELATIME, MsFlags::MS_RELATIME),
    ];
    let has = pairs.iter().filter(|(flag, _)| found.contains(*flag));
    Ok(has.fold(MsFlags::empty(), |all, (_, flag)| all | *flag))
}

/// Makes a file or a directory appear empty.
fn hide(root: &Root, path: &Path) -> io::Result<()> {
    let target = root.open_at(path, OFlag::O_PATH)?;
    let at = path_of(&target);
    let is_dir = std::fs::metadata(&at)?.is_dir();
    if is_dir {
        mount(Some("tmpfs"), at.as_str(), Some("tmpfs"), MsFlags::MS_RDONLY, NONE)?;
    } else {
        // The container's own: whoever may change the mode of what is hidden changes that of this.
        let null = root.open_plain("/dev/null".as_ref(), OFlag::O_PATH)?;
        if fstat(&null)?.st_rdev != makedev(1, 3) {
            return Err(io::Error::other("/dev/null of the container is another device"));
        }
        mount(Some(path_of(&null).as_str()), at.as_str(), NONE, MsFlags::MS_BIND, NONE)?;
    }
    Ok(())
}

/// Makes the container's root the root of this process, and detaches the host's.
pub(super) fn change(config: &Config) -> Result<(), Failure> {
    let changed = || -> nix::Result<()> {
        chdir(&config.root.path)?;
        // The old root ends up on top of the new one, where `.` leads to it.
        pivot_root(".", ".")?;
        mount(NONE, ".", NONE, MsFlags::MS_SLAVE | MsFlags::MS_REC, NONE)?;
        umount2(".", MntFlags::MNT_DETACH)?;
        chdir("/")
    };
    changed().map_err(Failure::at("change the root"))
}
