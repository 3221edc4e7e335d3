//! Reads many blobs with few requests: one for each pack, several at a time.

use std::collections::{BTreeMap, BTreeSet};
use std::io;
use std::sync::{Mutex, PoisonError};

use crate::crypto::Id;
use crate::index::{Blob, BlobKey, Index, Kind, pack_path};
use crate::node::{Node, parse_directory};
use crate::{Repository, bad, is_outage, parallel};

/// Takes the contents of a blob. It is called from several threads.
pub(crate) type Each<'a> = &'a (dyn Fn(BlobKey, Vec<u8>) -> io::Result<()> + Sync);

/// Blobs that could not be read from any pack, each with the reason.
pub(crate) type Unread = BTreeMap<BlobKey, String>;

/// Unwanted bytes up to this length are cheaper to download than another request.
const GAP_BYTES_MAX: u64 = 4 * 1024 * 1024;
/// Limits the memory of one request, since restic can be told to make large packs.
const REQUEST_BYTES_MAX: u64 = 32 * 1024 * 1024;

/// Hands each blob to `each` once. If a blob is damaged, its other copies are tried.
pub(crate) fn fetch(
    repository: &Repository,
    index: &Index,
    wanted: impl IntoIterator<Item = BlobKey>,
    each: Each<'_>,
) -> io::Result<Unread> {
    let mut unread = Unread::new();
    let mut waiting: Vec<(BlobKey, Option<String>)> =
        wanted.into_iter().map(|key| (key, None)).collect();
    let mut attempt = 0;
    while !waiting.is_empty() {
        let mut by_pack = BTreeMap::<Id, Vec<Blob>>::new();
        for (key, reason) in waiting {
            if let Some((pack, blob)) = index.places(key).nth(attempt) {
                by_pack.entry(pack).or_default().push(blob);
            } else {
                let lacking = || format!("the repository lacks blob {}", key.1);
                unread.insert(key, reason.unwrap_or_else(lacking));
            }
        }
        let failed = parallel::map(&plan_requests(by_pack), |(pack, blobs)| {
            read_blobs(repository, *pack, blobs, each)
        })?;
        waiting = failed.into_iter().flatten().map(|(key, why)| (key, Some(why))).collect();
        attempt += 1;
    }
    Ok(unread)
}

/// Turns the first unread blob into an error.
pub(crate) fn require_all(unread: Unread) -> io::Result<()> {
    unread.into_values().next().map_or(Ok(()), |reason| Err(bad(reason)))
}

/// Reads tree blobs. The result lacks those that are unread.
pub(crate) fn fetch_directories(
    repository: &Repository,
    index: &Index,
    trees: &BTreeSet<Id>,
) -> io::Result<(BTreeMap<Id, Vec<Node>>, Unread)> {
    let found = Mutex::new(BTreeMap::new());
    let unread =
        fetch(repository, index, trees.iter().map(|id| (Kind::Tree, *id)), &|key, bytes| {
            let nodes = parse_directory(&bytes)?;
            found.lock().unwrap_or_else(PoisonError::into_inner).insert(key.1, nodes);
            Ok(())
        })?;
    Ok((found.into_inner().unwrap_or_else(PoisonError::into_inner), unread))
}

fn plan_requests(by_pack: BTreeMap<Id, Vec<Blob>>) -> Vec<(Id, Vec<Blob>)> {
    let mut requests: Vec<(Id, Vec<Blob>)> = Vec::new();
    for (pack, mut blobs) in by_pack {
        blobs.sort_by_key(|blob| blob.offset);
        for blob in blobs {
            let range = blob.range();
            let is_near = |request: &[Blob]| {
                range.start <= request[request.len() - 1].range().end + GAP_BYTES_MAX
                    && range.end <= request[0].range().start + REQUEST_BYTES_MAX
            };
            match requests.last_mut() {
                Some((last, request)) if *last == pack && is_near(request) => request.push(blob),
                _ => requests.push((pack, vec![blob])),
            }
        }
    }
    requests
}

/// Returns the blobs that could not be read. `blobs` is sorted by offset, and not empty.
fn read_blobs(
    repository: &Repository,
    pack: Id,
    blobs: &[Blob],
    each: Each<'_>,
) -> io::Result<Vec<(BlobKey, String)>> {
    let path = pack_path(pack);
    let start = blobs[0].range().start;
    let end = blobs.iter().map(|blob| blob.range().end).max().unwrap_or(start);
    let bytes = match repository.target.get(&path, Some(start..end)) {
        Ok(bytes) => bytes,
        Err(error) if is_outage(&error) => return Err(error),
        Err(error) => {
            return Ok(blobs.iter().map(|blob| (blob.key(), error.to_string())).collect());
        }
    };
    let mut failed = Vec::new();
    for blob in blobs {
        let range = blob.range();
        let sealed = bytes.get((range.start - start) as usize..(range.end - start) as usize);
        let plain = blob.open(&repository.key, sealed.unwrap_or_default());
        match repository.target.about(&path, plain) {
            Ok(plain) => each(blob.key(), plain)?,
            Err(error) => failed.push((blob.key(), error.to_string())),
        }
    }
    Ok(failed)
}
