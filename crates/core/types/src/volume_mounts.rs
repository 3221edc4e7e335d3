//! Works out which volumes the tasks of a service follow, and validates the labels of those mounts.
//!
//! Two replicas never follow the same volume. The tasks of a job may, since they go to data that
//! exists already.

use crate::volume_policy::{COPIES, parse_follow};
use crate::{
    Fault, Labels, Mount, MountKind, ServiceMode, ServiceSpec, Slot, UpdateOrder, VolumePolicy,
};

impl Mount {
    #[must_use]
    pub fn volume_labels(&self) -> &Labels {
        static NONE: Labels = Labels::new();
        self.volume.as_ref().map_or(&NONE, |options| &options.labels)
    }

    /// `true` if the mount's labels ask for a copy or for backups.
    #[must_use]
    pub fn asks_for_protection(&self) -> bool {
        VolumePolicy::parse(self.volume_labels()).is_ok_and(|it| it.protection().is_some())
    }

    #[must_use]
    pub fn is_named_volume(&self) -> bool {
        self.kind == MountKind::Volume && !self.source.is_empty()
    }

    /// `true` if the source depends on the node or on the service's ID. A name with the task's ID
    /// doesn't count, because it asks for new data in every task.
    pub(crate) fn has_unstable_source(&self) -> bool {
        let texts = [&self.source].into_iter().chain(self.driver_options().get("device"));
        let placeholders = texts.flat_map(|it| it.split("{{").skip(1));
        let placeholders = placeholders.filter_map(|it| it.split_once("}}"));
        let has = |field: &str| placeholders.clone().any(|(text, _)| text.contains(field));
        (has(".Node.") || has(".Service.ID")) && !has(".Task.ID") && !has(".Task.Name")
    }

    /// Returns the volume plugin that the mount names, if any.
    #[must_use]
    pub fn plugin(&self) -> Option<&str> {
        crate::volume_plugin(&self.volume.as_ref()?.driver.as_ref()?.name)
    }

    /// `true` if the mount asks for anything but a directory among the node's volumes.
    #[must_use]
    pub fn has_driver_settings(&self) -> bool {
        self.plugin().is_some() || !self.driver_options().is_empty()
    }

    /// `true` if the volume's data is not on the node's own disks.
    #[must_use]
    pub fn is_external(&self) -> bool {
        self.plugin().is_some() || is_external_volume(self.driver_options())
    }
}

/// `true` if these driver options mount a network share or memory. A bound directory or a block
/// device may be the only copy of its data.
#[must_use]
pub fn is_external_volume(options: &Labels) -> bool {
    let kinds = ["nfs", "nfs4", "cifs", "smb3", "ceph", "glusterfs", "tmpfs", "ramfs"];
    options.get("type").is_some_and(|kind| kinds.contains(&kind.as_str()))
}

impl ServiceSpec {
    /// Names and mounts of the volumes that the task of a slot follows.
    pub fn followed_volumes(&self, slot: Slot) -> impl Iterator<Item = (String, &Mount)> {
        let mounts = self
            .task
            .container
            .mounts
            .iter()
            .filter(|mount| self.validate_followed_mount(mount).is_ok());
        mounts.filter_map(move |mount| Some((self.volume_name(mount, slot.number())?, mount)))
    }

    #[must_use]
    pub fn follows_volumes(&self) -> bool {
        self.followed_volumes(Slot::Replica(1)).next().is_some()
    }

    /// `true` if the service would follow a volume when scaled to one replica. `apply` depends on
    /// this, so it ignores the labels for single mounts, as release 0.5 does.
    pub(crate) fn may_follow_volumes(&self) -> bool {
        self.task.container.mounts.iter().any(|mount| {
            self.follows_by_default(mount) && self.validate_followable(mount, 1).is_ok()
        })
    }

    /// Names of the volumes that a single replica would follow, and that several replicas would
    /// each have on their own node.
    pub fn unslotted_volumes(&self) -> impl Iterator<Item = String> {
        self.unslotted_mounts().map(|(name, _)| name)
    }

    pub fn unslotted_mounts(&self) -> impl Iterator<Item = (String, &Mount)> {
        let mounts = self.task.container.mounts.iter();
        let followed = mounts.filter(|mount| self.validate_followed_mount_for(mount, 1).is_ok());
        followed.filter_map(|mount| {
            let name = self.volume_name(mount, 1)?;
            (self.volume_name(mount, 2).as_ref() == Some(&name)).then_some((name, mount))
        })
    }

    /// Validates the volume labels, and rejects those that could have no effect on this service.
    /// This is separate from [`Self::check`], which must also accept specs that earlier releases
    /// stored with such labels.
    pub fn validate_volumes(&self) -> Result<(), Fault> {
        parse_follow(&self.labels)?;
        for mount in &self.task.container.mounts {
            let policy = VolumePolicy::parse(mount.volume_labels())?;
            let Some(label) = policy.protection() else { continue };
            self.validate_followed_mount(mount).map_err(|reason| Fault::invalid(label, reason))?;
            let mut configs = self.update.iter().chain(&self.rollback);
            if policy.is_replicated && configs.any(|config| config.order == UpdateOrder::StartFirst)
            {
                return Err(Fault::invalid(
                    COPIES,
                    "start-first gives the volume two writers: use stop-first",
                ));
            }
        }
        Ok(())
    }

    fn validate_followed_mount(&self, mount: &Mount) -> Result<(), &'static str> {
        self.validate_followed_mount_for(mount, u64::MAX)
    }

    /// Judges the service as if it had at most `replicas_max` replicas.
    fn validate_followed_mount_for(
        &self,
        mount: &Mount,
        replicas_max: u64,
    ) -> Result<(), &'static str> {
        self.validate_followable(mount, replicas_max)?;
        self.follows(mount).then_some(()).ok_or("needs shoal.follow-volume=on")
    }

    fn validate_followable(&self, mount: &Mount, replicas_max: u64) -> Result<(), &'static str> {
        if !mount.is_named_volume() {
            return Err("requires a named volume");
        }
        if mount.plugin().is_some() {
            return Err("requires a volume of the local driver: a plugin stores its own volumes");
        }
        if !mount.driver_options().is_empty() {
            return Err(
                "requires a volume on the node's own disk, not tmpfs, nfs, cifs or a device",
            );
        }
        let replicas = match self.mode {
            ServiceMode::Replicated(replicas) => replicas,
            ServiceMode::ReplicatedJob(_) if !self.is_one_off() => 1,
            _ => {
                return Err(
                    "requires a replicated service: global services and global jobs have a \
                     separate volume on each node",
                );
            }
        };
        let first = self
            .volume_name(mount, 1)
            .ok_or("requires a name whose only placeholders are .Service.Name and .Task.Slot")?;
        if replicas.min(replicas_max) > 1 && Some(first) == self.volume_name(mount, 2) {
            return Err(
                "several replicas can't share this volume: give each replica its own, with \
                        source=NAME-{{.Task.Slot}}",
            );
        }
        Ok(())
    }

    /// `None` with a placeholder that differs from task to task, or from node to node.
    #[must_use]
    pub fn volume_name(&self, mount: &Mount, slot: u32) -> Option<String> {
        expand_source(&mount.source, &self.name, slot)
    }
}

/// Expands the placeholders that are known before a task has a node. `None` if there are others.
pub(crate) fn expand_source(source: &str, service: &str, slot: u32) -> Option<String> {
    let mut parts = source.split("{{");
    let mut name = parts.next()?.to_owned();
    for part in parts {
        let (placeholder, rest) = part.split_once("}}")?;
        match placeholder.trim() {
            ".Service.Name" => name += service,
            ".Task.Slot" => name += &slot.to_string(),
            _ => return None,
        }
        name += rest;
    }
    Some(name)
}
