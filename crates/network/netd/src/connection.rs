//! One connection from the daemon to netd.
//!
//! netd is only ever killed through an open connection, which guarantees that its PID has not been
//! reused.

use std::io;
use std::path::Path;
use std::time::Duration;

use tokio::io::{AsyncReadExt, AsyncWriteExt};
use tokio::net::UnixStream;
use tokio::net::unix::{OwnedReadHalf, OwnedWriteHalf};
use tokio::sync::mpsc;
use tokio::task::JoinHandle;
use tokio::time::timeout;

use crate::launch::SOCKET;
use crate::proto::{Decoder, READ_BYTES, Reply, Request};

/// The write half of a connection, and the replies from its read half.
pub(crate) struct NetdConnection {
    pub(crate) writer: OwnedWriteHalf,
    pub(crate) replies: mpsc::Receiver<(u32, Reply)>,
    reader: JoinHandle<()>,
    pub(crate) pid: Option<i32>,
}

impl Drop for NetdConnection {
    fn drop(&mut self) {
        self.reader.abort();
    }
}

impl NetdConnection {
    /// Connects, and returns the build that netd reports.
    pub(crate) async fn open(dir: &Path) -> io::Result<(Self, String)> {
        let stream = UnixStream::connect(dir.join(SOCKET)).await?;
        let pid = stream.peer_cred()?.pid();
        let (read, writer) = stream.into_split();
        let (sender, mut replies) = mpsc::channel(REPLIES_MAX);
        let reader = tokio::spawn(read_replies(read, sender));
        let output = timeout(REPLY_TIMEOUT, replies.recv()).await;
        let link = Self { writer, replies, reader, pid };
        match output {
            Ok(Some((_, Reply::Hello { build, .. }))) => Ok((link, build)),
            // It holds ports and sockets that its successor needs.
            Err(_) => {
                link.kill();
                Err(io::ErrorKind::TimedOut.into())
            }
            Ok(_) => Err(io::ErrorKind::InvalidData.into()),
        }
    }

    /// Sends one request to a netd that is being replaced, and waits briefly for the reply.
    pub(crate) async fn request(&mut self, request: &Request) {
        let requested = async {
            self.writer.write_all(&request.encode(LAST_TAG)).await.ok()?;
            while self.replies.recv().await?.0 != LAST_TAG {}
            Some(())
        };
        if timeout(OLD_NETD_TIMEOUT, requested).await.is_err() {
            self.kill();
        }
    }

    /// Kills the process at the other end, which exists as long as the connection is open.
    pub(crate) fn kill(&self) {
        if let Some(pid) = self.pid {
            let pid = nix::unistd::Pid::from_raw(pid);
            // It may be exiting on its own right now.
            let _ = nix::sys::signal::kill(pid, nix::sys::signal::Signal::SIGKILL);
        }
    }
}

/// Reads replies until the connection closes.
async fn read_replies(mut read: OwnedReadHalf, replies: mpsc::Sender<(u32, Reply)>) {
    let mut decoder = Decoder::default();
    let mut buffer = vec![0; READ_BYTES];
    while let Ok(length @ 1..) = read.read(&mut buffer).await {
        decoder.push(&buffer[..length]);
        loop {
            match decoder.next_frame().and_then(|frame| {
                frame.map(|frame| Ok((frame.tag, Reply::decode(&frame)?))).transpose()
            }) {
                Ok(None) => break,
                // A frame type from a later version.
                Ok(Some((_, None))) => {}
                Ok(Some((tag, Some(reply)))) => {
                    if replies.send((tag, reply)).await.is_err() {
                        return;
                    }
                }
                Err(error) => {
                    tracing::error!(%error, "invalid message from netd");
                    return;
                }
            }
        }
    }
}

const REPLIES_MAX: usize = 1_024;
/// If netd sends no reply for this long, it is considered hung.
pub(crate) const REPLY_TIMEOUT: Duration = Duration::from_secs(10);
const OLD_NETD_TIMEOUT: Duration = Duration::from_secs(2);
const LAST_TAG: u32 = u32::MAX;
