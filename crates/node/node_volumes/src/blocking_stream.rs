//! Adapts a peer stream and a volume's containers for the blocking code in `replication`.
//!
//! Every call fails once the worker's role has ended. Stream errors always have the kind
//! `ConnectionAborted`, so that callers can tell them from disk errors.

use std::fmt::Display;
use std::io::{self, Read, Write};
use std::time::Duration;

use interfaces::peers::PeerStream;
use replication::{DirectoryWriters, MetadataChanges, WrittenRanges};
use streams::Watched;
use tokio::io::{AsyncReadExt, AsyncWriteExt, BufStream};
use tokio::runtime::Handle;
use tokio::sync::watch;
use types::NodeId;

use crate::worker::VolumeWorker;

pub(crate) struct BlockingStream {
    stream: BufStream<Watched<PeerStream>>,
    worker: VolumeWorker,
    breaks: watch::Receiver<()>,
}

/// Writers that abort the sync once the worker's role has ended.
pub(crate) struct CancellableWriters<'a>(
    pub(crate) &'a VolumeWorker,
    pub(crate) &'a mut dyn DirectoryWriters,
);

pub(crate) fn aborted(reason: impl Display) -> io::Error {
    io::Error::new(io::ErrorKind::ConnectionAborted, reason.to_string())
}

pub(crate) async fn with_timeout<T>(
    limit: Duration,
    work: impl Future<Output = io::Result<T>>,
) -> io::Result<T> {
    tokio::time::timeout(limit, work).await.map_err(aborted)?.map_err(aborted)
}

impl BlockingStream {
    pub(crate) fn new(
        stream: PeerStream,
        worker: &VolumeWorker,
        breaks: watch::Receiver<()>,
    ) -> Self {
        let stream = Watched::new(stream, SILENCE_MAX);
        let stream = BufStream::with_capacity(BUFFER_BYTES, BUFFER_BYTES, stream);
        Self { stream, worker: worker.clone(), breaks }
    }

    /// Opens a stream to the standby. A change of `breaks` closes it.
    pub(crate) fn open(
        worker: &VolumeWorker,
        standby: NodeId,
        breaks: &watch::Sender<()>,
    ) -> io::Result<Self> {
        let opened = Handle::current()
            .block_on(worker.unless_superseded(async { (worker.host.open_peer)(standby).await }));
        Ok(Self::new(opened?.map_err(aborted)?, worker, breaks.subscribe()))
    }

    fn wait<T>(
        &mut self,
        work: impl AsyncFnOnce(&mut BufStream<Watched<PeerStream>>) -> io::Result<T>,
    ) -> io::Result<T> {
        let done = Handle::current().block_on(self.worker.unless_superseded(async {
            tokio::select! {
                biased;
                _ = self.breaks.changed() => Err(aborted("the other node abandoned this stream")),
                done = work(&mut self.stream) => done.map_err(aborted),
            }
        }))??;
        self.worker.shared.status().stream_progress_at = crate::now();
        Ok(done)
    }
}

impl Read for BlockingStream {
    fn read(&mut self, buffer: &mut [u8]) -> io::Result<usize> {
        match self.wait(async |stream| stream.read(buffer).await)? {
            0 if !buffer.is_empty() => Err(aborted("the other node closed the stream")),
            count => Ok(count),
        }
    }
}

impl Write for BlockingStream {
    fn write(&mut self, bytes: &[u8]) -> io::Result<usize> {
        self.wait(async |stream| stream.write_all(bytes).await).map(|()| bytes.len())
    }

    fn flush(&mut self) -> io::Result<()> {
        self.wait(async |stream| stream.flush().await)
    }
}

impl DirectoryWriters for CancellableWriters<'_> {
    fn freeze(&mut self) -> io::Result<WrittenRanges> {
        self.0.check_current().and_then(|()| self.1.freeze())
    }

    fn changes_of(&mut self, member: usize) -> io::Result<WrittenRanges> {
        self.1.changes_of(member)
    }

    fn touched(&mut self, member: usize) -> MetadataChanges {
        self.1.touched(member)
    }

    fn keep_alive(&mut self) -> io::Result<()> {
        self.0.check_current().and_then(|()| self.1.keep_alive())
    }

    fn thaw(&mut self) -> bool {
        self.1.thaw()
    }
}

const BUFFER_BYTES: usize = 128 * 1024;

/// A primary sends nothing while it reads unchanged data, which can take hours. The lease stream
/// detects a dead peer much sooner.
const SILENCE_MAX: Duration = Duration::from_secs(4 * 3_600);
