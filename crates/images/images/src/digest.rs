//! Readers and writers that compute the SHA-256 digest of the bytes that pass through them.

use std::io::{self, Read, Write};

use registry::format_digest;
use ring::digest::{Context, SHA256};

use crate::tar::TarSource;

/// Hashes every byte that is read through it.
pub(crate) struct HashingReader<R> {
    inner: R,
    context: Context,
}

impl<R: Read> HashingReader<R> {
    pub(crate) fn new(inner: R) -> Self {
        Self { inner, context: Context::new(&SHA256) }
    }

    /// Returns the digest of the bytes read so far.
    pub(crate) fn current(&self) -> String {
        format_digest(self.context.clone().finish().as_ref())
    }

    /// Returns the digest of all bytes read.
    pub(crate) fn finish(self) -> String {
        format_digest(self.context.finish().as_ref())
    }
}

impl<R: Read> Read for HashingReader<R> {
    fn read(&mut self, buffer: &mut [u8]) -> io::Result<usize> {
        let count = self.inner.read(buffer)?;
        self.context.update(&buffer[..count]);
        Ok(count)
    }
}

impl<R: Read> TarSource for &mut HashingReader<R> {}

/// Hashes and counts the written bytes, and discards them.
pub(crate) struct HashingSink {
    context: Context,
    bytes: u64,
}

impl Default for HashingSink {
    fn default() -> Self {
        Self { context: Context::new(&SHA256), bytes: 0 }
    }
}

impl HashingSink {
    /// Returns the digest and the length of everything that was written.
    pub(crate) fn finish(self) -> (String, u64) {
        (format_digest(self.context.finish().as_ref()), self.bytes)
    }
}

impl Write for HashingSink {
    fn write(&mut self, bytes: &[u8]) -> io::Result<usize> {
        self.context.update(bytes);
        self.bytes += bytes.len() as u64;
        Ok(bytes.len())
    }

    fn flush(&mut self) -> io::Result<()> {
        Ok(())
    }
}
