//! What a modelled node reports to the managers.

use base::Millis;
use interfaces::volumes::VolumeDirState;
use types::{
    LocalVolume, LossGuard, NodeId, NodeVolumes, ReplicaReport, ReplicaState, ScrubStatus, Volume,
    VolumeId,
};

use super::{SCRUB_PERIOD, SECOND, SimNode, VolumePart};

impl SimNode {
    /// Renews the report every second, and as soon as a state changes.
    pub(super) fn report(&mut self, id: NodeId) {
        let own = self.own_time();
        let records = self.records();
        let mut report =
            NodeVolumes { free_bytes: u64::MAX, runs_group_jobs: true, ..NodeVolumes::default() };
        for (volume_id, part) in &self.parts {
            let record = records.iter().find(|volume| volume.id == *volume_id);
            let Some(mut replica) = self.replica(*volume_id, part, record) else { continue };
            if record.is_none_or(|volume| volume.primary != Some(id)) {
                replica.enforced_loss = None;
            }
            if part.directory.is_some() && replica.failure.is_none() {
                report.local.push(LocalVolume { name: part.name.clone(), ..Default::default() });
            }
            report.replicas.push(replica);
        }
        let plain = self.plain.iter().cloned();
        report.local.extend(plain.map(|name| LocalVolume { name, ..Default::default() }));

        let gist = |report: &NodeVolumes| -> Vec<_> {
            let replicas = report.replicas.iter();
            replicas.map(|item| (item.generation, item.state, item.failure.clone())).collect()
        };
        let is_news = self.ends.report.borrow().as_ref().map(gist) != Some(gist(&report));
        if is_news || self.reported.0 + SECOND <= own.0 {
            self.reported = own;
            self.ends.report.send_replace(Some(report));
        }
    }

    fn replica(
        &self,
        id: VolumeId,
        part: &VolumePart,
        record: Option<&Volume>,
    ) -> Option<ReplicaReport> {
        let own = self.own_time();
        let since = |then: Millis| Millis(own.0 - then.0);
        let memory = &part.memory;
        let mut report = ReplicaReport::new(id, part.name.clone(), 0, ReplicaState::Partial);
        report.problem.clone_from(&memory.problem);
        report.outcome.clone_from(&memory.outcome);
        if let Some(data) = part.directory {
            let found = self.fault.map_or(VolumeDirState::Own, |(found, _)| found);
            if found.is_missing_data(record.is_none_or(Volume::expects_data)) {
                report.failure = Some(format!("{found:?}"));
                report.problem =
                    report.failure.clone().filter(|_| found == VolumeDirState::Failing);
            }
            report.generation = data.generation;
            report.lineage.clone_from(&part.lineage);
            report.state = memory.progress.unwrap_or(ReplicaState::Open);
            report.copy_age = memory.synced.map(|(_, at)| since(at));
            let guarded =
                record.filter(|item| !self.is_outdated && item.loss_guard != LossGuard::Off);
            report.enforced_loss = guarded.map(|volume| volume.policy().max_loss);
        } else if let Some(copy) = part.copy.filter(|_| self.fault.is_none()) {
            let is_found = copy.damaged_at.is_some_and(|at| at.0 + SCRUB_PERIOD <= own.0);
            let scrub =
                ScrubStatus { verified_age: Some(Millis::ZERO), damaged_blocks: is_found.into() };
            report.generation = copy.data.generation;
            report.state = ReplicaState::Complete;
            report.copy_age = Some(since(copy.frozen));
            report.synced_at = Some(copy.moment);
            report.primary_silence = memory.heard.map(since);
            report.writers = memory.writers;
            report.scrub = (!self.is_outdated).then_some(scrub);
        } else if report.outcome.is_none() {
            return None;
        }
        Some(report)
    }
}
