//! Binds the directory that a plugin has mounted onto a volume's `_data`, and removes it again.
//!
//! The plugin chooses the path, so it is checked, opened once, and mounted through its descriptor.

use std::fs;
use std::io;
use std::os::fd::OwnedFd;
use std::path::{Component, Path, PathBuf};

use nix::errno::Errno;
use nix::fcntl::{OFlag, open};
use nix::mount::{MntFlags, MsFlags, mount, umount2};
use nix::sys::stat::Mode;
use plugin_client::SharedPaths;
use safefs::Root;
use safefs::mount::is_mounted;

/// A path that a plugin has returned.
pub(super) struct BindSource {
    pub(super) path: String,
    /// Set for a managed plugin, whose paths are those of its own file system.
    pub(super) shared: Option<SharedPaths>,
    pub(super) private_dirs: Vec<PathBuf>,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum BindState {
    Missing,
    Bound,
    /// It is bound, but the process that served the file system has exited.
    Disconnected,
}

impl BindSource {
    pub(super) fn bind_to(&self, target: &Path) -> io::Result<()> {
        const NONE: Option<&str> = None;
        let source = self.open()?;
        unbind(target)?;
        fs::create_dir(target)?;
        let flags = MsFlags::MS_BIND | MsFlags::MS_REC;
        mount(Some(&safefs::fd_path(&source)), target, NONE, flags, NONE)?;
        // Otherwise, removing the bind would also unmount whatever is below the source.
        Ok(mount(NONE, target, NONE, MsFlags::MS_SLAVE | MsFlags::MS_REC, NONE)?)
    }

    fn open(&self) -> io::Result<OwnedFd> {
        let path = Path::new(&self.path);
        if !path.is_absolute() || path.components().any(|part| part == Component::ParentDir) {
            return Err(io::Error::other("it must be an absolute path without `..`"));
        }
        let flags = OFlag::O_PATH | OFlag::O_DIRECTORY | OFlag::O_CLOEXEC;
        if let Some(shared) = &self.shared {
            let below = shared.mounts_inside.as_ref().and_then(|dir| path.strip_prefix(dir).ok());
            let outside = || io::Error::other("it is outside the plugin's propagatedMount");
            let below = Path::new(".").join(below.ok_or_else(outside)?);
            return Root::open(&shared.mounts_on_host)?.open_at(&below, flags);
        }
        let source = open(path, flags, Mode::empty())?;
        let real = fs::read_link(safefs::fd_path(&source))?;
        let kernel_dirs = ["/proc", "/sys"].map(PathBuf::from);
        let dirs = self.private_dirs.iter().chain(&kernel_dirs);
        let mut dirs = dirs.map(|dir| dir.canonicalize().unwrap_or_else(|_| dir.clone()));
        match dirs.find(|dir| real.starts_with(dir) || dir.starts_with(&real)) {
            Some(dir) => Err(io::Error::other(format!("it would expose {}", dir.display()))),
            None => Ok(source),
        }
    }
}

/// Removes the bind mount and its mount point. It is not an error if there is neither.
pub(super) fn unbind(target: &Path) -> io::Result<()> {
    if is_mounted(target) {
        umount2(target, MntFlags::MNT_DETACH | MntFlags::UMOUNT_NOFOLLOW)?;
    }
    // Every shim that started meanwhile has a copy of the mount, which would keep the disk busy.
    // Removing the mount point removes those copies too (mount_namespaces(7)).
    match fs::remove_dir(target) {
        Err(error) if error.kind() != io::ErrorKind::NotFound => Err(error),
        _ => Ok(()),
    }
}

pub(super) fn state(target: &Path) -> BindState {
    if !is_mounted(target) {
        return BindState::Missing;
    }
    match nix::sys::statfs::statfs(target) {
        Err(Errno::ENOTCONN | Errno::ECONNABORTED) => BindState::Disconnected,
        _ => BindState::Bound,
    }
}

/// Runs work that touches a plugin's file system. That can block for ever, which would slowly use
/// up the pool of blocking threads that the whole daemon shares.
pub(super) async fn on_own_thread<T: Send + 'static>(
    work: impl FnOnce() -> T + Send + 'static,
) -> io::Result<T> {
    let (sender, result) = tokio::sync::oneshot::channel();
    std::thread::Builder::new()
        .name("plugin-volume".into())
        .spawn(move || drop(sender.send(work())))?;
    result.await.map_err(io::Error::other)
}

#[cfg(test)]
mod tests {
    use std::os::unix::fs::symlink;

    use super::*;

    #[test]
    fn a_plugin_cannot_offer_the_nodes_own_files() {
        let dir = tempfile::tempdir().unwrap();
        let at = |name: &str| dir.path().join(name);
        ["data/keys", "volume"].iter().for_each(|name| fs::create_dir_all(at(name)).unwrap());
        symlink(at("data"), at("link")).unwrap();
        fs::write(at("file"), "").unwrap();
        let open = |path: PathBuf| {
            let path = path.display().to_string();
            BindSource { path, shared: None, private_dirs: vec![at("data")] }.open()
        };
        assert!(open(at("volume")).is_ok());
        let inside = ["data", "data/keys", "link", "", "volume/../volume", "file", "missing"];
        let outside = ["/", "", "volume", "/proc/self", "/a\0b"].map(PathBuf::from);
        for path in inside.map(at).into_iter().chain(outside) {
            assert!(open(path.clone()).is_err(), "{}", path.display());
        }
    }

    #[test]
    fn a_managed_plugin_stays_below_its_propagated_mount() {
        let dir = tempfile::tempdir().unwrap();
        fs::create_dir(dir.path().join("volume")).unwrap();
        symlink("/etc", dir.path().join("link")).unwrap();
        let shared = SharedPaths {
            mounts_inside: Some("/mnt".into()),
            mounts_on_host: dir.path().into(),
            logs_on_host: PathBuf::new(),
        };
        let open = |path: &str| {
            BindSource { path: path.into(), shared: Some(shared.clone()), private_dirs: Vec::new() }
                .open()
        };
        assert!(open("/mnt/volume").is_ok() && open("/mnt").is_ok());
        for path in ["/etc", "/mnt/link", "/mnt/../etc", "/mntx/volume"] {
            assert!(open(path).is_err(), "{path}");
        }
    }
}
