//! The sending side of a directory.
//!
//! Owns: the walk and its filter. Does not know: the connection.
//! Invariant: only files that were listed are read.

use std::collections::BTreeMap;
use std::fs::{self, File};
use std::io::Read;
use std::os::unix::fs::MetadataExt;
use std::path::{Path, PathBuf};

use dockerfile::{Glob, Patterns};
use tokio::sync::mpsc::Sender;
use tonic::Status;

use super::{Packets, about, blocking, broken, bytes_of, next_packet};
use crate::FileFilter;
use crate::grpc::PIECE_BYTES;
use crate::proto::{Packet, PacketKind, Stat};

type Entry = (PathBuf, fs::Metadata);

/// Returns the peer's packets, of which only the end is left.
pub(crate) async fn send<P: Packets>(
    dir: impl AsRef<Path> + Clone + Send + 'static,
    filter: FileFilter,
    incoming: impl Future<Output = Result<P, Status>>,
    outgoing: Sender<Packet>,
) -> Result<P, Status> {
    let (root, out) = (dir.clone(), outgoing.clone());
    let listed = blocking(move || list(root.as_ref(), &filter, &out));
    let (mut incoming, entries) = futures::try_join!(incoming, listed)?;
    blocking(move || {
        loop {
            let packet = next_packet(&mut incoming)?;
            match (packet.kind(), entries.get(packet.id as usize)) {
                (PacketKind::Request, Some(entry)) => {
                    send_content(dir.as_ref(), entry, packet.id, &outgoing)?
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
    outgoing.blocking_send(packet).map_err(|_| broken())
}

fn list(dir: &Path, filter: &FileFilter, outgoing: &Sender<Packet>) -> Result<Vec<Entry>, Status> {
    let exclude = Patterns::new(&filter.exclude).map_err(Status::invalid_argument)?;
    let globs: Result<Vec<Glob>, _> = filter.paths.iter().map(|path| Glob::of_path(path)).collect();
    let globs = globs.map_err(Status::invalid_argument)?;
    let mut entries = walk(dir, &globs, &exclude)?;
    let is_followed = |(name, meta): &Entry| {
        let name = name.to_string_lossy();
        meta.is_symlink()
            && globs.iter().any(|glob| glob.matches(&name) || glob.reaches_below(&name))
    };
    // A link on a wanted path may lead anywhere in the directory.
    if entries.iter().any(is_followed) {
        entries = walk(dir, &[], &exclude)?;
    }
    let mut first_names = BTreeMap::new();
    for (name, meta) in &entries {
        let mut stat = Stat::of(&dir.join(name), name, meta).map_err(about(name))?;
        if meta.is_file() && meta.nlink() > 1 {
            let first = *first_names.entry((meta.dev(), meta.ino())).or_insert(name);
            if first != name {
                (stat.link, stat.size) = (bytes_of(first), 0);
            }
        }
        put(outgoing, Packet { stat: Some(stat), ..Packet::default() })?;
    }
    put(outgoing, Packet::default())?;
    Ok(entries)
}

/// Entries in the order of their components.
fn walk(dir: &Path, globs: &[Glob], exclude: &Patterns) -> Result<Vec<Entry>, Status> {
    let (mut entries, mut waiting) = (Vec::new(), children(dir, Path::new(""))?);
    // Excluded directories, which are sent only if an exception applies inside.
    let mut undecided: Vec<Entry> = Vec::new();
    while let Some(name) = waiting.pop() {
        let text = name.to_string_lossy().into_owned();
        let is_wanted = globs.is_empty()
            || globs.iter().any(|glob| glob.covers(&text) || glob.reaches_below(&text));
        if !is_wanted || exclude.excludes_tree(&text) {
            continue;
        }
        let meta = dir.join(&name).symlink_metadata().map_err(about(&name))?;
        if meta.is_dir() {
            waiting.extend(children(dir, &name)?);
        }
        undecided.retain(|(above, _)| name.starts_with(above));
        undecided.push((name, meta));
        if !exclude.excludes(&text) {
            entries.append(&mut undecided);
        }
    }
    Ok(entries)
}

/// Last name first.
fn children(dir: &Path, name: &Path) -> Result<Vec<PathBuf>, Status> {
    let path = dir.join(name);
    let names =
        fs::read_dir(&path).and_then(|all| all.map(|entry| Ok(entry?.file_name())).collect());
    let mut names: Vec<_> = names.map_err(about(&path))?;
    names.sort_unstable();
    Ok(names.iter().rev().map(|child| name.join(child)).collect())
}

fn send_content(
    dir: &Path,
    (name, meta): &Entry,
    id: u32,
    outgoing: &Sender<Packet>,
) -> Result<(), Status> {
    let file =
        meta.is_file().then(|| File::open(dir.join(name))).transpose().map_err(about(name))?;
    while let Some(file) = &file {
        let mut piece = Vec::with_capacity(PIECE_BYTES.min(meta.len() as usize));
        if file.take(PIECE_BYTES as u64).read_to_end(&mut piece).map_err(about(name))? == 0 {
            break;
        }
        put(outgoing, Packet { data: piece.into(), ..Packet::of(PacketKind::Data, id) })?;
    }
    put(outgoing, Packet::of(PacketKind::Data, id))
}
