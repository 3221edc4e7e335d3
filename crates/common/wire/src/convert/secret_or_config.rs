//! Conversions of secrets and configs.

use types::{
    Fault, SecretDriver, SecretOrConfig, SecretOrConfigKind, SecretOrConfigSpec, SensitiveBytes,
};

use super::{id, malformed, required};
use crate::{id_bytes, v1};

/// The kind of a number on the wire.
pub(crate) fn secret_or_config_kind(number: u32) -> Result<SecretOrConfigKind, Fault> {
    [SecretOrConfigKind::Secret, SecretOrConfigKind::Config]
        .into_iter()
        .find(|kind| *kind as u32 == number)
        .ok_or_else(|| malformed("kind", format!("value {number} is not known to this version")))
}

impl From<&SecretOrConfigSpec> for v1::DataSpec {
    fn from(spec: &SecretOrConfigSpec) -> Self {
        Self {
            name: spec.name.clone(),
            labels: spec.labels.clone(),
            content: spec.content.0.clone().into(),
            template: spec.template.clone(),
            driver: spec
                .driver
                .clone()
                .map(|SecretDriver { name, options }| v1::SecretDriver { name, options }),
        }
    }
}

impl From<v1::DataSpec> for SecretOrConfigSpec {
    fn from(spec: v1::DataSpec) -> Self {
        Self {
            name: spec.name,
            labels: spec.labels,
            content: SensitiveBytes(spec.content.into()),
            template: spec.template,
            driver: spec
                .driver
                .map(|v1::SecretDriver { name, options }| SecretDriver { name, options }),
        }
    }
}

impl From<&SecretOrConfig> for v1::DataFile {
    fn from(object: &SecretOrConfig) -> Self {
        Self {
            id: id_bytes(object.id.0),
            kind: object.kind as u32,
            meta: Some(object.meta.into()),
            spec: Some((&object.spec).into()),
            content_version: object.content_version,
            content_changes: object.content_changes,
        }
    }
}

impl TryFrom<v1::DataFile> for SecretOrConfig {
    type Error = Fault;

    fn try_from(object: v1::DataFile) -> Result<Self, Fault> {
        Ok(Self {
            id: id(&object.id, "data.id")?,
            kind: secret_or_config_kind(object.kind)?,
            meta: required(object.meta, "data.meta")?.into(),
            spec: required(object.spec, "data.spec")?.into(),
            content_version: object.content_version,
            content_changes: object.content_changes,
        })
    }
}
