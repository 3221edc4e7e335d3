//! The standby's role: accepts the primary's streams, answers its lease requests, and applies its
//! syncs.
//!
//! The standby renews its lease promise before every response. The primary extends its tasks'
//! leases from those responses, so an answer without a promise could lead to two writers.

use std::io;
use std::sync::Arc;
use std::time::{Duration, Instant};

use base::Millis;
use interfaces::peers::PeerStream;
use interfaces::volumes::LeasePromise;
use interfaces::volumes::volume_data::{Disposal, decide_overwrite};
use replication::frame::{Frame, SyncHeader};
use replication::{
    HandledRequest, Replica, ReusableData, answer_greeting, commit_sync, handle_request,
    is_other_directory,
};
use tokio::io::{AsyncReadExt, AsyncWriteExt};
use tokio::sync::{mpsc, watch};
use types::last_copy::{self, Deletion};
use types::retained::RetainReason;
use types::volume_policy::LEASE_PROMISE;
use types::{NodeId, ReplicaState, VolumeId, WriterState};

use crate::blocking_stream::{BlockingStream, aborted, with_timeout};
use crate::group_commit::PreparedSync;
use crate::shared_state::{LocalVolumeData, version_of};
use crate::worker::VolumeWorker;
use crate::{TICK, VolumeHost, now, writer_state};

/// A sync stream whose greeting has been read.
pub(crate) struct IncomingStream {
    primary: NodeId,
    head: SyncHeader,
    stream: PeerStream,
    breaks: watch::Receiver<()>,
}

/// Answers the requests on a lease stream, or hands a sync stream to the volume's worker.
pub(crate) async fn accept(node: Arc<VolumeHost>, peer: NodeId, stream: PeerStream) {
    if let Err(error) = serve(&node, peer, stream).await {
        tracing::debug!(node.id = %peer, %error, "a replication stream closed");
    }
}

async fn serve(node: &VolumeHost, primary: NodeId, mut stream: PeerStream) -> io::Result<()> {
    let (head, is_sync_stream) =
        match with_timeout(GREETING_TIMEOUT, first_frame(&mut stream)).await? {
            Frame::Rounds(head) => (head, true),
            Frame::Questions(head) => (head, false),
            _ => return Err(aborted("it does not specify a volume")),
        };
    let id: VolumeId = head.id.parse().map_err(aborted)?;
    // The order may come a moment later; each one renews the report.
    let mut reports = node.report.subscribe();
    let slot = with_timeout(GREETING_TIMEOUT, async {
        loop {
            let slot = node.volumes.lock().get(&id).cloned();
            match slot.filter(|slot| slot.renew_promise(node.id, primary, head.generation).is_ok())
            {
                Some(slot) => return Ok(slot),
                None => reports.changed().await.map_err(aborted)?,
            }
        }
    })
    .await?;
    if is_sync_stream {
        slot.close_stream.send_replace(());
        let incoming =
            IncomingStream { primary, head, stream, breaks: slot.close_stream.subscribe() };
        return slot.streams.send_timeout(incoming, LEASE_REQUEST_TIMEOUT).await.map_err(aborted);
    }
    loop {
        with_timeout(LEASE_REQUEST_TIMEOUT, async {
            let request = stream.read_u8().await?;
            slot.renew_promise(node.id, primary, head.generation)?;
            slot.status().lease_requested_at = Some(now());
            let writers = writer_state::from_request(request);
            let before = std::mem::replace(&mut slot.status().primary_writers, writers);
            if before != writers {
                node.publish();
            }
            node.record_answer(&slot).await?;
            stream.write_u8(request).await?;
            stream.flush().await
        })
        .await?;
    }
}

async fn first_frame(stream: &mut PeerStream) -> io::Result<Frame> {
    let length = stream.read_u32_le().await?;
    if length > GREETING_BYTES_MAX {
        return Err(aborted(format!("invalid greeting of {length} bytes")));
    }
    let mut bytes = vec![0; length as usize];
    stream.read_exact(&mut bytes).await?;
    Frame::parse(&bytes)
}

impl VolumeWorker {
    /// Returns when the role has ended.
    pub(crate) async fn run_standby(&self, streams: &mut mpsc::Receiver<IncomingStream>) {
        // Start with a full promise, because an earlier daemon may have just given one.
        self.shared.status().promise = LeasePromise::new(now());
        self.shared.status().standby_since = now();
        self.shared.status().primary_writers = WriterState::Active;
        if self.shared.status().data.is_none() {
            self.shared.set_local_data(self.volume.generation, ReplicaState::Partial);
        }
        self.host.publish();
        // The primary may be down, and a user has to know about damage before accepting a loss.
        let opened = self.blocking(Self::report_stored_damage).await;
        self.report_copy_error(opened).await;

        let mut checked_silence = None;
        loop {
            let wait = self.report_expired_promise();
            let received =
                match self.unless_superseded(tokio::time::timeout(wait, streams.recv())).await {
                    Ok(Ok(Some(incoming))) => self.serve_stream(incoming).await,
                    Ok(Err(_)) => Ok(()),
                    Ok(Ok(None)) | Err(_) => return,
                };
            self.report_copy_error(received).await;
            // A failover may follow, and the managers have to know whether the copy is intact.
            if let Some(since) = self.silent_since().filter(|at| checked_silence != Some(*at)) {
                checked_silence = Some(since);
                let checked = self.blocking(move |worker| worker.check_during_silence(since)).await;
                self.report_copy_error(checked).await;
            }
        }
    }

    /// Opens a complete copy, which checks its state and its journal, and loads its hashes.
    fn report_stored_damage(&self) -> io::Result<()> {
        let head = Replica::read_header(&self.host.copy_dir(self.shared.id))?;
        let complete = head.filter(|head| head.round > 0);
        let Some(head) = complete else { return Ok(()) };

        // Without its hashes, the copy can't be checked before a failover.
        if self.with_copy(Replica::open, &head, |copy| Ok(copy.checksums().is_complete()))? {
            self.host.load_loss_record(&self.shared);
            self.host.publish();
        }
        Ok(())
    }

    /// Reports the end of the lease promise at once, because a failover waits for it. Returns the
    /// time until the next check.
    fn report_expired_promise(&self) -> Duration {
        let Some(since) = self.silent_since() else { return TICK };
        match (since.0 + LEASE_PROMISE.0).checked_sub(now().0) {
            Some(left) => Duration::from_millis(left + 1).min(TICK),
            None => {
                self.host.publish();
                TICK
            }
        }
    }

    async fn report_copy_error(&self, result: io::Result<()>) {
        if let Some(error) = result.err().filter(|e| e.kind() != io::ErrorKind::ConnectionAborted) {
            self.report_and_back_off(&io::Error::other(format!("the copy: {error}"))).await;
        }
    }

    /// Returns the time of the last message from the primary, if that was long ago and there is a
    /// copy to promote.
    fn silent_since(&self) -> Option<Millis> {
        let status = self.shared.status();
        status.data.as_ref()?.copy_of?;
        let heard_at =
            status.primary_heard_at.or(status.kept_max_loss.map(|_| status.standby_since));
        heard_at.filter(|at| now().0.saturating_sub(at.0) > SUSPICIOUS_SILENCE.0)
    }

    fn check_during_silence(&self, since: Millis) -> io::Result<()> {
        let Some(head) = Replica::read_header(&self.host.copy_dir(self.shared.id))? else {
            self.shared.set_local_data(self.volume.generation, ReplicaState::Partial);
            return Ok(());
        };
        self.shared.status().observe(Some(LocalVolumeData::copy(&self.shared.name, &head)));
        self.with_copy(Replica::open, &head, |copy| {
            copy.begin_scrub()?;
            let is_wanted = || self.check_current().is_ok() && self.silent_since() == Some(since);
            let began = Instant::now();
            let mut is_finished = false;
            while !is_finished && is_wanted() {
                is_finished = copy.scrub_locally(CHECK_BYTES)?;
                self.report_scrub(copy);
                // With many files this takes seconds, which the task would otherwise be down for.
                if (is_finished || began.elapsed() > CHECK_BEFORE_BUILD)
                    && copy.checksums().damaged_blocks() == 0
                    && is_wanted()
                {
                    copy.build(&self.host.built_dir(self.shared.id))?;
                }
            }
            Ok(())
        })
    }

    async fn serve_stream(&self, incoming: IncomingStream) -> io::Result<()> {
        self.shared.status().has_sync_stream = true;
        let mut work = std::pin::pin!(self.blocking(|worker| worker.receive_syncs(incoming)));
        loop {
            match tokio::time::timeout(TICK, &mut work).await {
                Ok(received) => {
                    self.shared.status().has_sync_stream = false;
                    return received;
                }
                // The stream of a primary that has lost power stays open.
                Err(_) if self.silent_since().is_some() => {
                    self.shared.close_stream.send_replace(())
                }
                Err(_) => {}
            }
        }
    }

    fn receive_syncs(
        &self,
        IncomingStream { primary, head, stream, breaks }: IncomingStream,
    ) -> io::Result<()> {
        self.shared.renew_promise(self.host.id, primary, head.generation)?;
        if head.name != self.shared.name {
            return Err(aborted("the stream belongs to another volume"));
        }
        if !head.is_extended {
            return Err(aborted("the primary's release is too old"));
        }
        let dir = self.host.copy_dir(self.shared.id);
        let own = Replica::read_header(&dir)?;
        let disposal = own.map(|own| decide_overwrite(&version_of(&own), &version_of(&head)));
        if let Some(Disposal::Retain(reason)) = disposal {
            self.retain_copy(reason)?;
        }

        let mut link = BlockingStream::new(stream, self, breaks);
        let received = self.with_copy(Replica::open_for_sync, &head, |copy| {
            self.shared.status().observe(Some(LocalVolumeData::copy(&head.name, copy.head())));
            let received = self.receive_into(copy, &mut link, primary, &head);
            if received.as_ref().is_err_and(|error| error.kind() == io::ErrorKind::StorageFull) {
                copy.abandon()?;
            }
            received
        });
        let is_same_volume = !received.as_ref().is_err_and(is_other_directory);
        if last_copy::check(Deletion::Sync { is_same_volume }).is_err() {
            self.retain_copy(RetainReason::rolled_back())?;
        } else if received.as_ref().is_err_and(|error| error.kind() == io::ErrorKind::NotFound)
            && !Replica::is_present(&dir)
        {
            tracing::error!(
                volume = self.shared.name,
                "the standby copy disappeared; creating it again"
            );
        } else {
            return received;
        }
        // The primary opens a new stream, which starts a new copy.
        self.shared.set_local_data(head.generation, ReplicaState::Partial);
        self.host.publish();
        Ok(())
    }

    /// Returns only with the error that ended the stream.
    fn receive_into(
        &self,
        copy: &mut Replica,
        link: &mut BlockingStream,
        primary: NodeId,
        head: &SyncHeader,
    ) -> io::Result<()> {
        copy.check_same_directory(head, None)?;
        let directories = self.retained_directories();
        let scratch = self.host.scratch_dir().join(format!("{}-renumbered", self.shared.id));
        answer_greeting(
            link,
            copy,
            head,
            ReusableData { directories: &directories, scratch: &scratch },
        )?;
        let dest = self.host.built_dir(self.shared.id);
        loop {
            let received = handle_request(link, copy, &dest);
            self.report_scrub(copy);
            let HandledRequest::Prepared(round) = received? else { continue };
            if round.without_sync_fields() != head.without_sync_fields() {
                return Err(aborted("the sync belongs to another volume"));
            }
            let prepared = PreparedSync::new(&self.host, &self.shared, primary, round);
            commit_sync(link, copy, move |copied_at| prepared.commit(copied_at))?;
            self.report_scrub(copy);
        }
    }

    pub(crate) fn report_scrub(&self, copy: &Replica) {
        let damaged = copy.checksums().damaged_blocks();
        let mut status = self.shared.status();
        status.verified_at = copy.checksums().verified_at();
        let before = std::mem::replace(&mut status.damaged_blocks, damaged);
        drop(status);
        if damaged > 0 && before == 0 {
            let volume = &self.shared.name;
            tracing::error!(
                volume,
                blocks = damaged,
                "the copy is damaged; check this node's disk"
            );
        }
        if damaged != before {
            self.host.publish();
        }
    }
}

/// Leaves most of the primary's lease for checking the copy.
const SUSPICIOUS_SILENCE: Millis = Millis::from_secs(6);

const CHECK_BEFORE_BUILD: Duration = Duration::from_secs(3);

/// This much is scrubbed between two checks of the order.
pub(crate) const CHECK_BYTES: u64 = 16 * 1024 * 1024;

const GREETING_TIMEOUT: Duration = Duration::from_secs(5);

/// A greeting includes all labels of the volume.
const GREETING_BYTES_MAX: u32 = 1024 * 1024;

/// The primary sends a request every second, and gives up on a stream long before this.
const LEASE_REQUEST_TIMEOUT: Duration = Duration::from_secs(30);
