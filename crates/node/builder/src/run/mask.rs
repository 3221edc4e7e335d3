//! Hides secret values in the output of a step, even when they span several chunks.
//!
//! Bytes are held back only while they could still be the start of a secret. Encoded forms of a
//! secret, such as base64, are not detected.

use bytes::Bytes;

pub(super) struct SecretMask<'a> {
    /// Longest first.
    secrets: Vec<&'a [u8]>,
    held: Vec<u8>,
}

impl<'a> SecretMask<'a> {
    pub(super) fn new(secrets: &'a [Bytes]) -> Self {
        let mut secrets = Vec::from_iter(secrets.iter().map(|secret| secret.trim_ascii()));
        secrets.retain(|secret| secret.len() >= SECRET_BYTES_MIN);
        secrets.sort_by_key(|secret| std::cmp::Reverse(secret.len()));
        Self { secrets, held: Vec::new() }
    }

    /// Returns the bytes that may be shown now.
    pub(super) fn push(&mut self, bytes: &[u8]) -> Vec<u8> {
        if self.secrets.is_empty() {
            return bytes.to_vec();
        }
        self.held.extend_from_slice(bytes);
        self.release(|rest, secret| secret.len() > rest.len() && secret.starts_with(rest))
    }

    pub(super) fn finish(mut self) -> Vec<u8> {
        self.release(|_, _| false)
    }

    fn release(&mut self, must_wait: impl Fn(&[u8], &[u8]) -> bool) -> Vec<u8> {
        let mut shown = Vec::new();
        let mut rest = self.held.as_slice();
        while !rest.is_empty() && !self.secrets.iter().any(|secret| must_wait(rest, secret)) {
            let found = self.secrets.iter().find(|secret| rest.starts_with(secret));
            shown.extend_from_slice(if found.is_some() { b"****" } else { &rest[..1] });
            rest = &rest[found.map_or(1, |secret| secret.len())..];
        }
        self.held = rest.to_vec();
        shown
    }
}

/// Shorter values are everywhere in ordinary output, and hiding them would give them away.
const SECRET_BYTES_MIN: usize = 4;

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_secret_is_hidden_wherever_the_stream_is_cut() {
        let secrets = ["token\n", "token-two", "a"].map(Bytes::from);
        let output = b"a toktoken, token-two and token-t";
        for size in 1..=output.len() {
            let mut mask = SecretMask::new(&secrets);
            let shown: Vec<u8> = output.chunks(size).flat_map(|piece| mask.push(piece)).collect();
            assert_eq!([shown, mask.finish()].concat(), b"a tok****, **** and ****-t", "{size}");
        }
    }
}
