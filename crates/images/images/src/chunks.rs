//! Connects async byte streams with the blocking code that reads and writes archives.
//!
//! [`feed`] and [`ChunkReader`] bring a stream to a blocking reader, for which a dropped sender is
//! the end of the input. [`pieces`] turns a blocking writer into a stream. Both use bounded
//! channels, so a slow peer holds back one thread and a few buffers.

use std::io::{self, Read, Write};

use bytes::{Buf, Bytes};
use futures::StreamExt;
use futures::future::BoxFuture;
use interfaces::runtime::BoxStream;
use tokio::sync::mpsc;
use tokio_stream::wrappers::ReceiverStream;

pub struct ChunkReader {
    receiver: mpsc::Receiver<io::Result<Bytes>>,
    chunk: Bytes,
}

impl ChunkReader {
    pub fn new(receiver: mpsc::Receiver<io::Result<Bytes>>) -> Self {
        Self { receiver, chunk: Bytes::new() }
    }
}

impl Read for ChunkReader {
    fn read(&mut self, buffer: &mut [u8]) -> io::Result<usize> {
        while self.chunk.is_empty() {
            match self.receiver.blocking_recv() {
                Some(chunk) => self.chunk = chunk?,
                None => return Ok(0),
            }
        }
        let count = self.chunk.len().min(buffer.len());
        self.chunk.copy_to_slice(&mut buffer[..count]);
        Ok(count)
    }
}

/// Blocking work that writes a stream's content.
pub type Writing = Box<dyn FnOnce(&mut dyn Write) -> io::Result<()> + Send>;

/// Runs `write` on a blocking thread, and streams its output as it is produced.
pub fn pieces(write: Writing) -> BoxStream<io::Result<Bytes>> {
    let (sender, receiver) = mpsc::channel(OUTPUT_PIECES_MAX);
    tokio::task::spawn_blocking(move || {
        let mut pieces = Pieces { sender, piece: Vec::with_capacity(PIECE_BYTES) };
        if let Err(error) = write(&mut pieces).and_then(|()| pieces.flush()) {
            // Half an archive is none: the reader is told.
            let _ = pieces.sender.blocking_send(Err(error));
        }
    });
    Box::pin(ReceiverStream::new(receiver))
}

/// Sends the written bytes to a channel in chunks.
struct Pieces {
    sender: mpsc::Sender<io::Result<Bytes>>,
    piece: Vec<u8>,
}

impl Write for Pieces {
    fn write(&mut self, bytes: &[u8]) -> io::Result<usize> {
        let room = PIECE_BYTES - self.piece.len();
        let count = room.min(bytes.len());
        self.piece.extend_from_slice(&bytes[..count]);
        if count == room {
            self.flush()?;
        }
        Ok(count)
    }

    fn flush(&mut self) -> io::Result<()> {
        if self.piece.is_empty() {
            return Ok(());
        }
        let piece = std::mem::replace(&mut self.piece, Vec::with_capacity(PIECE_BYTES));
        let sent = self.sender.blocking_send(Ok(piece.into()));
        sent.map_err(|_| io::ErrorKind::BrokenPipe.into())
    }
}

const PIECE_BYTES: usize = 256 * 1024;
const OUTPUT_PIECES_MAX: usize = 4;

/// Forwards a stream to a [`ChunkReader`], until the stream ends or the reader is dropped.
pub fn feed(
    mut archive: BoxStream<io::Result<Bytes>>,
    sender: mpsc::Sender<io::Result<Bytes>>,
) -> BoxFuture<'static, ()> {
    Box::pin(async move {
        loop {
            let next = match tokio::time::timeout(SILENCE_MAX, archive.next()).await {
                Ok(None) => return,
                Ok(Some(next)) => next,
                Err(_) => Err(io::ErrorKind::TimedOut.into()),
            };
            let is_over = next.is_err();
            if sender.send(next).await.is_err() || is_over {
                return;
            }
        }
    })
}

pub const PIECES_MAX: usize = 16;

/// How long a sender may pause between two chunks.
const SILENCE_MAX: std::time::Duration = std::time::Duration::from_secs(60);
