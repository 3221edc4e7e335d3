//! The file operations that the log and snapshots need, behind a trait so that tests can inject
//! faults.
//!
//! Data is only durable after `sync` succeeds, and file names only after `sync_dir` does.

#[cfg(test)]
pub(crate) mod faulty;

use std::fs::{DirBuilder, File, OpenOptions};
use std::io;
use std::os::unix::fs::{DirBuilderExt, FileExt, OpenOptionsExt};
use std::path::{Path, PathBuf};
use std::sync::Arc;

use crate::errors::OpenError;

/// A flat directory of files.
pub(crate) trait Disk: Send + Sync + 'static {
    /// Creates the directory itself, if someone has deleted it. Its parent must exist.
    fn create_dir(&self) -> io::Result<()>;
    /// Creates an empty file, truncating any existing one.
    fn create(&self, name: &str) -> io::Result<Arc<dyn DiskFile>>;
    /// An existing file, for reading and writing.
    fn open(&self, name: &str) -> io::Result<Arc<dyn DiskFile>>;
    fn rename(&self, from: &str, to: &str) -> io::Result<()>;
    /// Removing a missing file succeeds.
    fn remove(&self, name: &str) -> io::Result<()>;
    /// Names of all files, sorted. A missing directory has none.
    fn list(&self) -> io::Result<Vec<String>>;
    /// Makes creations, renames and removals durable.
    fn sync_dir(&self) -> io::Result<()>;
    /// Bytes that this process may still write.
    fn free_bytes(&self) -> io::Result<u64>;
    /// For messages.
    fn path(&self, name: &str) -> PathBuf;
}

/// One open file.
pub(crate) trait DiskFile: Send + Sync + 'static {
    /// Fails when fewer bytes are there.
    fn read_exact_at(&self, buffer: &mut [u8], offset: u64) -> io::Result<()>;
    fn write_all_at(&self, bytes: &[u8], offset: u64) -> io::Result<()>;
    /// Makes the data (and the length) durable. After a failure nothing is known about it.
    fn sync(&self) -> io::Result<()>;
    fn len(&self) -> io::Result<u64>;
    fn set_len(&self, len: u64) -> io::Result<()>;
    /// Asks that the next reads come from the disk, and not from the page cache.
    fn drop_cache(&self);
}

/// A directory in the real file system.
#[derive(Debug, Clone)]
pub(crate) struct RealDisk {
    dir: PathBuf,
}

impl RealDisk {
    /// Makes `dir` (0700) where it is missing.
    pub(crate) fn open(dir: &Path) -> Result<Self, OpenError> {
        let disk = Self::at(dir);
        let created = DirBuilder::new().recursive(true).mode(0o700).create(dir);
        created.and_then(|()| disk.sync_parent()).map_err(|it| OpenError::dir(&disk, it))?;
        disk.disable_copy_on_write();
        Ok(disk)
    }

    /// Like [`Self::open`], but it creates nothing.
    pub(crate) fn at(dir: &Path) -> Self {
        Self { dir: dir.to_owned() }
    }

    /// Btrfs needs free space even to overwrite a preallocated segment, unless the file has
    /// inherited this flag. Other file systems reject the flag.
    fn disable_copy_on_write(&self) {
        use rustix::fs::{IFlags, ioctl_getflags, ioctl_setflags};
        if let Ok(dir) = File::open(&self.dir)
            && let Ok(flags) = ioctl_getflags(&dir)
        {
            let _ = ioctl_setflags(&dir, flags | IFlags::NOCOW);
        }
    }

    fn sync_parent(&self) -> io::Result<()> {
        let parent = self.dir.parent().filter(|parent| !parent.as_os_str().is_empty());
        parent.map_or(Ok(()), |parent| File::open(parent)?.sync_all())
    }
}

impl Disk for RealDisk {
    fn create_dir(&self) -> io::Result<()> {
        match DirBuilder::new().mode(0o700).create(&self.dir) {
            Err(error) if error.kind() == io::ErrorKind::AlreadyExists => Ok(()),
            created => {
                self.disable_copy_on_write();
                created.and_then(|()| self.sync_parent())
            }
        }
    }

    fn create(&self, name: &str) -> io::Result<Arc<dyn DiskFile>> {
        let mut options = OpenOptions::new();
        options.read(true).write(true).create(true).truncate(true).mode(0o600);
        Ok(Arc::new(options.open(self.dir.join(name))?))
    }

    fn open(&self, name: &str) -> io::Result<Arc<dyn DiskFile>> {
        let file = OpenOptions::new().read(true).write(true).open(self.dir.join(name))?;
        Ok(Arc::new(file))
    }

    fn rename(&self, from: &str, to: &str) -> io::Result<()> {
        std::fs::rename(self.dir.join(from), self.dir.join(to))
    }

    fn remove(&self, name: &str) -> io::Result<()> {
        match std::fs::remove_file(self.dir.join(name)) {
            Err(error) if error.kind() == io::ErrorKind::NotFound => Ok(()),
            removed => removed,
        }
    }

    fn list(&self) -> io::Result<Vec<String>> {
        let entries = match std::fs::read_dir(&self.dir) {
            Err(error) if error.kind() == io::ErrorKind::NotFound => return Ok(Vec::new()),
            entries => entries?,
        };

        let mut names = Vec::new();
        for entry in entries {
            names.push(entry?.file_name().to_string_lossy().into_owned());
        }
        names.sort();
        Ok(names)
    }

    fn sync_dir(&self) -> io::Result<()> {
        File::open(&self.dir)?.sync_all()
    }

    fn free_bytes(&self) -> io::Result<u64> {
        let stat = rustix::fs::statvfs(&self.dir)?;
        Ok(stat.f_bavail.saturating_mul(stat.f_frsize))
    }

    fn path(&self, name: &str) -> PathBuf {
        self.dir.join(name)
    }
}

impl DiskFile for File {
    fn read_exact_at(&self, buffer: &mut [u8], offset: u64) -> io::Result<()> {
        FileExt::read_exact_at(self, buffer, offset)
    }

    fn write_all_at(&self, bytes: &[u8], offset: u64) -> io::Result<()> {
        FileExt::write_all_at(self, bytes, offset)
    }

    fn sync(&self) -> io::Result<()> {
        self.sync_data()
    }

    fn len(&self) -> io::Result<u64> {
        Ok(self.metadata()?.len())
    }

    fn set_len(&self, len: u64) -> io::Result<()> {
        File::set_len(self, len)
    }

    fn drop_cache(&self) {
        let _ = rustix::fs::fadvise(self, 0, None, rustix::fs::Advice::DontNeed);
    }
}

/// `true` if `error` says that the disk (or the quota) is full.
pub(crate) fn is_full(error: &io::Error) -> bool {
    matches!(error.kind(), io::ErrorKind::StorageFull | io::ErrorKind::QuotaExceeded)
}

/// `true` if a read has failed because the file is too short, or the disk can't read that part.
pub(crate) fn is_bad_block(error: &io::Error) -> bool {
    use rustix::io::Errno;
    // File systems report their own checksum failures with the last two.
    let codes = [Errno::IO, Errno::BADMSG, Errno::UCLEAN];
    error.kind() == io::ErrorKind::UnexpectedEof
        || Errno::from_io_error(error).is_some_and(|code| codes.contains(&code))
}

/// Replaces a small file, so that a crash leaves either version.
pub(crate) fn write_atomic(disk: &dyn Disk, name: &str, bytes: &[u8]) -> io::Result<()> {
    let temporary = format!("{name}.tmp");
    let written = disk.create(&temporary).and_then(|file| {
        file.write_all_at(bytes, 0)?;
        file.sync()?;
        disk.rename(&temporary, name)
    });

    written.inspect_err(|_| drop(disk.remove(&temporary)))?;
    disk.sync_dir()
}

/// Reads the beginning of a small file. Returns `None` if it doesn't exist.
pub(crate) fn read_text(disk: &dyn Disk, name: &str) -> io::Result<Option<String>> {
    const BYTES_MAX: u64 = 4_096;
    let file = match disk.open(name) {
        Err(error) if error.kind() == io::ErrorKind::NotFound => return Ok(None),
        opened => opened?,
    };

    let mut bytes = vec![0; file.len()?.min(BYTES_MAX) as usize];
    file.read_exact_at(&mut bytes, 0)?;
    Ok(Some(String::from_utf8_lossy(&bytes).into_owned()))
}
