//! Hands a task's log to the archive when its container is removed, and keeps that within bounds.

use base::Timestamp;
use images::DiskUsage;
use interfaces::runtime::FormerTask;
use logs::LogDisk;

use crate::container::Container;
use crate::record::ContainerRecord;
use crate::{ContainerRuntime, Inner};

/// Below the 85% at which retained volumes and images start to go.
const CROWDED_PERCENT: u8 = 80;

impl ContainerRuntime {
    /// Deletes the retained logs that have expired, and as many others as it takes to get the disk
    /// down to this percentage. Call it periodically.
    pub fn trim_former_logs(&self, percent_max: u8) {
        self.inner.trim_former_logs(percent_max);
    }

    pub fn delete_former_logs(&self) -> std::io::Result<()> {
        self.inner.former_logs.clear()
    }
}

impl Inner {
    /// A failure doesn't keep the container from being removed, which may be what frees the disk.
    pub(crate) fn retain_log(&self, container: &Container) {
        let record = &container.record;
        let Some(task) = record.task().filter(|_| !crate::one_off::is_one_off(record)) else {
            return;
        };
        let created = Timestamp(record.created_at_ms);
        if let Err(error) =
            self.former_logs.add(task, record.shown.revision, created, &container.dir)
        {
            tracing::warn!(task.id = record.id, %error, "cannot retain a task's log");
        }
    }

    pub(crate) fn trim_former_logs(&self, percent_max: u8) {
        if self.former_logs.is_empty() {
            return;
        }
        match DiskUsage::of(&self.options.data_dir) {
            Ok(DiskUsage { used_bytes, free_bytes, percent }) => {
                let percent_max = percent_max.min(CROWDED_PERCENT);
                // The percentage also covers a disk that is running out of inodes.
                let has_bytes =
                    used_bytes < (used_bytes + free_bytes) / 100 * u64::from(percent_max);
                let percent_max = if has_bytes && percent > percent_max { 0 } else { percent_max };
                let disk = LogDisk { used_bytes, free_bytes, percent_max };
                self.former_logs.trim(disk, Timestamp(clock::now_ms()));
            }
            Err(error) => tracing::warn!(%error, "cannot measure the logs' disk"),
        }
    }
}

impl ContainerRecord {
    /// Returns `None` unless the agent has created the container, and so has set its labels.
    pub(crate) fn task(&self) -> Option<FormerTask> {
        let labels = self.standalone().is_none().then_some(&self.shown.labels)?;
        let service = labels.get("com.docker.swarm.service.id")?.parse().ok()?;
        let slot = self.name.rsplit('.').nth(1).and_then(|slot| slot.parse().ok());
        Some(FormerTask { id: self.id.parse().ok()?, service, slot: slot.unwrap_or_default() })
    }
}
