//! Coordinates sleeping services with the backups that run a command in one of their tasks.

use base::{Millis, Timestamp};
use types::volume_policy::BACKUP_BEFORE;
use types::{Service, VolumeAction};

use crate::Snapshot;

/// If a woken service has no task after this long, the backup starts anyway and reports that.
const WAKE_WAIT_MAX: Millis = Millis::from_secs(300);

impl Snapshot {
    /// `true` while one of the service's volumes has a backup with `shoal.backup-before` under way.
    #[must_use]
    pub fn backup_needs_task(&self, service: &Service) -> bool {
        self.volumes().any(|volume| {
            volume.job.as_ref().is_some_and(|job| job.action == VolumeAction::Backup)
                && volume.services.contains(&service.id)
                && volume.labels.contains_key(BACKUP_BEFORE)
        })
    }

    /// `true` if such a backup has to wait, because the service is asleep or still waking up.
    #[must_use]
    pub fn backup_awaits_wake(&self, service: &Service, now: Timestamp) -> bool {
        let Some(scale) = service.delivery.scale else { return false };
        let is_waking = scale.previous == 0
            && now < scale.since + WAKE_WAIT_MAX
            && !self.tasks_of_service(service.id).any(|task| {
                task.meta.created >= scale.since && task.status.ran_since > Timestamp::ZERO
            });
        (scale.is_asleep || is_waking) && self.backup_needs_task(service)
    }
}
