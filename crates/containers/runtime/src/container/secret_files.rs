//! Sends the contents of a container's secrets and configs to its shim.

use interfaces::runtime::MountedSecretOrConfig;
use shim::proto::{CHUNK_BYTES_MAX, FileChunk, ShimRequest};

/// Splits files into requests. An empty file still needs one.
pub(super) fn file_requests(files: &[MountedSecretOrConfig]) -> impl Iterator<Item = ShimRequest> {
    files.iter().flat_map(|file| {
        let content = &file.content.0;
        let count = content.len().div_ceil(CHUNK_BYTES_MAX).max(1);
        (0..count).map(move |at| {
            let begin = at * CHUNK_BYTES_MAX;
            let bytes = &content[begin..content.len().min(begin + CHUNK_BYTES_MAX)];
            ShimRequest::File(FileChunk {
                number: file.number,
                last: at + 1 == count,
                uid: file.uid,
                gid: file.gid,
                mode: file.mode,
                bytes: bytes.to_vec(),
            })
        })
    })
}
