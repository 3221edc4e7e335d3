//! Carries out a node's decisions: copies are promoted, and old data is deleted or retained.

use base::Millis;
use interfaces::volumes::volume_data::{
    self, Disposal, MovedDirectory, Promotion, StoredData, VolumeRole,
};
use types::lineage::Lineage;
use types::{NodeId, ReplicaState, Volume, VolumeId, VolumePhase};

use super::{DaemonMemory, Data, Disks, VolumePart};

impl VolumePart {
    pub(super) fn stored(&self) -> Option<StoredData> {
        let stored = |data: Data, state| StoredData { generation: data.generation, state };
        let copy = self.copy.map(|copy| stored(copy.data, ReplicaState::Complete));
        let directory = self.directory.map(|data| stored(data, ReplicaState::Open));
        copy.into_iter().chain(directory).max_by_key(|found| found.generation)
    }
}

impl Disks {
    pub(super) fn follow(
        &mut self,
        id: NodeId,
        volume: &Volume,
        now: Millis,
    ) -> Result<(), String> {
        let own = self.node(id).own_time();
        let part = self.part(id, volume.id);
        part.name.clone_from(&volume.name);
        part.memory.problem = None;

        match volume_data::decide_role(id, volume, part.stored()) {
            VolumeRole::Wait => {}
            VolumeRole::Promote => self.promote(id, volume, now)?,
            VolumeRole::Primary => self.mark_directory(id, volume)?,
            VolumeRole::RetireDirectory => self.retire_directory(id, volume),
            VolumeRole::Standby => _ = part.promise(volume.generation, own),
            VolumeRole::DropCopy => self.drop_copy(id, volume),
        }
        Ok(())
    }

    fn part(&mut self, id: NodeId, volume: VolumeId) -> &mut VolumePart {
        self.node(id).parts.entry(volume).or_default()
    }

    fn promote(&mut self, id: NodeId, volume: &Volume, now: Millis) -> Result<(), String> {
        let own = self.node(id).own_time();
        let can_open = self.node(id).cannot_open_until <= now;
        let part = self.part(id, volume.id);
        let promised = part.promise(volume.generation - 1, own).close();

        let promotion = volume_data::decide_promotion(volume);
        match promotion {
            Promotion::Empty => {
                self.install(id, volume, Data::empty(volume.generation), Lineage::default());
                return Ok(());
            }
            Promotion::AfterPromise if promised > own => return Ok(()),
            Promotion::AfterPromise | Promotion::Immediate => {}
        }

        let Some(copy) = part.copy.take_if(|_| can_open) else {
            part.memory.problem = Some("the directory cannot be built".into());
            return Ok(());
        };
        if copy.data.generation + 1 != volume.generation {
            return Err(format!("{} opens without a current copy", volume.name));
        }
        let lineage = part.copy_lineage.clone();

        self.history.check_loss(volume, copy.data)?;
        if promotion == Promotion::Immediate {
            self.openings.1 += 1;
        } else {
            self.history.check_moment(volume, copy.moment)?;
            self.openings.0 += 1;
        }
        self.install(id, volume, Data { replaced_by: 0, ..copy.data }, lineage);
        Ok(())
    }

    fn mark_directory(&mut self, id: NodeId, volume: &Volume) -> Result<(), String> {
        let part = self.part(id, volume.id);
        let is_open = part.directory.is_some_and(|data| data.generation == volume.generation);
        if is_open || volume.phase == VolumePhase::Replacing {
            return Ok(());
        }

        if volume.handover.is_none() {
            self.install(id, volume, Data::empty(volume.generation), Lineage::default());
        } else if let Some(data) = part.directory.take() {
            // The volume has come back from a node that could not open it.
            let lineage = part.lineage.clone();
            self.history.check_loss(volume, data)?;
            self.install(id, volume, data, lineage);
        }
        Ok(())
    }

    /// Makes `data` the directory of the record's generation, and retains whatever is in the way.
    pub(super) fn install(&mut self, id: NodeId, volume: &Volume, data: Data, lineage: Lineage) {
        let data = Data { generation: volume.generation, ..data };
        self.clear_path(id, volume);
        let part = self.part(id, volume.id);
        let old = part.directory.replace(data);
        part.retained.extend(old.into_iter().chain(part.copy.take().map(|copy| copy.data)));
        part.lineage = lineage;
        part.memory = DaemonMemory::default();
        self.history.open(volume.id, data);
    }

    fn retire_directory(&mut self, id: NodeId, volume: &Volume) {
        let part = self.part(id, volume.id);
        let Some(data) = part.directory.take() else { return };
        let memory = std::mem::take(&mut part.memory);

        let examine = || match memory.progress {
            None => MovedDirectory::Unknown,
            Some(state) => MovedDirectory::Compared {
                is_unchanged: matches!(state, ReplicaState::Sealed { .. }),
                is_verified: memory.is_verified,
            },
        };
        let disposal = volume_data::decide_former_primary(id, volume, data.generation, examine);
        self.dispose(id, volume.id, data, &disposal);
    }

    fn drop_copy(&mut self, id: NodeId, volume: &Volume) {
        let orders = self.node(id).ends.orders.borrow().clone();
        let Some(order) = orders.iter().find(|order| order.volume.id == volume.id) else { return };
        let part = self.part(id, volume.id);
        let Some(copy) = part.copy.take() else { return };

        let version = copy.data.version(&part.copy_lineage);
        let disposal =
            volume_data::decide_former_standby(id, volume, &version, order.lineage.as_ref());
        self.dispose(id, volume.id, copy.data, &disposal);
    }

    fn dispose(&mut self, id: NodeId, volume: VolumeId, data: Data, disposal: &Disposal) {
        match disposal {
            Disposal::Delete(_) => self.destroyed.push((volume, data)),
            Disposal::Retain(_) => self.part(id, volume).retained.push(data),
        }
    }
}
