//! The records of cluster volumes (CSI), and what they mean for tasks and nodes.
//!
//! `apply` claims a task's volumes in the same step that assigns it to a node, so no sequence of
//! plans can give a volume more users than its access mode allows.

mod obstacle;
mod placement;

use std::collections::BTreeMap;
use std::sync::Arc;

use types::csi::{
    self, CsiAttachment, CsiClaim, CsiMountReport, CsiMountState, CsiSecrets, CsiSource, CsiVolume,
};
use types::replay::Gate;
use types::{
    ErrorCode, Fault, Mount, Node, NodeId, Record, RecordKind, RedactedString, SecretOrConfigId,
    SecretOrConfigKind, ServiceSpec, Slot, Task, TaskId, VolumeId,
};

pub use self::obstacle::CsiObstacle;
pub use self::placement::CsiPlacement;
use crate::{ApplyError, Change, Snapshot, StateEvent};

impl Change {
    /// Stores a volume, provided that its record still has the same version.
    #[must_use]
    pub fn set_csi_volume(volume: CsiVolume) -> Self {
        Self::SetRecord(Arc::new(Record::CsiVolume(Box::new(volume))))
    }

    #[must_use]
    pub fn remove_csi_volume(id: VolumeId) -> Self {
        Self::RemoveRecord((RecordKind::CsiVolume, id.to_string()))
    }
}

impl Snapshot {
    pub fn csi_volumes(&self) -> impl Iterator<Item = &CsiVolume> {
        self.records_of(RecordKind::CsiVolume).filter_map(|record| match record {
            Record::CsiVolume(volume) => Some(&**volume),
            _ => None,
        })
    }

    #[must_use]
    pub fn csi_volume(&self, id: VolumeId) -> Option<&CsiVolume> {
        match self.record(RecordKind::CsiVolume, &id.to_string())? {
            Record::CsiVolume(volume) => Some(volume),
            _ => None,
        }
    }

    #[must_use]
    pub fn csi_volume_by_name(&self, name: &str) -> Option<&CsiVolume> {
        self.csi_volumes().find(|volume| volume.name() == name)
    }

    /// The task's claims, each with its volume.
    pub fn csi_claims_of(&self, task: &Task) -> impl Iterator<Item = (&CsiVolume, &CsiClaim)> {
        let id = task.id;
        let volumes = (self.csi_mount_count(task) > 0).then(|| self.csi_volumes());
        volumes.into_iter().flatten().flat_map(move |volume| {
            volume.claims.iter().filter(move |it| it.task == id).map(move |it| (volume, it))
        })
    }

    /// `true` unless the claim's task is known to have stopped. A task that was orphaned or deleted
    /// along with its node may still be running there.
    #[must_use]
    pub fn is_csi_claim_live(&self, claim: &CsiClaim) -> bool {
        self.node(claim.node).is_none_or(|node| node.is_lost())
            || self.task(claim.task).is_some_and(|task| task.holds_resources())
    }

    /// `true` if a task that has a node must end, because one of its volumes is drained or was
    /// taken from it.
    #[must_use]
    pub fn must_stop_for_csi_volume(&self, task: &Task) -> bool {
        let usable = self.csi_claims_of(task).filter(|(volume, _)| !volume.is_drained());
        task.holds_resources() && usable.count() < self.csi_mount_count(task)
    }

    /// `true` if a replacement could not get the task's volumes while the task is running.
    #[must_use]
    pub fn has_exclusive_csi_volume(&self, task: &Task) -> bool {
        self.csi_claims_of(task).any(|(volume, claim)| {
            let mode = &volume.request.spec.access_mode;
            mode.is_single_node() || mode.sharing.excludes(claim.is_writer, claim.is_writer)
        })
    }

    /// Returns a mount whose volume a further task with this spec could not share.
    #[must_use]
    pub fn exclusive_csi_mount<'a>(&self, spec: &'a ServiceSpec) -> Option<&'a Mount> {
        spec.task.container.csi_mounts().map(|(_, mount)| mount).find(|mount| {
            let source = CsiSource::of(mount, &spec.name, Slot::Replica(1));
            self.csi_volumes().any(|volume| {
                let sharing = volume.request.spec.access_mode.sharing;
                source.as_ref().is_some_and(|source| source.matches(volume))
                    && sharing.excludes(!mount.read_only, !mount.read_only)
            })
        })
    }

    /// Returns the nodes that report a driver's ID which another node reported first, each with
    /// that other node. Attaching a volume to one of them would attach it to the wrong host.
    #[must_use]
    pub fn csi_duplicates(&self, plugin: &str) -> BTreeMap<NodeId, NodeId> {
        let reports = self.nodes().filter_map(|node| {
            let driver = node.description.csi.driver(plugin)?;
            Some((driver.since, node.id, driver.node_id.as_str()))
        });
        let mut reports: Vec<_> = reports.collect();
        reports.sort_unstable();

        let mut owners = BTreeMap::new();
        let with_owner = |(_, node, id)| (node, *owners.entry(id).or_insert(node));
        reports.into_iter().map(with_owner).filter(|(node, owner)| node != owner).collect()
    }

    /// Returns the contents of a volume's secrets.
    pub fn csi_secrets(&self, volume: &CsiVolume) -> Result<CsiSecrets, Fault> {
        let mut secrets = CsiSecrets::new();
        for wanted in &volume.request.spec.secrets {
            let name = &wanted.secret;
            let wrong = |rule: &str| Fault::invalid("--secret", format!("secret {name} {rule}"));
            let secret = self.secret_or_config_by_name(SecretOrConfigKind::Secret, name);
            let spec = &secret.ok_or_else(|| wrong("not found"))?.spec;

            // Templates and the secrets of drivers only get their content for a task.
            let text = std::str::from_utf8(&spec.content.0).ok();
            let text = text.filter(|text| !text.is_empty() && spec.template.is_empty());
            let text = text.ok_or_else(|| wrong("must be text, without a template or a driver"))?;
            secrets.insert(wanted.key.clone(), RedactedString(text.to_owned()));
        }

        let bytes: usize = secrets.iter().map(|(key, value)| key.len() + value.0.len()).sum();
        if bytes > csi::MAP_BYTES_MAX {
            let message = format!("the secrets must total at most {} bytes", csi::MAP_BYTES_MAX);
            return Err(Fault::invalid("--secret", message));
        }
        Ok(secrets)
    }

    /// The Raft index at which the last restore began, or zero. An attachment with a lower serial
    /// is from before the restore, so the store may be wrong about it.
    #[must_use]
    pub fn restore_index(&self) -> u64 {
        self.restore_info().map_or(0, |restored| restored.index)
    }

    /// Returns a node that may have mounted the volume after the restored backup was made, and that
    /// has not reported its mounts yet.
    #[must_use]
    pub fn csi_awaited_node(&self, volume: &CsiVolume) -> Option<NodeId> {
        let restored = self.restore_info().filter(|restored| volume.created < restored.at)?;
        let is_awaited = |node: &&Arc<Node>| {
            let report = &node.description.csi;
            // A node that is down may have got the driver after the backup.
            let may_have_driver = report.driver(volume.driver()).is_some()
                || node.is_lost() && Gate::Csi.is_in(node.description.format_level);
            let is_silent = node.meta.created < restored.at && report.restore < restored.index;
            self.is_unheard(node.id) || may_have_driver && is_silent
        };
        self.nodes().find(is_awaited).map(|node| node.id)
    }

    /// Returns a volume that the node may be writing to. Removing the node would detach it.
    #[must_use]
    pub fn csi_volume_on(&self, node: NodeId) -> Option<&CsiVolume> {
        self.csi_volumes().find(|volume| {
            volume.attachments.contains_key(&node) || self.csi_awaited_node(volume) == Some(node)
        })
    }

    /// The mounts from before a restore for which the store has no attachment.
    pub fn csi_unknown_mounts<'a>(
        &'a self,
        volume: &'a CsiVolume,
    ) -> impl Iterator<Item = (&'a Node, &'a CsiMountReport)> {
        let nodes = self.restore_info().map(|_| self.nodes());
        nodes.into_iter().flatten().filter_map(move |node| {
            let report = &node.description.csi;
            let mount = report.mount(volume.id)?;
            let is_same = |known: &CsiAttachment| known.serial >= mount.serial;
            let is_unknown = mount.state == CsiMountState::Mounted
                && mount.serial < self.restore_index()
                && !volume.attachments.get(&node.id).is_some_and(is_same)
                && report.driver(volume.driver()).is_some();
            is_unknown.then_some((&**node, mount))
        })
    }

    fn csi_mount_count(&self, task: &Task) -> usize {
        let revision = self.revision(task.service, task.revision);
        revision.map_or(0, |revision| revision.spec.container.csi_mounts().count())
    }

    pub(crate) fn set_csi_volume(
        &mut self,
        volume: &CsiVolume,
        events: &mut Vec<StateEvent>,
    ) -> Result<(), ApplyError> {
        let old = self.csi_volume(volume.id);
        if old.map_or(0, |old| old.version) != volume.version {
            return Err(ApplyError::OutOfDate { what: format!("volume {}", volume.name()) });
        }
        if old.is_none() {
            self.check_new_csi_volume(volume)?;
        }

        // The orders of these nodes change, and their tasks may have to stop.
        let mut nodes = volume.nodes();
        nodes.extend(old.into_iter().flat_map(CsiVolume::nodes));
        events.extend(nodes.into_iter().map(StateEvent::Node));
        events.push(StateEvent::Volume(None));

        let attached = old.into_iter().flat_map(|old| old.attachments.keys().copied());
        let detached: Vec<NodeId> =
            attached.filter(|it| !volume.attachments.contains_key(it)).collect();
        detached.into_iter().for_each(|node| self.forget_csi_mount(node, volume.id));

        let volume = CsiVolume { version: volume.version + 1, ..volume.clone() };
        let record = Record::CsiVolume(Box::new(volume));
        self.records.insert(record.key(), Arc::new(record));
        Ok(())
    }

    /// A node that is down can't correct its report. After a restore, the mount in it would count
    /// as an unknown one, and keep the volume from failing over.
    fn forget_csi_mount(&mut self, node: NodeId, volume: VolumeId) {
        let Some(node) = self.node(node).filter(|node| node.is_lost()) else { return };
        let mut node = Node::clone(node);
        node.description.csi.mounts.retain(|mount| mount.volume != volume);
        self.store_node(node);
    }

    fn check_new_csi_volume(&self, volume: &CsiVolume) -> Result<(), ApplyError> {
        if !self.follows(Gate::Csi) {
            let message = "upgrade all managers before you use cluster volumes";
            return Err(ApplyError::Invalid(Fault::new(ErrorCode::FailedPrecondition, message)));
        }
        if self.csi_volume_by_name(volume.name()).is_some() {
            return Err(ApplyError::Exists { what: format!("cluster volume {}", volume.name()) });
        }
        if self.csi_volumes().count() >= csi::VOLUMES_MAX {
            return Err(ApplyError::Full { what: "cluster volumes", max: csi::VOLUMES_MAX });
        }

        // Two records for one disk would each allow a writer.
        let name = volume.name_for_driver();
        if let Some(other) = self.csi_volumes().find(|other| other.name_for_driver() == name) {
            let what = format!("{} {name}", csi::NAME_LABEL);
            return Err(ApplyError::Taken { what, by: format!("volume {}", other.name()) });
        }
        self.csi_secrets(volume).map(drop).map_err(ApplyError::Invalid)
    }

    /// Reserves the volumes of a task that is being assigned to `node`.
    pub(crate) fn claim_csi_volumes(
        &mut self,
        task: TaskId,
        node: NodeId,
        events: &mut Vec<StateEvent>,
    ) -> Result<(), ApplyError> {
        let Some(task) = self.task(task).filter(|task| self.csi_mount_count(task) > 0) else {
            return Ok(());
        };
        let node = self.node(node).ok_or_else(|| crate::apply::missing("node", &node))?;
        let claims = CsiPlacement::new(self, task).choose(node).map_err(|_| {
            let what = format!("a cluster volume of task {}", task.id);
            ApplyError::NotAllocatable { what, why: "it is not available on that node" }
        })?;

        for (id, claim) in claims {
            let Some(mut volume) = self.csi_volume(id).cloned() else { continue };
            volume.claims.retain(|known| self.is_csi_claim_live(known));
            volume.claims.push(claim);
            self.set_csi_volume(&volume, events)?;
        }
        Ok(())
    }

    /// Checks that the volumes with this secret can still pass it to their drivers.
    pub(crate) fn check_csi_secret(&self, name: &str) -> Result<(), Fault> {
        self.csi_volumes_with_secret(name).try_for_each(|volume| self.csi_secrets(volume).map(drop))
    }

    pub fn csi_volumes_with_secret<'a>(
        &'a self,
        name: &'a str,
    ) -> impl Iterator<Item = &'a CsiVolume> {
        self.csi_volumes()
            .filter(move |it| it.request.spec.secrets.iter().any(|it| it.secret == name))
    }

    /// Without its secrets, a volume could no longer be detached or deleted.
    pub(crate) fn check_unused_by_csi(&self, id: SecretOrConfigId) -> Result<(), ApplyError> {
        let secret = self.data(id).filter(|it| it.kind == SecretOrConfigKind::Secret);
        let Some(name) = secret.map(|secret| &secret.spec.name) else { return Ok(()) };
        let Some(volume) = self.csi_volumes_with_secret(name).next() else { return Ok(()) };

        let message = format!("secret '{name}' is in use by cluster volume {}", volume.name());
        let hint = "remove that volume first; to change the content, use `shoal secret update`";
        Err(ApplyError::Invalid(Fault::new(ErrorCode::Invalid, message).hint(hint)))
    }
}
