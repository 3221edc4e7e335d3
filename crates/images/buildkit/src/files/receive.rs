//! Receives a directory: compares each entry with the disk, and writes those that differ.
//!
//! Nothing is written outside the directory, because an entry's parent must be a directory of this
//! transfer and no name may repeat. A file's timestamp is set last, so a partial file never looks
//! up to date.

use std::collections::BTreeMap;
use std::ffi::OsStr;
use std::fs::{self, File};
use std::io::{self, Write};
use std::os::fd::AsFd;
use std::os::unix::ffi::OsStrExt;
use std::os::unix::fs::MetadataExt;
use std::path::Path;

use bytes::Bytes;
use futures::StreamExt;
use futures::stream::BoxStream;
use nix::fcntl::AtFlags;
use nix::libc::mode_t;
use nix::sys::stat::SFlag;
use nix::sys::time::{TimeSpec, TimeValLike};
use nix::unistd::{UnlinkatFlags, linkat, unlinkat};
use prost::Message;
use safefs::Root;
use tokio::sync::mpsc;
use tokio_stream::wrappers::ReceiverStream;
use tonic::Status;

use super::{
    Packets, S_IFDIR, S_IFLNK, S_IFMT, S_IFREG, blocking, connection_lost, modified_ns,
    next_packet, path_error,
};
use crate::Vertex;
use crate::proto::{Packet, PacketKind, Stat};

/// How much a transfer may write.
#[derive(Clone, Copy, Debug)]
pub struct SizeLimits {
    /// The free disk space.
    pub room_bytes: u64,
    /// A file that was requested by name is refused by its announced size if it is larger.
    pub file_bytes: u64,
}

impl SizeLimits {
    pub const NONE: Self = Self { room_bytes: u64::MAX, file_bytes: u64::MAX };
}

pub(crate) struct Destination {
    pub(crate) dir: Box<dyn AsRef<Path> + Send>,
    /// Files that look unchanged are kept, and those that the sender lacks are removed.
    pub(crate) is_mirror: bool,
    pub(crate) limits: SizeLimits,
    /// The paths that were requested. A sender adds other files if one of these is a symlink.
    pub(crate) requested: Vec<String>,
    pub(crate) progress: Option<(Vertex, String)>,
}

/// Carries whole lists of requests, so that queueing never waits for a sender that waits for us.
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
        let dir = (*destination.dir).as_ref();
        let root = Root::open(dir).map_err(path_error(dir))?;
        let (kinds, missing, last) = Default::default();
        Receiver { incoming, destination, root, bytes: 0, kinds, missing, last }.run(&requests)
    })
    .await
}

struct Receiver<P> {
    incoming: P,
    destination: Destination,
    root: Root,
    bytes: u64,
    /// File types of all entries so far.
    kinds: BTreeMap<Bytes, u32>,
    /// Files whose content is needed, by their numbers.
    missing: BTreeMap<u32, Stat>,
    /// Directories and hard links, which are finished after all files have arrived.
    last: Vec<Stat>,
}

impl<P: Packets> Receiver<P> {
    fn run(mut self, requests: &RequestQueue) -> Result<(), Status> {
        let ask = |kind, numbers: Vec<u32>| {
            let packets = futures::stream::iter(numbers).map(move |id| Packet::of(kind, id));
            requests.blocking_send(packets.boxed()).map_err(|_| connection_lost())
        };
        while let Some(stat) = self.next()?.stat {
            let name = stat.path.clone();
            self.entry(stat).map_err(path_error(path_of(&name)))?;
        }
        ask(PacketKind::Request, self.missing.keys().copied().collect())?;
        if self.destination.is_mirror {
            self.remove_others()?;
        }
        self.contents()?;
        let (dirs, links): (Vec<_>, Vec<_>) =
            self.last.iter().partition(|stat| kind(stat) == S_IFDIR);
        for stat in links {
            let (from, first) = self.root.open_parent(path_of(&stat.link))?;
            let (into, name) = self.root.open_parent(path_of(&stat.path))?;
            linkat(from, first, into, name, AtFlags::empty()).map_err(io::Error::from)?;
        }
        for stat in dirs.iter().rev() {
            let (parent, name) = self.root.open_parent(path_of(&stat.path))?;
            finish(safefs::create_dir(parent, name)?, stat)?;
        }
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
        if self.bytes > self.destination.limits.room_bytes {
            return Err(Status::resource_exhausted("no space left for the build context"));
        }
        if let Some((vertex, part)) = &self.destination.progress {
            vertex.count(part, self.bytes, 0);
        }
        Ok(packet)
    }

    fn check(&self, stat: &Stat) -> io::Result<()> {
        if self.kinds.len() >= ENTRIES_MAX || self.bytes > LIST_BYTES_MAX {
            return Err(io::Error::other(format!(
                "more than {ENTRIES_MAX} files: exclude some in .dockerignore"
            )));
        }
        let most = self.destination.limits.file_bytes;
        let is_requested =
            || self.destination.requested.iter().any(|it| it.as_bytes() == stat.path);
        if kind(stat) == S_IFREG && stat.size.unsigned_abs() > most && is_requested() {
            return Err(io::Error::other(format!("the file is larger than {most} bytes")));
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
        let number = self.kinds.len() as u32;
        let path = stat.path.clone();
        let (parent, name) = self.root.open_parent(path_of(&path))?;
        self.kinds.insert(stat.path.clone(), kind(&stat));
        let old = safefs::find(&parent, name)?.map(|(fd, _)| File::from(fd).metadata());
        match old.transpose()? {
            Some(old) if old.is_dir() && kind(&stat) == S_IFDIR => {}
            Some(old) if self.destination.is_mirror && is_current(&old, &stat) => return Ok(()),
            Some(_) if self.destination.is_mirror => safefs::remove_at(&parent, name)?,
            // Never replace a user's directory with a file.
            Some(_) => unlinkat(&parent, name, UnlinkatFlags::NoRemoveDir)?,
            None => {}
        }
        match kind(&stat) {
            S_IFDIR => safefs::create_dir(&parent, name).map(|_| self.last.push(stat))?,
            S_IFREG if stat.link.is_empty() => drop(self.missing.insert(number, stat)),
            S_IFREG => self.last.push(stat),
            S_IFLNK => {
                let target = OsStr::from_bytes(&stat.link);
                finish(safefs::create_symlink(&parent, name, target)?, &stat)?;
            }
            other => {
                let kind = SFlag::from_bits_truncate(other as mode_t);
                let device = safefs::join_device(stat.major, stat.minor);
                finish(safefs::create_node(&parent, name, kind, device)?, &stat)?;
            }
        }
        Ok(())
    }

    fn remove_others(&self) -> io::Result<()> {
        let dirs =
            self.last.iter().filter(|stat| kind(stat) == S_IFDIR).map(|stat| path_of(&stat.path));
        for dir in dirs.chain([Path::new("")]) {
            let fd = self.root.open_dir(dir)?;
            for name in safefs::names(&fd)? {
                if !self.kinds.contains_key(dir.join(&name).as_os_str().as_bytes()) {
                    safefs::remove_at(&fd, &name)?;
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
            let stat =
                self.missing.get(&packet.id).filter(|_| is_expected).ok_or_else(connection_lost)?;
            let path = path_of(&stat.path);
            let create = || {
                let (parent, name) = self.root.open_parent(path)?;
                safefs::create_file(parent, name)
            };
            let file = open.remove(&packet.id).map_or_else(create, Ok);
            let mut file = file.map_err(path_error(path))?;
            if packet.data.is_empty() {
                finish(&file, stat).map_err(path_error(path))?;
                self.missing.remove(&packet.id);
            } else {
                file.write_all(&packet.data).map_err(path_error(path))?;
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

/// A hard-linked file is fetched again, as its names may be separate files by now.
fn is_current(old: &fs::Metadata, stat: &Stat) -> bool {
    old.is_file()
        && old.nlink() == 1
        && stat.link.is_empty()
        && (old.mode(), old.len() as i64, modified_ns(old))
            == (stat.unix_mode(), stat.size, stat.modified_ns)
}

/// The receiver stays the owner: root for a context, the user for an output.
fn finish(fd: impl AsFd, stat: &Stat) -> io::Result<()> {
    let is_portable = |key: &str| {
        key == "security.capability"
            || key.starts_with("user.") && !key.starts_with("user.overlay.")
    };
    for (key, value) in stat.xattrs.iter().filter(|(key, _)| is_portable(key)) {
        // Not every file system has them, and not every user may set them.
        let _ = safefs::set_attribute(&fd, key.as_bytes(), value);
    }
    safefs::set_mode(&fd, stat.unix_mode())?;
    let time = TimeSpec::nanoseconds(stat.modified_ns.clamp(-TIME_NS_MAX, TIME_NS_MAX));
    safefs::set_times(&fd, time, time)
}

const ENTRIES_MAX: usize = 2_000_000;
const LIST_BYTES_MAX: u64 = 512 << 20;
/// Docker's clients send four at a time.
const OPEN_FILES_MAX: usize = 64;
/// The year 2255; `TimeSpec` panics a little later.
const TIME_NS_MAX: i64 = 9_000_000_000_000_000_000;
