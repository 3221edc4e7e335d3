//! Attaches to the input and output of a process in a container.
//!
//! Each client gets its own connection to the shim. A message that cannot be decoded ends the
//! stream.

use std::sync::Arc;

use bytes::Bytes;
use futures::future::BoxFuture;
use interfaces::runtime::RuntimeError;
use interfaces::runtime_errors::io_failed;
use shim::proto::{AttachOptions, CHUNK_BYTES_MAX, FrameDecoder, ShimReport, ShimRequest};
use tokio::io::{AsyncReadExt, AsyncWriteExt};
use tokio::net::UnixStream;
use tokio::net::unix::{OwnedReadHalf, OwnedWriteHalf};
use tokio::sync::mpsc;

use crate::container::{Container, Phase};

/// An event on the output of an attached process.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum StreamEvent {
    Output {
        stderr: bool,
        bytes: Bytes,
    },
    /// This many bytes were dropped because the reader was too slow.
    Missed(u64),
    Exited(i32),
}

/// Reads the output of a process.
#[derive(Debug)]
pub struct OutputReader {
    process: Arc<Container>,
    chunks: mpsc::Receiver<Vec<u8>>,
    decoder: FrameDecoder,
}

/// Writes to the input of a process.
#[derive(Debug)]
pub struct InputWriter {
    stream: OwnedWriteHalf,
    /// The process's stdin does not belong to this client, or must stay open for later ones.
    stays_open: bool,
}

/// Attaches to a container's main process, or to an exec process.
pub(crate) async fn attach(
    container: &Arc<Container>,
    wanted: AttachOptions,
) -> Result<(OutputReader, InputWriter), RuntimeError> {
    let stream = container.connect().await?;
    let (reader, writer) = UnixStream::into_split(stream);
    let stays_open =
        !wanted.stdin || container.record.standalone().is_some_and(|own| !own.stdin_once);
    let mut writer = InputWriter { stream: writer, stays_open };
    let sent = writer.send(ShimRequest::Attach(wanted)).await;
    sent.map_err(io_failed("cannot attach to the container", &container.run_dir))?;
    let (sender, chunks) = mpsc::channel(CHUNKS_MAX);
    tokio::spawn(read_ahead(Arc::clone(container), reader, sender));
    let reader =
        OutputReader { process: Arc::clone(container), chunks, decoder: FrameDecoder::default() };
    Ok((reader, writer))
}

/// Reads as fast as the reader consumes, and stops when the reader is dropped. After the process
/// has exited, it reads the rest at once, because the shim does not wait for a slow reader.
async fn read_ahead(process: Arc<Container>, mut stream: OwnedReadHalf, to: mpsc::Sender<Vec<u8>>) {
    loop {
        let room = tokio::select! {
            biased;
            room = to.reserve() => room,
            _ = process.wait_for(Phase::has_ended) => break,
        };
        let Ok(room) = room else { return };
        let mut piece = Vec::with_capacity(BUFFER_BYTES);
        tokio::select! {
            biased;
            () = to.closed() => return,
            read = stream.read_buf(&mut piece) => match read {
                Ok(0) | Err(_) => return,
                Ok(_) => room.send(piece),
            },
        }
    }
    let mut rest = Vec::new();
    // If the shim leaves input unread, it resets the connection after its last output.
    let _ = stream.take(REST_BYTES_MAX).read_to_end(&mut rest).await;
    let _ = to.send(rest).await;
}

impl OutputReader {
    /// Returns `None` once the connection has closed.
    pub async fn next(&mut self) -> Option<StreamEvent> {
        loop {
            match self.decoder.next_report().ok()? {
                Some(ShimReport::Output { stderr, bytes }) => {
                    return Some(StreamEvent::Output { stderr, bytes: bytes.into() });
                }
                Some(ShimReport::Lagged { bytes }) => return Some(StreamEvent::Missed(bytes)),
                Some(ShimReport::Exited { code, .. } | ShimReport::Failed { code, .. }) => {
                    // The client requests the exit code next, so it must be known by then.
                    self.process.wait_for(Phase::has_ended).await;
                    return Some(StreamEvent::Exited(code));
                }
                Some(_) => {}
                None => self.decoder.push(&self.chunks.recv().await?),
            }
        }
    }
}

impl InputWriter {
    async fn send(&mut self, request: ShimRequest) -> std::io::Result<()> {
        self.stream.write_all(&request.encode()).await
    }

    /// Waits while the process is not reading. Fails if it has exited.
    pub fn write<'a>(&'a mut self, bytes: &'a [u8]) -> BoxFuture<'a, std::io::Result<()>> {
        Box::pin(async move {
            for piece in bytes.chunks(CHUNK_BYTES_MAX) {
                self.send(ShimRequest::Input(piece.to_vec())).await?;
            }
            Ok(())
        })
    }

    /// Tells the process and its children that the client has gone, as a terminal hangup does.
    /// Fails if it has exited.
    pub fn hang_up(&mut self) -> BoxFuture<'_, std::io::Result<()>> {
        Box::pin(async move { self.send(ShimRequest::HangUp).await })
    }

    /// Signals the end of this client's input. Fails if the process has exited.
    pub fn close(&mut self) -> BoxFuture<'_, std::io::Result<()>> {
        Box::pin(async move {
            if self.stays_open {
                return Ok(());
            }
            self.send(ShimRequest::CloseInput).await
        })
    }
}

const BUFFER_BYTES: usize = 64 * 1024;
const CHUNKS_MAX: usize = 2;
/// More than a shim buffers for a reader plus what it drains from the pipes at the end.
const REST_BYTES_MAX: u64 = 64 * 1024 * 1024;
