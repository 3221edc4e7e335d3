//! The stored form of the changes that help a cluster recover from lost hosts and bad deploys.

use std::sync::Arc;

use state::{AlertChange, Change};
use types::Fault;

use super::history::{files_from_wire, files_to_wire};
use super::{alerts, needed, network, records};
use crate::store_v1 as form;
use crate::store_v1::change::Change as Form;
use crate::{id, id_bytes};

pub(super) fn change_to_wire(change: &Change) -> Form {
    match change {
        Change::AdoptTask { task, spec } => Form::AdoptTask(form::AdoptTask {
            task: Some(task.as_ref().into()),
            spec: Some(spec.as_ref().into()),
        }),
        Change::SettleNode { id, in_use, writers } => Form::SettleNode(form::SettleNode {
            writers: writers.iter().map(Into::into).collect(),
            id: id_bytes(id.0),
            in_use: in_use.iter().map(Into::into).collect(),
        }),
        Change::SetVolume(volume) => Form::SetVolume(volume.as_ref().into()),
        Change::RemoveVolume { key, version } => {
            Form::RemoveVolume(form::RemoveVolume { name: key.clone(), version: *version })
        }
        Change::SetBackupKey(key) => Form::SetBackupKey(key.0.clone()),
        Change::SaveBackupKey(key) => {
            Form::SaveBackupKey(key.clone().map(|key| key.0).unwrap_or_default())
        }
        Change::RecordExport { trust } => Form::RecordExport(trust.clone()),
        Change::SetFloatingIps(all) => {
            Form::SetFloatingIps(form::SetFloatingIps { all: all.iter().map(Into::into).collect() })
        }
        Change::SetClusterBackup { expect, backup } => {
            Form::SetClusterBackup(form::SetClusterBackup {
                expect: expect.map(|time| time.0),
                backup: backup.as_deref().map(Into::into),
            })
        }
        Change::RestoreVersion { id, expect, number, status } => {
            Form::RestoreVersion(form::RestoreVersion {
                id: id_bytes(id.0),
                expect: *expect,
                number: *number,
                status: Some(status.into()),
            })
        }
        Change::RestoreService { id, expect, spec, files, status } => {
            Form::RestoreService(form::RestoreService {
                id: id_bytes(id.0),
                expect: *expect,
                spec: Some(spec.as_ref().into()),
                files: files_to_wire(files),
                status: Some(status.into()),
            })
        }
        Change::SetClusterPlugin { name, expect, plugin } => {
            Form::SetClusterPlugin(form::SetClusterPlugin {
                name: name.clone(),
                expect: expect.clone(),
                plugin: plugin.as_deref().map(Into::into),
            })
        }
        Change::SetRecord(record) => Form::SetRecord(record.as_ref().into()),
        Change::RemoveRecord((kind, name)) => {
            Form::RemoveRecord(form::RemoveRecord { kind: *kind as u32, name: name.clone() })
        }
        Change::Alert(change) => alerts::change_to_wire(change),
        other => network::change_to_wire(other),
    }
}

pub(super) fn change_from_wire(form: Form) -> Result<Change, Fault> {
    Ok(match form {
        Form::AdoptTask(f) => Change::AdoptTask {
            task: Box::new(needed(f.task, "task")?),
            spec: Arc::new(needed(f.spec, "spec")?),
        },
        Form::SettleNode(f) => Change::SettleNode {
            writers: f.writers.into_iter().map(TryInto::try_into).collect::<Result<_, _>>()?,
            id: id(&f.id, "id")?,
            in_use: f.in_use.into_iter().map(TryInto::try_into).collect::<Result<_, _>>()?,
        },
        Form::SetVolume(volume) => Change::SetVolume(Box::new(volume.try_into()?)),
        Form::RemoveVolume(f) => Change::RemoveVolume { key: f.name, version: f.version },
        Form::SetBackupKey(key) => Change::SetBackupKey(types::RedactedString(key)),
        Form::SaveBackupKey(key) => {
            Change::SaveBackupKey((!key.is_empty()).then_some(types::RedactedString(key)))
        }
        Form::RecordExport(trust) => Change::RecordExport { trust },
        Form::SetFloatingIps(f) => Change::SetFloatingIps(
            f.all.into_iter().map(TryInto::try_into).collect::<Result<_, _>>()?,
        ),
        Form::SetClusterBackup(f) => Change::SetClusterBackup {
            expect: f.expect.map(base::Timestamp),
            backup: f.backup.map(|backup| Box::new(backup.into())),
        },
        Form::RestoreVersion(f) => Change::RestoreVersion {
            id: id(&f.id, "id")?,
            expect: f.expect,
            number: f.number,
            status: needed(f.status, "status")?,
        },
        Form::RestoreService(f) => Change::RestoreService {
            id: id(&f.id, "id")?,
            expect: f.expect,
            spec: Arc::new(needed(f.spec, "spec")?),
            files: files_from_wire(&f.files)?,
            status: needed(f.status, "status")?,
        },
        Form::SetClusterPlugin(f) => Change::SetClusterPlugin {
            name: f.name,
            expect: f.expect,
            plugin: f.plugin.map(|plugin| Box::new(plugin.into())),
        },
        Form::SetRecord(record) => Change::SetRecord(Arc::new(record.try_into()?)),
        Form::RemoveRecord(key) => Change::RemoveRecord(records::key_from_wire(key)?),
        Form::AddAlert(target) => Change::Alert(AlertChange::Add(target.try_into()?)),
        Form::RemoveAlert(name) => Change::Alert(AlertChange::Remove(name)),
        Form::QueueAlert(f) => Change::Alert(AlertChange::Queue {
            target: f.target,
            message: Arc::new(needed(f.message, "message")?),
        }),
        Form::DequeueAlert(f) => Change::Alert(AlertChange::Dequeue {
            target: f.target,
            message: id(&f.message, "message")?,
        }),
        other => network::change_from_wire(other)?,
    })
}
