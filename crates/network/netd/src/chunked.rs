//! Splits the lists of ports and the network map, which can be too long for one frame.

use types::PortBinding;

use crate::MapSource;
use crate::proto::{BINDINGS_MAX, Reply, Request};

pub(crate) fn reserved_replies(missing: &[PortBinding]) -> Vec<Reply> {
    reserve_chunks(missing)
        .map(|(more, chunk)| Reply::Reserved { more, missing: chunk.to_vec() })
        .collect()
}

/// Returns at least one chunk, each with whether more follow.
fn reserve_chunks(bindings: &[PortBinding]) -> impl Iterator<Item = (bool, &[PortBinding])> {
    let count = bindings.len().div_ceil(BINDINGS_MAX).max(1);
    (0..count).map(move |index| {
        let end = bindings.len().min((index + 1) * BINDINGS_MAX);
        (index + 1 < count, &bindings[index * BINDINGS_MAX..end])
    })
}

pub(crate) fn reserve_requests(bindings: &[PortBinding]) -> impl Iterator<Item = Request> {
    reserve_chunks(bindings)
        .map(|(more, chunk)| Request::Reserve { more, bindings: chunk.to_vec() })
}

/// Encodes the whole network map as requests.
pub(crate) fn map_requests(
    scope: MapSource,
    pieces: impl Iterator<Item = Vec<u8>>,
    index: u64,
) -> impl Iterator<Item = Request> {
    let mut pieces = pieces.peekable();
    std::iter::from_fn(move || {
        let chunk = pieces.next()?;
        let more = pieces.peek().is_some();
        Some(Request::NetworkMap { scope, full: true, more, index, piece: chunk })
    })
}
