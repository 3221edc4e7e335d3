//! Digests of what passes through.
//!
//! Owns: their text form. Does not know: what is hashed.
//! Invariant: a digest covers every byte that was read, whoever read it.

use std::io::{self, Read, Write};

use registry::digest_text;
use ring::digest::{Context, SHA256};

use crate::tar::Source;

/// Hashes what passes through.
pub(crate) struct HashingReader<R> {
    inner: R,
    context: Context,
}

impl<R: Read> HashingReader<R> {
    pub(crate) fn new(inner: R) -> Self {
        Self { inner, context: Context::new(&SHA256) }
    }

    /// `sha256:…` of the bytes read so far.
    pub(crate) fn current(&self) -> String {
        digest_text(self.context.clone().finish().as_ref())
    }

    /// `sha256:…` of all bytes read.
    pub(crate) fn finish(self) -> String {
        digest_text(self.context.finish().as_ref())
    }
}

impl<R: Read> Read for HashingReader<R> {
    fn read(&mut self, buffer: &mut [u8]) -> io::Result<usize> {
        let count = self.inner.read(buffer)?;
        self.context.update(&buffer[..count]);
        Ok(count)
    }
}

impl<R: Read> Source for &mut HashingReader<R> {}

/// Hashes and counts what is written, and keeps nothing of it.
pub(crate) struct Measure {
    context: Context,
    bytes: u64,
}

impl Default for Measure {
    fn default() -> Self {
        Self { context: Context::new(&SHA256), bytes: 0 }
    }
}

impl Measure {
    /// `sha256:…` of all that was written, and its length.
    pub(crate) fn finish(self) -> (String, u64) {
        (digest_text(self.context.finish().as_ref()), self.bytes)
    }
}

impl Write for Measure {
    fn write(&mut self, bytes: &[u8]) -> io::Result<usize> {
        self.context.update(bytes);
        self.bytes += bytes.len() as u64;
        Ok(bytes.len())
    }

    fn flush(&mut self) -> io::Result<()> {
        Ok(())
    }
}
