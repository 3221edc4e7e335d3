//! Replaces an entry of an open directory, so that an interruption leaves the old one.
//!
//! Unlike [`crate::write_atomic`], this is safe where a container can write, and doesn't wait for
//! the disk.

use std::ffi::{OsStr, OsString};
use std::fs::File;
use std::hash::{BuildHasher, RandomState};
use std::io;
use std::os::fd::AsFd;

use nix::fcntl::renameat;
use nix::unistd::{UnlinkatFlags, unlinkat};

use crate::{create_file, find};

/// Has `create` create anything but a directory under the name that it is given, and then moves
/// that to `name`. Other hard links to the old entry keep its content.
///
/// # Errors
/// If `create` or the rename fails, as it does for a directory. Nothing has changed then.
pub fn replace(
    parent: impl AsFd,
    name: &OsStr,
    create: impl FnOnce(&OsStr) -> io::Result<()>,
) -> io::Result<()> {
    let remove = |name: &OsStr| _ = unlinkat(&parent, name, UnlinkatFlags::NoRemoveDir);
    if find(&parent, name)?.is_none() {
        // If somebody else has taken the name meanwhile, the entry is theirs.
        return create(name).inspect_err(|error| {
            if error.kind() != io::ErrorKind::AlreadyExists {
                remove(name);
            }
        });
    }

    let staged = OsString::from(format!(".shoal-{:016x}.tmp", RandomState::new().hash_one(name)));
    let result = create(&staged).and_then(|()| Ok(renameat(&parent, &*staged, &parent, name)?));
    // Renaming a hard link onto another link to the same file succeeds, but keeps both.
    remove(&staged);
    result
}

/// Like [`replace`], for a regular file that `fill` writes. If the file system allows it, the file
/// has no name until it is complete, so that even a killed process leaves nothing behind.
pub fn replace_file(
    parent: impl AsFd,
    name: &OsStr,
    fill: impl FnOnce(&mut File) -> io::Result<()>,
) -> io::Result<()> {
    #[cfg(target_os = "linux")]
    {
        use nix::fcntl::{AT_FDCWD, AtFlags, OFlag, openat};
        use nix::sys::stat::Mode;
        let flags = OFlag::O_TMPFILE | OFlag::O_WRONLY | OFlag::O_CLOEXEC;
        if let Ok(unnamed) = openat(&parent, ".", flags, Mode::S_IRUSR | Mode::S_IWUSR) {
            let mut file = File::from(unnamed);
            fill(&mut file)?;
            let path = crate::fd_path(&file);
            let follow = AtFlags::AT_SYMLINK_FOLLOW;
            let link = |to: &OsStr| Ok(nix::unistd::linkat(AT_FDCWD, &path, &parent, to, follow)?);
            return replace(&parent, name, link);
        }
    }
    replace(&parent, name, |staged| fill(&mut create_file(&parent, staged)?))
}
