//! Creates the device nodes and symlinks in a container's `/dev`.
//!
//! Existing entries are kept, except for `/dev/ptmx`, which must lead to the container's own
//! terminals. The cgroup's rules decide which devices can be opened.
//!
//! A user namespace can't create devices, so there the host's nodes are bind-mounted.

use std::io;
use std::os::fd::OwnedFd;
use std::path::{Path, PathBuf};

use nix::fcntl::OFlag;
use nix::sys::stat::{FileStat, SFlag, fstat, makedev};
use nix::unistd::{UnlinkatFlags, symlinkat, unlinkat};
use safefs::{Mounts, Root, Walk};

use super::{NOT_STARTED, SpawnError};
use crate::oci::{Device, Linux, OciConfig};
use crate::sys::{self, Submounts};

pub(super) fn create_all(root: &Root, config: &OciConfig) -> Result<(), SpawnError> {
    let standard = STANDARD.iter().map(|(name, major, minor)| Device {
        path: Path::new("/dev").join(name),
        kind: "c".into(),
        major: *major,
        minor: *minor,
        file_mode: Some(0o666),
        ..Device::default()
    });
    // The first node at a path wins, so a requested device can replace a standard one.
    for device in config.linux.devices.iter().cloned().chain(standard) {
        create_node(root, &device, &config.linux)?;
    }
    let dev =
        root.open_or_create_dir("/dev".as_ref()).map_err(SpawnError::at("cannot open /dev"))?;
    let _ = unlinkat(&dev, "ptmx", UnlinkatFlags::NoRemoveDir);
    for (name, target) in LINKS {
        // Some kernels have no `/proc/kcore`.
        if *name == "core" && !Path::new(target).exists() {
            continue;
        }
        match symlinkat(*target, &dev, *name) {
            Ok(()) | Err(nix::Error::EEXIST) => {}
            Err(error) => {
                return Err(SpawnError::at(format_args!("cannot create /dev/{name}"))(error));
            }
        }
    }
    Ok(())
}

/// Opens the container's `/dev/null`, which an image or a running container may have replaced.
pub(super) fn open_null(root: &Root, flags: OFlag) -> io::Result<OwnedFd> {
    match root.open_no_symlinks("/dev/null".as_ref(), flags) {
        Ok(null) if is_null(&null)? => Ok(null),
        _ => Err(io::Error::other(
            "the container's /dev/null is missing or is not the null device: remove the volume or \
             mount that replaces it",
        )),
    }
}

pub(super) fn is_null(file: &OwnedFd) -> io::Result<bool> {
    let stat = fstat(file)?;
    Ok(safefs::kind(&stat) == SFlag::S_IFCHR && stat.st_rdev == makedev(1, 3))
}

fn create_node(root: &Root, device: &Device, linux: &Linux) -> Result<(), SpawnError> {
    let kind = match device.kind.as_str() {
        "c" | "u" => SFlag::S_IFCHR,
        "b" => SFlag::S_IFBLK,
        "p" => SFlag::S_IFIFO,
        other => {
            let message = format!("device {}: type {other:?}", device.path.display());
            return Err(SpawnError::new(NOT_STARTED, message));
        }
    };
    let created = || -> io::Result<()> {
        let (Some(parent), Some(name)) = (device.path.parent(), device.path.file_name()) else {
            return Err(io::ErrorKind::InvalidInput.into());
        };
        let parent = root.open_or_create_dir(parent)?;
        let number = makedev(device.major as u64, device.minor as u64);
        if kind != SFlag::S_IFIFO && safefs::is_in_user_namespace() {
            // A symlink couldn't replace a mount on `/dev/ptmx`.
            if device.path == Path::new("/dev/ptmx") || safefs::find(&parent, name)?.is_some() {
                return Ok(());
            }
            let source = find_on_host(&device.path, kind, number)?;
            let target = OwnedFd::from(safefs::create_file(&parent, name)?);
            return sys::attach_mounts(&sys::clone_mounts(&source, Submounts::Exclude)?, &target);
        }

        let node = match safefs::create_node(&parent, name, kind, number) {
            Err(error) if error.kind() == io::ErrorKind::AlreadyExists => return Ok(()),
            node => node?,
        };
        safefs::set_mode(&node, device.file_mode.unwrap_or(0o666))?;
        // chown(2) leaves an id of -1 unchanged.
        let on_host = |id: Option<u32>| id.map_or(Ok(u32::MAX), |id| linux.host_id(id));
        safefs::set_owner(&node, on_host(device.uid)?, on_host(device.gid)?)
    };
    created().map_err(SpawnError::at(format_args!("cannot create {}", device.path.display())))?;
    Ok(())
}

/// Returns the host's node of a device, which the container may know under another `path`.
fn find_on_host(path: &Path, kind: SFlag, number: u64) -> io::Result<PathBuf> {
    let is_wanted = |stat: &FileStat| safefs::kind(stat) == kind && stat.st_rdev == number;
    if nix::sys::stat::stat(path).is_ok_and(|stat| is_wanted(&stat)) {
        return Ok(path.to_owned());
    }

    let dev = Path::new("/dev");
    let mut walk = Walk::new(Root::open(dev)?, Mounts::Enter)?;
    while let Some(name) = walk.next_name()? {
        let Ok(Some((_, stat))) = safefs::find(walk.dir(), &name) else { continue };
        if is_wanted(&stat) {
            return Ok(dev.join(walk.path()).join(name));
        }
        // LXC keeps a whole `/proc` and `/sys` in a hidden directory.
        if safefs::is_dir(&stat) && !name.as_encoded_bytes().starts_with(b".") {
            let _ = walk.enter(&name);
        }
    }
    Err(io::Error::other("the device is not in this node's /dev: pass it through to the node"))
}

const STANDARD: &[(&str, i64, i64)] = &[
    ("null", 1, 3),
    ("zero", 1, 5),
    ("full", 1, 7),
    ("random", 1, 8),
    ("urandom", 1, 9),
    ("tty", 5, 0),
];

const LINKS: &[(&str, &str)] = &[
    ("ptmx", "pts/ptmx"),
    ("fd", "/proc/self/fd"),
    ("stdin", "/proc/self/fd/0"),
    ("stdout", "/proc/self/fd/1"),
    ("stderr", "/proc/self/fd/2"),
    ("core", "/proc/kcore"),
];
