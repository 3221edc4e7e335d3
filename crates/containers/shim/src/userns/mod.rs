//! Gives a container its own user namespace, in which root is an unprivileged ID of the host.
//!
//! The container's files are idmapped mounts, so their owners on disk are the IDs that the
//! container sees, and nothing on disk depends on the range that a run gets. The shim sets up the
//! container as the host's root, and the process enters the user namespace last. Its other
//! namespaces therefore belong to the host, and its capabilities apply only to its own files and
//! processes.

mod identity;
mod mounts;
mod range;

use std::fs::{self, File};
use std::io::{self, Read};
use std::os::fd::AsRawFd;
use std::os::unix::net::UnixStream;
use std::path::{Path, PathBuf};
use std::time::Duration;

use nix::sys::wait::waitpid;
use nix::unistd::{ForkResult, Pid, fork};
use types::sandbox::{IDS_PER_CONTAINER, IdPool};

pub use self::identity::MappedRoot;
pub(crate) use self::mounts::MappedMounts;
use self::range::IdRange;
use crate::launch::LaunchRecord;
use crate::oci::{IdMapping, Linux, Namespace, NamespaceKind};
use crate::sys::{self, check};

/// A user namespace whose IDs no other container on this host has.
#[derive(Debug)]
pub(crate) struct UserNamespace {
    file: File,
    /// The host ID of its root.
    first_id: u32,
    _range: Option<IdRange>,
}

impl UserNamespace {
    pub(crate) fn claim(pool: IdPool) -> io::Result<Self> {
        let range = IdRange::claim(pool)?;
        let first_id = range.first_id();
        Ok(Self { file: create(first_id)?, first_id, _range: Some(range) })
    }

    pub(crate) fn first_id(&self) -> u32 {
        self.first_id
    }

    /// Makes a configuration's process enter this namespace.
    pub(crate) fn add_to(&self, linux: &mut Linux) {
        let path = PathBuf::from(format!("/proc/{}/fd/{}", std::process::id(), self.raw_fd()));
        linux.namespaces.push(Namespace { kind: NamespaceKind::User, path: Some(path) });

        let mapping = IdMapping { container: 0, host: self.first_id, size: IDS_PER_CONTAINER };
        linux.uid_mappings = vec![mapping];
        linux.gid_mappings = vec![mapping];
    }

    fn raw_fd(&self) -> i32 {
        self.file.as_raw_fd()
    }
}

/// Mounts the root of `launch` as a container's would be, and writes a file there. `dir` is a
/// throwaway container directory. Blocks.
pub fn probe(pool: IdPool, dir: &Path, launch: &LaunchRecord) -> io::Result<()> {
    // No process runs in it, so the range needn't be reserved.
    let namespace = UserNamespace { file: create(pool.first)?, first_id: pool.first, _range: None };
    crate::view::in_private_mount_namespace(|| {
        let mut mounts = MappedMounts::prepare(&namespace, dir)?;
        let _root = MappedRoot::assume(pool.first)?;
        File::create(mounts.mount_root(launch, dir)?.join("probe")).map(drop)
    })
}

/// Creates a user namespace with the host IDs from `first_id` on. A namespace can be created only
/// by a process that enters it, so a short-lived child does that.
fn create(first_id: u32) -> io::Result<File> {
    let (mut ours, theirs) = UnixStream::pair()?;
    ours.set_read_timeout(Some(CREATE_TIMEOUT))?;

    // SAFETY: the child makes only system calls, which is safe even if this process has threads.
    let child = match unsafe { fork() }? {
        ForkResult::Parent { child } => child,
        ForkResult::Child => {
            drop(ours);
            let errno = unshare_as(first_id).err().and_then(|error| error.raw_os_error());
            let _ = nix::unistd::write(&theirs, &errno.unwrap_or(0).to_ne_bytes());
            let _ = nix::unistd::read(&theirs, &mut [0]);
            // SAFETY: exits the child without running destructors, which belong to the parent.
            unsafe { libc::_exit(0) }
        }
    };
    drop(theirs);

    let mut errno = [0; 4];
    let namespace = ours.read_exact(&mut errno).and_then(|()| match i32::from_ne_bytes(errno) {
        0 => map_and_open(child, first_id),
        // This would otherwise be mistaken for a full disk.
        libc::ENOSPC => Err(io::Error::new(
            io::ErrorKind::Unsupported,
            "raise the sysctl user.max_user_namespaces",
        )),
        errno => Err(io::Error::from_raw_os_error(errno)),
    });
    let _ = nix::sys::signal::kill(child, nix::sys::signal::SIGKILL);
    let _ = waitpid(child, None);
    namespace
}

/// The kernel charges a namespace's processes, inotify watches and locked memory to the user that
/// created it. If that were the host's root, one container could use up the quotas of all.
fn unshare_as(id: u32) -> io::Result<()> {
    sys::prctl(libc::PR_SET_KEEPCAPS, 1)?;
    // SAFETY: these calls take only numbers. The C library's versions would signal other threads.
    unsafe {
        check(libc::syscall(libc::SYS_setresgid, id, id, id) as libc::c_int)?;
        check(libc::syscall(libc::SYS_setresuid, id, id, id) as libc::c_int)?;
    }

    // Some distributions don't let unprivileged users create namespaces.
    sys::raise_capabilities()?;
    Ok(nix::sched::unshare(nix::sched::CloneFlags::CLONE_NEWUSER)?)
}

fn map_and_open(child: Pid, first_id: u32) -> io::Result<File> {
    for map in ["uid_map", "gid_map"] {
        fs::write(format!("/proc/{child}/{map}"), format!("0 {first_id} {IDS_PER_CONTAINER}\n"))?;
    }
    File::open(format!("/proc/{child}/ns/user"))
}

const CREATE_TIMEOUT: Duration = Duration::from_secs(30);
