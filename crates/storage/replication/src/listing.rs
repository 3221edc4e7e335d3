//! Keeps a listing of a directory up to date.
//!
//! The listing is a graph of inodes, so an update costs time in proportion to what has changed.
//! Callers mark names, inodes or everything as stale, and [`Listing::refresh`] looks at just those.
//! That is safe while programs run, provided that their changes are marked for the next refresh.
//! Nothing outside the directory is read, whatever symlinks are put into it meanwhile.

use std::collections::{BTreeMap, BTreeSet, HashMap, HashSet};
use std::ffi::OsStr;
use std::fs::{self, File, Metadata};
use std::io;
use std::os::unix::ffi::{OsStrExt, OsStringExt};
use std::os::unix::fs::{FileTypeExt, MetadataExt, OpenOptionsExt};
use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::time::{Duration, SystemTime, UNIX_EPOCH};

use nix::fcntl::OFlag;
use nix::libc;
use safefs::{Root, fd_path};

use crate::DIRECTORY_BYTES_MAX;
use crate::blocks::{BlockFile, hash};
use crate::error::{unsupported, with_path};
use crate::sparse::is_mostly_holes;
use crate::tree::{ExtendedAttribute, FileTree, TreeEntry};

type Name = Arc<[u8]>;

#[derive(Debug, Default)]
pub(crate) struct Listing {
    root: u64,
    device: u64,
    /// The result of [`identity`] for the root; zero before the first refresh.
    pub(crate) identity: u64,
    inodes: HashMap<u64, Box<Inode>>,
    /// The work for the next refresh, by directory.
    stale: BTreeMap<u64, Stale>,
    is_all_stale: bool,
    /// Inodes that have lost their last name, unless the same refresh finds them another.
    orphans: Vec<u64>,
    /// Inodes that were added, updated or removed since the caller last emptied this.
    pub(crate) changed: HashSet<u64>,
    /// Set when [`Self::tree`] would return something new.
    pub(crate) is_modified: bool,
    /// The number of names looked at since the caller last reset this.
    pub(crate) examined: usize,
    pub(crate) names: usize,
    /// The total length of the files that need hashes.
    pub(crate) bytes: u64,
    /// The caller copies large sparse files itself, so they don't count toward the size limit.
    marks_sparse_files: bool,
}

#[derive(Debug)]
pub(crate) struct Inode {
    /// The inode's metadata, without a name or parent.
    pub(crate) entry: TreeEntry,
    pub(crate) stamp: InodeTimes,
    /// The scanner leaves this file to the caller. See [`Listing::marking_sparse_files`].
    pub(crate) is_sparse: bool,
    /// The inode's names, each with its directory. A directory has at most one name.
    links: Vec<(u64, Name)>,
    children: BTreeMap<Name, u64>,
}

/// The times that show whether an inode has changed.
#[derive(Clone, Copy, Debug)]
pub(crate) struct InodeTimes {
    changed: (i64, i64),
    born: Option<SystemTime>,
    /// File times are coarse, so a second change shortly after this one may leave them as they are.
    was_just_changed: bool,
    was_just_born: bool,
}

#[derive(Debug, Default)]
struct Stale {
    is_whole: bool,
    names: BTreeSet<Name>,
}

/// The context of one refresh.
struct Walk<'a> {
    root: &'a Root,
    is_frozen: bool,
    proceed: &'a mut dyn FnMut() -> io::Result<()>,
    /// Names that have to wait for the next refresh.
    postponed: Vec<(u64, Name)>,
}

impl InodeTimes {
    /// `now` must have been read before the metadata.
    pub(crate) fn new(metadata: &Metadata, now: SystemTime) -> Self {
        let is_within = |time: SystemTime, span| {
            now.duration_since(time)
                .map_or_else(|ahead| ahead.duration() < WALK_MAX, |age| age < span)
        };
        let changed = UNIX_EPOCH + Duration::from_secs(metadata.ctime().try_into().unwrap_or(0));
        let born = metadata.created().ok();
        Self {
            changed: (metadata.ctime(), metadata.ctime_nsec()),
            born,
            was_just_changed: is_within(changed, Duration::from_secs(2)),
            was_just_born: born.is_some_and(|born| is_within(born, CLOCK_GRANULARITY)),
        }
    }

    pub(crate) fn is_unchanged_since(&self, old: &Self) -> bool {
        self.changed == old.changed && !old.was_just_changed
    }

    /// `false` if the number may have gone to a new file.
    pub(crate) fn is_same_file(&self, old: &Self) -> bool {
        self.born.is_some() && self.born == old.born && !old.was_just_born
    }
}

impl Inode {
    fn hashed_bytes(&self) -> u64 {
        if self.is_sparse { 0 } else { self.entry.size }
    }
}

impl Listing {
    /// Returns an empty listing for a caller that copies large sparse files without hashes.
    pub(crate) fn marking_sparse_files() -> Self {
        Self { marks_sparse_files: true, ..Self::default() }
    }

    pub(crate) fn sparse_files(&self) -> impl Iterator<Item = &Inode> {
        self.inodes.values().map(Box::as_ref).filter(|inode| inode.is_sparse)
    }

    pub(crate) fn find(&self, object: u64) -> Option<&Inode> {
        self.inodes.get(&object).map(Box::as_ref)
    }

    pub(crate) fn mark_all(&mut self) {
        self.is_all_stale = true;
    }

    /// Marks an inode's metadata as stale. Like the other marks, it ignores unknown inodes.
    pub(crate) fn mark_inode(&mut self, object: u64) {
        let Some(inode) = self.inodes.get(&object) else { return };
        if inode.entry.is_dir() {
            self.stale.entry(object).or_default();
            return;
        }
        // Any one of its names may be gone by now.
        for (dir, name) in &inode.links {
            self.stale.entry(*dir).or_default().names.insert(Arc::clone(name));
        }
    }

    pub(crate) fn mark_name(&mut self, dir: u64, name: &[u8]) {
        let is_plain = !matches!(name, b"" | b"." | b"..") && !name.contains(&b'/');
        if is_plain && self.find(dir).is_some_and(|inode| inode.entry.is_dir()) {
            self.stale.entry(dir).or_default().names.insert(name.into());
        }
    }

    pub(crate) fn mark_directory(&mut self, dir: u64) {
        if self.find(dir).is_some_and(|inode| inode.entry.is_dir()) {
            self.stale.entry(dir).or_default().is_whole = true;
        }
    }

    /// Estimates how many names the next refresh will look at.
    pub(crate) fn backlog(&self) -> usize {
        let size = |(dir, stale): (&u64, &Stale)| match self.find(*dir) {
            Some(inode) if stale.is_whole => 1 + inode.children.len(),
            _ => 1 + stale.names.len(),
        };
        if self.is_all_stale { self.names } else { self.stale.iter().map(size).sum() }
    }

    /// Looks at everything that is stale. Returns `false` if some of it was moving, and is left for
    /// the next refresh. An error from `proceed` ends the work.
    pub(crate) fn refresh(
        &mut self,
        root: &Root,
        is_frozen: bool,
        proceed: &mut dyn FnMut() -> io::Result<()>,
    ) -> io::Result<bool> {
        let mut walk = Walk { root, is_frozen, proceed, postponed: Vec::new() };
        let walked = self.walk(&mut walk);
        self.drop_orphans();
        walk.postponed.iter().for_each(|(dir, name)| self.mark_name(*dir, name));
        self.stale.retain(|dir, _| self.inodes.get(dir).is_some_and(|inode| inode.entry.is_dir()));
        let result = walked.and_then(|()| self.check_limits(1));
        match &result {
            // The names that exceed a limit would otherwise stay in memory.
            Err(error) if error.kind() == io::ErrorKind::Unsupported => self.clear(),
            Err(_) => self.mark_all(),
            // A directory is not where the listing has it, and nothing explains why.
            Ok(()) if is_frozen && !self.stale.is_empty() => self.mark_all(),
            Ok(()) => {}
        }
        result.map(|()| self.stale.is_empty())
    }

    fn clear(&mut self) {
        let mut changed = std::mem::take(&mut self.changed);
        changed.extend(self.inodes.keys());
        let Self { examined, marks_sparse_files, .. } = *self;
        *self =
            Self { changed, is_modified: true, examined, marks_sparse_files, ..Self::default() };
    }

    fn walk(&mut self, walk: &mut Walk<'_>) -> io::Result<()> {
        let now = SystemTime::now();
        let top = File::from(walk.root.open_no_symlinks(Path::new(""), DIRECTORY)?);
        let metadata = top.metadata()?;
        if (identity(&metadata), metadata.dev()) != (self.identity, self.device) {
            self.clear();
            self.update(&metadata, &|| fd_path(&top).join("."), now)?;
            self.root = metadata.ino();
            self.device = metadata.dev();
            self.identity = identity(&metadata);
        }
        if std::mem::take(&mut self.is_all_stale) {
            for (dir, _) in self.inodes.iter().filter(|(_, inode)| inode.entry.is_dir()) {
                self.stale.entry(*dir).or_default().is_whole = true;
            }
        }
        // A directory below a renamed one can be opened only once the rename has been worked in.
        loop {
            let mut unreachable = Vec::new();
            let mut has_advanced = false;
            while let Some((id, stale)) = self.stale.pop_first() {
                match self.open_directory(walk.root, id)? {
                    Some((dir, path)) => {
                        self.examine(walk, id, &dir, &path, stale)?;
                        has_advanced = true;
                    }
                    None => unreachable.push((id, stale)),
                }
            }
            for (id, stale) in unreachable {
                let own = self.stale.entry(id).or_default();
                own.is_whole |= stale.is_whole;
                own.names.extend(stale.names);
            }
            if !has_advanced || self.stale.is_empty() {
                return Ok(());
            }
        }
    }

    /// `None` if the directory is not at the path that the listing has for it.
    fn open_directory(&self, root: &Root, id: u64) -> io::Result<Option<(File, PathBuf)>> {
        let is_dir = self.find(id).is_some_and(|inode| inode.entry.is_dir());
        let Some(path) = self.path(id).filter(|_| is_dir) else { return Ok(None) };
        check_length(path.as_os_str().len().saturating_sub(1))?;
        let dir = match root.open_no_symlinks(&path, DIRECTORY) {
            Err(error) if has_moved(&error) => return Ok(None),
            opened => File::from(opened.map_err(with_path(&path))?),
        };
        let metadata = dir.metadata()?;
        Ok(((metadata.dev(), metadata.ino()) == (self.device, id)).then_some((dir, path)))
    }

    fn examine(
        &mut self,
        walk: &mut Walk<'_>,
        id: u64,
        dir: &File,
        path: &Path,
        stale: Stale,
    ) -> io::Result<()> {
        let place = fd_path(dir);
        let now = SystemTime::now();
        self.update(&dir.metadata()?, &|| place.join("."), now)?;
        let mut listed = BTreeMap::<Name, Option<fs::DirEntry>>::new();
        listed.extend(stale.names.into_iter().map(|name| (name, None)));
        if stale.is_whole {
            let known = self.find(id).into_iter().flat_map(|inode| inode.children.keys());
            listed.extend(known.map(|name| (Arc::clone(name), None)));
            for item in fs::read_dir(&place)?.take(ENTRIES_MAX + 1) {
                let item = item.map_err(with_path(path))?;
                listed.insert(item.file_name().as_bytes().into(), Some(item));
            }
        }
        for (name, item) in listed {
            self.examined += 1;
            if self.examined.is_multiple_of(256) {
                (walk.proceed)()?;
            }
            let now = SystemTime::now();
            let own_place = || place.join(OsStr::from_bytes(&name));
            let own_path = || path.join(OsStr::from_bytes(&name));
            let metadata =
                item.map_or_else(|| own_place().symlink_metadata(), |item| item.metadata());
            let found = metadata.and_then(|metadata| {
                if metadata.is_dir() && metadata.dev() != self.device {
                    return Err(unsupported(format!("{:?} is on another file system", own_path())));
                }
                // A socket file is useless without the process that listens on it.
                if metadata.file_type().is_socket() {
                    return Err(io::ErrorKind::NotFound.into());
                }
                check_length(path.as_os_str().len() + name.len()).map_err(below(path))?;
                self.update(&metadata, &own_place, now).map(|()| metadata.ino())
            });
            match found {
                Ok(child) => self.link(walk, id, &name, child)?,
                Err(error) if error.kind() == io::ErrorKind::NotFound => self.unlink(id, &name),
                Err(error) if error.raw_os_error().is_none() => return Err(error),
                Err(error) => return Err(with_path(&own_path())(error)),
            }
            // Removed names count until the end of the refresh.
            self.check_limits(2)?;
        }
        Ok(())
    }

    /// Records an inode's metadata.
    fn update(
        &mut self,
        metadata: &Metadata,
        place: &dyn Fn() -> PathBuf,
        now: SystemTime,
    ) -> io::Result<()> {
        let id = metadata.ino();
        let stamp = InodeTimes::new(metadata, now);
        let mut entry = TreeEntry {
            object: id,
            mode: metadata.mode(),
            uid: metadata.uid(),
            gid: metadata.gid(),
            modified_s: metadata.mtime(),
            modified_ns: metadata.mtime_nsec(),
            size: if metadata.is_file() { metadata.len() } else { 0 },
            device: metadata.rdev(),
            ..TreeEntry::default()
        };
        let visible =
            |entry: &TreeEntry| (entry.mode, entry.size, entry.modified_s, entry.modified_ns);
        let old = self.inodes.get(&id);
        if old.is_some_and(|old| {
            stamp.is_unchanged_since(&old.stamp) && visible(&old.entry) == visible(&entry)
        }) {
            return Ok(());
        }
        if metadata.is_symlink() {
            entry.target = match fs::read_link(place()) {
                // Something else has taken the name since.
                Err(error) if error.raw_os_error() == Some(libc::EINVAL) => {
                    return Err(io::ErrorKind::NotFound.into());
                }
                target => target?.into_os_string().into_vec(),
            };
        }
        entry.attributes = attributes(&place())?;
        self.is_modified |= old.is_none_or(|old| old.entry != entry);
        let is_new =
            old.is_none_or(|old| old.entry.kind() != entry.kind() || old.stamp.born != stamp.born);
        if is_new {
            self.forget(id);
            self.orphans.push(id);
            if entry.is_dir() {
                self.stale.entry(id).or_default().is_whole = true;
            }
        }
        self.changed.insert(id);
        self.store(entry, stamp, self.marks_sparse_files && is_mostly_holes(metadata));
        Ok(())
    }

    fn store(&mut self, entry: TreeEntry, stamp: InodeTimes, is_sparse: bool) {
        let id = entry.object;
        let mut new =
            Inode { entry, stamp, is_sparse, links: Vec::new(), children: BTreeMap::new() };
        self.bytes = self.bytes.saturating_add(new.hashed_bytes());
        match self.inodes.get_mut(&id) {
            Some(inode) => {
                self.bytes = self.bytes.saturating_sub(inode.hashed_bytes());
                new.links = std::mem::take(&mut inode.links);
                new.children = std::mem::take(&mut inode.children);
                **inode = new;
            }
            None => drop(self.inodes.insert(id, Box::new(new))),
        }
    }

    /// Empties a directory whose inode number has been reused. Its names stay until they are looked
    /// at, which their removal will have asked for.
    fn forget(&mut self, id: u64) {
        let children = self.find(id).into_iter().flat_map(|inode| inode.children.keys());
        let names: Vec<Name> = children.cloned().collect();
        names.iter().for_each(|name| self.unlink(id, name));
    }

    fn link(&mut self, walk: &mut Walk<'_>, dir: u64, name: &Name, child: u64) -> io::Result<()> {
        let is_dir = self.find(child).is_some_and(|inode| inode.entry.is_dir());
        if self.find(dir).and_then(|inode| inode.children.get(name)) != Some(&child) {
            if is_dir
                && (self.ancestors(dir).any(|above| above == child)
                    || self.open_directory(walk.root, child)?.is_some())
            {
                // While programs run, a directory can be seen before and after a rename.
                walk.postponed.push((dir, Arc::clone(name)));
                let path = self.path(child).unwrap_or_default();
                let twice =
                    unsupported(format!("{path:?} is mounted a second time inside the volume"));
                return if walk.is_frozen { Err(twice) } else { Ok(()) };
            }
            self.unlink(dir, name);
            self.inodes.entry(dir).and_modify(|inode| {
                inode.children.insert(Arc::clone(name), child);
            });
            self.inodes.entry(child).and_modify(|inode| inode.links.push((dir, Arc::clone(name))));
            self.names += 1;
            self.is_modified = true;
        }
        if is_dir {
            let links = self.find(child).map(|inode| inode.links.clone()).unwrap_or_default();
            let former = links.iter().filter(|link| (link.0, &link.1) != (dir, name));
            former.for_each(|(dir, name)| self.unlink(*dir, name));
        }
        Ok(())
    }

    fn unlink(&mut self, dir: u64, name: &Name) {
        let removed = self.inodes.get_mut(&dir).and_then(|inode| inode.children.remove(name));
        let Some(child) = removed else { return };
        self.names -= 1;
        self.is_modified = true;
        if let Some(inode) = self.inodes.get_mut(&child) {
            inode.links.retain(|link| (link.0, &link.1) != (dir, name));
            self.orphans.push(child);
        }
    }

    fn drop_orphans(&mut self) {
        while let Some(id) = self.orphans.pop() {
            if id != self.root && self.find(id).is_some_and(|inode| inode.links.is_empty()) {
                self.forget(id);
                let size = self.inodes.remove(&id).map_or(0, |inode| inode.hashed_bytes());
                self.bytes = self.bytes.saturating_sub(size);
                self.changed.insert(id);
            }
        }
    }

    fn check_limits(&self, factor: usize) -> io::Result<()> {
        if self.names >= factor * ENTRIES_MAX || self.bytes > factor as u64 * DIRECTORY_BYTES_MAX {
            return Err(unsupported(format!("it has more than {ENTRIES_MAX} files or 2 TiB")));
        }
        Ok(())
    }

    /// Yields `id` and the directories above it.
    fn ancestors(&self, id: u64) -> impl Iterator<Item = u64> {
        let parent = |id: &u64| Some(self.find(*id)?.links.last()?.0);
        // Stale names of a reused inode number can form a loop.
        std::iter::successors(Some(id), parent).take(PATH_BYTES_MAX)
    }

    /// One of an inode's paths; `None` if it cannot be reached from the root.
    pub(crate) fn path(&self, id: u64) -> Option<PathBuf> {
        let mut names = Vec::new();
        for above in self.ancestors(id) {
            if above == self.root {
                return Some(names.into_iter().rev().collect());
            }
            names.push(OsStr::from_bytes(&self.find(above)?.links.last()?.1));
        }
        None
    }

    /// `None` if the file is no longer where it was.
    pub(crate) fn open(&self, root: &Root, object: u64) -> io::Result<Option<BlockFile>> {
        let Some(path) = self.path(object) else { return Ok(None) };
        let found = match root.open_no_symlinks(&path, OFlag::O_PATH | OFlag::O_NOFOLLOW) {
            Err(error) if has_moved(&error) => return Ok(None),
            found => File::from(found?),
        };
        let metadata = found.metadata()?;
        if !metadata.is_file() || metadata.ino() != object {
            return Ok(None);
        }
        // A frozen process cannot release a lease on its file.
        let flags = libc::O_NOATIME | libc::O_NONBLOCK;
        let file = File::options().read(true).custom_flags(flags).open(fd_path(&found));
        file.and_then(BlockFile::new).map(Some).map_err(with_path(&path))
    }

    pub(crate) fn tree(&self) -> io::Result<FileTree> {
        let mut entries = Vec::with_capacity(self.names + 1);
        let mut waiting = Vec::new();
        let mut seen = HashSet::new();
        if let Some(root) = self.find(self.root) {
            entries.push(root.entry.clone());
            waiting.push((0, root, 0));
        }
        while let Some((parent, dir, length)) = waiting.pop() {
            for (name, child) in &dir.children {
                let Some(inode) = self.find(*child) else { continue };
                check_length(length + name.len())?;
                if inode.entry.is_dir() && seen.insert(*child) {
                    let own_length = length + usize::from(parent > 0) + name.len();
                    waiting.push((entries.len() as u32, inode, own_length));
                }
                entries.push(TreeEntry { parent, name: name.to_vec(), ..inode.entry.clone() });
            }
        }
        Ok(FileTree { entries })
    }
}

/// Distinguishes a directory from any other that replaces it. Device numbers change between boots,
/// so they are left out.
pub(crate) fn identity(metadata: &Metadata) -> u64 {
    let born = metadata.created().ok().and_then(|born| born.duration_since(UNIX_EPOCH).ok());
    hash(metadata.ino(), &born.unwrap_or_default().as_nanos().to_le_bytes())
}

fn has_moved(error: &io::Error) -> bool {
    matches!(error.raw_os_error(), Some(libc::ENOENT | libc::ENOTDIR | libc::ELOOP))
}

fn check_length(bytes: usize) -> io::Result<()> {
    if bytes > PATH_BYTES_MAX {
        return Err(unsupported(format!("a path has more than {PATH_BYTES_MAX} bytes")));
    }
    Ok(())
}

/// Adds the start of a path to an error, because the whole path would fill a screen.
fn below(path: &Path) -> impl Fn(io::Error) -> io::Error {
    move |error| {
        let start: String = path.to_string_lossy().chars().take(PATH_CHARS_SHOWN).collect();
        unsupported(format!("{error}, starting with {start:?}"))
    }
}

fn attributes(path: &Path) -> io::Result<Vec<ExtendedAttribute>> {
    let names = match xattr::list(path) {
        Err(error) if error.raw_os_error() == Some(libc::ENOTSUP) => return Ok(Vec::new()),
        names => names?,
    };
    let mut all = Vec::new();
    // SELinux's labels belong to the host.
    for name in
        names.filter(|name| name != "security.selinux" && !crate::sync_counter::is_attribute(name))
    {
        all.extend(
            xattr::get(path, &name)?
                .map(|value| ExtendedAttribute { name: name.into_vec(), value }),
        );
    }
    all.sort_by(|a, b| a.name.cmp(&b.name));
    Ok(all)
}

const DIRECTORY: OFlag = OFlag::O_RDONLY.union(OFlag::O_DIRECTORY);

pub(crate) const ENTRIES_MAX: usize = 2_000_000;

/// Leaves room within the kernel's limit of 4096 for the path where the directory is rebuilt.
const PATH_BYTES_MAX: usize = 3_800;

const PATH_CHARS_SHOWN: usize = 60;

/// Two steps of the kernel's coarse clock at its slowest.
const CLOCK_GRANULARITY: Duration = Duration::from_millis(20);

/// A time further ahead than this means that the clock was set back, not that the file changed
/// during the walk.
const WALK_MAX: Duration = Duration::from_secs(60);
