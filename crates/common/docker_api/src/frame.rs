//! Docker's stream framing, which multiplexes stdout and stderr on one connection. Oversized frames
//! are rejected.

use bytes::{Buf, BufMut, Bytes, BytesMut};

use crate::limits::FRAME_BYTES_MAX;

/// Where a frame's bytes come from.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum StdStream {
    Stdout = 1,
    Stderr = 2,
    /// Errors of the stream itself.
    System = 3,
}

impl StdStream {
    const fn from_number(number: u8) -> Option<Self> {
        match number {
            // Docker's clients take standard input for output.
            0 | 1 => Some(Self::Stdout),
            2 => Some(Self::Stderr),
            3 => Some(Self::System),
            _ => None,
        }
    }
}

const HEADER_BYTES: usize = 8;

/// One frame: the stream, three zeros, the length, the bytes.
#[must_use]
pub fn frame(stream: StdStream, parts: &[&[u8]]) -> Bytes {
    let length: usize = parts.iter().map(|part| part.len()).sum();
    let mut frame = BytesMut::with_capacity(HEADER_BYTES + length);
    frame.put_u32(u32::from(stream as u8) << 24);
    frame.put_u32(u32::try_from(length).unwrap_or(u32::MAX));
    parts.iter().for_each(|part| frame.put_slice(part));
    frame.freeze()
}

/// Encodes the output of a program for a client: raw from a terminal, else in a frame.
#[must_use]
pub fn output(tty: bool, stream: StdStream, parts: &[&[u8]]) -> Bytes {
    if tty { parts.concat().into() } else { frame(stream, parts) }
}

/// The content type for [`output`].
#[must_use]
pub fn output_content_type(tty: bool) -> &'static str {
    match tty {
        true => "application/vnd.docker.raw-stream",
        false => "application/vnd.docker.multiplexed-stream",
    }
}

/// Reassembles frames from arbitrary chunks.
#[derive(Debug, Default)]
pub struct StreamDemuxer(BytesMut);

/// Error for input that is not a stream of frames.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct BadFrame;

impl StreamDemuxer {
    pub fn push(&mut self, piece: &[u8]) {
        self.0.extend_from_slice(piece);
    }

    /// Returns the next complete frame. Fails on an invalid or oversized header.
    pub fn next_frame(&mut self) -> Result<Option<(StdStream, Bytes)>, BadFrame> {
        let Some(mut head) = self.0.get(..HEADER_BYTES) else { return Ok(None) };
        let stream = StdStream::from_number(head[0]).ok_or(BadFrame)?;
        head.advance(HEADER_BYTES - 4);
        let length = head.get_u32() as usize;
        if length > FRAME_BYTES_MAX {
            return Err(BadFrame);
        }
        if self.0.len() < HEADER_BYTES + length {
            return Ok(None);
        }
        self.0.advance(HEADER_BYTES);
        Ok(Some((stream, self.0.split_to(length).freeze())))
    }
}

#[cfg(test)]
mod tests {
    use proptest::prelude::*;

    use super::*;

    #[test]
    fn a_frame_has_an_eight_byte_header() {
        let expected = [2, 0, 0, 0, 0, 0, 0, 3, b'a', b'b', b'\n'];
        assert_eq!(&frame(StdStream::Stderr, &[b"a", b"b\n"])[..], expected);
    }

    #[test]
    fn invalid_frames_are_rejected() {
        for head in [[9, 0, 0, 0, 0, 0, 0, 1], [1, 0, 0, 0, 255, 255, 255, 255]] {
            let mut frames = StreamDemuxer::default();
            frames.push(&head);
            assert_eq!(frames.next_frame(), Err(BadFrame));
        }
    }

    proptest! {
            #[test]
            fn frames_are_reassembled_from_any_chunks(
                lines in prop::collection::vec(prop::collection::vec(any::<u8>(), 0..40), 0..8),
                size in 1..20_usize,
            ) {
                let sent = lines.iter().map(|line| frame(StdStream::Stdout, &[line]));
                let sent = sent.collect::<Vec<_>>().concat();
                let mut frames = StreamDemuxer::default();
    let mut read = Vec::new();
                for piece in sent.chunks(size) {
                    frames.push(piece);
                    while let Some((stream, line)) = frames.next_frame().unwrap() {
                        prop_assert_eq!(stream, StdStream::Stdout);
                        read.push(line.to_vec());
                    }
                }
                prop_assert_eq!(read, lines);
            }
        }
}
