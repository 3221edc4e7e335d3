//! Reading the names of a folder.
//!
//! Owns: the walk, and the times that tell whether an inode has changed. Does not know: contents.
//! Invariant: nothing outside the folder is read, whatever links are put into it meanwhile.

use std::collections::HashMap;
use std::fs::{self, File, Metadata};
use std::io;
use std::os::unix::ffi::OsStringExt;
use std::os::unix::fs::{FileTypeExt, MetadataExt, OpenOptionsExt};
use std::path::{Path, PathBuf};
use std::time::{Duration, SystemTime, UNIX_EPOCH};

use nix::fcntl::OFlag;
use nix::libc;
use safefs::{Root, fd_path};

use crate::tree::{Attribute, Entry, Tree, about};
use crate::{FOLDER_BYTES_MAX, Writers};

/// A folder at one time.
#[derive(Debug, Default)]
pub(crate) struct Listing {
    pub(crate) tree: Tree,
    pub(crate) inodes: HashMap<u64, Inode>,
}

#[derive(Clone, Copy, Debug)]
pub(crate) struct Inode {
    /// Index of one of its names.
    pub(crate) at: usize,
    changed: (i64, i64),
    born: Option<SystemTime>,
    /// Times are coarse: so shortly after a change another may leave them as they are.
    was_just_changed: bool,
    was_just_born: bool,
}

impl Inode {
    pub(crate) fn is_unchanged_since(&self, old: &Self) -> bool {
        self.changed == old.changed && !old.was_just_changed
    }

    /// `false` if the number may have gone to a new file.
    pub(crate) fn is_same_file(&self, old: &Self) -> bool {
        self.born.is_some() && self.born == old.born && !old.was_just_born
    }
}

impl Listing {
    /// `last` saves reading the attributes of what has not changed.
    pub(crate) fn read(root: &Root, last: &Self, writers: &mut dyn Writers) -> io::Result<Self> {
        let open = |path: &Path| root.open_plain(path, OFlag::O_RDONLY | OFlag::O_DIRECTORY);
        let (mut listing, now) = (Self::default(), SystemTime::now());
        let top = File::from(open(Path::new(""))?);
        let facts = top.metadata()?;
        listing.add(Entry::default(), &facts, || fd_path(&top).join("."), last, now)?;
        let (mut waiting, mut bytes) = (vec![0], 0u64);
        while let Some(parent) = waiting.pop() {
            let path = listing.tree.path(parent as usize);
            let dir = open(&path).map_err(about(&path))?;
            let names = fs::read_dir(fd_path(&dir))?.take(ENTRIES_MAX + 1);
            let names = names.map(|one| one.map(|one| (one.file_name(), one)));
            let mut names = names.collect::<io::Result<Vec<_>>>()?;
            names.sort_unstable_by(|a, b| a.0.cmp(&b.0));
            for (name, one) in names {
                let (own, at) = (one.metadata()?, listing.tree.entries.len());
                bytes = bytes.saturating_add(own.len());
                if own.is_dir() && own.dev() != facts.dev() {
                    return Err(unfit(format!("{:?} is another file system", path.join(name))));
                }
                if at >= ENTRIES_MAX || bytes > FOLDER_BYTES_MAX {
                    return Err(unfit(format!("it has more than {ENTRIES_MAX} files or 2 TiB")));
                }
                if path.as_os_str().len() + name.len() > PATH_BYTES_MAX {
                    return Err(unfit(format!("a path has more than {PATH_BYTES_MAX} bytes")));
                }
                if at % 256 == 0 {
                    writers.proceed()?;
                }
                // A socket is nothing without its program.
                if !own.file_type().is_socket() {
                    waiting.extend(own.is_dir().then_some(at as u32));
                    let named = Entry { parent, name: name.into_vec(), ..Entry::default() };
                    listing.add(named, &own, || one.path(), last, now)?;
                }
            }
        }
        Ok(listing)
    }

    fn add(
        &mut self,
        named: Entry,
        facts: &Metadata,
        path: impl Fn() -> PathBuf,
        last: &Self,
        now: SystemTime,
    ) -> io::Result<()> {
        if let Some(first) = self.inodes.get(&facts.ino()) {
            let first = self.tree.entries[first.at].clone();
            self.tree.entries.push(Entry { parent: named.parent, name: named.name, ..first });
            return Ok(());
        }
        let is_within = |time: SystemTime, span| {
            now.duration_since(time)
                .map_or_else(|ahead| ahead.duration() < WALK_MAX, |age| age < span)
        };
        let changed = UNIX_EPOCH + Duration::from_secs(facts.ctime().try_into().unwrap_or(0));
        let born = facts.created().ok();
        let inode = Inode {
            at: self.tree.entries.len(),
            changed: (facts.ctime(), facts.ctime_nsec()),
            born,
            was_just_changed: is_within(changed, Duration::from_secs(2)),
            was_just_born: born.is_some_and(|born| is_within(born, TICK)),
        };
        let known = last.inodes.get(&facts.ino()).filter(|old| inode.is_unchanged_since(old));
        let target = if facts.is_symlink() { fs::read_link(path())? } else { PathBuf::new() };
        self.tree.entries.push(Entry {
            object: facts.ino(),
            mode: facts.mode(),
            uid: facts.uid(),
            gid: facts.gid(),
            modified_s: facts.mtime(),
            modified_ns: facts.mtime_nsec(),
            size: if facts.is_file() { facts.len() } else { 0 },
            target: target.into_os_string().into_vec(),
            device: facts.rdev(),
            attributes: match known {
                Some(old) => last.tree.entries[old.at].attributes.clone(),
                None => attributes(&path())?,
            },
            ..named
        });
        self.inodes.insert(facts.ino(), inode);
        Ok(())
    }

    pub(crate) fn find(&self, object: u64) -> Option<(&Inode, &Entry)> {
        self.inodes.get(&object).map(|inode| (inode, &self.tree.entries[inode.at]))
    }

    /// `None` if the file is no longer where it was.
    pub(crate) fn open(&self, root: &Root, object: u64) -> io::Result<Option<File>> {
        let Some(inode) = self.inodes.get(&object) else { return Ok(None) };
        let moved = [libc::ENOENT, libc::ENOTDIR, libc::ELOOP].map(Some);
        let path = self.tree.path(inode.at);
        let found = match root.open_plain(&path, OFlag::O_PATH | OFlag::O_NOFOLLOW) {
            Err(error) if moved.contains(&error.raw_os_error()) => return Ok(None),
            found => File::from(found?),
        };
        let facts = found.metadata()?;
        if !facts.is_file() || facts.ino() != object {
            return Ok(None);
        }
        // A frozen program cannot give up a lease on its file.
        let flags = libc::O_NOATIME | libc::O_NONBLOCK;
        let file = File::options().read(true).custom_flags(flags).open(fd_path(&found));
        file.map(Some).map_err(about(&path))
    }
}

fn attributes(path: &Path) -> io::Result<Vec<Attribute>> {
    let names = match xattr::list(path) {
        Err(error) if error.raw_os_error() == Some(libc::ENOTSUP) => return Ok(Vec::new()),
        names => names?,
    };
    let mut all = Vec::new();
    // SELinux's labels belong to the host.
    for name in names.filter(|name| name != "security.selinux") {
        all.extend(
            xattr::get(path, &name)?.map(|value| Attribute { name: name.into_vec(), value }),
        );
    }
    all.sort_by(|a, b| a.name.cmp(&b.name));
    Ok(all)
}

fn unfit(problem: String) -> io::Error {
    io::Error::new(io::ErrorKind::Unsupported, problem)
}

/// The walk takes some seconds then, while the writers stand still.
pub(crate) const ENTRIES_MAX: usize = 2_000_000;

/// Leaves room within the kernel's 4096 for the place where the folder is made again.
const PATH_BYTES_MAX: usize = 3_800;

/// Two steps of the kernel's coarse clock at its slowest.
const TICK: Duration = Duration::from_millis(20);

/// A time further ahead is of a clock that was set back, and not of a change during the walk.
const WALK_MAX: Duration = Duration::from_secs(60);
