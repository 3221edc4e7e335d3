//! Conversions of secrets and configs.

use types::{DataContent, DataFile, DataKind, DataSpec, Fault};

use super::{id, malformed, required};
use crate::{bytes_of, v1};

/// The kind of a number on the wire.
pub(crate) fn data_kind(number: u32) -> Result<DataKind, Fault> {
    [DataKind::Secret, DataKind::Config]
        .into_iter()
        .find(|kind| *kind as u32 == number)
        .ok_or_else(|| malformed("kind", format!("value {number} is not known to this version")))
}

impl From<&DataSpec> for v1::DataSpec {
    fn from(spec: &DataSpec) -> Self {
        Self {
            name: spec.name.clone(),
            labels: spec.labels.clone(),
            content: spec.content.0.clone().into(),
            template: spec.template.clone(),
        }
    }
}

impl From<v1::DataSpec> for DataSpec {
    fn from(spec: v1::DataSpec) -> Self {
        Self {
            name: spec.name,
            labels: spec.labels,
            content: DataContent(spec.content.into()),
            template: spec.template,
        }
    }
}

impl From<&DataFile> for v1::DataFile {
    fn from(object: &DataFile) -> Self {
        Self {
            id: bytes_of(object.id.0),
            kind: object.kind as u32,
            meta: Some(object.meta.into()),
            spec: Some((&object.spec).into()),
            content_version: object.content_version,
        }
    }
}

impl TryFrom<v1::DataFile> for DataFile {
    type Error = Fault;

    fn try_from(object: v1::DataFile) -> Result<Self, Fault> {
        Ok(Self {
            id: id(&object.id, "data.id")?,
            kind: data_kind(object.kind)?,
            meta: required(object.meta, "data.meta")?.into(),
            spec: required(object.spec, "data.spec")?.into(),
            content_version: object.content_version,
        })
    }
}
