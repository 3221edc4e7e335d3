//! The receiving side of a directory.
//!
//! Owns: comparing entries with the disk, and writing them. Does not know: the connection.
//! Invariant: nothing is written outside the directory: an entry's parent is a directory of this
//! transfer, and no name comes twice. A file gets its time last, so half a file is never current.

use std::collections::BTreeMap;
use std::ffi::OsStr;
use std::fs::{self, File};
use std::io::{self, Write};
use std::os::unix::ffi::OsStrExt;
use std::os::unix::fs::{MetadataExt, PermissionsExt, symlink};
use std::path::{Path, PathBuf};

use bytes::Bytes;
use futures::StreamExt;
use futures::stream::BoxStream;
use nix::libc::{S_IFDIR, S_IFLNK, S_IFMT, S_IFREG};
use nix::sys::stat::{Mode, SFlag, UtimensatFlags, makedev, mknod, utimensat};
use nix::sys::time::{TimeSpec, TimeValLike};
use prost::Message;
use tokio::sync::mpsc;
use tokio_stream::wrappers::ReceiverStream;
use tonic::Status;

use super::{Packets, about, blocking, broken, modified_ns, next_packet};
use crate::Vertex;
use crate::proto::{Packet, PacketKind, Stat};

pub(crate) struct Destination {
    pub(crate) dir: Box<dyn AsRef<Path> + Send>,
    /// Files that look unchanged are kept, and those that the sender lacks are removed.
    pub(crate) is_mirror: bool,
    pub(crate) room_bytes: u64,
    pub(crate) progress: Option<(Vertex, String)>,
}

/// Takes whole lists of requests, so that asking never waits for a sender that waits for us.
pub(crate) type RequestQueue = mpsc::Sender<BoxStream<'static, Packet>>;

pub(crate) fn request_queue() -> (RequestQueue, BoxStream<'static, Packet>) {
    let (sender, receiver) = mpsc::channel(2);
    (sender, ReceiverStream::new(receiver).flatten().boxed())
}

pub(crate) async fn receive(
    incoming: impl Packets,
    requests: RequestQueue,
    destination: Destination,
) -> Result<(), Status> {
    blocking(move || {
        let root = (*destination.dir).as_ref().to_owned();
        let (kinds, missing, last) = Default::default();
        Receiver { incoming, destination, root, bytes: 0, kinds, missing, last }.run(&requests)
    })
    .await
}

struct Receiver<P> {
    incoming: P,
    destination: Destination,
    root: PathBuf,
    bytes: u64,
    /// File types of all entries so far.
    kinds: BTreeMap<Bytes, u32>,
    /// Files whose content is needed, by their numbers.
    missing: BTreeMap<u32, Stat>,
    /// Directories and hard links, which are finished when all files are there.
    last: Vec<Stat>,
}

impl<P: Packets> Receiver<P> {
    fn run(mut self, requests: &RequestQueue) -> Result<(), Status> {
        let ask = |kind, numbers: Vec<u32>| {
            let packets = futures::stream::iter(numbers).map(move |id| Packet::of(kind, id));
            requests.blocking_send(packets.boxed()).map_err(|_| broken())
        };
        while let Some(stat) = self.next()?.stat {
            let name = stat.path.clone();
            self.entry(stat).map_err(about(path_of(&name)))?;
        }
        ask(PacketKind::Request, self.missing.keys().copied().collect())?;
        if self.destination.is_mirror {
            self.remove_others()?;
        }
        self.contents()?;
        let (dirs, links): (Vec<_>, Vec<_>) =
            self.last.iter().partition(|stat| kind(stat) == S_IFDIR);
        for stat in links {
            fs::hard_link(self.place(&stat.link), self.place(&stat.path))?;
        }
        dirs.iter().rev().try_for_each(|stat| finish(&self.place(&stat.path), stat))?;
        ask(PacketKind::Finish, vec![0])?;
        self.next()?;
        if let Some((vertex, part)) = &self.destination.progress {
            vertex.done(part, self.bytes);
        }
        Ok(())
    }

    fn next(&mut self) -> Result<Packet, Status> {
        let packet = next_packet(&mut self.incoming)?;
        self.bytes += packet.encoded_len() as u64;
        if self.bytes > self.destination.room_bytes {
            return Err(Status::resource_exhausted("no space left for the build context"));
        }
        if let Some((vertex, part)) = &self.destination.progress {
            vertex.count(part, self.bytes, 0);
        }
        Ok(packet)
    }

    fn place(&self, name: &[u8]) -> PathBuf {
        self.root.join(path_of(name))
    }

    fn check(&self, stat: &Stat) -> io::Result<()> {
        if self.kinds.len() >= ENTRIES_MAX || self.bytes > LIST_BYTES_MAX {
            return Err(io::Error::other(format!(
                "more than {ENTRIES_MAX} files: exclude some in .dockerignore"
            )));
        }
        let mut parts = stat.path.rsplitn(2, |byte| *byte == b'/');
        let is_good = !matches!(parts.next(), Some(b"" | b"." | b".."))
            && parts.next().is_none_or(|parent| self.kinds.get(parent) == Some(&S_IFDIR))
            && !self.kinds.contains_key(&stat.path)
            && (kind(stat) != S_IFREG
                || stat.link.is_empty()
                || self.kinds.get(&stat.link) == Some(&S_IFREG));
        if is_good {
            Ok(())
        } else {
            Err(io::Error::other("the entry is out of order, or outside the directory"))
        }
    }

    fn entry(&mut self, stat: Stat) -> io::Result<()> {
        self.check(&stat)?;
        let (number, path) = (self.kinds.len() as u32, self.place(&stat.path));
        self.kinds.insert(stat.path.clone(), kind(&stat));
        match path.symlink_metadata() {
            Ok(old) if old.is_dir() && kind(&stat) == S_IFDIR => {}
            Ok(old) if self.destination.is_mirror && is_current(&old, &stat) => return Ok(()),
            Ok(old) if self.destination.is_mirror => remove(&path, old.file_type())?,
            // A user's directory is not given up for a file.
            Ok(_) => fs::remove_file(&path)?,
            Err(_) => {}
        }
        match kind(&stat) {
            S_IFDIR => fs::create_dir_all(&path).map(|()| self.last.push(stat))?,
            S_IFREG if stat.link.is_empty() => drop(self.missing.insert(number, stat)),
            S_IFREG => self.last.push(stat),
            S_IFLNK => symlink(path_of(&stat.link), &path).and_then(|()| finish(&path, &stat))?,
            other => {
                mknod(
                    &path,
                    SFlag::from_bits_truncate(other),
                    Mode::empty(),
                    makedev(stat.major, stat.minor),
                )?;
                finish(&path, &stat)?;
            }
        }
        Ok(())
    }

    fn remove_others(&self) -> io::Result<()> {
        let dirs =
            self.last.iter().filter(|stat| kind(stat) == S_IFDIR).map(|stat| path_of(&stat.path));
        for dir in dirs.chain([Path::new("")]) {
            for entry in fs::read_dir(self.root.join(dir))? {
                let entry = entry?;
                if !self.kinds.contains_key(dir.join(entry.file_name()).as_os_str().as_bytes()) {
                    remove(&entry.path(), entry.file_type()?)?;
                }
            }
        }
        Ok(())
    }

    fn contents(&mut self) -> Result<(), Status> {
        let mut open: BTreeMap<u32, File> = BTreeMap::new();
        while !self.missing.is_empty() {
            let packet = self.next()?;
            let is_expected = packet.kind() == PacketKind::Data && open.len() <= OPEN_FILES_MAX;
            let stat = self.missing.get(&packet.id).filter(|_| is_expected).ok_or_else(broken)?;
            let path = self.place(&stat.path);
            let file = open.remove(&packet.id).map_or_else(|| File::create_new(&path), Ok);
            let mut file = file.map_err(about(&path))?;
            if packet.data.is_empty() {
                finish(&path, stat).map_err(about(&path))?;
                self.missing.remove(&packet.id);
            } else {
                file.write_all(&packet.data).map_err(about(&path))?;
                open.insert(packet.id, file);
            }
        }
        Ok(())
    }
}

fn path_of(name: &[u8]) -> &Path {
    Path::new(OsStr::from_bytes(name))
}

fn kind(stat: &Stat) -> u32 {
    stat.unix_mode() & S_IFMT
}

/// A file with a second name is fetched again: the two may be separate files by now.
fn is_current(old: &fs::Metadata, stat: &Stat) -> bool {
    old.is_file()
        && old.nlink() == 1
        && stat.link.is_empty()
        && (old.mode(), old.len() as i64, modified_ns(old))
            == (stat.unix_mode(), stat.size, stat.modified_ns)
}

fn remove(path: &Path, kind: fs::FileType) -> io::Result<()> {
    if kind.is_dir() { fs::remove_dir_all(path) } else { fs::remove_file(path) }
}

/// The owner stays the receiver: root for a context, the user for an output.
fn finish(path: &Path, stat: &Stat) -> io::Result<()> {
    let is_portable = |key: &str| {
        key == "security.capability"
            || key.starts_with("user.") && !key.starts_with("user.overlay.")
    };
    for (key, value) in stat.xattrs.iter().filter(|(key, _)| is_portable(key)) {
        // Not every file system has them, and not every user may set them.
        let _ = xattr::set(path, key, value);
    }
    if kind(stat) != S_IFLNK {
        fs::set_permissions(path, fs::Permissions::from_mode(stat.unix_mode()))?;
    }
    let time = TimeSpec::nanoseconds(stat.modified_ns.clamp(-TIME_NS_MAX, TIME_NS_MAX));
    Ok(utimensat(nix::fcntl::AT_FDCWD, path, &time, &time, UtimensatFlags::NoFollowSymlink)?)
}

const ENTRIES_MAX: usize = 2_000_000;
const LIST_BYTES_MAX: u64 = 512 << 20;
/// Docker's clients send four at a time.
const OPEN_FILES_MAX: usize = 64;
/// The year 2255; `TimeSpec` panics a little later.
const TIME_NS_MAX: i64 = 9_000_000_000_000_000_000;
