//! Copies files into and out of containers, for `docker cp`.
//!
//! Names, symlinks and owners follow Docker's rules. No process of the container is involved, and
//! no path leads outside its file system.

use std::io;
use std::os::unix::ffi::OsStrExt;
use std::path::{Path, PathBuf};

use bytes::Bytes;
use futures::future::BoxFuture;
use images::chunks::{ChunkReader, INPUT_CHUNKS_MAX, feed, stream_from_writer};
use images::extract::extract;
use images::id_shift::IdShift;
use images::pack::{Subtree, write_subtree};
use interfaces::runtime::{BoxStream, RuntimeError};
use interfaces::runtime_errors::{blocking, invalid, refused};
use nix::fcntl::{OFlag, readlinkat};
use nix::sys::stat::fstat;
use nix::sys::statvfs::{FsFlags, fstatvfs};
use safefs::Root;
use safefs::passwd::resolve_user;
use shim::files;
use shim::launch::LaunchRecord;
use shim::userns::MappedRoot;
use shim::view::{Access, FilesystemView, ViewScope};
use tokio::sync::mpsc;

use crate::ContainerRuntime;
use crate::container::Container;

/// The metadata of a file, directory or symlink in a container.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct PathStat {
    pub name: String,
    pub size: u64,
    /// The file type and permissions, as in `st_mode`.
    pub mode: u32,
    pub modified: (i64, u32),
    /// The target, if it is a symlink.
    pub target: String,
}

impl ContainerRuntime {
    /// Returns the metadata of `path`. A symlink is followed only if the path ends with a slash.
    pub fn stat_path<'a>(
        &'a self,
        id: &'a str,
        path: &'a str,
    ) -> BoxFuture<'a, Result<PathStat, RuntimeError>> {
        Box::pin(async move { Ok(self.find_path(id, path).await?.2) })
    }

    /// Streams `path` and everything below it as a tar archive.
    pub fn copy_out<'a>(
        &'a self,
        id: &'a str,
        path: &'a str,
    ) -> BoxFuture<'a, Result<BoxStream<io::Result<Bytes>>, RuntimeError>> {
        Box::pin(async move {
            let (view, subtree, _) = self.find_path(id, path).await?;
            let subtree = check_archivable("cannot copy from the container", subtree).await?;
            Ok(stream_from_writer(Box::new(move |out| {
                let _mounted = view;
                write_subtree(subtree, out)
            })))
        })
    }

    /// Extracts an archive into the directory `path`. With `own`, the files belong to the
    /// container's user, if it has one. A task's container must be running.
    pub fn copy_in<'a>(
        &'a self,
        id: &'a str,
        path: &'a str,
        chown: bool,
        archive: BoxStream<io::Result<Bytes>>,
    ) -> BoxFuture<'a, Result<(), RuntimeError>> {
        Box::pin(async move {
            let step = "cannot copy into the container";
            let path = ContainerPath::new(path)?;
            let (container, layer) = self.inner.lock_layer(id).await?;
            if container.record.standalone().is_none() {
                container.require_running(step)?;
            }
            let view = self.open_view(&container, ViewScope::Mounts(Access::Write)).await?;
            let (sender, receiver) = mpsc::channel(INPUT_CHUNKS_MAX);
            let fed = feed(archive, sender);
            let unpacked = blocking(step, move || {
                // Dropped in the reverse order: the layer is unmounted before a start may mount it.
                let _layer = layer;
                let base = path.full_path();
                let target = view
                    .root
                    .subdir(&base)
                    .map_err(|error| path.lookup_error(&container, &error))?;
                check_writable(&view.root, &target)?;
                let owner = if chown { container_user(&container, &view.root) } else { Ok(None) };
                let extracted = owner.and_then(|owner| {
                    let is_mapped = view.first_id != 0;
                    let _root = is_mapped.then(|| MappedRoot::assume(view.first_id)).transpose()?;
                    let shift = IdShift(view.first_id);
                    extract(ChunkReader::new(receiver), &view.root, &base, owner, shift)
                });
                extracted.map_err(|error| refused(step, error.to_string()))
            });
            let ((), unpacked) = tokio::join!(fed, unpacked);
            unpacked
        })
    }

    async fn find_path(
        &self,
        id: &str,
        path: &str,
    ) -> Result<(FilesystemView, Subtree, PathStat), RuntimeError> {
        let container = self.container(id)?;
        let path = ContainerPath::new(path)?;
        let view = self.open_view(&container, ViewScope::Mounts(Access::Read)).await?;
        blocking("cannot access the container's filesystem", move || {
            let missing = |error| path.lookup_error(&container, &error);
            let root = view.root.subdir(&path.dir).map_err(missing)?;
            let subtree = Subtree {
                root,
                from: path.name.clone(),
                top: path.top.clone(),
                shift: IdShift(view.first_id),
            };
            let facts = stat(&subtree).map_err(missing)?;
            Ok((view, subtree, facts))
        })
        .await
    }
}

/// Refuses a tree that can't be archived, before the response starts.
pub(crate) async fn check_archivable(
    step: &'static str,
    subtree: Subtree,
) -> Result<Subtree, RuntimeError> {
    blocking(step, move || match subtree.check_paths() {
        Ok(()) => Ok(subtree),
        Err(error) => Err(refused(step, error.to_string())),
    })
    .await
}

/// A path in a container, as the user wrote it.
#[derive(Clone, Debug, PartialEq, Eq)]
struct ContainerPath {
    /// The directory in which `name` is looked up. Symlinks on the way to it are followed.
    dir: PathBuf,
    name: PathBuf,
    /// The last component of the path as written, following Docker's rules (moby,
    /// `daemon/archive_unix.go`). `.` means only the contents of the directory.
    top: PathBuf,
}

impl ContainerPath {
    fn new(text: &str) -> Result<Self, RuntimeError> {
        if text.is_empty() {
            return Err(invalid("path", "specify a path in the container"));
        }
        let path = Path::new(text);
        let itself = text.ends_with('/') || text.ends_with("/.") || text == ".";
        let name = path.file_name().map(PathBuf::from);
        let is_root = text.bytes().all(|byte| byte == b'/');
        let whole = PathBuf::from(if is_root { "/" } else { "." });
        let top = name.clone().filter(|_| !text.ends_with("/.")).unwrap_or(whole);
        Ok(match (itself, name, path.parent()) {
            (false, Some(name), Some(dir)) => Self { dir: dir.to_owned(), name, top },
            _ => Self { dir: path.to_owned(), name: PathBuf::from("."), top },
        })
    }

    fn full_path(&self) -> PathBuf {
        if self.name == Path::new(".") { self.dir.clone() } else { self.dir.join(&self.name) }
    }

    fn lookup_error(&self, container: &Container, error: &io::Error) -> RuntimeError {
        let path = self.full_path().display().to_string();
        let name = container.name();
        match error.kind() {
            io::ErrorKind::NotFound => RuntimeError::NoFile { path, container: name.to_owned() },
            io::ErrorKind::NotADirectory => invalid("path", format!("{path} is not a directory")),
            _ => refused("cannot access the container's filesystem", format!("{path}: {error}")),
        }
    }
}

fn stat(subtree: &Subtree) -> io::Result<PathStat> {
    let fd = subtree.root.open_no_symlinks(&subtree.from, OFlag::O_PATH | OFlag::O_NOFOLLOW)?;
    let stat = fstat(&fd)?;
    let is_link = stat.st_mode & libc::S_IFMT == libc::S_IFLNK;
    let target =
        if is_link { readlinkat(&fd, "")?.to_string_lossy().into_owned() } else { String::new() };
    Ok(PathStat {
        name: String::from_utf8_lossy(subtree.top.as_os_str().as_bytes()).into_owned(),
        size: u64::try_from(stat.st_size).unwrap_or_default(),
        mode: stat.st_mode,
        modified: (stat.st_mtime, u32::try_from(stat.st_mtime_nsec).unwrap_or_default()),
        target,
    })
}

fn check_writable(root: &Root, target: &Root) -> Result<(), RuntimeError> {
    if !fstatvfs(target).is_ok_and(|mount| mount.flags().contains(FsFlags::ST_RDONLY)) {
        return Ok(());
    }
    let device = |dir: &Root| fstat(dir).map(|stat| stat.st_dev);
    let place = if device(root) == device(target) { "container rootfs" } else { "mounted volume" };
    Err(invalid("path", format!("{place} is marked read-only")))
}

fn container_user(container: &Container, root: &Root) -> io::Result<Option<(u32, u32)>> {
    let launch = safefs::read_record::<LaunchRecord>(&container.dir.join(files::LAUNCH))?;
    let Some(launch) = launch.filter(|launch| !launch.user.is_empty()) else { return Ok(None) };
    find_user(root, &launch.user).map(Some)
}

/// Resolves a user to its UID and GID with the container's passwd and group files.
pub(crate) fn find_user(root: &Root, user: &str) -> io::Result<(u32, u32)> {
    let text = |path| root.read_text(Path::new(path)).map(Option::unwrap_or_default);
    let user = resolve_user(user, &[], &text("etc/passwd")?, &text("etc/group")?);
    user.map(|user| (user.uid, user.gid)).map_err(io::Error::other)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_path_is_split_into_a_directory_and_a_name() {
        let wanted = |text: &str| {
            let wanted = ContainerPath::new(text).unwrap();
            [wanted.dir, wanted.name, wanted.top].map(|part| part.display().to_string())
        };
        assert_eq!(wanted("/etc/hosts"), ["/etc", "hosts", "hosts"]);
        assert_eq!(wanted("etc"), ["", "etc", "etc"]);
        assert_eq!(wanted("/etc/"), ["/etc/", ".", "etc"]);
        assert_eq!(wanted("/etc/."), ["/etc/.", ".", "."]);
        assert_eq!(wanted("/"), ["/", ".", "/"]);
        assert_eq!(wanted("/etc/.."), ["/etc/..", ".", "."]);
        assert!(ContainerPath::new("").is_err());
    }
}
