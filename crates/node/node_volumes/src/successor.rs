//! Syncs a volume to the node that is going to replace its standby, beside the regular syncs.
//!
//! The successor has its own sender, which takes over when that node becomes the standby, so the
//! first regular sync only sends what has changed since. Its responses never extend a lease.

use std::convert::Infallible;
use std::io;
use std::sync::Arc;
use std::time::Duration;

use interfaces::peers::PeerStream;
use interfaces::volumes::VolumeOrder;
use replication::ReplicationSender;
use replication::frame::Frame;
use tokio::runtime::Handle;
use tokio::sync::watch;
use tokio::time::Instant;
use types::{NodeId, Volume, WriterState};

use crate::blocking_stream::{BlockingStream, CancellableWriters, aborted};
use crate::primary::{SyncSource, send_request};
use crate::sync_period::{SyncActivity, decide_period, longest_period};
use crate::worker::{VolumeWorker, has_same_roles, next_backoff_ticks};
use crate::{TICK, blocking, writer_state};

const RETRY_DELAY: Duration = Duration::from_secs(2);

#[derive(Clone)]
struct Successor {
    node: NodeId,
    source: SyncSource,
    /// A change closes the sync stream, because the node has stopped responding.
    close_stream: watch::Sender<()>,
}

impl VolumeWorker {
    /// Fills each successor that the orders name while `syncs` runs. If the role ends because the
    /// last of them has become the standby, its sender replaces the one in `source`.
    pub(crate) async fn with_successors(
        &self,
        source: &SyncSource,
        syncs: impl Future<Output = ()>,
    ) {
        let ((), last) = tokio::join!(syncs, self.follow_successors());
        let Some(last) = last else { return };

        let is_standby = self.shared.record().is_some_and(|next| {
            (next.generation, next.standby) == (self.volume.generation, Some(last.node))
        });
        let source = source.clone();
        let _ = blocking(move || {
            if let Some((mut sender, writers)) = last.source.lock().take().filter(|_| is_standby) {
                sender.counts_syncs = true;
                *source.lock() = Some((sender, writers));
            }
            Ok(())
        })
        .await;
    }

    /// Returns when the role has ended, with the successor of that moment.
    async fn follow_successors(&self) -> Option<Successor> {
        let mut orders = self.shared.orders.clone();
        let has_successor = |order: &Option<VolumeOrder>| {
            order.as_ref().is_some_and(|order| order.volume.successor.is_some())
        };
        loop {
            let named = async { orders.wait_for(has_successor).await.ok()?.clone() };
            let volume = self.unless_superseded(named).await.ok()??.volume;
            let successor = Successor {
                node: volume.successor?,
                source: SyncSource::default(),
                close_stream: watch::Sender::default(),
            };
            let worker =
                Self { volume: Arc::new(volume), is_same_work: has_same_successor, ..self.clone() };

            let pings = worker.unless_superseded(worker.ping(&successor));
            let _ = tokio::join!(pings, worker.fill(&successor));
            if self.check_current().is_err() {
                return Some(successor);
            }
            successor.source.release().await;
        }
    }

    /// A standby gives up on a sync stream unless it also hears from the primary.
    async fn ping(&self, successor: &Successor) {
        loop {
            if let Ok(stream) = (self.host.open_peer)(successor.node).await {
                let _ = self.ping_on(stream).await;
                successor.close_stream.send_replace(());
            }
            tokio::time::sleep(TICK).await;
        }
    }

    async fn ping_on(&self, mut stream: PeerStream) -> io::Result<Infallible> {
        let mut bytes = Vec::new();
        Frame::Questions(self.header()).write(&mut bytes)?;
        loop {
            bytes.push(writer_state::to_request(WriterState::Active));
            send_request(&mut stream, &std::mem::take(&mut bytes)).await?;
            tokio::time::sleep(TICK).await;
        }
    }

    async fn fill(&self, successor: &Successor) {
        let volume = &self.shared.name;
        let mut backoff_ticks = 0;
        while self.check_current().is_ok() {
            let own = successor.clone();
            let Err(error) = self.blocking(move |worker| worker.sync_to(&own)).await;
            // The successor reports its own errors, and those end the stream.
            if error.kind() == io::ErrorKind::ConnectionAborted {
                tracing::debug!(volume, %error, "the stream to the next standby has ended");
                self.sleep(RETRY_DELAY).await;
                continue;
            }

            // Such an error may come after a freeze of ten seconds.
            tracing::warn!(volume, %error, "cannot sync to the next standby");
            self.shared.status().successor_error =
                Some(format!("cannot sync to the next standby: {error}"));
            backoff_ticks = next_backoff_ticks(backoff_ticks);
            self.sleep(backoff_ticks * TICK).await;
        }
        self.shared.status().successor_error = None;
    }

    /// Syncs on one stream until that fails. It doesn't take the directory's lock, because a first
    /// sync would hold up the regular ones for hours.
    fn sync_to(&self, successor: &Successor) -> io::Result<Infallible> {
        let Successor { node, source, close_stream } = successor;
        let local = self.own_directory()?.ok_or_else(|| aborted("its directory is missing"))?;
        let runtime = &self.host.runtime;
        let name = &self.shared.name;
        let mut source = source.lock();
        let (sender, writers) = source.get_or_insert_with(|| {
            let mut sender = ReplicationSender::new(runtime.volumes().path(name));
            sender.counts_syncs = false;
            (sender, runtime.volume_writers(name))
        });
        let mut link = BlockingStream::open(self, *node, close_stream)?;
        sender.greet(&mut link, self.greeting(local))?;

        loop {
            if let Some(failure) = self.shared.status().failure.clone() {
                return Err(aborted(failure));
            }

            let began = Instant::now();
            let period = match sender.sync(&mut link, &mut CancellableWriters(self, writers)) {
                Ok(stats) => {
                    let frozen = stats.total_pause.as_duration();
                    let activity =
                        SyncActivity { frozen, duration: began.elapsed(), idle: Duration::ZERO };
                    decide_period(longest_period(&self.volume, &stats), activity)
                }
                Err(error) if error.kind() == io::ErrorKind::ResourceBusy => began.elapsed() + TICK,
                Err(error) => return Err(error),
            };
            Handle::current().block_on(self.sleep(period.saturating_sub(began.elapsed())));
            self.check_current()?;
        }
    }
}

fn has_same_successor(a: &Volume, b: &Volume) -> bool {
    has_same_roles(a, b) && a.successor == b.successor
}
