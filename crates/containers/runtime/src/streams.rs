//! The streams of a program that runs in a container.
//!
//! Owns: a connection of their own to its shim.
//! Does not know: who reads or types. Invariant: what is read and not understood ends the reading.

use std::sync::Arc;

use bytes::Bytes;
use futures::future::BoxFuture;
use interfaces::runtime::RuntimeError;
use interfaces::runtime_errors::io_failed;
use shim::proto::{Attach, Decoder, PIECE_BYTES_MAX, Report, Request};
use tokio::io::{AsyncReadExt, AsyncWriteExt};
use tokio::net::UnixStream;
use tokio::net::unix::{OwnedReadHalf, OwnedWriteHalf};
use tokio::sync::mpsc;

use crate::container::{Container, Phase};

/// Event that a reader of a program's streams receives.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum StreamEvent {
    Output {
        stderr: bool,
        bytes: Bytes,
    },
    /// So many bytes were left out, because the reader did not keep up.
    Missed(u64),
    /// The program has ended.
    Ended(i32),
}

/// The output of a program.
#[derive(Debug)]
pub struct Reader {
    program: Arc<Container>,
    pieces: mpsc::Receiver<Vec<u8>>,
    decoder: Decoder,
}

/// The input of a program.
#[derive(Debug)]
pub struct Writer {
    stream: OwnedWriteHalf,
    /// The program's input is not this client's, or is for later ones too.
    stays_open: bool,
}

/// Attaches to the program of a container, or to one that joined it.
pub(crate) async fn attach(
    container: &Arc<Container>,
    wanted: Attach,
) -> Result<(Reader, Writer), RuntimeError> {
    let stream = container.connect().await?;
    let (reader, writer) = UnixStream::into_split(stream);
    let stays_open =
        !wanted.stdin || container.record.standalone().is_some_and(|own| !own.stdin_once);
    let mut writer = Writer { stream: writer, stays_open };
    let sent = writer.send(Request::Attach(wanted)).await;
    sent.map_err(io_failed("attach to the container", &container.run_dir))?;
    let (sender, pieces) = mpsc::channel(PIECES_MAX);
    tokio::spawn(read_ahead(Arc::clone(container), reader, sender));
    let reader = Reader { program: Arc::clone(container), pieces, decoder: Decoder::default() };
    Ok((reader, writer))
}

/// Reads as fast as the reader takes it, and ends with the reader. Once the program has ended the
/// rest is taken at once: its shim does not stay for a reader that is slow.
async fn read_ahead(program: Arc<Container>, mut stream: OwnedReadHalf, to: mpsc::Sender<Vec<u8>>) {
    loop {
        let room = tokio::select! {
            biased;
            room = to.reserve() => room,
            _ = program.wait_for(Phase::has_ended) => break,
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
    // A shim that leaves input unread resets the connection, behind all that it has sent.
    let _ = stream.take(REST_BYTES_MAX).read_to_end(&mut rest).await;
    let _ = to.send(rest).await;
}

impl Reader {
    /// `None`: the connection has ended.
    pub fn next(&mut self) -> BoxFuture<'_, Option<StreamEvent>> {
        Box::pin(async move {
            loop {
                match self.decoder.next_report().ok()? {
                    Some(Report::Output { stderr, bytes }) => {
                        return Some(StreamEvent::Output { stderr, bytes: bytes.into() });
                    }
                    Some(Report::Lagged { bytes }) => return Some(StreamEvent::Missed(bytes)),
                    Some(Report::Exited { code, .. } | Report::Failed { code, .. }) => {
                        // Whoever reads this asks for the exit code next.
                        self.program.wait_for(Phase::has_ended).await;
                        return Some(StreamEvent::Ended(code));
                    }
                    Some(_) => {}
                    None => self.decoder.push(&self.pieces.recv().await?),
                }
            }
        })
    }
}

impl Writer {
    async fn send(&mut self, request: Request) -> std::io::Result<()> {
        self.stream.write_all(&request.encode()).await
    }

    /// Waits while the program does not take more.
    ///
    /// # Errors
    /// The program has ended.
    pub fn type_in<'a>(&'a mut self, bytes: &'a [u8]) -> BoxFuture<'a, std::io::Result<()>> {
        Box::pin(async move {
            for piece in bytes.chunks(PIECE_BYTES_MAX) {
                self.send(Request::Input(piece.to_vec())).await?;
            }
            Ok(())
        })
    }

    /// Nobody is there any more for the program and what it has started: they are told as by a
    /// terminal.
    ///
    /// # Errors
    /// The program has ended.
    pub fn hang_up(&mut self) -> BoxFuture<'_, std::io::Result<()>> {
        Box::pin(async move { self.send(Request::HangUp).await })
    }

    /// This client has no more input.
    ///
    /// # Errors
    /// The program has ended.
    pub fn close(&mut self) -> BoxFuture<'_, std::io::Result<()>> {
        Box::pin(async move {
            if self.stays_open {
                return Ok(());
            }
            self.send(Request::CloseInput).await
        })
    }
}

const BUFFER_BYTES: usize = 64 * 1024;
const PIECES_MAX: usize = 2;
/// More than a shim holds for a reader and drains from the pipes at the end.
const REST_BYTES_MAX: u64 = 64 * 1024 * 1024;
