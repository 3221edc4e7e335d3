//! Reads many blobs with few requests: one for each pack, several at a time.

use std::collections::{BTreeMap, BTreeSet};
use std::io;

use parking_lot::Mutex;

use crate::crypto::ContentId;
use crate::index::{Blob, BlobKey, BlobKind, Index, pack_path};
use crate::tree_node::{TreeNode, parse_directory};
use crate::{Repository, invalid_data, parallel};

/// Takes the contents of a blob. It is called from several threads.
pub(crate) type BlobHandler<'a> = &'a (dyn Fn(BlobKey, Vec<u8>) -> io::Result<()> + Sync);

/// Blobs that are missing or damaged in every pack, each with the reason.
pub(crate) type UnreadableBlobs = BTreeMap<BlobKey, String>;

/// Unwanted bytes up to this length are cheaper to download than another request.
const GAP_BYTES_MAX: u64 = 4 * 1024 * 1024;
/// Limits the memory of one request, since restic can be told to make large packs.
const REQUEST_BYTES_MAX: u64 = 32 * 1024 * 1024;

/// Hands each blob to `each` once. If a blob is damaged, its other copies are tried.
pub(crate) fn fetch(
    repository: &Repository,
    index: &Index,
    wanted: impl IntoIterator<Item = BlobKey>,
    each: BlobHandler<'_>,
) -> io::Result<UnreadableBlobs> {
    let mut unread = UnreadableBlobs::new();
    let mut waiting: Vec<(BlobKey, Option<String>)> =
        wanted.into_iter().map(|key| (key, None)).collect();
    let mut attempt = 0;
    while !waiting.is_empty() {
        let mut by_pack = BTreeMap::<ContentId, Vec<Blob>>::new();
        for (key, reason) in waiting {
            if let Some((pack, blob)) = index.places(key).nth(attempt) {
                by_pack.entry(pack).or_default().push(blob);
            } else {
                let lacking = || format!("blob {} is missing from the repository", key.1);
                unread.insert(key, reason.unwrap_or_else(lacking));
            }
        }
        let failed = parallel::map(&plan_requests(by_pack), |(pack, blobs)| {
            read_blobs(repository, *pack, blobs, each)
        })?;
        waiting = failed.into_iter().flatten().map(|(key, cause)| (key, Some(cause))).collect();
        attempt += 1;
    }
    Ok(unread)
}

/// Turns the first unread blob into an error.
pub(crate) fn require_all(unread: UnreadableBlobs) -> io::Result<()> {
    unread.into_values().next().map_or(Ok(()), |reason| Err(invalid_data(reason)))
}

/// Reads tree blobs. The result lacks those that are unread.
pub(crate) fn fetch_directories(
    repository: &Repository,
    index: &Index,
    trees: &BTreeSet<ContentId>,
) -> io::Result<(BTreeMap<ContentId, Vec<TreeNode>>, UnreadableBlobs)> {
    let found = Mutex::new(BTreeMap::new());
    let unread =
        fetch(repository, index, trees.iter().map(|id| (BlobKind::Tree, *id)), &|key, bytes| {
            let nodes = parse_directory(&bytes)?;
            found.lock().insert(key.1, nodes);
            Ok(())
        })?;
    Ok((found.into_inner(), unread))
}

fn plan_requests(by_pack: BTreeMap<ContentId, Vec<Blob>>) -> Vec<(ContentId, Vec<Blob>)> {
    let mut requests: Vec<(ContentId, Vec<Blob>)> = Vec::new();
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

/// Returns the blobs that are missing or damaged. `blobs` is sorted by offset, and not empty.
fn read_blobs(
    repository: &Repository,
    pack: ContentId,
    blobs: &[Blob],
    each: BlobHandler<'_>,
) -> io::Result<Vec<(BlobKey, String)>> {
    let path = pack_path(pack);
    let start = blobs[0].range().start;
    let end = blobs.iter().map(|blob| blob.range().end).max().unwrap_or(start);
    let Some(bytes) = repository.target.find(&path, Some(start..end))? else {
        let reason = format!("{}/{path} is missing", repository.target.name());
        return Ok(blobs.iter().map(|blob| (blob.key(), reason.clone())).collect());
    };
    let mut failed = Vec::new();
    for blob in blobs {
        let range = blob.range();
        let sealed = bytes.get((range.start - start) as usize..(range.end - start) as usize);
        let plain = blob.open(&repository.key, sealed.unwrap_or_default());
        match repository.target.with_path(&path, plain) {
            Ok(plain) => each(blob.key(), plain)?,
            Err(error) => failed.push((blob.key(), error.to_string())),
        }
    }
    Ok(failed)
}
