//! Percent-encodes the characters of an HTTP/1 request's URL that hyper rejects, but that clients
//! such as curl send and other proxies accept.
//!
//! A body must never be changed. So this follows only the simplest framing, and leaves the rest of
//! a connection alone after a chunked request, an upgrade or a length that it can't read.

use std::io;
use std::pin::Pin;
use std::task::{Context, Poll, ready};

use bytes::Bytes;
use tokio::io::{AsyncRead, AsyncWrite, ReadBuf};

/// Enough of a header line for any usual `Content-Length`.
const LINE_BYTES_MAX: usize = 48;

#[derive(Clone, Copy, Default, PartialEq, Eq)]
enum Position {
    #[default]
    Method,
    Path,
    Query,
    Headers,
    Body,
    Unknown,
}

/// Follows the requests of one connection.
#[derive(Default)]
pub struct TargetEscaper {
    position: Position,
    line: Vec<u8>,
    body_left: usize,
}

impl TargetEscaper {
    /// Takes the connection's next bytes, and returns their replacement if they need one.
    pub fn escape(&mut self, bytes: &[u8]) -> Option<Vec<u8>> {
        let mut escaped = Vec::new();
        let mut copied = 0;
        let mut at = 0;
        while let Some(&byte) = bytes.get(at) {
            let mut length = 1;
            match (self.position, byte) {
                (Position::Unknown, _) => break,
                (Position::Headers, _) => length = self.read_header(&bytes[at..]),
                (Position::Body, _) => length = self.skip_body(bytes.len() - at),
                (Position::Method, b' ') => self.position = Position::Path,
                (Position::Path, b'?') => self.position = Position::Query,
                (Position::Path | Position::Query, b'\n') => self.position = Position::Headers,
                (Position::Path, b'<' | b'>' | b'`') | (Position::Query, b'<' | b'>' | b'"') => {
                    escaped.extend_from_slice(&bytes[copied..at]);
                    escaped.extend(percent_encoding::percent_encode_byte(byte).bytes());
                    copied = at + 1;
                }
                _ => {}
            }
            at += length;
        }
        (copied > 0).then(|| [&escaped[..], &bytes[copied..]].concat())
    }

    fn skip_body(&mut self, available: usize) -> usize {
        let length = available.min(self.body_left);
        self.body_left -= length;
        if self.body_left == 0 {
            self.position = Position::Method;
        }
        length
    }

    /// Reads up to the end of a line, and returns the number of bytes.
    fn read_header(&mut self, bytes: &[u8]) -> usize {
        let end = bytes.iter().position(|byte| *byte == b'\n');
        let kept = end.unwrap_or(bytes.len()).min(LINE_BYTES_MAX - self.line.len());
        self.line.extend_from_slice(&bytes[..kept]);
        let Some(end) = end else { return bytes.len() };

        self.line.make_ascii_lowercase();
        let line = self.line.as_slice();
        if matches!(line, [] | [b'\r']) {
            self.position = Position::Body;
        } else if line.starts_with(b"transfer-encoding") || line.starts_with(b"upgrade:") {
            self.position = Position::Unknown;
        } else if let Some(value) = line.strip_prefix(b"content-length:") {
            match String::from_utf8_lossy(value).trim().parse() {
                Ok(length) if line.len() < LINE_BYTES_MAX => self.body_left = length,
                _ => self.position = Position::Unknown,
            }
        }
        self.line.clear();
        end + 1
    }
}

pub(crate) struct EscapedStream<S> {
    stream: S,
    escaper: TargetEscaper,
    unread: Bytes,
}

impl<S> EscapedStream<S> {
    pub(crate) fn new(stream: S) -> Self {
        Self { stream, escaper: TargetEscaper::default(), unread: Bytes::new() }
    }
}

impl<S: AsyncRead + Unpin> AsyncRead for EscapedStream<S> {
    fn poll_read(
        mut self: Pin<&mut Self>,
        cx: &mut Context<'_>,
        buffer: &mut ReadBuf<'_>,
    ) -> Poll<io::Result<()>> {
        if self.unread.is_empty() {
            let before = buffer.filled().len();
            ready!(Pin::new(&mut self.stream).poll_read(cx, buffer))?;
            let Some(escaped) = self.escaper.escape(&buffer.filled()[before..]) else {
                return Poll::Ready(Ok(()));
            };
            self.unread = escaped.into();
            buffer.set_filled(before);
        }

        let length = self.unread.len().min(buffer.remaining());
        buffer.put_slice(&self.unread.split_to(length));
        Poll::Ready(Ok(()))
    }
}

impl<S: AsyncWrite + Unpin> AsyncWrite for EscapedStream<S> {
    streams::forward_async_write!(stream);
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_urls_change_however_the_bytes_arrive() {
        let template = "PUT /@ HTTP/1.1\r\nA: <\r\nContent-Length: 7\r\n\r\nGET /<\n\
                        \r\nGET /?@ HTTP/1.1\n\n\
                        PUT /@ HTTP/1.1\r\nTransfer-Encoding: chunked\r\n\r\n6\r\nGET /<";
        let input = template.replace('@', "<");
        for size in 1..=input.len() {
            let mut escaper = TargetEscaper::default();
            let escape = |piece: &[u8]| escaper.escape(piece).unwrap_or_else(|| piece.to_vec());
            let output: Vec<u8> = input.as_bytes().chunks(size).flat_map(escape).collect();
            assert_eq!(String::from_utf8(output).unwrap(), template.replace('@', "%3C"));
        }
    }
}
