//! A read-only directory that steps use: a context, a download, or mounted layers.
//!
//! Nothing else modifies it, so a path whose symlinks were resolved inside the tree stays inside.

use std::any::Any;
use std::collections::BTreeMap;
use std::io::{self, Read};
use std::path::{Path, PathBuf};
use std::sync::Arc;

use buildkit::BuildError;
use parking_lot::Mutex;
use runtime::ContainerRuntime;

use crate::Result;

#[derive(Clone)]
pub(crate) struct Tree {
    pub(crate) root: PathBuf,
    pub(crate) digests: Digests,
    /// When a remote source last changed, in seconds since the epoch.
    pub(crate) modified: Option<u32>,
    /// Keeps the directory alive.
    _owner: Arc<dyn Any + Send + Sync>,
}

/// Digests by path, each with the inode, size and times that it was computed for.
pub(crate) type Digests =
    Arc<Mutex<BTreeMap<std::ffi::OsString, ([i64; 6], ring::digest::Digest)>>>;

impl Tree {
    pub(crate) fn new(root: PathBuf, owner: impl Any + Send + Sync) -> Self {
        Self { root, digests: Digests::default(), modified: None, _owner: Arc::new(owner) }
    }

    /// An empty tree that is deleted with its last clone. Container users can read it.
    pub(crate) fn scratch(runtime: &ContainerRuntime) -> Result<Self> {
        let dir = runtime.images().scratch().map_err(BuildError::new)?;
        set_mode(dir.path(), 0o755)?;
        Ok(Self::new(dir.path().to_owned(), dir))
    }

    pub(crate) fn modified_at(self, modified: Option<u32>) -> Self {
        Self { modified, ..self }
    }

    /// Returns a subdirectory as a tree.
    pub(crate) fn below(self, path: &str) -> Result<Self> {
        match self.locate(path)? {
            root if root.is_dir() => Ok(Self { root, ..self }),
            _ => Err(format!("{path:?} is not a directory in the build context").into()),
        }
    }

    /// Follows links as if the tree were the root. The result need not exist.
    pub(crate) fn locate(&self, path: impl AsRef<Path>) -> io::Result<PathBuf> {
        let read_link = |path: PathBuf| safefs::check_path(&path).and_then(|()| path.read_link());
        let link_at = |path: &Path| match read_link(self.root.join(path)) {
            Ok(target) => Ok(Some(target)),
            Err(error) if is_missing(&error) || error.kind() == io::ErrorKind::InvalidInput => {
                Ok(None)
            }
            Err(error) => Err(error),
        };
        Ok(self.root.join(safefs::resolve(path.as_ref(), link_at)?))
    }

    /// Reads a small regular file. Returns `None` if it doesn't exist.
    pub(crate) fn read(&self, name: &str) -> Result<Option<Vec<u8>>> {
        let path = self.locate(name)?;
        let most = dockerfile::FILE_BYTES_MAX;
        let mut bytes = Vec::new();
        if !path.is_file() {
            return Ok(None);
        }
        if std::fs::File::open(path)?.take(most as u64 + 1).read_to_end(&mut bytes)? > most {
            return Err(format!("{name} is larger than {most} bytes").into());
        }
        Ok(Some(bytes))
    }
}

impl AsRef<Path> for Tree {
    fn as_ref(&self) -> &Path {
        &self.root
    }
}

pub(crate) fn is_missing(error: &io::Error) -> bool {
    matches!(error.kind(), io::ErrorKind::NotFound | io::ErrorKind::NotADirectory)
}

pub(crate) fn set_mode(path: &Path, mode: u32) -> io::Result<()> {
    safefs::set_mode(safefs::open(path)?, mode)
}

pub(crate) fn set_ownership(path: &Path, ownership: dockerfile::plan::Ownership) -> io::Result<()> {
    let fd = safefs::open(path)?;
    safefs::set_owner(&fd, ownership.uid, ownership.gid)?;
    safefs::set_mode(&fd, ownership.mode)
}

/// Extended attributes that belong to a file, and not to this host or to overlayfs.
pub(crate) fn attributes(path: &Path) -> BTreeMap<String, Vec<u8>> {
    let is_own = |name: &String| {
        !["trusted.", "user.overlay.", "security.selinux"]
            .iter()
            .any(|foreign| name.starts_with(foreign))
    };
    let names = xattr::list(path).into_iter().flatten().filter_map(|name| name.into_string().ok());
    names
        .filter(is_own)
        .filter_map(|name| Some((name.clone(), xattr::get(path, name).ok()??)))
        .collect()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_subdirectory_of_a_source_never_leaves_it() {
        let top = tempfile::tempdir().unwrap();
        let [inside, outside] = ["in", "out"].map(|name| top.path().join(name));
        [&inside, &outside].iter().for_each(|dir| std::fs::create_dir(dir).unwrap());
        std::os::unix::fs::symlink(&outside, inside.join("link")).unwrap();

        for path in ["../out", "link", "missing/../link", outside.to_str().unwrap()] {
            assert!(Tree::new(inside.clone(), ()).below(path).is_err(), "{path}");
        }
    }

    #[test]
    fn a_build_reads_neither_huge_nor_special_files_into_memory() {
        let dir = tempfile::tempdir().unwrap();
        let huge = std::fs::File::create(dir.path().join("huge")).unwrap();
        huge.set_len(dockerfile::FILE_BYTES_MAX as u64 + 1).unwrap();
        // Opening a socket fails, whereas a FIFO would block the test.
        std::os::unix::net::UnixListener::bind(dir.path().join("special")).unwrap();

        let tree = Tree::new(dir.path().to_owned(), ());
        assert!(tree.read("huge").unwrap_err().to_string().contains("larger than"));
        assert_eq!(tree.read("special").unwrap(), None);
    }
}
