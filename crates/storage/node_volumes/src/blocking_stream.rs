//! Adapts a peer stream and a volume's containers for the blocking code in `replication`.
//!
//! Every call fails once the worker's role has ended. Stream errors always have the kind
//! `ConnectionAborted`, so that callers can tell them from disk errors.

use std::fmt::Display;
use std::io::{self, Read, Write};
use std::time::Duration;

use interfaces::peers::PeerStream;
use replication::{Changes, Touched, Writers};
use tokio::io::{AsyncReadExt, AsyncWriteExt, BufStream};
use tokio::runtime::Handle;
use tokio::sync::watch;
use types::NodeId;

use crate::duty::Duty;

pub(crate) struct Link {
    stream: BufStream<PeerStream>,
    duty: Duty,
    breaks: watch::Receiver<()>,
}

/// Writers that abort the sync once the worker's role has ended.
pub(crate) struct OnDuty<'a>(pub(crate) &'a Duty, pub(crate) &'a mut dyn Writers);

pub(crate) fn ended(reason: impl Display) -> io::Error {
    io::Error::new(io::ErrorKind::ConnectionAborted, reason.to_string())
}

pub(crate) async fn within<T>(
    limit: Duration,
    work: impl Future<Output = io::Result<T>>,
) -> io::Result<T> {
    tokio::time::timeout(limit, work).await.map_err(ended)?.map_err(ended)
}

impl Link {
    pub(crate) fn new(stream: PeerStream, duty: &Duty, breaks: watch::Receiver<()>) -> Self {
        let stream = BufStream::with_capacity(BUFFER_BYTES, BUFFER_BYTES, stream);
        Self { stream, duty: duty.clone(), breaks }
    }

    /// Opens a stream to the standby.
    pub(crate) fn open(duty: &Duty, standby: NodeId) -> io::Result<Self> {
        let opened =
            Handle::current().block_on(duty.during(async { (duty.node.open)(standby).await }));
        Ok(Self::new(opened?.map_err(ended)?, duty, duty.slot.breaks.subscribe()))
    }

    fn wait<T>(
        &mut self,
        work: impl AsyncFnOnce(&mut BufStream<PeerStream>) -> io::Result<T>,
    ) -> io::Result<T> {
        Handle::current().block_on(self.duty.during(async {
            tokio::select! {
                biased;
                _ = self.breaks.changed() => Err(ended("the other node has left this stream")),
                done = within(SILENCE_MAX, work(&mut self.stream)) => done,
            }
        }))?
    }
}

impl Read for Link {
    fn read(&mut self, buffer: &mut [u8]) -> io::Result<usize> {
        match self.wait(async |stream| stream.read(buffer).await)? {
            0 if !buffer.is_empty() => Err(ended("the other node has closed the stream")),
            count => Ok(count),
        }
    }
}

impl Write for Link {
    fn write(&mut self, bytes: &[u8]) -> io::Result<usize> {
        self.wait(async |stream| stream.write_all(bytes).await).map(|()| bytes.len())
    }

    fn flush(&mut self) -> io::Result<()> {
        self.wait(async |stream| stream.flush().await)
    }
}

impl Writers for OnDuty<'_> {
    fn freeze(&mut self) -> io::Result<Changes> {
        self.0.check().and_then(|()| self.1.freeze())
    }

    fn changes_of(&mut self, member: usize) -> io::Result<Changes> {
        self.1.changes_of(member)
    }

    fn touched(&mut self, member: usize) -> Touched {
        self.1.touched(member)
    }

    fn proceed(&mut self) -> io::Result<()> {
        self.0.check().and_then(|()| self.1.proceed())
    }

    fn thaw(&mut self) -> bool {
        self.1.thaw()
    }
}

const BUFFER_BYTES: usize = 128 * 1024;

/// A primary sends nothing while it reads unchanged data, which can take hours. The lease stream
/// detects a dead peer much sooner.
const SILENCE_MAX: Duration = Duration::from_secs(4 * 3_600);
