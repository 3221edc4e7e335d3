//! Keeps network namespaces alive without a process, as bind mounts in a directory, and runs code
//! inside them.
//!
//! If a thread cannot return to its own namespace, the process exits, because its next action would
//! hit the wrong namespace.
//!
//! The directory is a shared mount, so an unmount here also reaches the mount namespaces that shims
//! have copied. Otherwise a removed namespace would live on until the last of those shims exits.

use std::fs::{self, File};
use std::io;
use std::os::fd::{AsRawFd, OwnedFd};
use std::path::{Path, PathBuf};

use nix::mount::{MntFlags, MsFlags, mount, umount2};
use nix::sched::{CloneFlags, setns, unshare};
use nix::sys::statfs::statfs;
pub use safefs::is_in_user_namespace;

/// The namespaces that are mounted in one directory.
#[derive(Clone, Debug)]
pub struct NamespaceDir {
    dir: PathBuf,
}

impl NamespaceDir {
    /// Creates the directory, and makes it a shared mount if it is not one yet.
    pub fn open(dir: PathBuf) -> io::Result<Self> {
        safefs::create_private_dir(&dir)?;
        let none = None::<&str>;
        if mount(none, &dir, none, MsFlags::MS_SHARED, none).is_err() {
            // Not a mount yet.
            mount(Some(&dir), &dir, none, MsFlags::MS_BIND, none)?;
            mount(none, &dir, none, MsFlags::MS_SHARED, none)?;
        }
        Ok(Self { dir })
    }

    pub fn path(&self, id: &str) -> PathBuf {
        self.dir.join(id)
    }

    /// Lists the mounted namespaces, and removes empty files that a crash left behind.
    pub fn list(&self) -> io::Result<Vec<String>> {
        let mut all = Vec::new();
        for entry in fs::read_dir(&self.dir)?.flatten() {
            let name = entry.file_name().to_string_lossy().into_owned();
            if self.is_mounted(&name) {
                all.push(name);
            } else {
                let _ = fs::remove_file(entry.path());
            }
        }
        all.sort();
        Ok(all)
    }

    pub fn is_mounted(&self, id: &str) -> bool {
        statfs(&self.path(id)).is_ok_and(|stat| stat.filesystem_type().0 == NSFS_MAGIC)
    }

    /// Creates a namespace, and runs `inside` in it.
    pub fn create<T>(&self, id: &str, inside: impl FnOnce() -> io::Result<T>) -> io::Result<T> {
        in_new(|| {
            self.adopt(id, &own_namespace()?)?;
            let created = inside();
            if created.is_err() {
                self.remove(id)?;
            }
            created
        })
    }

    /// Mounts an existing namespace under this name.
    pub fn adopt(&self, id: &str, namespace: &OwnedFd) -> io::Result<()> {
        let path = self.path(id);
        drop(File::create(&path)?);
        let source = format!("/proc/thread-self/fd/{}", namespace.as_raw_fd());
        let none = None::<&str>;
        match mount(Some(source.as_str()), &path, none, MsFlags::MS_BIND, none) {
            Ok(()) => Ok(()),
            Err(error) => {
                self.remove(id)?;
                Err(error.into())
            }
        }
    }

    /// Runs `inside` in an existing namespace.
    pub fn enter<T>(&self, id: &str, inside: impl FnOnce() -> io::Result<T>) -> io::Result<T> {
        enter(&self.open_one(id)?, inside)
    }

    pub fn open_one(&self, id: &str) -> io::Result<OwnedFd> {
        Ok(File::open(self.path(id))?.into())
    }

    /// Unmounts a namespace, which the kernel frees after its last process. It is not an error if
    /// it is missing.
    pub fn remove(&self, id: &str) -> io::Result<()> {
        let path = self.path(id);
        match umount2(&path, MntFlags::MNT_DETACH) {
            // Not mounted, or not there at all.
            Ok(()) | Err(nix::Error::EINVAL | nix::Error::ENOENT) => {}
            Err(error) => return Err(error.into()),
        }
        match fs::remove_file(&path) {
            Err(error) if error.kind() != io::ErrorKind::NotFound => Err(error),
            _ => Ok(()),
        }
    }

    /// Undoes [`NamespaceDir::open`]. All namespaces must have been removed.
    pub fn close(&self) -> io::Result<()> {
        match umount2(&self.dir, MntFlags::MNT_DETACH) {
            Ok(()) | Err(nix::Error::EINVAL | nix::Error::ENOENT) => Ok(()),
            Err(error) => Err(error.into()),
        }
    }
}

/// Opens the calling thread's namespace.
pub fn own_namespace() -> io::Result<OwnedFd> {
    Ok(File::open(Path::new(OWN_NAMESPACE))?.into())
}

/// Runs `inside` in a new namespace, which is freed afterwards unless something holds it.
pub fn in_new<T>(inside: impl FnOnce() -> io::Result<T>) -> io::Result<T> {
    run_elsewhere(|| unshare(CloneFlags::CLONE_NEWNET), inside)
}

/// Runs `inside` in a namespace.
pub fn enter<T>(namespace: &OwnedFd, inside: impl FnOnce() -> io::Result<T>) -> io::Result<T> {
    run_elsewhere(|| setns(namespace, CloneFlags::CLONE_NEWNET), inside)
}

/// Lets the calling thread leave its namespace, and returns it afterwards. The thread must be one
/// that may block, because nothing else may run on it meanwhile.
fn run_elsewhere<T>(
    leave: impl FnOnce() -> nix::Result<()>,
    work: impl FnOnce() -> io::Result<T>,
) -> io::Result<T> {
    let home = own_namespace()?;
    leave()?;
    // A thread that may not leave may not return either, so the guard would abort the process.
    let _guard = NamespaceGuard(home);
    work()
}

/// Returns the thread to its original namespace on drop, even after a panic.
struct NamespaceGuard(OwnedFd);

impl Drop for NamespaceGuard {
    fn drop(&mut self) {
        if let Err(error) = setns(&self.0, CloneFlags::CLONE_NEWNET) {
            tracing::error!(%error, "cannot leave a network namespace");
            std::process::abort();
        }
    }
}

/// The calling thread's namespace, not the process's.
const OWN_NAMESPACE: &str = "/proc/thread-self/ns/net";

const NSFS_MAGIC: libc::__fsword_t = 0x6e73_6673;
