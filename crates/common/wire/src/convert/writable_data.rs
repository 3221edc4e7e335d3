//! Converts the declarations that share writable data, and the claims that nodes get.

use std::collections::BTreeMap;

use types::writable_data::{
    Audience, Claim, DataName, DataSharing, OwnTasks, Sharing, SharingOrigin, StartingWriter,
    UnknownWriter, Writer, WriterGroup,
};
use types::{Fault, NodeId};

use super::{all, required, unknown};
use crate::v1;
use crate::v1::data_name::Name;

type UnknownWriters = BTreeMap<NodeId, Vec<UnknownWriter>>;

impl From<&Sharing> for v1::Sharing {
    fn from(sharing: &Sharing) -> Self {
        Self {
            origin: sharing.origin as u32,
            audience: sharing.audience as u32,
            peers: sharing.peers.iter().cloned().collect(),
        }
    }
}

pub(super) fn sharing_to_wire(all: &DataSharing) -> BTreeMap<String, v1::Sharing> {
    all.iter().map(|(source, sharing)| (source.clone(), sharing.into())).collect()
}

pub(super) fn sharing_from_wire(all: BTreeMap<String, v1::Sharing>) -> Result<DataSharing, Fault> {
    all.into_iter().map(|(source, form)| Ok((source, form.try_into()?))).collect()
}

impl TryFrom<v1::Sharing> for Sharing {
    type Error = Fault;

    fn try_from(form: v1::Sharing) -> Result<Self, Fault> {
        let origin = match form.origin {
            0 => SharingOrigin::Unstated,
            1 => SharingOrigin::Command,
            2 => SharingOrigin::Files,
            other => return Err(unknown("sharing.origin", other as i32)),
        };
        let audience = match form.audience {
            0 => Audience::Peers,
            1 => Audience::Outsiders,
            other => return Err(unknown("sharing.audience", other as i32)),
        };
        Ok(Self { origin, audience, peers: form.peers.into_iter().collect() })
    }
}

impl From<&Claim> for v1::DataClaim {
    fn from(claim: &Claim) -> Self {
        Self {
            owner: claim.owner.clone(),
            name: claim.writer.name.clone(),
            stack: stack_of(&claim.writer),
            shares_all: claim.writer.shares_all,
            slot: claim.slot,
            own_tasks: claim.own_tasks as u32,
            sharing: sharing_to_wire(&claim.sharing),
        }
    }
}

impl TryFrom<v1::DataClaim> for Claim {
    type Error = Fault;

    fn try_from(form: v1::DataClaim) -> Result<Self, Fault> {
        let own_tasks = match form.own_tasks {
            0 => OwnTasks::Replicas,
            1 => OwnTasks::One,
            2 => OwnTasks::Overlapping,
            other => return Err(unknown("data_claim.own_tasks", other as i32)),
        };
        Ok(Self {
            owner: form.owner,
            writer: service_writer(form.name, form.stack, form.shares_all),
            slot: form.slot,
            own_tasks,
            sharing: sharing_from_wire(form.sharing)?,
            is_leaving: false,
        })
    }
}

impl From<DataName> for v1::DataName {
    fn from(data: DataName) -> Self {
        let name = match data {
            DataName::Volume(name) => Name::Volume(name),
            DataName::Directory(path) => Name::Directory(path),
            DataName::Share(location) => Name::Share(location),
        };
        Self { name: Some(name) }
    }
}

fn data_name(form: Option<v1::DataName>) -> Result<DataName, Fault> {
    Ok(match required(form.and_then(|it| it.name), "data")? {
        Name::Volume(name) => DataName::Volume(name),
        Name::Directory(path) => DataName::Directory(path),
        Name::Share(location) => DataName::Share(location),
    })
}

impl From<&UnknownWriter> for v1::UnknownWriter {
    fn from(unknown: &UnknownWriter) -> Self {
        let UnknownWriter { container, task, writer, data, sharing, is_leaving, .. } = unknown;
        Self {
            data: Some(data.clone().into()),
            service: writer.name.clone(),
            stack: stack_of(writer),
            shares_all: writer.shares_all,
            project: unknown.project().unwrap_or_default().to_owned(),
            container: container.clone(),
            task: task.map(|id| crate::id_bytes(id.0)).unwrap_or_default(),
            sharing: Some(sharing.into()),
            is_leaving: *is_leaving,
            local_directory: unknown.local_directory.as_ref().map(Into::into),
        }
    }
}

impl TryFrom<v1::UnknownWriter> for UnknownWriter {
    type Error = Fault;

    fn try_from(form: v1::UnknownWriter) -> Result<Self, Fault> {
        let mut writer = service_writer(form.service, form.stack, form.shares_all);
        if !form.project.is_empty() {
            writer.group = Some(WriterGroup::Project(form.project));
        }
        Ok(Self {
            container: form.container,
            task: (!form.task.is_empty()).then(|| crate::id(&form.task, "task")).transpose()?,
            writer,
            data: data_name(form.data)?,
            sharing: form.sharing.unwrap_or_default().try_into()?,
            is_leaving: form.is_leaving,
            local_directory: form.local_directory.map(Into::into),
        })
    }
}

impl From<&StartingWriter> for v1::StartingWriter {
    fn from(starting: &StartingWriter) -> Self {
        Self { writer: Some((&starting.writer).into()), is_on_share: starting.is_on_share }
    }
}

impl TryFrom<v1::StartingWriter> for StartingWriter {
    type Error = Fault;

    fn try_from(form: v1::StartingWriter) -> Result<Self, Fault> {
        let writer = required(form.writer, "writer")?.try_into()?;
        Ok(Self { writer, is_on_share: form.is_on_share })
    }
}

pub(super) fn unknown_writers_to_wire(all: &UnknownWriters) -> Vec<v1::UnknownWriters> {
    let form = |(node, writers): (&NodeId, &Vec<UnknownWriter>)| v1::UnknownWriters {
        node: crate::id_bytes(node.0),
        writers: writers.iter().map(Into::into).collect(),
    };
    all.iter().map(form).collect()
}

pub(super) fn unknown_writers(forms: Vec<v1::UnknownWriters>) -> Result<UnknownWriters, Fault> {
    let read = |form: v1::UnknownWriters| Ok((crate::id(&form.node, "node")?, all(form.writers)?));
    forms.into_iter().map(read).collect()
}

fn stack_of(writer: &Writer) -> String {
    match &writer.group {
        Some(WriterGroup::Stack(name)) => name.clone(),
        Some(WriterGroup::Project(_)) | None => String::new(),
    }
}

fn service_writer(name: String, stack: String, shares_all: bool) -> Writer {
    Writer { name, group: (!stack.is_empty()).then_some(WriterGroup::Stack(stack)), shares_all }
}
