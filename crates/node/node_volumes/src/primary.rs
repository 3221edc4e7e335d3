//! The primary's role: sends syncs to the standby, and the requests that extend its tasks' leases.

use std::io;
use std::sync::Arc;
use std::time::Duration;

use interfaces::peers::PeerStream;
use interfaces::volumes::StandbyAck;
use parking_lot::{Mutex, MutexGuard};
use replication::frame::{Frame, SyncHeader};
use replication::{ReplicationSender, SyncStats};
use runtime::VolumeWriters;
use tokio::io::{AsyncReadExt, AsyncWriteExt};
use types::{NodeId, ReplicaState, Volume, VolumePhase};

use crate::blocking_stream::with_timeout;
use crate::sync_period::{LARGE_BYTES, LARGE_FILES, min_sync_interval};
use crate::worker::VolumeWorker;
use crate::{TICK, blocking, now, writer_state};

/// A volume's block hashes and the writes since the last sync. They outlive a role, because after a
/// move they prove that the old directory can be deleted.
#[derive(Clone, Default)]
pub(crate) struct SyncSource(Arc<Mutex<Option<(ReplicationSender, VolumeWriters)>>>);

impl SyncSource {
    pub(crate) fn lock(&self) -> MutexGuard<'_, Option<(ReplicationSender, VolumeWriters)>> {
        self.0.lock()
    }

    pub(crate) fn take(&self) -> Option<ReplicationSender> {
        self.0.lock().take().map(|(sender, _)| sender)
    }

    pub(crate) async fn release(&self) {
        let source = self.clone();
        let _ = blocking(move || Ok(source.take().is_some())).await;
    }
}

impl VolumeWorker {
    /// Returns when the role has ended, or if the directory cannot be marked.
    pub(crate) async fn run_primary(&self, source: &SyncSource) -> io::Result<()> {
        self.blocking(Self::tidy_primary).await?;
        self.shared.set_local_data(self.volume.generation, ReplicaState::Open);
        {
            let mut status = self.shared.status();
            status.synced_at = None;
            status.primary_heard_at = None;
            status.last_sync = None;
            status.writers = writer_state::WriterHistory::default();
            status.problem = None;
            status.disk = types::DiskActivity::Working;
        }
        self.host.publish();
        if let Some(standby) = self.volume.standby {
            let _ = tokio::join!(
                self.unless_superseded(self.renew_lease(standby)),
                self.with_successors(source, self.send_syncs(standby, source))
            );
            return Ok(());
        }
        source.release().await;
        while self.check_current().is_ok() {
            // The first task creates the directory.
            self.blocking(Self::mark_directory).await?;
            self.sleep(TICK).await;
        }
        Ok(())
    }

    pub(crate) fn header(&self) -> SyncHeader {
        let Volume { id, name, generation, .. } = &*self.volume;
        SyncHeader {
            id: id.to_string(),
            name: name.clone(),
            generation: *generation,
            ..SyncHeader::default()
        }
    }

    /// The first frame of a sync stream for this directory.
    pub(crate) fn greeting(&self, local: runtime::Volume) -> SyncHeader {
        SyncHeader {
            created_at_ms: local.created_at_ms,
            labels: local.labels,
            replaced_by: local.mark.and_then(|mark| mark.job).unwrap_or(0),
            ..self.header()
        }
    }

    async fn renew_lease(&self, standby: NodeId) {
        let mut probe = None;
        loop {
            self.wait_for_disk(&mut probe).await;
            if let Ok(stream) = (self.host.open_peer)(standby).await {
                let _ = self.renew_lease_on(standby, stream, &mut probe).await;
                self.shared.close_stream.send_replace(());
            }
            tokio::time::sleep(TICK).await;
        }
    }

    async fn renew_lease_on(
        &self,
        standby: NodeId,
        mut stream: PeerStream,
        probe: &mut Option<crate::DiskProbe>,
    ) -> io::Result<()> {
        let mut bytes = Vec::new();
        let generation = self.volume.generation;
        Frame::Questions(self.header()).write(&mut bytes)?;
        loop {
            // A response would renew the lease, and let the tasks keep writing to a failed disk.
            if self.shared.status().failure.is_some() {
                tokio::time::sleep(TICK).await;
                continue;
            }
            self.wait_for_disk(probe).await;
            let writers = self.observe_writers();
            bytes.push(writer_state::to_request(writers));
            // The lease counts from before the request is sent, and the standby's promise from
            // after it has arrived. So the lease ends first, however long the network takes.
            let sent_at = now();
            send_request(&mut stream, &std::mem::take(&mut bytes)).await?;
            self.shared.status().writers.confirmed = writers;
            let synced = self.shared.status().synced_at;
            self.host.standby_answers.send_modify(|all| {
                all.insert(self.shared.id, StandbyAck { standby, generation, sent_at, synced });
            });
            let _ = tokio::time::timeout(TICK, self.shared.renew_now.notified()).await;
        }
    }
}

/// Sends a request on a lease stream, and waits for the response.
pub(crate) async fn send_request(stream: &mut PeerStream, bytes: &[u8]) -> io::Result<()> {
    with_timeout(ANSWER_TIMEOUT, async {
        stream.write_all(bytes).await?;
        stream.flush().await?;
        stream.read_u8().await.map(drop)
    })
    .await
}

pub(crate) fn is_catching_up(volume: &Volume) -> bool {
    volume.phase == VolumePhase::CatchingUp
        || volume.phase == VolumePhase::Stopping && volume.target.is_some()
}

pub(crate) fn sync_remark(
    sender: &ReplicationSender,
    writers: &VolumeWriters,
    stats: &SyncStats,
) -> Option<String> {
    if let Some(file) = sender.scanner.damaged_file() {
        return Some(format!(
            "{file:?} changed on the primary although nothing wrote to it, so the standby keeps \
             its version; check the disk, and move the volume to the standby"
        ));
    }
    let cause = match (sender.scanner.missed_write(), writers.untracked()) {
        (Some(file), _) => {
            format!("the change tracker missed a write to {file:?}: reading whole files")
        }
        (_, Some(reason)) => format!("reading whole files: {reason}"),
        _ if stats.whole_bytes > LARGE_BYTES => "memory-mapped files are read in full".into(),
        _ if stats.listed > LARGE_FILES => {
            format!("{} files are listed in each sync", stats.listed)
        }
        _ => return None,
    };
    Some(match min_sync_interval(stats).as_secs() {
        0 => cause,
        seconds => format!("{cause}; syncs are at least {seconds} s apart"),
    })
}

/// Leaves time for a new stream before the lease ends.
const ANSWER_TIMEOUT: Duration = Duration::from_secs(8);
