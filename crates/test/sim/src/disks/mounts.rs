//! A node has one directory for each name, and a task gets whatever is there.

use types::{NodeId, ServiceId, Volume, VolumeId};

use super::Disks;

impl Disks {
    /// The data that a container on the node finds under the name. If that is none of the cluster's
    /// volumes, the container has created a volume of the node's own.
    pub(crate) fn mount(&mut self, node: NodeId, name: &str) -> Option<VolumeId> {
        let found = self.directory_named(node, name);
        self.node(node).plain.extend(found.is_none().then(|| name.to_owned()));
        found
    }

    fn directory_named(&mut self, node: NodeId, name: &str) -> Option<VolumeId> {
        let mut parts = self.node(node).parts.iter();
        parts.find(|(_, it)| it.name == name && it.directory.is_some()).map(|(id, _)| *id)
    }

    /// Invariant: a task never mounts unrelated or empty data in place of its own. No two services
    /// of the simulation share a volume, and an empty start that a user asks for keeps the ID.
    pub(crate) fn check_mount(
        &mut self,
        node: NodeId,
        service: ServiceId,
        name: &str,
    ) -> Result<(), String> {
        let Some(found) = self.directory_named(node, name) else {
            return Err(format!("a task on {node} mounts an empty volume as {name}"));
        };

        let own = *self.first_mounts.entry((service, name.to_owned())).or_insert(found);
        let is_shared = self.first_mounts.values().filter(|id| **id == found).count() > 1;
        match own == found && !is_shared {
            true => Ok(()),
            false => Err(format!("a task on {node} mounts another service's {name}")),
        }
    }

    /// Retains a namesake's directory, because the volume is about to take its place.
    pub(super) fn clear_path(&mut self, node: NodeId, volume: &Volume) {
        self.node(node).plain.remove(&volume.name);
        for (id, part) in &mut self.node(node).parts {
            if *id != volume.id && part.name == volume.name {
                part.retained.extend(part.directory.take());
            }
        }
    }
}
