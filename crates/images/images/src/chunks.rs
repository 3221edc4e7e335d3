//! Connects async byte streams with the blocking code that reads and writes archives.
//!
//! [`feed`] and [`ChunkReader`] bring a stream to a blocking reader, for which a dropped sender is
//! the end of the input. [`stream_from_writer`] turns a blocking writer into a stream. Both use
//! bounded channels, so a slow peer holds back one thread and a few buffers.

use std::io::{self, Read, Write};

use bytes::{Buf, Bytes};
use futures::StreamExt;
use futures::future::BoxFuture;
use interfaces::runtime::BoxStream;
use streams::Watched;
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
pub type WriteJob = Box<dyn FnOnce(&mut dyn Write) -> io::Result<()> + Send>;

/// Runs `write` on a blocking thread, and streams its output as it is produced.
pub fn stream_from_writer(write: WriteJob) -> BoxStream<io::Result<Bytes>> {
    let (sender, receiver) = mpsc::channel(OUTPUT_CHUNKS_MAX);
    tokio::task::spawn_blocking(move || {
        let mut writer = ChunkWriter { sender, chunk: Vec::with_capacity(CHUNK_BYTES) };
        if let Err(error) = write(&mut writer).and_then(|()| writer.flush()) {
            // A partial archive is useless, so the reader gets an error.
            let _ = writer.sender.blocking_send(Err(error));
        }
    });
    Box::pin(ReceiverStream::new(receiver))
}

/// Sends the written bytes to a channel in chunks.
struct ChunkWriter {
    sender: mpsc::Sender<io::Result<Bytes>>,
    chunk: Vec<u8>,
}

impl Write for ChunkWriter {
    fn write(&mut self, bytes: &[u8]) -> io::Result<usize> {
        let room = CHUNK_BYTES - self.chunk.len();
        let count = room.min(bytes.len());
        self.chunk.extend_from_slice(&bytes[..count]);
        if count == room {
            self.flush()?;
        }
        Ok(count)
    }

    fn flush(&mut self) -> io::Result<()> {
        if self.chunk.is_empty() {
            return Ok(());
        }
        let chunk = std::mem::replace(&mut self.chunk, Vec::with_capacity(CHUNK_BYTES));
        let sent = self.sender.blocking_send(Ok(chunk.into()));
        sent.map_err(|_| io::ErrorKind::BrokenPipe.into())
    }
}

const CHUNK_BYTES: usize = 256 * 1024;
const OUTPUT_CHUNKS_MAX: usize = 4;

/// Forwards a stream to a [`ChunkReader`], until the stream ends or the reader is dropped.
pub fn feed(
    archive: BoxStream<io::Result<Bytes>>,
    sender: mpsc::Sender<io::Result<Bytes>>,
) -> BoxFuture<'static, ()> {
    Box::pin(async move {
        let mut archive = Watched::new(archive, IDLE_TIMEOUT);
        while let Some(next) = archive.next().await {
            let next = next.unwrap_or_else(|stalled| Err(stalled.into()));
            let is_over = next.is_err();
            if sender.send(next).await.is_err() || is_over {
                return;
            }
        }
    })
}

pub const INPUT_CHUNKS_MAX: usize = 16;

/// How long a sender may pause between two chunks.
const IDLE_TIMEOUT: std::time::Duration = std::time::Duration::from_secs(60);
