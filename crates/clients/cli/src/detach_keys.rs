//! Notices when the user types the detach keys. The daemon is what withholds them and ends the
//! stream.

use std::str::FromStr;

#[derive(Clone, Debug)]
pub(crate) struct DetachKeys {
    text: String,
    bytes: Vec<u8>,
    /// Number of them that were typed last.
    seen: usize,
}

impl DetachKeys {
    pub(crate) const DEFAULT: &str = docker_api::detach_keys::DEFAULT;

    pub(crate) fn text(&self) -> &str {
        &self.text
    }

    /// Returns `true` when `typed` completes the sequence.
    pub(crate) fn observe(&mut self, typed: &[u8]) -> bool {
        typed.iter().any(|byte| {
            self.seen = match self.bytes.get(self.seen) == Some(byte) {
                true => self.seen + 1,
                false => usize::from(self.bytes.first() == Some(byte)),
            };
            self.seen == self.bytes.len()
        })
    }
}

impl FromStr for DetachKeys {
    type Err = String;

    fn from_str(text: &str) -> Result<Self, String> {
        let text = if text.is_empty() { Self::DEFAULT } else { text };
        let bytes = docker_api::detach_keys::parse(text)
            .map_err(|key| format!("`{key}` is not a key: use a value such as ctrl-a,x"))?;
        Ok(Self { text: text.to_owned(), bytes, seen: 0 })
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn keys_count_only_in_a_row_however_they_are_read() {
        let mut keys: DetachKeys = "".parse().unwrap();
        assert!(!keys.observe(b"\x10a\x11\x10\x10"));
        assert!(keys.observe(b"\x11rest"));
        assert!("ctrl-[,x".parse::<DetachKeys>().unwrap().observe(b"\x1bx"));
    }
}
