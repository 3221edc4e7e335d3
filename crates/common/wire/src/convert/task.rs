//! Conversions of tasks and their status.

use std::sync::Arc;

use base::Timestamp;
use types::{Fault, HostPort, Slot, Task, TaskCause, TaskState, TaskStatus};

use super::{id, names_from_wire, names_to_wire, optional_id, required, unknown};
use crate::v1;

impl From<&Task> for v1::Task {
    fn from(task: &Task) -> Self {
        Self {
            id: task.id.to_bytes().to_vec().into(),
            meta: Some(task.meta.into()),
            service: task.service.to_bytes().to_vec().into(),
            revision: task.revision,
            slot: task.slot.number(),
            node: task.node.map(|node| node.to_bytes().to_vec().into()).unwrap_or_default(),
            desired: task.desired as i32,
            status: Some((&task.status).into()),
            network: task.network.as_deref().map(Into::into),
            claims: task.claims.as_deref().map(names_to_wire).unwrap_or_default(),
        }
    }
}

impl TryFrom<v1::Task> for Task {
    type Error = Fault;

    fn try_from(task: v1::Task) -> Result<Self, Fault> {
        Ok(Self {
            id: id(&task.id, "task.id")?,
            meta: required(task.meta, "task.meta")?.into(),
            service: id(&task.service, "task.service")?,
            revision: task.revision,
            slot: Slot::from_number(task.slot),
            node: optional_id(&task.node, "task.node")?,
            desired: state(task.desired, "task.desired")?,
            status: required(task.status, "task.status")?.try_into()?,
            network: task.network.map(TryInto::try_into).transpose()?.map(Box::new),
            claims: (!task.claims.is_empty()).then(|| Box::new(names_from_wire(task.claims))),
        })
    }
}

impl From<&TaskStatus> for v1::TaskStatus {
    fn from(status: &TaskStatus) -> Self {
        let text = |text: &Option<Arc<str>>| text.as_deref().unwrap_or_default().to_owned();
        Self {
            state: status.state as i32,
            at: status.at.0,
            message: text(&status.message),
            error: text(&status.error),
            cause: status.stated_cause.map_or(0, |cause| cause as u32),
            pid: status.pid,
            exit_code: status.exit_code,
            oom: status.oom,
            ports: status.ports.iter().flat_map(|ports| ports.iter()).map(Into::into).collect(),
            ran_since: status.ran_since.0,
            missing_binds: status
                .missing_binds
                .as_ref()
                .map(|it| v1::MountIndexes { indexes: it.to_vec() }),
            file_binds: status.file_binds.as_deref().cloned().unwrap_or_default(),
            written: status.written().iter().map(Into::into).collect(),
            has_closed_connections: status.has_closed_connections,
            silent_ports: status
                .silent_ports
                .as_deref()
                .map(|it| ports_to_wire(it))
                .unwrap_or_default(),
        }
    }
}

impl TryFrom<v1::TaskStatus> for TaskStatus {
    type Error = Fault;

    fn try_from(status: v1::TaskStatus) -> Result<Self, Fault> {
        let text = |text: String| (!text.is_empty()).then(|| Arc::from(text));
        let ports = status.ports.into_iter().map(HostPort::try_from);
        let ports = ports.collect::<Result<Vec<_>, _>>()?;
        let written = super::slot_data::bindings(status.written)?;
        Ok(Self {
            state: state(status.state, "task.status.state")?,
            at: Timestamp(status.at),
            message: text(status.message),
            error: text(status.error),
            stated_cause: TaskCause::from_number(status.cause),
            pid: status.pid,
            exit_code: status.exit_code,
            oom: status.oom,
            ports: (!ports.is_empty()).then(|| Arc::new(ports)),
            ran_since: Timestamp(status.ran_since),
            missing_binds: status.missing_binds.map(|it| Arc::new(it.indexes)),
            file_binds: (!status.file_binds.is_empty()).then(|| Arc::new(status.file_binds)),
            written: (!written.is_empty()).then(|| Arc::new(written)),
            has_closed_connections: status.has_closed_connections,
            silent_ports: (!status.silent_ports.is_empty())
                .then(|| Arc::new(ports_from_wire(&status.silent_ports))),
        })
    }
}

pub(super) fn ports_to_wire(ports: &[u16]) -> Vec<u32> {
    ports.iter().copied().map(u32::from).collect()
}

pub(super) fn ports_from_wire(ports: &[u32]) -> Vec<u16> {
    ports.iter().filter_map(|port| u16::try_from(*port).ok()).collect()
}

pub(crate) fn state(number: i32, field: &str) -> Result<TaskState, Fault> {
    TaskState::from_number(number).ok_or_else(|| unknown(field, number))
}
