//! Sends a directory.
//!
//! Only listed files are read. A running container may be writing to the directory, so a listed
//! file that has become a symlink or a FIFO is rejected.

use std::collections::BTreeMap;
use std::fs::{self, File};
use std::io::Read;
use std::os::unix::fs::MetadataExt;
use std::path::{Path, PathBuf};

use dockerfile::{Glob, IgnorePatterns};
use nix::fcntl::OFlag;
use safefs::{Mounts, Root, Walk};
use tokio::sync::mpsc::Sender;
use tonic::Status;

use super::{Packets, blocking, bytes_of, connection_lost, next_packet, path_error};
use crate::FileFilter;
use crate::grpc::CHUNK_BYTES;
use crate::proto::{Packet, PacketKind, Stat};

type Entry = (PathBuf, fs::Metadata);

/// Returns the peer's packet stream, in which only the end is left.
pub(crate) async fn send<P: Packets>(
    dir: impl AsRef<Path> + Clone + Send + 'static,
    filter: FileFilter,
    incoming: impl Future<Output = Result<P, Status>>,
    outgoing: Sender<Packet>,
) -> Result<P, Status> {
    let root = dir.clone();
    let rejects_lfs_pointers = filter.rejects_lfs_pointers;
    let out = outgoing.clone();
    let listed = blocking(move || list(root.as_ref(), &filter, &out));
    let (mut incoming, entries) = futures::try_join!(incoming, listed)?;
    blocking(move || {
        let root = Root::open(dir.as_ref()).map_err(path_error(dir.as_ref()))?;
        loop {
            let packet = next_packet(&mut incoming)?;
            match (packet.kind(), entries.get(packet.id as usize)) {
                (PacketKind::Request, Some(entry)) => {
                    send_content(&root, entry, packet.id, rejects_lfs_pointers, &outgoing)?
                }
                (PacketKind::Finish, _) => return put(&outgoing, packet).map(|()| incoming),
                _ => {
                    return Err(Status::invalid_argument(
                        "a file was requested that was not listed",
                    ));
                }
            }
        }
    })
    .await
}

fn put(outgoing: &Sender<Packet>, packet: Packet) -> Result<(), Status> {
    outgoing.blocking_send(packet).map_err(|_| connection_lost())
}

fn list(dir: &Path, filter: &FileFilter, outgoing: &Sender<Packet>) -> Result<Vec<Entry>, Status> {
    let exclude = IgnorePatterns::new(&filter.exclude).map_err(Status::invalid_argument)?;
    let globs: Result<Vec<Glob>, _> =
        filter.paths.iter().map(|path| Glob::for_path(path)).collect();
    let globs = globs.map_err(Status::invalid_argument)?;
    let root = Root::open(dir).map_err(path_error(dir))?;
    let mut entries = walk(&root, &globs, &exclude)?;
    let is_followed = |(name, meta): &Entry| {
        let name = name.to_string_lossy();
        meta.is_symlink()
            && globs.iter().any(|glob| glob.matches(&name) || glob.may_match_below(&name))
    };
    // A link on a wanted path may lead anywhere in the directory.
    if entries.iter().any(is_followed) {
        entries = walk(&root, &[], &exclude)?;
    }
    let mut first_names = BTreeMap::new();
    for (name, meta) in &entries {
        let mut stat = root
            .open_entry(name)
            .and_then(|fd| Stat::of(&fd, name, meta))
            .map_err(path_error(name))?;
        if let Some(seconds) = filter.epoch {
            stat.modified_ns = i64::from(seconds) * 1_000_000_000;
        }
        if meta.is_file() && meta.nlink() > 1 {
            let first = *first_names.entry((meta.dev(), meta.ino())).or_insert(name);
            if first != name {
                stat.link = bytes_of(first);
                stat.size = 0;
            }
        }
        put(outgoing, Packet { stat: Some(stat), ..Packet::default() })?;
    }
    put(outgoing, Packet::default())?;
    Ok(entries)
}

/// Entries in the order of their components.
fn walk(root: &Root, globs: &[Glob], exclude: &IgnorePatterns) -> Result<Vec<Entry>, Status> {
    let mut entries = Vec::new();
    let mut walk = Walk::new(root, Mounts::Enter)?;
    // Excluded directories, which are sent only if an exception applies inside.
    let mut undecided: Vec<Entry> = Vec::new();
    while let Some(last) = walk.next_name()? {
        let name = walk.path().join(&last);
        let text = name.to_string_lossy().into_owned();
        let is_wanted = globs.is_empty()
            || globs
                .iter()
                .any(|glob| glob.matches_path_or_parent(&text) || glob.may_match_below(&text));
        if !is_wanted || exclude.excludes_tree(&text) {
            continue;
        }
        safefs::check_path(&name)?;
        let Some((fd, _)) = safefs::find(walk.dir(), &last).map_err(path_error(&name))? else {
            continue;
        };
        let meta = File::from(fd).metadata().map_err(path_error(&name))?;
        if meta.is_dir() {
            walk.enter(&last).map_err(path_error(&name))?;
        }
        while undecided.pop_if(|(above, _)| !name.starts_with(above)).is_some() {}
        undecided.push((name, meta));
        if !exclude.excludes(&text) {
            entries.append(&mut undecided);
        }
    }
    Ok(entries)
}

fn send_content(
    root: &Root,
    (name, meta): &Entry,
    id: u32,
    rejects_lfs_pointers: bool,
    outgoing: &Sender<Packet>,
) -> Result<(), Status> {
    let open = || safefs::open_regular(root.open_entry(name)?, OFlag::empty());
    let file = meta.is_file().then(open).transpose().map_err(path_error(name))?;
    while let Some(file) = &file {
        let mut piece = Vec::with_capacity(CHUNK_BYTES.min(meta.len() as usize));
        if file.take(CHUNK_BYTES as u64).read_to_end(&mut piece).map_err(path_error(name))? == 0 {
            break;
        }
        if rejects_lfs_pointers && piece.len() as u64 == meta.len() && base::lfs::is_pointer(&piece)
        {
            return Err(path_error(name)(std::io::Error::other(base::lfs::POINTER_PROBLEM)));
        }
        put(outgoing, Packet { data: piece.into(), ..Packet::of(PacketKind::Data, id) })?;
    }
    put(outgoing, Packet::of(PacketKind::Data, id))
}
