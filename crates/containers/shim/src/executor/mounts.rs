//! Performs one mount of a container, with the steps that the kernel requires for its type.

use std::io;
use std::os::fd::OwnedFd;
use std::path::Path;

use nix::fcntl::OFlag;
use nix::mount::{MsFlags, mount};
use safefs::Root;
use safefs::mount::{MountOptions, remount};

use super::cgroupfs;
use super::mount_point::MountPoint;
use super::rootfs::path_of;
use crate::oci::{Mount, OciConfig};
use crate::sys::{self, Submounts};

const NONE: Option<&str> = None;

pub(crate) fn mount_one(root: &Root, wanted: &Mount, config: &OciConfig) -> io::Result<()> {
    let options = MountOptions::parse(&wanted.options);
    let mounted = match wanted.kind.as_str() {
        _ if options.is_bind() => bind(root, wanted, &options)?,
        "cgroup" | "cgroup2" => return cgroupfs::mount_all(root, wanted, &options, config),
        _ => mount_filesystem(root, wanted, &options)?,
    };

    for flags in &options.propagation {
        mount(NONE, path_of(&mounted).as_str(), NONE, *flags, NONE)?;
    }
    Ok(())
}

/// Bind-mounts a path of the host, and returns the new mount.
fn bind(root: &Root, wanted: &Mount, options: &MountOptions) -> io::Result<OwnedFd> {
    let source = std::fs::metadata(&wanted.source)
        .map_err(|error| io::Error::new(error.kind(), format!("{}: {error}", wanted.source)))?;
    let target = match source.is_dir() {
        true => MountPoint::directory(root, wanted)?,
        false => MountPoint::file(root, wanted)?,
    };
    // move_mount(2) would report only an invalid argument.
    if safefs::is_dir(&nix::sys::stat::fstat(&target.fd)?) != source.is_dir() {
        return Err(nix::Error::ENOTDIR.into());
    }

    // Unlike mount(2), this gives us the new mount itself. Looking the destination up again could
    // find another one, which would then become read-only in its place.
    let submounts = match options.flags.contains(MsFlags::MS_REC) {
        true => Submounts::Include,
        false => Submounts::Exclude,
    };
    let mounted = sys::clone_mounts(wanted.source.as_ref(), submounts)?;
    sys::attach_mounts(&mounted, &target.fd)?;

    if !options.remount_flags().is_empty() {
        remount(&mounted, options.remount_flags(), options.cleared)?;
    }
    if options.recursive_readonly {
        sys::set_recursive_read_only(&mounted)?;
    }
    Ok(mounted)
}

/// Mounts a new file system, and returns the mount.
fn mount_filesystem(root: &Root, wanted: &Mount, options: &MountOptions) -> io::Result<OwnedFd> {
    let kind = wanted.kind.as_str();
    let old_mode = root.open_at(&wanted.destination, OFlag::O_PATH).ok().and_then(|fd| {
        use std::os::unix::fs::PermissionsExt;
        let found = std::fs::metadata(path_of(&fd)).ok()?;
        Some(found.permissions().mode() & 0o7777)
    });
    let target = MountPoint::directory(root, wanted)?;

    let mut data = options.data.clone();
    if kind == "tmpfs"
        && let Some(mode) = old_mode
    {
        // Use the mode of the directory that it hides, unless the options set another.
        data = format!("mode={mode:o}{}{data}", if data.is_empty() { "" } else { "," });
    }
    // Device nodes still have to be created in it.
    let is_dev = kind == "tmpfs" && wanted.destination == Path::new("/dev");
    let flags = if is_dev { options.flags - MsFlags::MS_RDONLY } else { options.flags };
    let source = Some(wanted.source.as_str()).filter(|source| !source.is_empty());
    let data = Some(data.as_str()).filter(|data| !data.is_empty());
    match mount(source, path_of(&target.fd).as_str(), Some(kind), flags, data) {
        Err(nix::Error::EPERM | nix::Error::EACCES) if safefs::is_in_user_namespace() => {
            let message = "permission denied: enable nesting for the container that Shoal runs in";
            return Err(io::Error::new(io::ErrorKind::PermissionDenied, message));
        }
        mounted => mounted?,
    }
    root.open_no_symlinks(&target.path, OFlag::O_PATH)
}
