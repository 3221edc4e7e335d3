//! Replaces files atomically, so that a reader or a crash never sees partial content.
//!
//! The content goes to `.NAME.tmp` in the same directory, which is then renamed over the target.
//! These functions take paths, so use them only in directories that the daemon controls.

use std::ffi::OsString;
use std::fs::{self, File, OpenOptions};
use std::io::{self, Write};
use std::os::unix::fs::OpenOptionsExt;
use std::path::{Path, PathBuf};

#[cfg(target_os = "linux")]
use nix::fcntl::{AT_FDCWD, RenameFlags, renameat2};
use serde::Serialize;
use serde::de::DeserializeOwned;

/// Replaces `path` with `bytes`, and waits until the change is on disk.
///
/// # Errors
/// If any step fails. `path` then has either its old or its new content.
pub fn write_atomic(path: &Path, bytes: &[u8]) -> io::Result<()> {
    write_atomic_with_mode(path, bytes, 0o666)
}

/// Like [`write_atomic`], but creates the file with the permissions `mode`.
pub fn write_atomic_with_mode(path: &Path, bytes: &[u8], mode: u32) -> io::Result<()> {
    let temporary = temporary_path(path)?;
    // Reusing a file that a crash left behind would keep its old permissions.
    match fs::remove_file(&temporary) {
        Err(error) if error.kind() != io::ErrorKind::NotFound => return Err(error),
        _ => {}
    }
    let mut file = OpenOptions::new().write(true).create_new(true).mode(mode).open(&temporary)?;
    file.write_all(bytes)?;
    file.sync_all()?;
    fs::rename(&temporary, path)?;
    File::open(parent_dir(path))?.sync_all()
}

/// Replaces `path` atomically without waiting for the disk. A power cut may damage the file.
#[cfg(target_os = "linux")]
pub fn write_volatile(path: &Path, bytes: &[u8]) -> io::Result<()> {
    let temporary = temporary_path(path)?;
    fs::write(&temporary, bytes)?;
    // A plain rename over a file would make ext4 flush the new one (ext4(5), `auto_da_alloc`).
    match renameat2(AT_FDCWD, &temporary, AT_FDCWD, path, RenameFlags::RENAME_EXCHANGE) {
        Ok(()) => fs::remove_file(&temporary),
        Err(_) => fs::rename(&temporary, path),
    }
}

/// Writes `value` as JSON with [`write_atomic`].
pub fn write_record<T: Serialize>(path: &Path, value: &T) -> io::Result<()> {
    write_atomic(path, &serde_json::to_vec(value)?)
}

/// Writes `value` as JSON with [`write_volatile`].
#[cfg(target_os = "linux")]
pub fn write_volatile_record<T: Serialize>(path: &Path, value: &T) -> io::Result<()> {
    write_volatile(path, &serde_json::to_vec(value)?)
}

/// Reads a JSON file. Returns `None` if it does not exist.
pub fn read_record<T: DeserializeOwned>(path: &Path) -> io::Result<Option<T>> {
    match fs::read(path) {
        Ok(bytes) => Ok(Some(serde_json::from_slice(&bytes)?)),
        Err(error) if error.kind() == io::ErrorKind::NotFound => Ok(None),
        Err(error) => Err(error),
    }
}

fn temporary_path(path: &Path) -> io::Result<PathBuf> {
    let mut name = OsString::from(".");
    name.push(path.file_name().ok_or(io::ErrorKind::InvalidInput)?);
    name.push(".tmp");
    Ok(parent_dir(path).join(name))
}

fn parent_dir(path: &Path) -> &Path {
    path.parent().filter(|dir| !dir.as_os_str().is_empty()).unwrap_or(Path::new("."))
}
