//! The volume operations that depend on which containers use a volume.
//!
//! The volumes themselves are stored by [`VolumeStore`].

mod lease;
mod nested;
mod plugins;
mod writers;

use std::io;
use std::path::Path;
use std::sync::Arc;

use local_volumes::{Volume, VolumeStore};

pub(crate) use self::lease::LeaseState;
pub(crate) use self::plugins::recorded_volume;
pub use self::plugins::requested_volume;
pub use self::writers::VolumeWriters;
use crate::ContainerRuntime;

impl ContainerRuntime {
    /// Returns the store that holds this node's volumes.
    #[must_use]
    pub fn volumes(&self) -> &Arc<VolumeStore> {
        &self.inner.volumes
    }

    #[must_use]
    pub fn is_volume_used(&self, name: &str) -> bool {
        self.user_of_volume(name).is_some()
    }

    /// Returns the ID of a container that uses the volume.
    #[must_use]
    pub fn user_of_volume(&self, name: &str) -> Option<String> {
        self.inner.user_of_volume(name)
    }

    /// Calls [`VolumeStore::retain`], which fails if a container uses the volume. Blocks.
    pub fn retain_volume(&self, name: &str, reason: &str) -> io::Result<Option<String>> {
        self.inner.volumes.retain(name, reason, &|name| self.check_volume_idle(name))
    }

    /// Calls [`VolumeStore::replace`], which fails if a container uses the volume. Blocks.
    pub fn replace_volume(
        &self,
        staged: &Path,
        volume: Volume,
        reason: &str,
    ) -> io::Result<Option<String>> {
        self.inner.volumes.replace(staged, volume, reason, &|name| self.check_volume_idle(name))
    }
}
