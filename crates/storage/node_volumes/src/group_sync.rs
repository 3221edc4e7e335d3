//! Syncs all volumes of a task together, on the primary.
//!
//! Each volume has its own loop and its own stream. Whichever loop finds a sync due runs it for the
//! whole group and publishes the result to the others, so the group syncs at its shortest period.
//! While a member that the standby already has cannot sync, no member does: their copies would
//! otherwise show different moments just when a failover needs them.

use std::io;
use std::sync::Arc;

use replication::frame::Head;
use replication::{Changes, GroupError, NoWriters, Round, Sender, Writers, sync_together};
use runtime::VolumeWriters;
use tokio::sync::{Mutex, OwnedMutexGuard, watch};
use tokio::time::Instant;
use types::{NodeId, Volume, VolumePhase};

use crate::duty::Duty;
use crate::home::{Source, is_catching_up, remark};
use crate::link::{Link, OnDuty, ended};
use crate::{TICK, blocking, lock, now};

/// A volume whose primary is this node. It exists for as long as one worker's role does.
pub(crate) struct Member {
    pub(crate) duty: Duty,
    standby: NodeId,
    pub(crate) source: Source,
    /// Held while the stream is in use. A group's locks are taken in the order of their IDs.
    pub(crate) stream: Arc<Mutex<Stream>>,
    pub(crate) results: watch::Sender<Option<Synced>>,
}

#[derive(Default)]
pub(crate) struct Stream {
    /// A stream that has been greeted.
    pub(crate) link: Option<Link>,
    /// Identifies the volume that the greeting named.
    created_at_ms: u64,
    has_synced: bool,
    /// Its first sync failed, so it syncs alone until one succeeds.
    is_apart: bool,
}

/// The result of a sync, for one member.
#[derive(Clone)]
pub(crate) struct Synced {
    /// The member's record when the sync began.
    pub(crate) volume: Volume,
    pub(crate) began: Instant,
    /// `None` without a directory, and if the sync could only read ahead.
    pub(crate) round: Result<Option<Round>, Arc<io::Error>>,
}

/// A member during one sync.
struct Part {
    member: Arc<Member>,
    volume: Volume,
    stream: OwnedMutexGuard<Stream>,
    /// For a new stream.
    greeting: Option<Head>,
}

/// Containers that cannot be frozen: one pass reads ahead while they run, and ends the sync.
struct Unfrozen(bool);

impl Member {
    /// Makes the volume available to the other members of its group, until the result is dropped.
    pub(crate) fn join(duty: &Duty, standby: NodeId, source: &Source) -> Arc<Self> {
        let member = Arc::new(Self {
            duty: duty.clone(),
            standby,
            source: source.clone(),
            stream: Arc::default(),
            results: watch::Sender::default(),
        });
        *lock(&duty.slot.member) = Arc::downgrade(&member);
        member
    }

    pub(crate) fn volume(&self) -> io::Result<Volume> {
        self.duty.check()?;
        let order = self.duty.slot.orders.borrow();
        order.as_ref().map(|order| order.volume.clone()).ok_or_else(|| ended("it has no order"))
    }

    /// Syncs the group and publishes the result, unless `is_done` finds that another member has
    /// done so in the meantime.
    pub(crate) async fn sync(self: &Arc<Self>, is_done: impl Fn() -> bool) -> io::Result<()> {
        let mut streams = Vec::new();
        for member in self.gather().await? {
            let stream = self.duty.during(Arc::clone(&member.stream).lock_owned()).await?;
            streams.push((member, stream));
        }
        if is_done() {
            return Ok(());
        }
        let began = Instant::now();
        let is_own = |member: &Arc<Self>| Arc::ptr_eq(member, self);
        let is_alone = streams.iter().any(|(member, stream)| is_own(member) && stream.is_apart);
        streams.retain(|(member, stream)| is_own(member) || !(is_alone || stream.is_apart));
        let mut parts = Vec::new();
        for (member, stream) in streams {
            let mut part = Part { volume: member.volume()?, member, stream, greeting: None };
            match part.prepare().await {
                Ok(true) => parts.push(part),
                Ok(false) if is_own(&part.member) => {
                    part.publish(began, Ok(None));
                    return Ok(());
                }
                Err(error) if is_own(&part.member) => return Err(error),
                Ok(false) if lacks_data(&part.member.duty, &part.volume).await? => {
                    return Err(waits_for(&part.volume.name, "its directory is missing"));
                }
                Err(error) if part.is_essential() => {
                    return Err(waits_for(&part.volume.name, error));
                }
                Ok(false) | Err(_) => {}
            }
        }
        blocking(move || {
            let result = send(&mut parts);
            publish(&mut parts, began, result);
            Ok(())
        })
        .await
    }

    /// Returns the members that have the same standby, in the order of their IDs.
    async fn gather(self: &Arc<Self>) -> io::Result<Vec<Arc<Self>>> {
        // The members' duties begin at almost the same time.
        let deadline = Instant::now() + TICK;
        loop {
            let (members, absent) = self.find_members();
            if absent.is_empty() || Instant::now() > deadline {
                return match absent.iter().find(|volume| volume.holder_is_whole) {
                    Some(volume) => Err(waits_for(&volume.name, "it is not being synced")),
                    None => Ok(members),
                };
            }
            self.duty.during(tokio::time::sleep(TICK / 50)).await?;
        }
    }

    /// Also returns the records of the members that have not joined.
    fn find_members(self: &Arc<Self>) -> (Vec<Arc<Self>>, Vec<Volume>) {
        let Duty { node, slot, .. } = &self.duty;
        let group = slot.orders.borrow().as_ref().map(|order| order.group.clone());
        let group = group.unwrap_or_default();
        let mut members = Vec::new();
        let mut absent = Vec::new();
        for other in lock(&node.slots).values() {
            if other.id == slot.id {
                members.push(Arc::clone(self));
            } else if group.contains(&other.id) {
                let volume = other.orders.borrow().as_ref().map(|order| order.volume.clone());
                let places = (Some(node.id), Some(self.standby));
                let Some(volume) = volume.filter(|one| (one.home, one.holder) == places) else {
                    continue;
                };
                let member = lock(&other.member).upgrade();
                match member.filter(|member| member.duty.check().is_ok()) {
                    Some(member) => members.push(member),
                    None => absent.push(volume),
                }
            }
        }
        (members, absent)
    }
}

impl Part {
    /// `true` if the standby may have a whole copy of it.
    fn is_essential(&self) -> bool {
        let has_failed = self.member.duty.slot.status().failure.is_some();
        self.volume.holder_is_whole
            || self.stream.has_synced
            || has_failed && self.volume.expects_data()
    }

    /// Checks the directory, and opens a stream if there is none. `false` without a directory.
    async fn prepare(&mut self) -> io::Result<bool> {
        let duty = &self.member.duty;
        // A volume without data moves as an empty one, unless that data was lost.
        if (self.volume.target.is_some() || self.volume.phase == VolumePhase::Sealing)
            && !lacks_data(duty, &self.volume).await?
        {
            duty.create().await?;
        }
        let local = duty.blocking(|duty| duty.mark().and_then(|()| duty.own_folder())).await?;
        if let Some(failure) = duty.slot.status().failure.clone() {
            return Err(ended(failure));
        }
        let Some(local) = local else { return Ok(false) };
        // The report names such a container for just as long as it is there.
        duty.node.runtime.check_volume_of_tasks(&self.volume.name).map_err(ended)?;
        if self.stream.link.is_none() || self.stream.created_at_ms != local.created_at_ms {
            self.stream.link = None;
            self.greeting = Some(Head {
                created_at_ms: local.created_at_ms,
                labels: local.labels,
                replaced_by: local.mark.and_then(|mark| mark.job).unwrap_or(0),
                ..duty.head()
            });
        }
        Ok(true)
    }

    fn greet(&mut self, sender: &mut Sender) -> io::Result<()> {
        let Some(head) = self.greeting.take() else { return Ok(()) };
        let mut link = Link::open(&self.member.duty, self.member.standby)?;
        self.stream.created_at_ms = head.created_at_ms;
        sender.greet(&mut link, head)?;
        self.stream.link = Some(link);
        Ok(())
    }

    /// The last sync of a move counts only if no container ran during it.
    fn check_sealed(&self) -> io::Result<()> {
        match self.volume.phase {
            VolumePhase::Sealing => {
                self.member.duty.node.runtime.check_volume_idle(&self.volume.name)
            }
            _ => Ok(()),
        }
    }

    fn record(&mut self, sender: &Sender, writers: &VolumeWriters, round: Round) {
        let slot = &self.member.duty.slot;
        let Round { pause, freeze_time, listed, bytes, .. } = round;
        tracing::debug!(
            volume = slot.name,
            pause_ms = pause.0,
            freeze_ms = freeze_time.0,
            listed,
            bytes,
            "round confirmed"
        );
        let remark = remark(sender, writers, &round);
        let mut status = slot.status();
        let has_fault = sender.scanner.missed().is_some() || sender.scanner.damaged().is_some();
        if has_fault && status.remark != remark {
            tracing::error!(volume = slot.name, "{}", remark.as_deref().unwrap_or_default());
        }
        status.copied_at = Some(round.frozen_at);
        status.round = Some(round);
        status.problem = None;
        status.remark = remark;
        status.rest_ticks = 0;
        status.read_failed_at = None;
        drop(status);
        self.stream.has_synced = true;
        if std::mem::take(&mut self.stream.is_apart) {
            slot.sync_now.send_replace(());
        }
    }

    fn publish(&self, began: Instant, round: io::Result<Option<Round>>) {
        let synced = Synced { volume: self.volume.clone(), began, round: round.map_err(Arc::new) };
        self.member.results.send_replace(Some(synced));
    }
}

/// For a volume without a directory: `true` if it had data, and no user has removed that.
async fn lacks_data(duty: &Duty, volume: &Volume) -> io::Result<bool> {
    let is_removed =
        |duty: &Duty| Ok(duty.node.runtime.volumes().tombstones().contains(&duty.slot.id));
    Ok(volume.expects_data() && !duty.blocking(is_removed).await?)
}

/// Returns one result for each part, or none if the sync could only read ahead. Blocks.
fn send(parts: &mut [Part]) -> Result<Vec<Round>, GroupError> {
    let members: Vec<Arc<Member>> = parts.iter().map(|part| Arc::clone(&part.member)).collect();
    let mut sources: Vec<_> = members.iter().map(|member| member.source.lock()).collect();
    let mut senders = Vec::new();
    let mut writers = Vec::new();
    for (at, (part, source)) in parts.iter_mut().zip(&mut sources).enumerate() {
        let runtime = &part.member.duty.node.runtime;
        let name = &part.volume.name;
        let (sender, own_writers) = source.get_or_insert_with(|| {
            (Sender::new(runtime.volumes().path(name)), runtime.volume_writers(name))
        });
        part.greet(sender).map_err(|error| GroupError { member: Some(at), error })?;
        senders.push(sender);
        writers.push(own_writers);
    }
    let _folders: Vec<_> = members.iter().map(|member| lock(&member.duty.slot.folder)).collect();
    let cannot_freeze = parts.iter().any(|part| is_catching_up(&part.volume))
        && writers.iter().any(|writers| writers.check_shims().is_err());
    if cannot_freeze {
        return match sync(parts, &mut senders, &mut Unfrozen(false)) {
            Err(failure) if failure.error.kind() != io::ErrorKind::ResourceBusy => Err(failure),
            _ => Ok(Vec::new()),
        };
    }
    parts.iter().try_for_each(Part::check_sealed)?;
    let mut together = VolumeWriters::together(writers.iter_mut().map(|one| &mut **one).collect());
    let rounds = sync(parts, &mut senders, &mut together)?;
    drop(together);
    for (at, part) in parts.iter_mut().enumerate() {
        part.record(senders[at], writers[at], rounds[at]);
    }
    parts.iter().try_for_each(Part::check_sealed)?;
    Ok(rounds)
}

fn sync(
    parts: &mut [Part],
    senders: &mut [&mut Sender],
    writers: &mut dyn Writers,
) -> Result<Vec<Round>, GroupError> {
    fn on_duty<T>(
        duties: &[Duty],
        writers: &mut dyn Writers,
        work: impl FnOnce(&mut dyn Writers) -> T,
    ) -> T {
        match duties.split_first() {
            Some((first, rest)) => on_duty(rest, &mut OnDuty(first, writers), work),
            None => work(writers),
        }
    }
    let duties: Vec<Duty> = parts.iter().map(|part| part.member.duty.clone()).collect();
    let links = parts.iter_mut().map(|part| part.stream.link.as_mut());
    let mut links = links.collect::<Option<Vec<_>>>().ok_or_else(|| ended("it has no stream"))?;
    on_duty(&duties, writers, |writers| sync_together(senders, &mut links, writers))
}

fn publish(parts: &mut [Part], began: Instant, result: Result<Vec<Round>, GroupError>) {
    let GroupError { member, error } = match result {
        Ok(rounds) => {
            for (at, part) in parts.iter().enumerate() {
                part.publish(began, Ok(rounds.get(at).copied()));
            }
            return;
        }
        Err(failure) => failure,
    };
    let mut kind = error.kind();
    let mut cause = error.to_string();
    if kind != io::ErrorKind::ResourceBusy {
        parts.iter_mut().for_each(|part| part.stream.link = None);
        let is_group = parts.len() > 1;
        if let Some(culprit) = member.map(|at| &mut parts[at]) {
            culprit.member.duty.note_read_error(&error);
            cause = waits_for(&culprit.volume.name, cause).to_string();
            if is_group && !culprit.is_essential() {
                culprit.stream.is_apart = true;
                // The others can try again at once.
                kind = io::ErrorKind::ConnectionAborted;
            }
        }
    }
    for (at, part) in parts.iter().enumerate() {
        let own = match member {
            Some(culprit) if culprit == at => io::Error::new(error.kind(), error.to_string()),
            _ => io::Error::new(kind, cause.clone()),
        };
        part.publish(began, Err(own));
    }
}

fn waits_for(name: &str, reason: impl std::fmt::Display) -> io::Error {
    let message = format!("waiting for volume {name}, which is synced together with it: {reason}");
    io::Error::new(io::ErrorKind::ResourceBusy, message)
}

impl Duty {
    /// Errors of a stream never have an error number, so the standby's disk is not blamed on this
    /// node.
    pub(crate) fn note_read_error(&self, error: &io::Error) {
        if replication::is_disk_error(error) {
            self.slot.status().read_failed_at = Some(now());
        }
    }
}

impl Writers for Unfrozen {
    fn freeze(&mut self) -> io::Result<Changes> {
        if self.0 { Err(io::ErrorKind::ResourceBusy.into()) } else { NoWriters.freeze() }
    }

    fn changes_of(&mut self, member: usize) -> io::Result<Changes> {
        NoWriters.changes_of(member)
    }

    fn proceed(&mut self) -> io::Result<()> {
        Ok(())
    }

    fn thaw(&mut self) -> bool {
        self.0 = true;
        false
    }
}
