//! Writes a directory tree as a tar archive: a stored layer, a container's writable layer, or the
//! files that a container sees.
//!
//! Nothing outside the root is read, even if symlinks are added to the tree meanwhile.

use std::collections::BTreeMap;
use std::io::{self, Read, Write};
use std::os::fd::OwnedFd;
use std::os::unix::ffi::{OsStrExt, OsStringExt};
use std::path::{Path, PathBuf};
use std::time::{Duration, Instant};

use nix::fcntl::OFlag;
use nix::sys::stat::{FileStat, SFlag, fstat, major, minor};
use nix::sys::statfs::fstatfs;
use nix::sys::time::TimeSpec;
use safefs::{Mounts, Root, Walk};
use tar::{Builder, EntryType, Header};

use crate::id_shift::IdShift;
use crate::metadata::{FileMetadata, find_at, is_dir, is_host_label, kind, link_target};
use crate::whiteout::{OPAQUE_NAME, is_opaque, is_whiteout};

/// Writes the directory of a layer as its archive. Returns the total size of its files.
pub(crate) fn write_layer(files: &Path, out: &mut dyn Write) -> io::Result<u64> {
    write(&Subtree::whole(Root::open(files)?), TreeKind::ImageLayer, FileTimes::Kept, out)
}

/// Like [`write_layer`], but no file is newer than `seconds` after the epoch.
pub(crate) fn write_layer_with_times_until(
    files: &Path,
    seconds: i64,
    out: &mut dyn Write,
) -> io::Result<()> {
    let layer = Subtree::whole(Root::open(files)?);
    write(&layer, TreeKind::ImageLayer, FileTimes::AtMost(seconds), out).map(drop)
}

/// Writes a container's writable layer, which may change meanwhile.
pub(crate) fn write_container_layer(root: Root, out: &mut dyn Write) -> io::Result<()> {
    write(&Subtree::whole(root), TreeKind::ContainerLayer, FileTimes::Kept, out).map(drop)
}

#[derive(Clone, Copy, PartialEq, Eq)]
enum TreeKind {
    ImageLayer,
    ContainerLayer,
    /// The merged tree that a container sees.
    Merged,
}

/// The modification times in an archive, in seconds after the epoch.
#[derive(Clone, Copy)]
enum FileTimes {
    Kept,
    AtMost(i64),
    Fixed(i64),
}

/// A file or directory in the tree that a container sees.
#[derive(Debug)]
pub struct Subtree {
    pub root: Root,
    /// Its path below the root, or `.` for the root itself.
    pub from: PathBuf,
    /// The name in the archive. `.` is kept as a prefix of each name below it, because Docker
    /// clients replace it with their own.
    pub top: PathBuf,
    pub shift: IdShift,
}

impl Subtree {
    /// Selects everything below `root`.
    pub fn whole(root: Root) -> Self {
        Self { root, from: PathBuf::from("."), top: PathBuf::new(), shift: IdShift::default() }
    }

    /// Looks for a path that is too long for an archive.
    ///
    /// Once a response is streaming, an error reaches the client only as a broken connection. This
    /// finds the problem while it can still be explained. It stops after [`CHECK_TIMEOUT`] so that
    /// a huge volume doesn't delay the response; writing the archive enforces the limit anyway.
    pub fn check_paths(&self) -> io::Result<()> {
        let deadline = Instant::now() + CHECK_TIMEOUT;
        self.visit(TreeKind::Merged, |_, fd, stat| {
            Ok(is_dir(stat) && Instant::now() < deadline && !is_pseudo_file_system(fd)?)
        })
    }

    /// Calls `each` for every entry: directories before their contents, and names in byte order.
    /// A directory is entered if `each` returns `true`.
    fn visit(
        &self,
        source: TreeKind,
        mut each: impl FnMut(&Path, &OwnedFd, &FileStat) -> io::Result<bool>,
    ) -> io::Result<()> {
        // A container may delete files at any time, but a stored layer must be complete.
        let vanished = || match source {
            TreeKind::ImageLayer => Err(io::Error::from(io::ErrorKind::NotFound)),
            TreeKind::ContainerLayer | TreeKind::Merged => Ok(()),
        };
        let top = match self.root.open_no_symlinks(&self.from, OFlag::O_PATH | OFlag::O_NOFOLLOW) {
            Err(error) if error.kind() == io::ErrorKind::NotFound => return vanished(),
            top => top?,
        };
        if !each(&self.from, &top, &fstat(&top)?)? {
            return Ok(());
        }
        let base = self.from.strip_prefix(".").unwrap_or(&self.from);
        let mut walk = Walk::new(&top, Mounts::Enter)?;
        while let Some(name) = walk.next_name()? {
            let path = base.join(walk.path()).join(&name);
            safefs::check_path(&path)?;
            let is_there = match find_at(walk.dir(), &name)? {
                Some((fd, stat)) => !each(&path, &fd, &stat)? || walk.enter(&name)?,
                None => false,
            };
            if !is_there {
                vanished()?;
            }
        }
        Ok(())
    }
}

/// Writes part of the tree that a container sees, which may change meanwhile.
pub fn write_subtree(subtree: Subtree, out: &mut dyn Write) -> io::Result<()> {
    write(&subtree, TreeKind::Merged, FileTimes::Kept, out).map(drop)
}

/// Like [`write_subtree`], but with `seconds` after the epoch as the time of every file, if given.
pub(crate) fn write_subtree_with_time(
    subtree: &Subtree,
    seconds: Option<i64>,
    out: &mut dyn Write,
) -> io::Result<()> {
    write(subtree, TreeKind::Merged, seconds.map_or(FileTimes::Kept, FileTimes::Fixed), out)
        .map(drop)
}

fn write(
    subtree: &Subtree,
    source: TreeKind,
    times: FileTimes,
    out: &mut dyn Write,
) -> io::Result<u64> {
    let is_layer = source != TreeKind::Merged;
    let mut tree = TreeWriter {
        subtree,
        is_layer,
        keeps_labels: source == TreeKind::ImageLayer,
        times,
        archive: Builder::new(out),
        hard_links: BTreeMap::new(),
        file_bytes: 0,
    };
    subtree.visit(source, |path, fd, stat| tree.add(path, fd, stat))?;
    tree.archive.into_inner().map(|_| tree.file_bytes)
}

struct TreeWriter<'a, 'b> {
    times: FileTimes,
    subtree: &'a Subtree,
    /// Whiteouts and opaque directories are written to the archive instead of being ignored.
    is_layer: bool,
    /// The digest of a layer that was built here covers its SELinux labels.
    keeps_labels: bool,
    archive: Builder<&'b mut dyn Write>,
    /// The first name of each file that has several.
    hard_links: BTreeMap<(u64, u64), PathBuf>,
    /// A file with several names counts once.
    file_bytes: u64,
}

impl TreeWriter<'_, '_> {
    fn read_metadata(&self, fd: &OwnedFd, stat: &FileStat) -> io::Result<FileMetadata> {
        let mut metadata = FileMetadata::read(fd, stat)?;
        self.subtree.shift.to_container(&mut metadata);
        metadata.xattrs.retain(|(name, _)| self.keeps_labels || !is_host_label(name));
        metadata.modified = match self.times {
            FileTimes::Kept => metadata.modified,
            FileTimes::AtMost(seconds) => metadata.modified.min(TimeSpec::new(seconds, 0)),
            FileTimes::Fixed(seconds) => TimeSpec::new(seconds, 0),
        };
        Ok(metadata)
    }

    /// Adds one entry. Returns `true` for a directory whose contents belong in the archive.
    fn add(&mut self, path: &Path, fd: &OwnedFd, stat: &FileStat) -> io::Result<bool> {
        if self.is_layer && is_whiteout(stat) {
            // An opaque directory's whiteout has been written with the directory.
            if !path.ends_with(OPAQUE_NAME) {
                self.add_whiteout(path.parent(), path.file_name().unwrap_or_default().as_bytes())?;
            }
            return Ok(false);
        }
        let attributes = self.read_metadata(fd, stat)?;
        let mut header = header(&attributes);
        let file = (stat.st_dev, stat.st_ino);
        if kind(stat) != SFlag::S_IFDIR && stat.st_nlink > 1 {
            if let Some(first) = self.hard_links.get(&file) {
                let first = first.clone();
                header.set_entry_type(EntryType::Link);
                self.write_names(Vec::new(), &mut header, path, Some(&self.archive_path(&first)))?;
                self.put_link(&mut header, path, &first)?;
                return Ok(false);
            }
            self.hard_links.insert(file, path.to_owned());
        }
        match kind(stat) {
            SFlag::S_IFDIR => return self.add_directory(path, fd, &attributes, header),
            SFlag::S_IFREG => {
                self.describe(&attributes, &mut header, path, None)?;
                let size = u64::try_from(stat.st_size).unwrap_or_default();
                header.set_size(size);
                self.file_bytes = self.file_bytes.saturating_add(size);
                // Write exactly the size in the header, even if the file changes meanwhile.
                let content =
                    safefs::open_regular(fd, OFlag::empty())?.chain(io::repeat(0)).take(size);
                self.put(&mut header, path, content)?;
            }
            SFlag::S_IFLNK => {
                let target = link_target(fd)?;
                self.describe(&attributes, &mut header, path, Some(&target))?;
                header.set_entry_type(EntryType::Symlink);
                self.put_link(&mut header, path, &target)?;
            }
            other => self.add_special(path, &attributes, header, (other, stat))?,
        }
        Ok(false)
    }

    fn add_directory(
        &mut self,
        path: &Path,
        fd: &OwnedFd,
        attributes: &FileMetadata,
        mut header: Header,
    ) -> io::Result<bool> {
        if self.is_layer || !self.archive_path(path).as_os_str().is_empty() {
            // The name ends with a slash.
            self.describe(attributes, &mut header, &path.join(""), None)?;
            header.set_entry_type(EntryType::Directory);
            self.put(&mut header, &path.join(""), io::empty())?;
        }
        if self.is_layer && is_opaque(fd)? {
            self.add_whiteout(Some(path), OPAQUE_NAME.as_bytes())?;
        }
        Ok(self.is_layer || !is_pseudo_file_system(fd)?)
    }

    /// Adds a device or a FIFO. Sockets are skipped, because they are useless without their
    /// process.
    fn add_special(
        &mut self,
        path: &Path,
        attributes: &FileMetadata,
        mut header: Header,
        (kind, stat): (SFlag, &FileStat),
    ) -> io::Result<()> {
        header.set_entry_type(match kind {
            SFlag::S_IFCHR => EntryType::Char,
            SFlag::S_IFBLK => EntryType::Block,
            SFlag::S_IFIFO => EntryType::Fifo,
            _ => return Ok(()),
        });
        let number = |part: u64| u32::try_from(part).unwrap_or_default();
        header.set_device_major(number(major(stat.st_rdev)))?;
        header.set_device_minor(number(minor(stat.st_rdev)))?;
        self.describe(attributes, &mut header, path, None)?;
        self.put(&mut header, path, io::empty())
    }

    /// Returns the name that a path has in the archive.
    fn archive_path(&self, path: &Path) -> PathBuf {
        let Subtree { from, top, .. } = self.subtree;
        match path.strip_prefix(from) {
            Ok(rest) if rest.as_os_str().is_empty() => top.clone(),
            Ok(rest) => top.join(rest),
            Err(_) => top.join(path),
        }
    }

    /// Adds an entry whose header is complete, except for the name in the case of a layer.
    fn put(&mut self, header: &mut Header, path: &Path, content: impl Read) -> io::Result<()> {
        match self.is_layer {
            true => self.archive.append_data(header, path, content),
            false => {
                header.set_cksum();
                self.archive.append(header, content)
            }
        }
    }

    fn put_link(&mut self, header: &mut Header, path: &Path, target: &Path) -> io::Result<()> {
        match self.is_layer {
            true => self.archive.append_link(header, path, target),
            false => self.put(header, path, io::empty()),
        }
    }

    /// Puts the entry's names into its header, and writes pax records before it. The `tar` crate
    /// would drop a leading dot.
    fn write_names(
        &mut self,
        mut records: Vec<(String, Vec<u8>)>,
        header: &mut Header,
        path: &Path,
        link: Option<&Path>,
    ) -> io::Result<()> {
        if !self.is_layer {
            let mut name = self.archive_path(path).into_os_string().into_vec();
            if path.as_os_str().as_bytes().ends_with(b"/") && !name.ends_with(b"/") {
                name.push(b'/');
            }
            let link = link.map(|link| link.as_os_str().as_bytes().to_vec()).unwrap_or_default();
            let plain = header.as_old_mut();
            for (key, text, room) in
                [("path", name, &mut plain.name), ("linkpath", link, &mut plain.linkname)]
            {
                let count = text.len().min(room.len());
                room[..count].copy_from_slice(&text[..count]);
                if text.len() > room.len() {
                    records.push((key.to_owned(), text));
                }
            }
        }
        let records = records.iter().map(|(name, value)| (name.as_str(), value.as_slice()));
        self.archive.append_pax_extensions(records)
    }

    /// Adds a whiteout, which hides a name in lower layers.
    fn add_whiteout(&mut self, dir: Option<&Path>, name: &[u8]) -> io::Result<()> {
        let name = [b".wh.", name].concat();
        let path = dir.unwrap_or(Path::new("")).join(std::ffi::OsStr::from_bytes(&name));
        let mut header = Header::new_gnu();
        header.set_mode(0o600);
        header.set_size(0);
        self.archive.append_data(&mut header, path, io::empty())
    }

    /// Names the entry, and writes pax records for whatever does not fit into the header.
    fn describe(
        &mut self,
        attributes: &FileMetadata,
        header: &mut Header,
        path: &Path,
        link: Option<&Path>,
    ) -> io::Result<()> {
        let mut records: Vec<(String, Vec<u8>)> = Vec::new();
        let seconds = attributes.modified.tv_sec();
        let nanos = attributes.modified.tv_nsec();
        if seconds < 0 || nanos != 0 {
            records.push(("mtime".into(), format_pax_time(seconds, nanos).into_bytes()));
        }
        for (name, value) in &attributes.xattrs {
            // PAX headers can't hold names that are not UTF-8.
            if let Ok(name) = std::str::from_utf8(name) {
                records.push((format!("SCHILY.xattr.{name}"), value.clone()));
            }
        }
        self.write_names(records, header, path, link)
    }
}

fn header(attributes: &FileMetadata) -> Header {
    let mut header = Header::new_gnu();
    header.set_size(0);
    header.set_mode(attributes.mode);
    header.set_uid(attributes.uid.into());
    header.set_gid(attributes.gid.into());
    header.set_mtime(u64::try_from(attributes.modified.tv_sec()).unwrap_or_default());
    header
}

/// Formats a time for pax. For example, `-1.25` is 1.25 seconds before the epoch.
fn format_pax_time(seconds: i64, nanos: i64) -> String {
    let total = i128::from(seconds) * 1_000_000_000 + i128::from(nanos);
    let sign = if total < 0 { "-" } else { "" };
    let total = total.unsigned_abs();
    format!("{sign}{}.{:09}", total / 1_000_000_000, total % 1_000_000_000)
}

fn is_pseudo_file_system(dir: &OwnedFd) -> io::Result<bool> {
    Ok(PSEUDO_FILE_SYSTEMS.contains(&fstatfs(dir)?.filesystem_type().0))
}

const CHECK_TIMEOUT: Duration = Duration::from_secs(3);

/// The file systems that hold no real data: proc, sysfs, cgroup v1 and v2, devpts and mqueue.
const PSEUDO_FILE_SYSTEMS: [i64; 6] =
    [0x9fa0, 0x6265_6572, 0x27_e0eb, 0x6367_7270, 0x1cd1, 0x1980_0202];

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn pax_times_are_decimal_numbers() {
        for (seconds, nanos, text) in [
            (7, 5, "7.000000005"),
            (-2, 750_000_000, "-1.250000000"),
            (-1, 500_000_000, "-0.500000000"),
        ] {
            assert_eq!(format_pax_time(seconds, nanos), text);
        }
    }
}
