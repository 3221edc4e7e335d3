//! The primary's role: sends syncs to the standby, and the requests that extend its tasks' leases.

use std::io;
use std::sync::{Arc, Mutex, MutexGuard};
use std::time::Duration;

use interfaces::peers::PeerStream;
use interfaces::volumes::HolderAnswer;
use replication::frame::{Frame, Head};
use replication::{Round, Sender};
use runtime::VolumeWriters;
use tokio::io::{AsyncReadExt, AsyncWriteExt};
use types::{NodeId, ReplicaState, Volume, VolumePhase};

use crate::duty::Duty;
use crate::link::within;
use crate::{TICK, blocking, lock, now};

/// A volume's block hashes and the writes since the last sync. They outlive a role, because after a
/// move they prove that the old directory can be deleted.
#[derive(Clone, Default)]
pub(crate) struct Source(Arc<Mutex<Option<(Sender, VolumeWriters)>>>);

impl Source {
    pub(crate) fn lock(&self) -> MutexGuard<'_, Option<(Sender, VolumeWriters)>> {
        lock(&self.0)
    }

    pub(crate) fn take(&self) -> Option<Sender> {
        lock(&self.0).take().map(|(sender, _)| sender)
    }

    pub(crate) async fn release(&self) {
        let source = self.clone();
        let _ = blocking(move || Ok(source.take().is_some())).await;
    }
}

impl Duty {
    /// Returns when the role has ended, or if the directory cannot be marked.
    pub(crate) async fn be_home(&self, source: &Source) -> io::Result<()> {
        self.blocking(Self::settle).await?;
        self.slot.set_found(self.volume.generation, ReplicaState::Open);
        {
            let mut status = self.slot.status();
            (status.copied_at, status.home_heard_at, status.round) = (None, None, None);
            status.problem = None;
        }
        self.node.publish();
        if let Some(holder) = self.volume.holder {
            let _ = tokio::join!(self.during(self.ask(holder)), self.send_rounds(holder, source));
            return Ok(());
        }
        source.release().await;
        while self.check().is_ok() {
            // The first task makes the folder.
            self.blocking(Self::mark).await?;
            self.pause(TICK).await;
        }
        Ok(())
    }

    pub(crate) fn head(&self) -> Head {
        let Volume { id, name, generation, .. } = &*self.volume;
        Head { id: id.to_string(), name: name.clone(), generation: *generation, ..Head::default() }
    }

    async fn ask(&self, holder: NodeId) {
        loop {
            if let Ok(stream) = (self.node.open)(holder).await {
                let _ = self.ask_on(holder, stream).await;
                self.slot.breaks.send_replace(());
            }
            tokio::time::sleep(TICK).await;
        }
    }

    async fn ask_on(&self, holder: NodeId, mut stream: PeerStream) -> io::Result<()> {
        let (mut bytes, generation) = (Vec::new(), self.volume.generation);
        Frame::Questions(self.head()).write(&mut bytes)?;
        loop {
            // An answer would let the tasks keep writing to a disk that no longer counts.
            if self.slot.status().failure.is_some() {
                tokio::time::sleep(TICK).await;
                continue;
            }
            bytes.push(b'?');
            // The lease counts from before the request is sent, and the standby's promise from
            // after it has arrived. So the lease ends first, however long the network takes.
            let asked = now();
            within(ANSWER_LIMIT, async {
                stream.write_all(&std::mem::take(&mut bytes)).await?;
                stream.flush().await?;
                stream.read_u8().await
            })
            .await?;
            let synced = self.slot.status().copied_at;
            self.node.answers.send_modify(|all| {
                all.insert(self.slot.id, HolderAnswer { holder, generation, asked, synced });
            });
            tokio::time::sleep(TICK).await;
        }
    }
}

pub(crate) fn is_catching_up(volume: &Volume) -> bool {
    volume.phase == VolumePhase::CatchingUp
        || volume.phase == VolumePhase::Stopping && volume.target.is_some()
}

/// If every pause is going to be long, syncs are spaced so that pauses take at most 1 % of the
/// time.
pub(crate) fn rest(round: &Round) -> Duration {
    let is_large = round.whole_bytes > LARGE_BYTES || round.listed > LARGE_FILES;
    round.pause.as_duration() * if is_large { 100 } else { 0 }
}

pub(crate) fn remark(sender: &Sender, writers: &VolumeWriters, round: &Round) -> Option<String> {
    if let Some(file) = sender.scanner.damaged() {
        return Some(format!(
            "{file:?} changed on the primary although nothing wrote to it, so the standby keeps \
             its version; check the disk, and move the volume to the standby"
        ));
    }
    let cause = match (sender.scanner.missed(), writers.untracked()) {
        (Some(file), _) => format!("the tracker missed a write to {file:?}: whole files are read"),
        (_, Some(reason)) => format!("whole files are read: {reason}"),
        _ if round.whole_bytes > LARGE_BYTES => "memory-mapped files are read whole".into(),
        _ if round.listed > LARGE_FILES => {
            format!("{} files are listed in each round", round.listed)
        }
        _ => return None,
    };
    Some(match rest(round).as_secs() {
        0 => cause,
        seconds => format!("{cause}; rounds are at least {seconds} s apart"),
    })
}

/// Leaves time for a new stream before the lease ends.
const ANSWER_LIMIT: Duration = Duration::from_secs(8);

/// This and the next limit each add about 50 ms to a pause.
const LARGE_BYTES: u64 = 128 * 1024 * 1024;
const LARGE_FILES: usize = 20_000;
