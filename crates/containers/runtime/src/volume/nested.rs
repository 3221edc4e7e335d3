//! Finds volumes that a container mounts inside another volume.
//!
//! Files below the inner mount are not part of the outer volume, so they are neither replicated nor
//! backed up with it. The usual cause is a `VOLUME` instruction in the image.

use std::path::PathBuf;

use shim::files;
use shim::launch::LaunchRecord;

use crate::ContainerRuntime;

impl ContainerRuntime {
    /// The names and mount points of the volumes that running containers have inside this one.
    /// Blocks.
    #[must_use]
    pub fn volumes_inside(&self, name: &str) -> Vec<(String, PathBuf)> {
        let own = self.volumes().path(name);
        let mut found = Vec::new();
        for container in self.with_volume(name) {
            let record = &container.record;
            if !container.phase().is_alive() || record.volumes.len() + record.own_volumes.len() < 2
            {
                continue;
            }
            // This is called every second, and a container's mounts never change.
            if container.volume_mounts.get().is_none() {
                let launch =
                    safefs::read_record::<LaunchRecord>(&container.dir.join(files::LAUNCH));
                if let Ok(Some(launch)) = launch {
                    let _ = container.volume_mounts.set(launch.more.volumes);
                }
            }
            let Some(mounts) = container.volume_mounts.get() else { continue };
            for outer in mounts.iter().filter(|mount| mount.path == own) {
                let inner = mounts
                    .iter()
                    .filter(|mount| mount.path != own && mount.target.starts_with(&outer.target));
                found.extend(inner.filter_map(|mount| {
                    Some((self.inner.volumes.name_of(&mount.path)?, mount.target.clone()))
                }));
            }
        }
        found
    }
}
