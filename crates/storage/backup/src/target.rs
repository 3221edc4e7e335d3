//! Reads and writes files in the place where a repository is stored: a directory or an S3 bucket.
//!
//! Writes are atomic and durable, so a file is either complete or absent, even after a power cut.

use std::ffi::OsString;
use std::fs::{self, File};
use std::io::{self, Read, Seek, SeekFrom, Write};
use std::ops::Range;
use std::os::unix::fs::{DirBuilderExt, MetadataExt};
use std::path::{Path, PathBuf};
use std::time::Duration;

use nix::fcntl::{PosixFadviseAdvice, posix_fadvise};

use crate::deadline;
use crate::s3::S3Bucket;

#[derive(Debug)]
pub enum BackupTarget {
    Directory(PathBuf),
    S3(Box<S3Bucket>),
}

/// A file in a listing.
#[derive(Clone, Debug)]
pub struct ListedFile {
    /// Without its directory.
    pub name: String,
    pub size: u64,
    pub(crate) modified: Option<jiff::Timestamp>,
}

impl BackupTarget {
    pub fn put(&self, path: &str, bytes: Vec<u8>) -> io::Result<()> {
        self.with_path(
            path,
            match self {
                Self::Directory(root) => {
                    let top = root.clone();
                    on_share(root, path, move |path| write(&top, path, &bytes))
                }
                Self::S3(bucket) => bucket.put(path, bytes),
            },
        )
    }

    /// Reads a file, or a part of it.
    pub fn get(&self, path: &str, part: Option<Range<u64>>) -> io::Result<Vec<u8>> {
        self.with_path(
            path,
            match self {
                Self::Directory(root) => {
                    on_share(root, path, |path| read(path, part.unwrap_or(0..FILE_BYTES_MAX)))
                }
                Self::S3(bucket) => bucket.get(path, part),
            },
        )
    }

    /// Like [`Self::get`], but returns `None` if the file is missing.
    ///
    /// # Errors
    /// If the target is down or refuses the read. That says nothing about the file, so the caller
    /// must stop, and not treat the file as damaged.
    pub fn find(&self, path: &str, part: Option<Range<u64>>) -> io::Result<Option<Vec<u8>>> {
        unless_missing(self.get(path, part))
    }

    /// Reads a whole file from the disk or the server, even if it was only just written.
    pub fn get_uncached(&self, path: &str) -> io::Result<Vec<u8>> {
        if let Self::Directory(root) = self {
            self.with_path(path, on_share(root, path, evict))?;
        }
        self.get(path, None)
    }

    /// The files in `dir` and in its immediate subdirectories.
    pub fn list(&self, dir: &str) -> io::Result<Vec<ListedFile>> {
        self.with_path(
            dir,
            match self {
                Self::Directory(root) => list(root, dir),
                Self::S3(bucket) => bucket.list(&format!("{dir}/")),
            },
        )
    }

    /// The files at the top level whose names begin with `prefix`.
    pub fn list_top(&self, prefix: &str) -> io::Result<Vec<ListedFile>> {
        let all = match self {
            Self::Directory(root) => on_share(root, "", read_directory).map(|(files, _)| files),
            Self::S3(bucket) => bucket.list(prefix),
        };
        Ok(self
            .with_path("", all)?
            .into_iter()
            .filter(|file| file.name.starts_with(prefix))
            .collect())
    }

    /// Succeeds also if the file is gone already.
    pub fn remove(&self, path: &str) -> io::Result<()> {
        self.with_path(
            path,
            match self {
                Self::Directory(root) => on_share(root, path, remove),
                Self::S3(bucket) => bucket.remove(path),
            },
        )
    }

    /// Returns `true` if the target is known to be on the same file system as this directory.
    pub(crate) fn is_beside(&self, directory: &Path) -> bool {
        let Self::Directory(root) = self else { return false };
        let device = |path: &Path| fs::metadata(path).map(|metadata| metadata.dev());
        on_share(root, "", device).is_ok_and(|own| device(directory).is_ok_and(|it| it == own))
    }

    /// The target in a normalized form, which is the same however the user wrote it.
    #[must_use]
    pub fn name(&self) -> String {
        match self {
            Self::Directory(root) => root.components().collect::<PathBuf>().display().to_string(),
            Self::S3(bucket) => bucket.name(),
        }
    }

    pub(crate) fn with_path<T>(&self, path: &str, result: io::Result<T>) -> io::Result<T> {
        result.map_err(|error| {
            io::Error::new(error.kind(), format!("{}/{path}: {error}", self.name()))
        })
    }
}

pub(crate) fn unless_missing<T>(result: io::Result<T>) -> io::Result<Option<T>> {
    match result {
        Err(error) if error.kind() == io::ErrorKind::NotFound => Ok(None),
        result => result.map(Some),
    }
}

/// Calls `call` with the full path, and gives up if the share hangs.
fn on_share<T: Send + 'static>(
    root: &Path,
    path: impl AsRef<Path>,
    call: impl FnOnce(&Path) -> io::Result<T> + Send + 'static,
) -> io::Result<T> {
    let path = root.join(path);
    deadline::run(root, CALL_LIMIT, move || call(&path))
}

fn evict(path: &Path) -> io::Result<()> {
    let _ = posix_fadvise(File::open(path)?, 0, 0, PosixFadviseAdvice::POSIX_FADV_DONTNEED);
    Ok(())
}

fn remove(path: &Path) -> io::Result<()> {
    match fs::remove_file(path) {
        Err(error) if error.kind() == io::ErrorKind::NotFound => Ok(()),
        removed => removed.and_then(|()| path.parent().map_or(Ok(()), sync_dir)),
    }
}

fn write(root: &Path, path: &Path, bytes: &[u8]) -> io::Result<()> {
    // It is probably on a share that isn't mounted.
    if let Some(parent) = root.parent().filter(|it| matches!(it.try_exists(), Ok(false))) {
        return Err(io::Error::other(format!(
            "{} does not exist: mount the share on this node, or create that directory",
            parent.display()
        )));
    }

    let dir = path.parent().unwrap_or(path);
    let new = dir.ancestors().take_while(|dir| !dir.exists()).count();
    fs::DirBuilder::new().recursive(true).mode(0o700).create(dir)?;
    let mut file = tempfile::NamedTempFile::new_in(dir)?;
    file.write_all(bytes)?;
    file.as_file().sync_all()?;
    file.persist(path)?;
    dir.ancestors().take(new + 1).try_for_each(sync_dir)
}

fn sync_dir(dir: &Path) -> io::Result<()> {
    use io::ErrorKind::{InvalidInput, Unsupported};
    match File::open(dir)?.sync_all() {
        // Some network file systems cannot fsync a directory.
        Err(error) if matches!(error.kind(), InvalidInput | Unsupported) => Ok(()),
        synced => synced,
    }
}

fn read(path: &Path, part: Range<u64>) -> io::Result<Vec<u8>> {
    let mut file = File::open(path)?;
    let mut bytes = Vec::new();
    file.seek(SeekFrom::Start(part.start))?;
    file.take(FILE_BYTES_MAX.min(part.end - part.start)).read_to_end(&mut bytes)?;
    Ok(bytes)
}

/// Each directory has its own time limit, because a repository can have any number of packs.
fn list(root: &Path, dir: &str) -> io::Result<Vec<ListedFile>> {
    let (mut files, subdirectories) = on_share(root, dir, read_directory)?;
    for name in subdirectories {
        files.extend(on_share(root, Path::new(dir).join(name), read_directory)?.0);
    }
    Ok(files)
}

/// Returns the files, and the names of the subdirectories.
fn read_directory(dir: &Path) -> io::Result<(Vec<ListedFile>, Vec<OsString>)> {
    let entries = match fs::read_dir(dir) {
        Err(error) if error.kind() == io::ErrorKind::NotFound => return Ok(Default::default()),
        entries => entries?,
    };
    let mut files = Vec::new();
    let mut subdirectories = Vec::new();
    for entry in entries {
        let entry = entry?;
        if entry.file_type()?.is_dir() {
            subdirectories.push(entry.file_name());
        } else {
            files.extend(describe(&entry)?);
        }
    }
    Ok((files, subdirectories))
}

/// A dangling symlink is listed as empty, so that it counts as damaged, not as absent.
fn describe(entry: &fs::DirEntry) -> io::Result<Option<ListedFile>> {
    let Ok(name) = entry.file_name().into_string() else { return Ok(None) };
    let metadata = unless_missing(fs::metadata(entry.path()))
        .map_err(|error| io::Error::new(error.kind(), format!("{name}: {error}")))?;
    Ok(Some(ListedFile {
        name,
        size: metadata.as_ref().map_or(0, fs::Metadata::len),
        modified: metadata.and_then(|metadata| metadata.modified().ok()?.try_into().ok()),
    }))
}

/// Enough to transfer a pack at 1 Mbit/s.
const CALL_LIMIT: Duration = Duration::from_secs(180);

/// The limit for a file or a blob. It fits the listing of a directory with two million names.
pub(crate) const FILE_BYTES_MAX: u64 = 1 << 30;
