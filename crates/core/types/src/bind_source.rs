//! What a stack's service remembers about the sources of its bind mounts.
//!
//! A source that existed where the service first ran holds the user's data, so no node creates it.
//! Nodes and managers refer to a mount by its index, because its source may be a template.

use std::collections::BTreeMap;

use base::{Timestamp, path};

use crate::{ContainerSpec, Mount, MountKind};

/// By the paths that [`ContainerSpec::bind_sources`] returns.
pub type BindSources = BTreeMap<String, BindSource>;

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct BindSource {
    /// If `false`, Shoal has created it.
    pub existed: bool,
    /// When the first task that mounted it was created.
    pub since: Timestamp,
}

impl ContainerSpec {
    /// Each bind mount, with its index among all mounts and the shortest form of its source.
    pub fn bind_sources(&self) -> impl Iterator<Item = (u32, String, &Mount)> {
        let binds = (0_u32..).zip(&self.mounts).filter(|(_, it)| it.kind == MountKind::Bind);
        binds.map(|(index, mount)| (index, path::clean(&mount.source), mount))
    }
}

impl Mount {
    #[must_use]
    pub fn creates_source(&self) -> bool {
        self.bind.as_ref().is_some_and(|bind| bind.create_mountpoint)
    }
}
