//! Performs one mount of a container, with the steps that the kernel requires for its type.
//!
//! The target is always opened as a descriptor below the root, and is created if the image lacks
//! it.

use std::fs::Metadata;
use std::io;
use std::os::fd::OwnedFd;
use std::path::Path;

use nix::fcntl::OFlag;
use nix::mount::{MsFlags, mount};
use safefs::Root;
use safefs::mount::MountOptions;

use super::cgroupfs;
use super::rootfs::{flags_of, path_of};
use crate::oci::{Mount, OciConfig};
use crate::sys;

const NONE: Option<&str> = None;

pub(crate) fn mount_one(root: &Root, wanted: &Mount, config: &OciConfig) -> io::Result<()> {
    let options = MountOptions::parse(&wanted.options);
    check_proc(wanted)?;
    match wanted.kind.as_str() {
        _ if options.is_bind() => bind(root, wanted, &options)?,
        "cgroup" | "cgroup2" => return cgroupfs::mount_all(root, wanted, &options, config),
        _ => mount_filesystem(root, wanted, &options)?,
    }
    propagate(root, wanted, &options)
}

/// Rejects mounts below `/proc`, except for a few files that describe the machine.
fn check_proc(wanted: &Mount) -> io::Result<()> {
    let Ok(below) = wanted.destination.strip_prefix("/proc") else { return Ok(()) };
    let fits = match below.to_str() {
        Some("") => wanted.kind == "proc",
        Some(name) => PROC_FILES.contains(&name),
        None => false,
    };
    match fits {
        true => Ok(()),
        false => Err(io::Error::other("nothing can be mounted inside /proc")),
    }
}

/// Bind-mounts a path of the host.
fn bind(root: &Root, wanted: &Mount, options: &MountOptions) -> io::Result<()> {
    let source = std::fs::metadata(&wanted.source)
        .map_err(|error| io::Error::new(error.kind(), format!("{}: {error}", wanted.source)))?;
    let target = create_target(root, &wanted.destination, &source)?;
    let flags = options.flags & (MsFlags::MS_BIND | MsFlags::MS_REC);
    mount(Some(wanted.source.as_str()), path_of(&target).as_str(), NONE, flags, NONE)?;
    if options.remount_flags().is_empty() {
        return Ok(());
    }
    let target = root.open_at(&wanted.destination, OFlag::O_PATH)?;
    let again = MsFlags::MS_REMOUNT | MsFlags::MS_BIND | options.remount_flags();
    let at = path_of(&target);
    if let Err(error) = mount(NONE, at.as_str(), NONE, again, NONE) {
        // Restrictions on the source's mount can't be lifted here.
        let locked = flags_of(&target)?;
        mount(NONE, at.as_str(), NONE, again | locked, NONE).map_err(|_| error)?;
    }
    if options.recursive_readonly {
        sys::set_recursive_read_only(&target)?;
    }
    Ok(())
}

/// Creates a mount point of the same type as `source`.
fn create_target(root: &Root, destination: &Path, source: &Metadata) -> io::Result<OwnedFd> {
    if source.is_dir() {
        return root.open_or_create_dir(destination);
    }
    root.ensure_file(destination)?;
    root.open_at(destination, OFlag::O_PATH)
}

fn mount_filesystem(root: &Root, wanted: &Mount, options: &MountOptions) -> io::Result<()> {
    let kind = wanted.kind.as_str();
    let old_mode = root.open_at(&wanted.destination, OFlag::O_PATH).ok().and_then(|fd| {
        use std::os::unix::fs::PermissionsExt;
        let found = std::fs::metadata(path_of(&fd)).ok()?;
        Some(found.permissions().mode() & 0o7777)
    });
    let target = match kind {
        // A symlink there would let the image choose where the kernel's files are mounted.
        "proc" | "sysfs" => {
            root.open_or_create_dir(&wanted.destination)?;
            root.open_no_symlinks(&wanted.destination, OFlag::O_PATH | OFlag::O_DIRECTORY)?
        }
        _ => root.open_or_create_dir(&wanted.destination)?,
    };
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
    mount(source, path_of(&target).as_str(), Some(kind), flags, data)?;
    Ok(())
}

fn propagate(root: &Root, wanted: &Mount, options: &MountOptions) -> io::Result<()> {
    for flags in &options.propagation {
        let target = root.open_at(&wanted.destination, OFlag::O_PATH)?;
        mount(NONE, path_of(&target).as_str(), NONE, *flags, NONE)?;
    }
    Ok(())
}

/// The files below `/proc` that runc allows mounts on. LXCFS shows a container's own figures there.
const PROC_FILES: [&str; 10] = [
    "cpuinfo",
    "diskstats",
    "loadavg",
    "meminfo",
    "net/dev",
    "slabinfo",
    "stat",
    "swaps",
    "sys/kernel/ns_last_pid",
    "uptime",
];
