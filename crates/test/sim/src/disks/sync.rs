//! The requests from a primary to its standby, with or without a sync, and their answers.

use base::{Millis, Timestamp};
use interfaces::volumes::StandbyAck;
use interfaces::volumes::volume_data::{self, DataVersion, Disposal, Participation, SyncReadiness};
use types::lineage::Lineage;
use types::{NodeId, ReplicaState, Volume, VolumeId, VolumePhase, WriterState};

use super::{Data, Disks, SCRUB_PERIOD, SECOND, SimNode, StandbyCopy};

/// A request. The same message comes back as the answer.
#[derive(Clone)]
pub(crate) struct SyncMessage {
    pub from: NodeId,
    pub to: NodeId,
    is_answer: bool,
    /// The primary takes nothing from the answer to such a request.
    is_for_successor: bool,
    daemon: u64,
    /// By the primary's clock, and by the true one.
    asked: Millis,
    sent: Millis,
    /// The volumes that were frozen together, and are committed together.
    volumes: Vec<Item>,
    is_verified: bool,
}

#[derive(Clone)]
struct Item {
    id: VolumeId,
    generation: u64,
    version: DataVersion,
    writers: WriterState,
    sync: Option<(Data, ReplicaState)>,
}

impl SyncMessage {
    pub(crate) fn is_on_stream_of(&self, other: &Self) -> bool {
        (self.from, self.is_for_successor) == (other.from, other.is_for_successor)
    }
}

impl SimNode {
    /// The requests that are due, one for each consistency group.
    pub(super) fn due_requests(&mut self, id: NodeId, now: Millis) -> Vec<SyncMessage> {
        let orders = self.ends.orders.borrow().clone();
        let is_served = |volume: &Volume| {
            let directory = self.parts.get(&volume.id).and_then(|part| part.directory);
            volume.primary == Some(id)
                && directory.is_some_and(|data| data.generation == volume.generation)
        };
        let mut left: Vec<_> = orders.iter().filter(|order| is_served(&order.volume)).collect();
        let mut messages = Vec::new();
        while let Some(first) = left.pop() {
            let mut group = vec![&first.volume];
            let together = left.extract_if(.., |other| {
                !self.is_outdated
                    && first.group.contains(&other.volume.id)
                    && other.volume.standby == first.volume.standby
            });
            group.extend(together.map(|order| &order.volume));
            if let Some(request) = self.request_for(&group, now) {
                messages.extend(group.iter().filter_map(|it| self.sync_successor(it, &request)));
                messages.push(request);
            }
        }
        messages
    }

    fn request_for(&mut self, group: &[&Volume], now: Millis) -> Option<SyncMessage> {
        let own = self.own_time();
        let standby = group[0].standby;
        let state = |volume: &Volume| match (volume.phase, standby) {
            (VolumePhase::Sealing, _) => ReplicaState::Sealed { version: volume.version },
            (VolumePhase::CatchingUp | VolumePhase::Stopping, Some(holder)) => {
                ReplicaState::CaughtUp { holder }
            }
            _ => ReplicaState::Open,
        };
        let mut is_asking = false;
        let mut is_syncing = false;
        for volume in group {
            let memory = &mut self.parts.get_mut(&volume.id)?.memory;
            memory.progress.take_if(|_| volume.phase == VolumePhase::Open);
            memory.greeted.take_if(|to| Some(*to) != standby);
            memory.synced.take_if(|(to, _)| Some(*to) != standby);
            // Volumes that sync on their own drift apart.
            let drift = if self.is_outdated && volume.name.ends_with('1') { SECOND } else { 0 };
            is_asking |= memory.asked.0 + SECOND <= own.0;
            is_syncing |= state(volume) != ReplicaState::Open
                || memory.synced.is_none()
                || memory.sent.0 + volume.policy().sync_period().0 <= own.0 + drift
                || self.stopping_since.is_some();
        }
        let to = standby.filter(|_| is_asking)?;

        // A volume is synced only after the standby has compared its copy with the greeting.
        let participation = |volume: &&Volume| {
            let memory = &self.parts[&volume.id].memory;
            volume_data::decide_participation(match memory.greeted {
                Some(_) => SyncReadiness::Ready,
                None => SyncReadiness::Failed { is_essential: volume.standby_is_complete },
            })
        };
        let parts: Vec<Participation> = group.iter().map(participation).collect();
        is_syncing &= !parts.contains(&Participation::Block);

        let mut volumes = Vec::new();
        for (volume, participation) in group.iter().zip(parts) {
            let joins = is_syncing && participation == Participation::Join;
            volumes.push(self.item_for(volume, joins.then(|| state(volume)))?);
        }
        let from = group[0].primary?;
        Some(SyncMessage {
            from,
            to,
            is_answer: false,
            is_for_successor: false,
            daemon: self.daemon,
            asked: own,
            sent: now,
            volumes,
            is_verified: false,
        })
    }

    /// Each volume is synced to the successor on its own, as often as the standby is asked.
    fn sync_successor(&self, volume: &Volume, request: &SyncMessage) -> Option<SyncMessage> {
        let part = self.parts.get(&volume.id)?;
        let data = part.directory?;
        let item = Item {
            id: volume.id,
            generation: volume.generation,
            version: data.version(&part.lineage),
            writers: WriterState::Active,
            sync: Some((data, ReplicaState::Open)),
        };
        let to = volume.successor?;
        Some(SyncMessage { to, is_for_successor: true, volumes: vec![item], ..request.clone() })
    }

    /// `sync` is the state that a sync leads to, or `None` for a mere lease request.
    fn item_for(&mut self, volume: &Volume, sync: Option<ReplicaState>) -> Option<Item> {
        let own = self.own_time();
        let part = self.parts.get_mut(&volume.id)?;
        let data = part.directory?;
        part.memory.asked = own;
        if sync.is_some() {
            part.memory.sent = own;
            part.lineage.advance(data.version(&part.lineage).tenure, volume.standby?);
        }

        // The last sync of a move counts only if no container runs.
        let is_used = part.memory.used_at == Some(own);
        let sync = sync.filter(|state| !is_used || !matches!(state, ReplicaState::Sealed { .. }));

        let last_sync = self.stopping_since.zip(part.memory.synced);
        let is_held = last_sync.is_some_and(|(since, (_, at))| at > since);
        Some(Item {
            id: volume.id,
            generation: volume.generation,
            version: data.version(&part.lineage),
            writers: if is_held { WriterState::Held } else { WriterState::Active },
            sync: sync.map(|state| (data, state)),
        })
    }

    /// `true` while the first sync of one of the message's volumes is on its way.
    fn is_still_filling(&mut self, message: &SyncMessage, time: Millis) -> bool {
        let own = self.own_time();
        let is_synced = |id: &VolumeId| message.volumes.iter().any(|item| item.id == *id);
        let empty = self.parts.iter_mut().filter(|(id, part)| is_synced(id) && part.copy.is_none());
        let began = empty.map(|(_, part)| *part.memory.filling_since.get_or_insert(own)).max();
        began.is_some_and(|began| own.0 < began.0 + time.0)
    }

    fn take_answer(&mut self, message: &SyncMessage) {
        let SyncMessage { from: standby, asked: sent_at, .. } = *message;
        if message.daemon != self.daemon || message.is_for_successor {
            return;
        }

        for &Item { id, generation, sync, writers, .. } in &message.volumes {
            let is_current = |data: Data| data.generation == generation;
            let part =
                self.parts.get_mut(&id).filter(|item| item.directory.is_some_and(is_current));
            let Some(memory) = part.map(|part| &mut part.memory) else { continue };
            memory.greeted = Some(standby);
            memory.writers = writers;
            if let Some((_, state)) = sync {
                memory.progress = Some(state);
                memory.synced = Some((standby, sent_at));
                memory.is_verified = message.is_verified;
            }
            let synced = memory.synced.filter(|(to, _)| *to == standby).map(|(_, at)| at);
            let answer = StandbyAck { standby, generation, sent_at, synced };
            self.ends.answers.send_modify(|answers| _ = answers.insert(id, answer));
        }
    }
}

impl Disks {
    /// Returns the answer, if the message is a request that gets one.
    pub(crate) fn deliver(&mut self, mut message: SyncMessage, now: Millis) -> Option<SyncMessage> {
        let SyncMessage { from, to, .. } = message;
        let node = self.nodes.get_mut(&to).filter(|node| node.fault.is_none())?;
        if message.is_answer {
            node.take_answer(&message);
            return None;
        }
        let own = node.own_time();
        let records = node.records();
        for item in &message.volumes {
            let volume = records.iter().find(|volume| volume.id == item.id)?;
            let part = node.parts.get_mut(&item.id).filter(|part| part.directory.is_none())?;
            let is_expected =
                volume_data::is_standby_of(to, volume, part.stored(), from, item.generation);
            if !is_expected || !part.promise(item.generation, own).renew(own) {
                return None;
            }
            part.memory.heard = Some(own);
            part.memory.writers = item.writers;

            let is_retained = |copy: &mut StandbyCopy| {
                let own = copy.data.version(&part.copy_lineage);
                // A rollback to before the first sync leaves no lineage. A real standby detects it
                // by the sync counter, in `Replica::check_same_directory`.
                let is_older =
                    own.tenure == item.version.tenure && item.version.lineage == Lineage::default();
                let disposal = volume_data::decide_overwrite(&own, &item.version);
                is_older || matches!(disposal, Disposal::Retain(_))
            };
            part.retained.extend(part.copy.take_if(is_retained).map(|copy| copy.data));
        }
        if node.is_still_filling(&message, self.first_sync_time) {
            message.volumes.iter_mut().for_each(|item| item.sync = None);
        }
        for item in &message.volumes {
            let Some((data, state)) = item.sync else { continue };
            let part = node.parts.get_mut(&item.id)?;
            // A sync sends only what changed on the primary, so it repairs only known damage.
            let is_found = |at: &Millis| {
                !node.is_outdated && (state != ReplicaState::Open || at.0 + SCRUB_PERIOD <= own.0)
            };
            let damaged_at = part.copy.and_then(|old| old.damaged_at).filter(|at| !is_found(at));
            let copy = StandbyCopy {
                data: Data { is_corrupt: data.is_corrupt || damaged_at.is_some(), ..data },
                frozen: Millis(own.0.saturating_sub(now.0 - message.sent.0)),
                moment: Timestamp(message.sent.0),
                damaged_at,
            };
            part.copy_lineage.clone_from(&item.version.lineage);
            self.destroyed.extend(part.copy.replace(copy).map(|old| (item.id, old.data)));
        }
        let is_verified = !node.is_outdated;
        Some(SyncMessage { from: to, to: from, is_answer: true, is_verified, ..message })
    }
}
