//! The duty of a volume's home.
//!
//! Owns: when a round is due, the steps of a move, and the questions that prolong the lease.
//! Does not know: how a round finds changes.
//! Invariant: a volume is reported as sealed only after a round that began when the order asked
//! for it, and during which no container ran.

use std::io;
use std::sync::{Arc, Mutex};
use std::time::Duration;

use copy::frame::{Frame, Head};
use copy::{Changes, NoWriters, Round, Sender, Writers};
use ports::peers::PeerStream;
use ports::volumes::HolderAnswer;
use runtime::VolumeWriters;
use tokio::io::{AsyncReadExt, AsyncWriteExt};
use tokio::time::{Instant, timeout_at};
use types::{NodeId, ReplicaState, Volume, VolumePhase};

use crate::duty::Duty;
use crate::link::{Link, OnDuty, ended, within};
use crate::{TICK, blocking, lock, now};

/// The hashes of a volume and the changes since. They outlive a duty: after a move they prove that
/// the folder can go.
#[derive(Clone, Default)]
pub(crate) struct Source(Arc<Mutex<Option<(Sender, VolumeWriters)>>>);

/// A stream that has been greeted, for the volume that was made at that time.
type Greeted = (Link, u64);

/// Containers that cannot be frozen: one pass reads ahead while they run, and ends the round.
struct Unfrozen(bool);

impl Source {
    pub(crate) fn take(&self) -> Option<Sender> {
        lock(&self.0).take().map(|(sender, _)| sender)
    }

    pub(crate) async fn release(&self) {
        let source = self.clone();
        let _ = blocking(move || Ok(source.take().is_some())).await;
    }
}

impl Duty {
    /// Returns when the duty is over, or the folder cannot be marked.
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

    async fn send_rounds(&self, holder: NodeId, source: &Source) {
        if matches!(self.volume.phase, VolumePhase::Opening | VolumePhase::Replacing) {
            return self.over().await;
        }
        let (mut orders, mut link, mut slow) = (self.slot.orders.clone(), None, 0);
        while self.check().is_ok() {
            let Some(volume) = orders.borrow_and_update().clone().map(|one| one.volume) else {
                return;
            };
            let began = Instant::now();
            let mut sync_now = self.slot.sync_now.subscribe();
            let round = match self.round(holder, &volume, source, &mut link).await {
                Ok(round) => round,
                Err(error) => {
                    self.complain(&error).await;
                    continue;
                }
            };
            let is_moving = is_catching_up(&volume);
            slow = if is_moving { slow + 1 } else { 0 };
            let (step, period) = match round {
                Some(_) if volume.phase == VolumePhase::Sealing => {
                    (Some(ReplicaState::Sealed { version: volume.version }), 3_600 * TICK)
                }
                _ if is_moving && (began.elapsed() < TICK || slow >= SLOW_ROUNDS_MAX) => {
                    (Some(ReplicaState::CaughtUp { holder }), began.elapsed() + 2 * TICK)
                }
                _ if is_moving => (None, Duration::ZERO),
                Some(round) => {
                    (None, volume.policy().round_period().as_duration().max(rest(&round)))
                }
                None => (None, TICK),
            };
            self.slot.status().step = step;
            self.node.publish();
            // Not for the stop of the tasks, which a freeze would only hold up.
            let is_urgent = |next: &Volume| match next.phase {
                VolumePhase::Stopping => false,
                VolumePhase::Sealing => next.version != volume.version,
                phase => phase != volume.phase || next.labels != volume.labels,
            };
            let changed =
                orders.wait_for(|next| next.as_ref().is_none_or(|one| is_urgent(&one.volume)));
            let urgent = async {
                tokio::select! {
                    biased;
                    _ = sync_now.changed() => {}
                    _ = async { changed.await.is_ok() } => {}
                }
            };
            let _ = self.during(timeout_at(began + period, urgent)).await;
        }
    }

    /// `None` without a folder, and when it could only read ahead.
    async fn round(
        &self,
        holder: NodeId,
        volume: &Volume,
        source: &Source,
        link: &mut Option<Greeted>,
    ) -> io::Result<Option<Round>> {
        // A volume without data moves as an empty one, unless that data was lost.
        let is_removed =
            |duty: &Self| Ok(duty.node.runtime.volume_tombstones().contains(&duty.slot.id));
        if (volume.target.is_some() || volume.phase == VolumePhase::Sealing)
            && (!volume.expects_data() || self.blocking(is_removed).await?)
        {
            self.create().await?;
        }
        let local = self.blocking(|duty| duty.mark().and_then(|()| duty.own_folder())).await?;
        let Some(local) = local else { return Ok(None) };
        // The report names such a container for just as long as it is there.
        self.node.runtime.check_volume_of_tasks(&volume.name).map_err(ended)?;
        let created_at_ms = local.created_at_ms;
        let (mut stream, greeting) = match link.take().filter(|(_, made)| *made == created_at_ms) {
            Some((stream, _)) => (stream, None),
            None => {
                let stream = self.during((self.node.open)(holder)).await?.map_err(ended)?;
                let head = Head { created_at_ms, labels: local.labels, ..self.head() };
                (Link::new(stream, self, self.slot.breaks.subscribe()), Some(head))
            }
        };
        let (source, volume) = (source.clone(), volume.clone());
        let work = self.blocking(move |duty| {
            let (runtime, mut source) = (&duty.node.runtime, lock(&source.0));
            let (sender, writers) = source.get_or_insert_with(|| {
                (
                    Sender::new(runtime.volume_path(&volume.name)),
                    runtime.volume_writers(&volume.name),
                )
            });
            greeting.map_or(Ok(()), |head| sender.greet(&mut stream, head))?;
            match duty.send(&volume, sender, writers, &mut stream) {
                Err(error) if error.kind() != io::ErrorKind::ResourceBusy => Err(error),
                round => Ok((stream, round)),
            }
        });
        let (stream, round) = work.await?;
        *link = Some((stream, created_at_ms));
        round
    }

    fn send(
        &self,
        volume: &Volume,
        sender: &mut Sender,
        writers: &mut VolumeWriters,
        link: &mut Link,
    ) -> io::Result<Option<Round>> {
        let _folder = lock(&self.slot.folder);
        if is_catching_up(volume) && writers.check_shims().is_err() {
            return match sender.round(link, &mut OnDuty(self, &mut Unfrozen(false))) {
                Err(error) if error.kind() != io::ErrorKind::ResourceBusy => Err(error),
                _ => Ok(None),
            };
        }
        let check_sealed = || match volume.phase {
            VolumePhase::Sealing => self.node.runtime.check_volume_idle(&volume.name),
            _ => Ok(()),
        };
        check_sealed()?;
        let had_missed = sender.scanner.missed().is_some();
        let round = sender.round(link, &mut OnDuty(self, writers))?;
        check_sealed()?;
        let (name, Round { pause, bytes, .. }) = (&volume.name, round);
        tracing::debug!(volume = name, pause_ms = pause.0, bytes, "round confirmed");
        if let Some(file) = sender.scanner.missed().filter(|_| !had_missed) {
            tracing::error!(
                volume = name,
                ?file,
                "the tracker missed a write; whole files are read"
            );
        }
        let mut status = self.slot.status();
        (status.copied_at, status.round) = (Some(round.frozen_at), Some(round));
        (status.problem, status.remark) = (None, remark(sender, writers, &round));
        status.rest_ticks = 0;
        drop(status);
        if volume.phase == VolumePhase::Open {
            sender.scanner.check_some()?;
        }
        Ok(Some(round))
    }
}

pub(crate) fn is_catching_up(volume: &Volume) -> bool {
    volume.phase == VolumePhase::CatchingUp
        || volume.phase == VolumePhase::Stopping && volume.target.is_some()
}

/// Keeps pauses that will be long each time to a hundredth of the time.
fn rest(round: &Round) -> Duration {
    let is_large = round.whole_bytes > LARGE_BYTES || round.files > LARGE_FILES;
    round.pause.as_duration() * if is_large { 100 } else { 0 }
}

fn remark(sender: &Sender, writers: &VolumeWriters, round: &Round) -> Option<String> {
    let cause = match (sender.scanner.missed(), writers.untracked()) {
        (Some(file), _) => format!("the tracker missed a write to {file:?}: whole files are read"),
        (_, Some(reason)) => format!("whole files are read: {reason}"),
        _ if round.whole_bytes > LARGE_BYTES => "memory-mapped files are read whole".into(),
        _ if round.files > LARGE_FILES => format!("{} files are listed in each round", round.files),
        _ => return None,
    };
    Some(match rest(round).as_secs() {
        0 => cause,
        seconds => format!("{cause}; rounds are at least {seconds} s apart"),
    })
}

impl Writers for Unfrozen {
    fn freeze(&mut self) -> io::Result<Changes> {
        if self.0 { Err(io::ErrorKind::ResourceBusy.into()) } else { NoWriters.freeze() }
    }

    fn proceed(&mut self) -> io::Result<()> {
        Ok(())
    }

    fn thaw(&mut self) -> bool {
        self.0 = true;
        false
    }
}

/// Leaves time for a new stream before the lease ends.
const ANSWER_LIMIT: Duration = Duration::from_secs(8);

/// Then the tasks are stopped for a move though rounds take more than a second.
const SLOW_ROUNDS_MAX: u32 = 5;

/// Each takes some 50 ms of a pause.
const LARGE_BYTES: u64 = 128 * 1024 * 1024;
const LARGE_FILES: usize = 20_000;
