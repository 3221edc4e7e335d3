//! Backups and restores on a modelled node.

use types::{JobOutcome, NodeId, Volume, VolumeAction, VolumePhase};

use super::Disks;
use super::data::Data;

/// The retention policy of the modelled repository.
const BACKUPS_KEPT: usize = 2;

impl Disks {
    pub(super) fn run_job(&mut self, id: NodeId, volume: &Volume) -> Result<(), String> {
        let job = volume.job.as_ref().filter(|job| job.node == id);
        let part = self.node(id).parts.entry(volume.id).or_default();
        part.memory.outcome.take_if(|done| job.is_none_or(|job| job.number != done.number));
        let is_done = part.memory.outcome.as_ref().is_some_and(|outcome| !outcome.is_fetched);
        let Some(job) = job.filter(|_| !is_done) else { return Ok(()) };
        let directory = part.directory.filter(|data| data.generation == volume.generation);
        let lineage = part.lineage.clone();
        let backups = self.backups.entry(volume.id).or_default();
        let mut outcome = JobOutcome::new(job.number, Ok("done".into()));
        match job.action {
            VolumeAction::Backup => {
                let Some(data) = directory else { return Ok(()) };
                backups.push((data, volume.backups.empty_start.is_some()));
                backups.drain(..backups.len().saturating_sub(BACKUPS_KEPT));
                outcome.findings.is_read_back = true;
            }
            VolumeAction::Restore { .. } => {
                // Invariant: a restore brings the data back. The user asks for one only if the
                // original data has a backup, and never asks for a backup of an empty start.
                let found = backups.iter().rfind(|(_, is_empty_start)| !is_empty_start);
                let data = found.map(|(data, _)| *data).filter(|data| data.origin == 1);
                let data = data.ok_or("a restore finds only backups of an empty start")?;
                outcome.is_fetched = volume.phase != VolumePhase::Replacing;
                if !outcome.is_fetched {
                    self.install(id, volume, Data { replaced_by: job.number, ..data }, lineage);
                }
            }
            _ => {}
        }
        self.node(id).parts.entry(volume.id).or_default().memory.outcome = Some(outcome);
        Ok(())
    }
}
