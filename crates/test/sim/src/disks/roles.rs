//! How a node's data changes its role: copies are promoted, and old data is deleted or retained.

use base::Millis;
use types::last_copy::{self, Deletion, LastCopyError};
use types::{HandoverKind, NodeId, ReplicaState, Volume, VolumePhase};

use super::{DaemonMemory, Data, Disks};

impl Disks {
    pub(super) fn follow(
        &mut self,
        id: NodeId,
        volume: &Volume,
        now: Millis,
    ) -> Result<(), String> {
        let node = self.node(id);
        let own = node.own_time();
        let can_open = node.cannot_open_until <= now;
        let part = node.parts.entry(volume.id).or_default();
        part.name.clone_from(&volume.name);
        part.memory.problem = None;
        if volume.standby == Some(id) {
            part.promise(volume.generation, own);
        }
        if volume.primary != Some(id) {
            self.retire_data(id, volume);
            return Ok(());
        }
        let is_open = part.directory.is_some_and(|data| data.generation == volume.generation);
        if is_open || volume.phase == VolumePhase::Replacing {
            return Ok(());
        }
        let opened = match volume.handover.map(|arrival| arrival.kind) {
            None => Data::empty(volume.generation),
            // The volume has come back from a node that could not open it.
            Some(_) if volume.phase != VolumePhase::Opening => {
                let Some(data) = part.directory.take() else { return Ok(()) };
                self.history.check_loss(volume, data)?;
                data
            }
            Some(HandoverKind::Empty) => Data::empty(volume.generation),
            Some(HandoverKind::Failover)
                if part.promise(volume.generation - 1, own).close() > own =>
            {
                return Ok(());
            }
            Some(_) if !can_open => {
                part.memory.problem = Some("the directory cannot be built".into());
                return Ok(());
            }
            Some(kind) => {
                let copy =
                    part.copy.take().filter(|item| item.data.generation + 1 == volume.generation);
                let copy =
                    copy.ok_or_else(|| format!("{} opens without a current copy", volume.name))?;
                self.history.check_loss(volume, copy.data)?;
                if kind == HandoverKind::Move {
                    self.openings.1 += 1;
                } else {
                    self.history.check_moment(volume, copy.moment)?;
                    self.openings.0 += 1;
                }
                copy.data
            }
        };
        self.install(id, volume, opened);
        Ok(())
    }

    /// Makes `data` the directory of the record's generation, and retains whatever is in the way.
    pub(super) fn install(&mut self, id: NodeId, volume: &Volume, data: Data) {
        let data = Data { generation: volume.generation, ..data };
        let part = self.node(id).parts.entry(volume.id).or_default();
        let old = part.directory.replace(data);
        part.retained.extend(old.into_iter().chain(part.copy.take().map(|copy| copy.data)));
        part.memory = DaemonMemory::default();
        self.history.open(volume.id, data);
    }

    /// Deals with the data on a node that is not the primary.
    fn retire_data(&mut self, id: NodeId, volume: &Volume) {
        let Some(part) = self.nodes.get_mut(&id).and_then(|node| node.parts.get_mut(&volume.id))
        else {
            return;
        };
        if volume.phase == VolumePhase::Opening {
            return;
        }
        if let Some(data) = part.directory.take_if(|data| data.generation < volume.generation) {
            let was_moved = data.generation + 1 == volume.generation
                && volume
                    .handover
                    .is_some_and(|item| item.kind == HandoverKind::Move && item.from == id);
            let is_sealed = matches!(part.memory.progress, Some(ReplicaState::Sealed { .. }));
            let deletion = Deletion::FormerPrimary {
                is_unchanged: was_moved && is_sealed,
                is_verified: part.memory.is_verified,
            };
            match last_copy::check(deletion) {
                Ok(_) => self.destroyed.push((volume.id, data)),
                Err(_) => part.retained.push(data),
            }
            part.memory = DaemonMemory { promise: part.memory.promise, ..DaemonMemory::default() };
        }
        let Some(data) = part.copy.map(|copy| copy.data).filter(|_| volume.standby != Some(id))
        else {
            return;
        };
        let generation = data.generation;
        match last_copy::check(Deletion::FormerStandby { volume, node: id, generation }) {
            Err(LastCopyError::NoOtherStandby) => return,
            Err(_) => part.retained.push(data),
            Ok(_) => self.destroyed.push((volume.id, data)),
        }
        part.copy = None;
    }
}
