//! The names and metadata of a directory, and the code that builds a directory from them.
//!
//! Trees come from other nodes and from backups, so they are not trusted. Each entry must be a new
//! name in a directory that an earlier entry created, which keeps a build inside its destination.

use std::collections::BTreeMap;
use std::ffi::OsStr;
use std::fs::{self, File};
use std::io;
use std::os::fd::OwnedFd;
use std::os::unix::ffi::OsStrExt;
use std::path::{Path, PathBuf};

use nix::fcntl::{AT_FDCWD, AtFlags, OFlag};
use nix::sys::stat::{Mode, SFlag, mkdirat};
use nix::sys::time::TimeSpec;
use safefs::{PATH_BYTES_MAX, Root};

use crate::error::with_path;
use crate::invalid_data;

/// The root comes first, and each directory comes before its entries, which are sorted by name.
#[derive(Clone, PartialEq, prost::Message)]
pub struct FileTree {
    #[prost(message, repeated, tag = "1")]
    pub entries: Vec<TreeEntry>,
}

/// One name in a directory, with the metadata of its inode.
#[derive(Clone, PartialEq, prost::Message)]
pub struct TreeEntry {
    /// The index of the entry's directory.
    #[prost(uint32, tag = "1")]
    pub parent: u32,
    #[prost(bytes = "vec", tag = "2")]
    pub name: Vec<u8>,
    /// The inode number on the primary. Hard links share it.
    #[prost(uint64, tag = "3")]
    pub object: u64,
    /// The file type and permissions, as in stat(2).
    #[prost(uint32, tag = "4")]
    pub mode: u32,
    #[prost(uint32, tag = "5")]
    pub uid: u32,
    #[prost(uint32, tag = "6")]
    pub gid: u32,
    #[prost(int64, tag = "7")]
    pub modified_s: i64,
    #[prost(int64, tag = "8")]
    pub modified_ns: i64,
    /// The size of a regular file.
    #[prost(uint64, tag = "9")]
    pub size: u64,
    /// The target of a symbolic link.
    #[prost(bytes = "vec", tag = "10")]
    pub target: Vec<u8>,
    #[prost(uint64, tag = "11")]
    pub device: u64,
    #[prost(message, repeated, tag = "12")]
    pub attributes: Vec<ExtendedAttribute>,
}

#[derive(Clone, PartialEq, prost::Message)]
pub struct ExtendedAttribute {
    #[prost(bytes = "vec", tag = "1")]
    pub name: Vec<u8>,
    #[prost(bytes = "vec", tag = "2")]
    pub value: Vec<u8>,
}

impl TreeEntry {
    #[must_use]
    pub fn kind(&self) -> SFlag {
        SFlag::from_bits_truncate(self.mode) & SFlag::S_IFMT
    }

    #[must_use]
    pub fn is_file(&self) -> bool {
        self.kind() == SFlag::S_IFREG
    }

    #[must_use]
    pub fn is_dir(&self) -> bool {
        self.kind() == SFlag::S_IFDIR
    }

    pub(crate) fn create(&self, parent: &OwnedFd, objects: &Path) -> io::Result<()> {
        let name = OsStr::from_bytes(&self.name);
        match self.kind() {
            // Not `create_dir`, which would accept a name that comes twice.
            SFlag::S_IFDIR => Ok(mkdirat(parent, name, Mode::S_IRWXU)?),
            SFlag::S_IFLNK => {
                safefs::create_symlink(parent, name, OsStr::from_bytes(&self.target)).map(drop)
            }
            SFlag::S_IFREG => {
                let object = objects.join(self.object.to_string());
                nix::unistd::linkat(AT_FDCWD, &object, parent, name, AtFlags::empty())?;
                let size = object.metadata()?.len();
                let wrong =
                    || invalid_data(format!("it has {size} bytes instead of {}", self.size));
                (size == self.size).then_some(()).ok_or_else(wrong)
            }
            kind => safefs::create_node(parent, name, kind, self.device).map(drop),
        }
    }

    /// Sets the owner first, because changing it clears the setuid bit and capabilities.
    pub(crate) fn apply_metadata(&self, fd: &OwnedFd) -> io::Result<()> {
        safefs::set_owner(fd, self.uid, self.gid)?;
        if self.is_file() {
            remove_attributes(fd)?;
        }
        for ExtendedAttribute { name, value } in &self.attributes {
            safefs::set_attribute(fd, name, value)?;
        }
        safefs::set_mode(fd, self.mode)?;
        let time = TimeSpec::new(self.modified_s, self.modified_ns);
        safefs::set_times(fd, time, time)
    }
}

impl FileTree {
    /// Rejects a tree that no real directory could have.
    pub fn validate(&self) -> io::Result<()> {
        if !self.entries.first().is_some_and(TreeEntry::is_dir) {
            return Err(invalid_data("the tree has no root"));
        }
        // The length of each entry's path, counting a slash after it.
        let mut lengths = vec![0];
        for (at, TreeEntry { parent, name, .. }) in self.entries.iter().enumerate().skip(1) {
            let is_plain = !matches!(&name[..], b"" | b"." | b"..")
                && !name.iter().any(|byte| matches!(byte, b'/' | 0));
            if !is_plain || !self.entries[..at].get(*parent as usize).is_some_and(TreeEntry::is_dir)
            {
                return Err(invalid_data(format!(
                    "`{}` is not a valid file name",
                    name.escape_ascii()
                )));
            }
            let length = lengths[*parent as usize] + name.len();
            if length > PATH_BYTES_MAX {
                return safefs::check_path(&self.path(at));
            }
            lengths.push(length + 1);
        }
        Ok(())
    }

    /// The path of an entry of a checked tree, below the root.
    #[must_use]
    pub fn path(&self, mut at: usize) -> PathBuf {
        let mut names = Vec::new();
        while at > 0 {
            names.push(OsStr::from_bytes(&self.entries[at].name));
            at = self.entries[at].parent as usize;
        }
        names.into_iter().rev().collect()
    }

    /// Lengths of the regular files, by object.
    #[must_use]
    pub fn sizes(&self) -> BTreeMap<u64, u64> {
        let files = self.entries.iter().filter(|entry| entry.is_file());
        files.map(|entry| (entry.object, entry.size)).collect()
    }

    /// The inode number of the root.
    pub(crate) fn root(&self) -> Option<u64> {
        self.entries.first().map(|root| root.object)
    }

    /// Builds the directory `dest` from hard links to the files in `objects`, which must be on disk
    /// already.
    pub fn build(&self, objects: &Path, dest: &Path) -> io::Result<()> {
        self.validate()?;
        fs::create_dir(dest).map_err(with_path(dest))?;
        let root = Root::open(dest)?;
        self.for_each_below(&root, |entry, parent| entry.create(parent, objects))?;
        // Set directory metadata last, because new entries change a directory's mtime and inherit
        // its ACL.
        self.for_each_below(&root, |entry, parent| {
            let found = safefs::find(parent, OsStr::from_bytes(&entry.name))?;
            entry.apply_metadata(&found.ok_or(io::ErrorKind::NotFound)?.0)
        })?;
        self.entries[0].apply_metadata(&root.try_clone()?).map_err(with_path(dest))?;
        let mut dirs = (0..self.entries.len()).filter(|at| self.entries[*at].is_dir());
        if dirs.clone().count() > SINGLE_FSYNCS_MAX {
            return Ok(nix::unistd::syncfs(File::open(dest)?)?);
        }
        dirs.try_for_each(|at| {
            File::from(root.open_no_symlinks(&self.path(at), OFlag::O_DIRECTORY)?).sync_all()
        })
    }

    /// Calls `each` with every entry except the root, and with its directory below `root`.
    fn for_each_below(
        &self,
        root: &Root,
        each: impl Fn(&TreeEntry, &OwnedFd) -> io::Result<()>,
    ) -> io::Result<()> {
        for siblings in self.entries[1..].chunk_by(|a, b| a.parent == b.parent) {
            let path = self.path(siblings[0].parent as usize);
            let flags = OFlag::O_PATH | OFlag::O_DIRECTORY;
            let parent = root.open_no_symlinks(&path, flags).map_err(with_path(&path))?;
            for entry in siblings {
                let named = |error| with_path(&path.join(OsStr::from_bytes(&entry.name)))(error);
                each(entry, &parent).map_err(named)?;
            }
        }
        Ok(())
    }
}

/// An object may have been part of a directory before, and still carry its attributes from then.
fn remove_attributes(fd: &OwnedFd) -> io::Result<()> {
    let prefixes: [&[u8]; 3] = [b"user.", b"trusted.", b"system.posix_acl_access"];
    for name in safefs::attribute_names(fd)? {
        if prefixes.iter().any(|prefix| name.starts_with(prefix)) {
            xattr::remove_deref(safefs::fd_path(fd), OsStr::from_bytes(&name))?;
        }
    }
    Ok(())
}

/// Flushes files that are all on one file system.
pub(crate) fn fsync_all(paths: &[PathBuf]) -> io::Result<()> {
    if paths.len() > SINGLE_FSYNCS_MAX {
        return Ok(nix::unistd::syncfs(File::open(&paths[0])?)?);
    }
    paths.iter().try_for_each(|path| File::open(path)?.sync_all())
}

/// For more files than this, one `syncfs` is faster, although it waits for unrelated writes too.
const SINGLE_FSYNCS_MAX: usize = 128;
