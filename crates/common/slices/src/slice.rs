//! One encoded slice, which all sessions share.

use std::cell::RefCell;
use std::collections::BTreeSet;

use bytes::Bytes;
use prost::Message as _;
use prost::encoding::{self, DecodeContext};
use twox_hash::XxHash3_64;
use types::Fault;
use wire::v1;
use zstd::bulk::Decompressor;

use crate::key::SliceKey;
use crate::part::{EncodedPart, SliceContent};

/// Smaller bodies are mostly random IDs, which don't compress.
const COMPRESSED_BYTES_MIN: usize = 512;
const COMPRESSION_LEVEL: i32 = 1;

thread_local! {
    /// Creating a context takes longer than decompressing a slice.
    static DECOMPRESSOR: RefCell<Decompressor<'static>> = RefCell::default();
}

/// A piece of the network map, or the notice that one has been removed.
#[derive(PartialEq, Eq)]
pub struct Slice {
    key: SliceKey,
    hash: u64,
    is_removal: bool,
    /// The numbers of the nodes that have its serving endpoints.
    pub(crate) serving_nodes: Box<[u32]>,
    /// An encoded [`v1::Slice`].
    pub(crate) encoded: Bytes,
}

impl Slice {
    /// Encodes a slice. Without parts, it is a removal.
    pub fn new<'a>(key: SliceKey, parts: impl IntoIterator<Item = &'a EncodedPart>) -> Self {
        let mut message = v1::Slice::from(key);
        let mut body = Vec::new();
        for part in parts {
            body.extend_from_slice(&part.bytes);
            message.serving_nodes.extend(part.serving_node);
        }
        message.serving_nodes.sort_unstable();
        message.serving_nodes.dedup();

        if body.len() >= COMPRESSED_BYTES_MIN
            && let Ok(compressed) = zstd::bulk::compress(&body, COMPRESSION_LEVEL)
            && compressed.len() < body.len()
        {
            message.body_bytes = u32::try_from(body.len()).unwrap_or(u32::MAX);
            body = compressed;
        }
        message.body = body.into();
        Self::of(key, &message, message.encode_to_vec().into())
    }

    /// Reads a slice's header. Its body is only checked by [`Self::read_into`].
    ///
    /// # Errors
    /// Fails if the header is malformed.
    pub fn parse(encoded: &[u8]) -> Result<Self, Fault> {
        // Without the copy, each slice would keep its whole message in memory.
        let encoded = Bytes::copy_from_slice(encoded);
        let message = v1::Slice::decode(encoded.clone()).map_err(invalid)?;
        Ok(Self::of(SliceKey::try_from(&message)?, &message, encoded))
    }

    fn of(key: SliceKey, message: &v1::Slice, encoded: Bytes) -> Self {
        Self {
            key,
            hash: XxHash3_64::oneshot(&encoded),
            is_removal: message.body.is_empty(),
            serving_nodes: message.serving_nodes.as_slice().into(),
            encoded,
        }
    }

    #[must_use]
    pub fn key(&self) -> &SliceKey {
        &self.key
    }

    #[must_use]
    pub fn hash(&self) -> u64 {
        self.hash
    }

    #[must_use]
    pub fn is_removal(&self) -> bool {
        self.is_removal
    }

    /// Decodes the slice's parts, and adds them to `content`.
    ///
    /// # Errors
    /// Fails if the body is malformed.
    pub fn read_into(&self, content: &mut SliceContent) -> Result<(), Fault> {
        content.read(self.key, v1::SliceBody::decode(self.body()?).map_err(invalid)?)
    }

    /// Decodes only the parts that differ between `old` and this version of the slice, so that a
    /// change to one endpoint doesn't cost those beside it.
    ///
    /// # Errors
    /// Fails if either body is malformed.
    pub fn read_changes(
        &self,
        old: &Self,
        before: &mut SliceContent,
        after: &mut SliceContent,
    ) -> Result<(), Fault> {
        debug_assert_eq!(self.key, old.key);
        let old_parts = split_parts(old.body()?)?;
        let new_parts = split_parts(self.body()?)?;

        for (parts, others, content) in
            [(&old_parts, &new_parts, before), (&new_parts, &old_parts, after)]
        {
            let others = BTreeSet::from_iter(others);
            let mut body = v1::SliceBody::default();
            for part in parts.iter().filter(|part| !others.contains(part)) {
                body.merge(part.clone()).map_err(invalid)?;
            }
            content.read(self.key, body)?;
        }
        Ok(())
    }

    fn body(&self) -> Result<Bytes, Fault> {
        let message = v1::Slice::decode(self.encoded.clone()).map_err(invalid)?;
        match message.body_bytes as usize {
            0 => Ok(message.body),
            bytes if bytes > wire::MESSAGE_BYTES_MAX => Err(invalid("it is too large")),
            bytes => DECOMPRESSOR
                .with_borrow_mut(|decompressor| decompressor.decompress(&message.body, bytes))
                .map(Bytes::from)
                .map_err(invalid),
        }
    }
}

/// Each part is one field of the body.
fn split_parts(mut body: Bytes) -> Result<Vec<Bytes>, Fault> {
    let mut parts = Vec::new();
    while !body.is_empty() {
        let mut rest = &body[..];
        let (tag, kind) = encoding::decode_key(&mut rest).map_err(invalid)?;
        encoding::skip_field(kind, tag, &mut rest, DecodeContext::default()).map_err(invalid)?;
        parts.push(body.split_to(body.len() - rest.len()));
    }
    Ok(parts)
}

/// Leaves out the body, which may be a private key.
impl std::fmt::Debug for Slice {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        let mut fields = f.debug_struct("Slice");
        fields.field("key", &self.key).field("hash", &self.hash).finish_non_exhaustive()
    }
}

fn invalid(problem: impl std::fmt::Display) -> Fault {
    Fault::invalid("slice", problem.to_string())
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::{Item, Scope};

    #[test]
    fn only_the_parts_that_differ_are_decoded() {
        let key = SliceKey { scope: Scope::Suspects, item: Item::Peers(0) };
        let slice = |nodes: std::ops::Range<u32>| {
            Slice::new(key, &Vec::from_iter(nodes.map(EncodedPart::suspect)))
        };

        let [mut before, mut after] = Default::default();
        slice(2..500).read_changes(&slice(1..499), &mut before, &mut after).unwrap();
        assert_eq!((before.suspected_nodes, after.suspected_nodes), (vec![1], vec![499]));
    }
}
