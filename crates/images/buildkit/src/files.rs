//! Transfers a directory with BuildKit's `DiffCopy` protocol.
//!
//! The sender lists all entries, parents first. The receiver requests the files that it lacks by
//! their numbers, and then both sides report that they have finished.

mod receive;
mod send;

use std::fs::Metadata;
use std::io;
use std::os::fd::OwnedFd;
use std::os::unix::ffi::OsStrExt;
use std::os::unix::fs::MetadataExt;
use std::path::Path;
use std::time::Duration;

use bytes::Bytes;
use futures::{Stream, StreamExt};
use streams::Watched;
use tonic::Status;

pub use self::receive::SizeLimits;
pub(crate) use self::receive::{Destination, receive, request_queue};
pub(crate) use self::send::send;
use crate::proto::{Packet, PacketKind, Stat};

pub(crate) trait Packets:
    Stream<Item = Result<Packet, Status>> + Unpin + Send + 'static
{
}
impl<T: Stream<Item = Result<Packet, Status>> + Unpin + Send + 'static> Packets for T {}

impl Packet {
    fn of(kind: PacketKind, id: u32) -> Self {
        Self { kind: kind.into(), id, ..Self::default() }
    }
}

impl Stat {
    /// Describes the entry `fd` under `name`. A socket becomes an empty file, as Docker's does.
    pub(crate) fn of(fd: &OwnedFd, name: &Path, meta: &Metadata) -> io::Result<Self> {
        let kind =
            KINDS.iter().find(|(unix, _)| *unix == meta.mode() & S_IFMT).map_or(0, |(_, go)| *go);
        let special: u32 =
            SPECIAL.iter().filter(|(unix, _)| meta.mode() & unix != 0).map(|(_, go)| go).sum();
        let attribute = |key: Vec<u8>| {
            let value = safefs::attribute(fd, &key).ok()??;
            Some((String::from_utf8(key).ok()?, value.into()))
        };
        let link = meta.is_symlink().then(|| safefs::read_link(fd)).transpose()?;
        let (major, minor) = safefs::split_device(meta.rdev());
        Ok(Self {
            path: bytes_of(name),
            mode: meta.mode() & 0o777 | kind | special,
            uid: meta.uid(),
            gid: meta.gid(),
            size: if meta.is_file() { meta.len() as i64 } else { 0 },
            modified_ns: modified_ns(meta),
            link: bytes_of(&link.unwrap_or_default()),
            major,
            minor,
            xattrs: safefs::attribute_names(fd)
                .into_iter()
                .flatten()
                .filter_map(attribute)
                .collect(),
        })
    }

    /// Its `st_mode`.
    fn unix_mode(&self) -> u32 {
        let kind =
            KINDS.iter().find(|(_, go)| self.mode & go == *go).map_or(S_IFREG, |(unix, _)| *unix);
        let special: u32 =
            SPECIAL.iter().filter(|(_, go)| self.mode & go != 0).map(|(unix, _)| unix).sum();
        self.mode & 0o777 | kind | special
    }
}

fn bytes_of(path: &Path) -> Bytes {
    Bytes::copy_from_slice(path.as_os_str().as_bytes())
}

fn modified_ns(meta: &Metadata) -> i64 {
    meta.mtime().saturating_mul(1_000_000_000).saturating_add(meta.mtime_nsec())
}

/// Waits for the peer's next packet, on a thread that may block.
fn next_packet(incoming: &mut impl Packets) -> Result<Packet, Status> {
    let next = async { Watched::new(incoming, IDLE_TIMEOUT).next().await };
    let next = tokio::runtime::Handle::current().block_on(next);
    let packet = next.and_then(Result::ok).ok_or_else(connection_lost)??;
    if packet.kind() == PacketKind::Error {
        return Err(Status::unknown(String::from_utf8_lossy(&packet.data)));
    }
    Ok(packet)
}

fn connection_lost() -> Status {
    Status::aborted("the file transfer was interrupted")
}

async fn blocking<T: Send + 'static>(
    work: impl FnOnce() -> Result<T, Status> + Send + 'static,
) -> Result<T, Status> {
    tokio::task::spawn_blocking(work).await.map_err(|_| connection_lost())?
}

fn path_error(path: &Path) -> impl Fn(io::Error) -> Status {
    move |error| Status::unknown(format!("{}: {error}", safefs::abbreviate(path, SHOWN_BYTES_MAX)))
}

// The file types of `st_mode`. The C library's constants have 16 bits on macOS and 32 on Linux.
const S_IFMT: u32 = 0o170_000;
const S_IFLNK: u32 = 0o120_000;
const S_IFREG: u32 = 0o100_000;
const S_IFBLK: u32 = 0o060_000;
const S_IFDIR: u32 = 0o040_000;
const S_IFCHR: u32 = 0o020_000;
const S_IFIFO: u32 = 0o010_000;

/// Bits of Linux, and of Go's `FileMode`.
const KINDS: [(u32, u32); 5] = [
    (S_IFDIR, 1 << 31),
    (S_IFLNK, 1 << 27),
    (S_IFCHR, 1 << 26 | 1 << 21),
    (S_IFBLK, 1 << 26),
    (S_IFIFO, 1 << 25),
];
const SPECIAL: [(u32, u32); 3] = [(0o4000, 1 << 23), (0o2000, 1 << 22), (0o1000, 1 << 20)];

/// Errors are sent in an HTTP header, which is too small for a very long path.
const SHOWN_BYTES_MAX: usize = 512;
pub(crate) const PACKETS_MAX: usize = 64;
/// A client may walk a large tree without finding anything to send.
const IDLE_TIMEOUT: Duration = Duration::from_secs(600);

#[cfg(test)]
mod tests;
