//! What the database's operator does between faults: scaling, pruning, and recovery by hand.

use std::sync::Arc;

use interfaces::Store as _;
use state::{Change, ChangeAuthor, ChangeSet, Proposal};
use types::{ServiceMode, ServiceSpec, Volume, VolumeAction, VolumeJob, VolumePhase};

use super::World;

impl World {
    /// Proposes without waiting for the result, so that the checks go on meanwhile.
    fn propose_later(&self, changes: Vec<Change>) {
        let store = self.group.store(self.group.leader().unwrap_or(0));
        let atoms = vec![ChangeSet { author: ChangeAuthor::Api, changes }];
        let proposal = Proposal::new(interfaces::Clock::now(&self.clock), atoms);
        tokio::spawn(async move { store.propose(proposal).await });
    }

    pub(super) fn edit_volume(&self, volume: Volume) {
        self.propose_later(vec![Change::SetVolume(Box::new(volume))]);
    }

    pub(super) fn scale(&self, replicas: u64) {
        let view = self.group.committed();
        let mode = ServiceMode::Replicated(replicas);
        for service in view.services().filter(|service| service.spec.mode != mode) {
            let spec = Arc::new(ServiceSpec { mode, ..ServiceSpec::clone(&service.spec) });
            let expect = service.meta.spec_version;
            self.propose_later(vec![Change::UpdateService { id: service.id, expect, spec }]);
        }
    }

    /// Prunes every node that runs no task, and then scales the service to 0 or 1.
    pub(super) fn operate(&mut self) -> Result<(), String> {
        for host in self.hosts.iter().filter(|item| item.host.running().is_empty()) {
            self.disks.prune(host.node)?;
        }
        let replicas = self.random.random_below(4).min(1);
        self.scale(replicas);
        Ok(())
    }

    /// Starts a lost database empty, or restores it. Backups fall due in between.
    pub(super) fn recover(&mut self) {
        let view = self.group.committed();
        let Some(chosen) = self.target_of_fault() else { return };
        let group = view.volumes().filter(|item| item.services == chosen.services);
        let mut volumes: Vec<Volume> = group.map(|item| Volume::clone(item)).collect();
        let Some(primary) = volumes.first().and_then(|volume| volume.primary) else { return };
        let is_lost = view.node(primary).is_some_and(|node| node.is_lost());
        let is_idle = |item: &Volume| item.job.is_none() && item.target.is_none();
        if !volumes.iter().all(|item| is_idle(item) && item.backup_done.is_some()) {
            return;
        }
        let is_stranded = is_lost || volumes.iter().all(|item| item.phase == VolumePhase::Missing);
        if is_stranded && self.random.random_below(3) > 0 {
            return self.edit_volume(Volume { accepts_loss: true, ..volumes.remove(0) });
        }
        let other = view.nodes().find(|node| node.id != primary && !node.is_lost());
        let node = match other.filter(|_| is_stranded) {
            Some(other) => other.id,
            None if volumes.iter().all(|item| item.phase == VolumePhase::Open) => primary,
            None => return,
        };
        let action = VolumeAction::Restore { at: None, name: None };
        let group = volumes.iter().map(|volume| volume.id).collect();
        let job = VolumeJob { group, ..VolumeJob::new(view.index() + 1, node, action) };
        let with_job =
            |item| Change::SetVolume(Box::new(Volume { job: Some(job.clone()), ..item }));
        self.propose_later(volumes.into_iter().map(with_job).collect());
    }
}
