//! Stores a container's secrets and configs in a memory file system that only its shim has mounted.
//!
//! The container's configuration bind-mounts the individual files. Their contents never reach the
//! node's disk, not even swap, and the shim overwrites its own copy after writing them.

use std::fs::{self, File, OpenOptions};
use std::io;
use std::os::unix::fs::{FileExt, OpenOptionsExt, PermissionsExt, fchown};
use std::path::{Path, PathBuf};

use nix::mount::{MsFlags, mount};

use crate::proto::FileChunk;

/// The directory of the files, inside the container's directory.
pub const DIR: &str = "given";

/// Returns the path of the file with this number.
#[must_use]
pub fn path(dir: &Path, number: u32) -> PathBuf {
    dir.join(DIR).join(number.to_string())
}

/// Mounts a file system that only root can enter, and that never reaches a disk.
pub(crate) fn mount_memory(target: &Path) -> io::Result<()> {
    fs::create_dir_all(target)?;
    // The container's mounts inherit these flags, and a config may be a script.
    let flags = MsFlags::MS_NOSUID | MsFlags::MS_NODEV;
    let attempt = |kind: &str, data: &str| mount(Some(kind), target, Some(kind), flags, Some(data));
    // Linux 6.4 can keep a tmpfs out of swap; before, only ramfs stays out of it.
    Ok(attempt("tmpfs", "mode=700,noswap").or_else(|_| attempt("ramfs", "mode=700"))?)
}

/// Receives secrets and configs from the daemon.
#[derive(Default)]
pub(crate) struct SecretReceiver {
    dir: PathBuf,
    partial: Vec<FileChunk>,
    whole: u32,
    /// The host ID of the container's root.
    first_id: u32,
}

impl SecretReceiver {
    /// Mounts the memory file system.
    pub(crate) fn prepare(dir: &Path, first_id: u32) -> io::Result<Self> {
        mount_memory(&dir.join(DIR))?;
        Ok(Self { dir: dir.to_owned(), first_id, ..Self::default() })
    }

    /// The number of files that have been received completely.
    pub(crate) fn whole(&self) -> u32 {
        self.whole
    }

    /// Adds a chunk. The last chunk of a file replaces its contents.
    pub(crate) fn receive(&mut self, mut chunk: FileChunk) -> io::Result<()> {
        let known = self.partial.iter().position(|known| known.number == chunk.number);
        if let Some(at) = known {
            let mut before = self.partial.swap_remove(at);
            before.bytes.append(&mut chunk.bytes);
            chunk.bytes = std::mem::take(&mut before.bytes);
        }
        if chunk.bytes.len() > FILE_BYTES_MAX {
            return Err(io::Error::other("a file exceeds the size limit for secrets and configs"));
        }
        if !chunk.last {
            self.partial.push(chunk);
            return Ok(());
        }
        let written = self.write(&chunk);
        chunk.bytes.fill(0);
        std::hint::black_box(&chunk.bytes);
        self.whole += 1;
        written
    }

    /// Writes in place, because a running container has this very file mounted.
    fn write(&self, chunk: &FileChunk) -> io::Result<()> {
        let path = path(&self.dir, chunk.number);
        let file: File =
            OpenOptions::new().create(true).truncate(false).write(true).mode(0o600).open(path)?;
        file.write_all_at(&chunk.bytes, 0)?;
        file.set_len(chunk.bytes.len() as u64)?;
        let [uid, gid] = [chunk.uid, chunk.gid].map(|id| Some(id.saturating_add(self.first_id)));
        fchown(&file, uid, gid)?;
        file.set_permissions(fs::Permissions::from_mode(chunk.mode))
    }
}

/// Larger than the largest config.
const FILE_BYTES_MAX: usize = 4 * 1024 * 1024;
