//! Remembers which anonymous volumes of standalone containers have the data of a user's mount.
//!
//! For example, a Compose project has mounted `data` at `/var/lib/postgresql`, so PostgreSQL 17 has
//! written to the volume at `/var/lib/postgresql/data`. The stack that replaces the project gets
//! that volume.

use std::path::Path;

use local_volumes::{TaskOrigin, Volume};

use crate::Inner;
use crate::record::{ContainerRecord, Owner};

impl Inner {
    /// Does nothing for a task's container.
    pub(crate) fn record_container_origins(&self, record: &ContainerRecord) {
        if !matches!(record.owner, Owner::User(_)) {
            return;
        }
        for (volume, origin) in self.origins(record, &record.volumes) {
            if volume.task.is_none() && origin.overlap.is_some() {
                self.set_container_origin(&volume.name, Some(origin));
                self.task_volumes.overlapping.lock().insert(volume.name);
            }
        }
    }

    pub(super) fn set_container_origin(&self, name: &str, origin: Option<TaskOrigin>) {
        if let Err(error) = self.volumes.set_container_origin(name, origin) {
            tracing::warn!(volume = name, %error, "cannot update a volume's record");
        }
    }

    /// `true` if a container has written next to this host directory, instead of into it.
    pub(crate) fn has_container_data_for(&self, path: &Path) -> bool {
        self.overlapping_volumes().iter().any(|volume| {
            let overlap = container_origin(volume).and_then(|origin| origin.overlap.as_ref());
            overlap.is_some_and(|it| it.directories().iter().any(|mount| mount.root == path))
                && self.volumes.has_container_data(volume)
        })
    }

    /// Returns the name of a running container that has the volume.
    pub(super) fn running_user_of(&self, volume: &Volume) -> Option<String> {
        let mut alive = self.all_containers().into_iter().filter(|it| it.phase().is_alive());
        alive.find(|it| it.record.volumes.contains(&volume.name)).map(|it| it.record.name.clone())
    }
}

/// Returns `None` once a task has had the volume, or a service has mounted it by its name.
pub(super) fn container_origin(volume: &Volume) -> Option<&TaskOrigin> {
    volume.container.as_ref().filter(|_| volume.anonymous && volume.task.is_none())
}
