//! Applies the changes that help a cluster recover from lost hosts: shared images, volumes,
//! backups, and adopting tasks after a restore.
//!
//! An adopted task must give the orchestrator no reason to stop it.

use std::collections::BTreeSet;
use std::sync::Arc;

use types::replay::Gate;
use types::{
    Attachment, ErrorCode, Fault, NodeId, Service, ServiceMode, ServiceSpec, Task, TaskCause,
    TaskSpec, TaskState, limits,
};

use crate::apply::{ChangeOrigin, EntryStamp, missing, new_meta};
use crate::history::NewVersion;
use crate::{AddressOwner, ApplyError, Change, Quarantined, Snapshot, StateEvent};

impl Snapshot {
    pub(crate) fn apply_recovery_change(
        &mut self,
        stamp: EntryStamp,
        change: &Change,
        events: &mut Vec<StateEvent>,
    ) -> Result<(), ApplyError> {
        match change {
            Change::SetImage(image) => self.set_image(image, events),
            Change::SetImageReplicas { key, keepers } => {
                self.set_image_replicas(key, keepers, events)
            }
            Change::RemoveImage(key) => self.remove_image(key, events),
            Change::AdoptTask { task, spec } => self.adopt_task(stamp, task, spec, events),
            Change::SettleNode { id, in_use, writers } => {
                self.settle_node(stamp, *id, in_use, writers, events)
            }
            Change::SetVolume(volume) => self.set_volume(volume, events),
            Change::RemoveVolume { key, version } => {
                let removed = self.take_volume(key, *version, events)?;
                removed
                    .iter()
                    .filter(|it| it.has_data)
                    .for_each(|it| self.unbind_volume(it, events));
                Ok(())
            }
            Change::SetBackupKey(key) => self.with_cluster(stamp, events, |cluster| {
                if cluster.backup_key.0.is_empty() {
                    cluster.backup_key.clone_from(key);
                }
            }),
            Change::SaveBackupKey(None) => self.with_cluster(stamp, events, |cluster| {
                cluster.backup_key_state = types::BackupKeyState::Saved;
            }),
            Change::SaveBackupKey(Some(key)) => self.with_cluster(stamp, events, |cluster| {
                let former = std::mem::replace(&mut cluster.backup_key, key.clone());
                // No backup is taken with a password that nobody has fetched.
                if cluster.backup_key_state != types::BackupKeyState::Unsaved {
                    cluster.former_backup_keys.insert(0, former);
                }
                cluster.backup_key_state = types::BackupKeyState::Imported;
                cluster.former_backup_keys.retain(|it| it != key && !it.0.is_empty());
            }),
            Change::RecordExport { trust } => self.with_cluster(stamp, events, |cluster| {
                cluster.exported_trust = Some(trust.clone())
            }),
            Change::SetFloatingIps(all) => {
                self.with_cluster(stamp, events, |cluster| cluster.floating_ips.clone_from(all))
            }
            Change::SetClusterBackup { expect, backup } => {
                self.with_cluster(stamp, events, |cluster| {
                    let present = cluster.backup.as_ref().map(|present| present.configured);
                    if expect.is_none() || *expect == present {
                        cluster.backup.clone_from(backup);
                    }
                })
            }
            other => self.apply_network_change(stamp, other, events),
        }
    }

    fn adopt_task(
        &mut self,
        stamp: EntryStamp,
        task: &Task,
        template: &TaskSpec,
        events: &mut Vec<StateEvent>,
    ) -> Result<(), ApplyError> {
        let id = task.service;
        let old = Arc::clone(self.service(id).ok_or_else(|| missing("service", &id))?);
        self.free_addresses(stamp, task, events)?;
        self.check_adoption(task)?;
        check_hold(&old, task, template)?;
        let mut spec = ServiceSpec { task: template.clone(), ..(*old.spec).clone() };
        // Nodes do not store logins.
        spec.task.container.registry_auth.clone_from(&old.spec.task.container.registry_auth);
        spec.validate(self.format_level()).map_err(ApplyError::Invalid)?;
        self.check_service_networking(id, &spec)?;
        self.check_file_references(&spec)?;
        if self.revision(id, task.revision).is_none() {
            self.add_revision(id, task.revision, &spec);
        }
        self.store_task(None, Task { meta: new_meta(stamp), ..task.clone() }, events);

        if task.revision <= old.revision {
            spec.task.clone_from(&old.spec.task);
        }
        let wanted = self.tasks_of_service(id).filter(|task| task.desired <= TaskState::Running);
        let slots = wanted.map(|task| task.slot).collect::<BTreeSet<_>>().len() as u64;
        if let ServiceMode::Replicated(replicas) = &mut spec.mode {
            *replicas = (*replicas).max(slots);
        }
        if spec.is_stopped() {
            spec.labels.remove(types::labels::STOPPED);
        }
        let spec = Arc::new(spec);
        if task.revision > old.revision {
            let history = self.history(&old);
            let new = NewVersion {
                spec: Arc::clone(&spec),
                files: self.resolve_files(&spec, &history.files()),
                cause: types::VersionCause::Update,
                origin: ChangeOrigin::default(),
            };
            self.record_version(stamp, id, &history, &new);
        }
        self.with_service(stamp, id, events, |service| {
            service.spec = spec;
            if let Some(scale) = &mut service.delivery.scale {
                scale.is_asleep = false;
                scale.replicas = scale.replicas.map(|replicas| replicas.max(slots));
            }
            if task.revision > old.revision {
                service.revision = task.revision;
                service.update = None;
                service.previous = Some(Arc::clone(&old.spec));
            }
        })?;
        self.reindex_service(&old);
        self.release_revision((id, old.revision));
        Ok(())
    }

    /// Managers that have lost a task may give its address to another one. If that task has yet to
    /// start, it is deleted, and its slot gets a new one.
    fn free_addresses(
        &mut self,
        stamp: EntryStamp,
        adopted: &Task,
        events: &mut Vec<StateEvent>,
    ) -> Result<(), ApplyError> {
        if !self.follows(Gate::Removals) {
            return Ok(());
        }
        let is_waiting = |task: &Task| {
            let is_held = task.status.cause() == TaskCause::DataHeld;
            task.id != adopted.id && (task.desired <= TaskState::Ready || is_held)
        };
        for held in adopted.held_network() {
            for address in held.addresses() {
                if let Some(AddressOwner::Task(id)) = self.address_owner(held.network, address)
                    && self.task(id).is_some_and(|task| is_waiting(task))
                {
                    self.remove_task(stamp, id, events)?;
                }
            }
        }
        Ok(())
    }

    fn check_adoption(&self, task: &Task) -> Result<(), ApplyError> {
        self.node_of(task).ok_or_else(|| missing("the node of task", &task.id))?;
        if self.task(task.id).is_some() || self.external_endpoint(task.id).is_some() {
            return Err(ApplyError::Exists { what: format!("task {}", task.id) });
        }
        if self.task_count() >= limits::TASKS_MAX {
            return Err(ApplyError::Full { what: "tasks", max: limits::TASKS_MAX });
        }
        for held in task.held_network().filter(|held| !held.network.is_predefined()) {
            self.network(held.network).ok_or_else(|| missing("network", &held.network))?;
            if let Some(address) =
                held.addresses().find(|item| self.address_owner(held.network, *item).is_some())
            {
                return Err(ApplyError::Taken {
                    what: format!("address {address}"),
                    by: "another task or service".into(),
                });
            }
        }
        Ok(())
    }

    fn settle_node(
        &mut self,
        stamp: EntryStamp,
        id: NodeId,
        in_use: &[Attachment],
        writers: &[types::writable_data::UnknownWriter],
        events: &mut Vec<StateEvent>,
    ) -> Result<(), ApplyError> {
        for held in in_use {
            for address in held.addresses() {
                self.net.quarantine_until(
                    Quarantined::Address(held.network, address),
                    stamp.time + limits::NODE_ORPHAN_PERIOD,
                );
            }
        }

        let record = |cluster: &mut types::Cluster| {
            cluster.unknown_writers.remove(&id);
            cluster.unknown_writers.extend((!writers.is_empty()).then(|| (id, writers.to_vec())));
        };
        // Writers come and go with containers, which must not make a `swarm update` fail.
        if self.follows(Gate::Removals) && self.unsettled_nodes().all(|node| node != id) {
            self.cluster.iter_mut().map(Arc::make_mut).for_each(record);
            events.push(StateEvent::Node(id));
            return Ok(());
        }
        self.with_cluster(stamp, events, |cluster| {
            cluster
                .restored
                .iter_mut()
                .for_each(|restored| restored.awaited.retain(|node| *node != id));
            cluster.forced.iter_mut().for_each(|forced| forced.awaited.retain(|node| *node != id));
            record(cluster);
        })
    }
}

/// Adopting a task must neither release a held version nor turn a command into the service's spec.
fn check_hold(service: &Service, task: &Task, template: &TaskSpec) -> Result<(), ApplyError> {
    let message = if template.is_pre_deploy() {
        "it runs a pre-deploy command"
    } else if service.hold().is_some_and(|hold| task.revision >= hold.first_revision) {
        "its service's update is held: promote it or roll it back first"
    } else {
        return Ok(());
    };
    Err(ApplyError::Invalid(Fault::new(ErrorCode::FailedPrecondition, message)))
}
