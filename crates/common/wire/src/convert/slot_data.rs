//! Converts the record of a slot's data.

use base::Timestamp;
use types::Fault;
use types::slot_data::{Binding, Data, DirectoryId, RemovedOwner, SlotData};

use crate::{id, id_bytes, v1};

same!(DirectoryId: file_system_type, file_system_id, inode, born_ns);
same!(RemovedOwner: stack, image, sources);

impl From<&Binding> for v1::Binding {
    fn from(binding: &Binding) -> Self {
        use v1::binding::Data as Form;
        let data = match binding.data.clone() {
            Data::Volume { id, name, subpath } => {
                Form::Volume(v1::BoundVolume { id: id_bytes(id.0), name, subpath })
            }
            Data::Directory { node, path, identity } => Form::Directory(v1::BoundDirectory {
                node: id_bytes(node.0),
                path,
                identity: identity.as_ref().map(Into::into),
            }),
            Data::ImageVolume { node, name } => {
                Form::ImageVolume(v1::BoundImageVolume { node: id_bytes(node.0), name })
            }
            Data::Template { node, source } => {
                Form::Template(v1::BoundTemplate { node: id_bytes(node.0), source })
            }
        };
        Self { target: binding.target.clone(), data: Some(data) }
    }
}

impl TryFrom<v1::Binding> for Binding {
    type Error = Fault;

    fn try_from(form: v1::Binding) -> Result<Self, Fault> {
        use v1::binding::Data as Form;
        let data = match form.data.ok_or_else(|| Fault::invalid("binding.data", "is missing"))? {
            Form::Volume(it) => {
                Data::Volume { id: id(&it.id, "binding.id")?, name: it.name, subpath: it.subpath }
            }
            Form::Directory(it) => Data::Directory {
                node: id(&it.node, "binding.node")?,
                path: it.path,
                identity: it.identity.map(Into::into),
            },
            Form::ImageVolume(it) => {
                Data::ImageVolume { node: id(&it.node, "binding.node")?, name: it.name }
            }
            Form::Template(it) => {
                Data::Template { node: id(&it.node, "binding.node")?, source: it.source }
            }
        };
        Ok(Self { target: form.target, data })
    }
}

impl From<&SlotData> for v1::SlotData {
    fn from(record: &SlotData) -> Self {
        Self {
            service: record.service.clone(),
            slot: record.slot,
            bindings: record.bindings.iter().map(Into::into).collect(),
            former: record.former.iter().map(Into::into).collect(),
            upgraded: record.upgraded.map(|at| at.0),
            removed: record.removed.as_ref().map(Into::into),
            predecessors: record.predecessors.clone(),
            survivor: record.survivor,
        }
    }
}

impl TryFrom<v1::SlotData> for SlotData {
    type Error = Fault;

    fn try_from(form: v1::SlotData) -> Result<Self, Fault> {
        Ok(Self {
            service: form.service,
            slot: form.slot,
            bindings: bindings(form.bindings)?,
            former: bindings(form.former)?,
            upgraded: form.upgraded.map(Timestamp),
            removed: form.removed.map(Into::into),
            predecessors: form.predecessors,
            survivor: form.survivor,
        })
    }
}

pub(super) fn bindings(forms: Vec<v1::Binding>) -> Result<Vec<Binding>, Fault> {
    forms.into_iter().map(Binding::try_from).collect()
}
