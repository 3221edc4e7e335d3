//! Remembers which anonymous volumes of standalone containers have the data of a user's mount.
//!
//! For example, a Compose project has mounted `data` at `/var/lib/postgresql`, so PostgreSQL 17 has
//! written to the volume at `/var/lib/postgresql/data`. The stack that replaces the project doesn't
//! start until that data is in the mount. It can't just take the volume, because the project may
//! have left several, and may start on it again.

use std::path::Path;

use local_volumes::TaskOrigin;

use crate::Inner;
use crate::record::{ContainerRecord, Owner};

impl Inner {
    /// Does nothing for a task's container.
    pub(crate) fn record_container_origins(&self, record: &ContainerRecord) {
        if !matches!(record.owner, Owner::User(_)) {
            return;
        }
        for (volume, origin) in self.origins(record, &record.volumes) {
            let is_given_up = volume.container.is_some_and(|known| known.overlap.is_none());
            if volume.task.is_none() && origin.overlap.is_some() && !is_given_up {
                self.set_container_origin(&volume.name, origin);
                self.task_volumes.overlapping.lock().insert(volume.name);
            }
        }
    }

    pub(super) fn set_container_origin(&self, name: &str, origin: TaskOrigin) {
        if let Err(error) = self.volumes.set_container_origin(name, origin) {
            tracing::warn!(volume = name, %error, "cannot update a volume's record");
        }
    }

    /// `true` if a container has written next to this host directory, instead of into it.
    pub(crate) fn has_container_data_for(&self, path: &Path) -> bool {
        self.volumes.has_container_data_for(path, &self.overlapping_volumes())
    }
}
