//! `Secret` and `Config`, which have the same shape. A secret's content is never returned.

use base::Timestamp;
use base64::Engine as _;
use base64::engine::general_purpose::STANDARD;
use serde::{Deserialize, Serialize};
use types::labels::{LabelObject, respell};
use types::{Fault, Labels, SecretDriver, SecretOrConfig, SecretOrConfigKind, SensitiveBytes};

use super::{ObjectVersion, is_default, time};

#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "PascalCase", default)]
pub struct SecretOrConfigObject {
    #[serde(rename = "ID")]
    pub id: String,
    pub version: ObjectVersion,
    #[serde(with = "time")]
    pub created_at: Timestamp,
    #[serde(with = "time")]
    pub updated_at: Timestamp,
    pub spec: SecretOrConfigRequest,
}

/// Specification of a secret or config, as a user sends it.
#[derive(Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "PascalCase", default)]
pub struct SecretOrConfigRequest {
    pub name: String,
    pub labels: Labels,
    /// In base64; `None` in an update: as it was.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub data: Option<String>,
    /// The plugin that provides a secret's values; `None` in an update without data: as it was.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub driver: Option<Driver>,
    #[serde(skip_serializing_if = "Option::is_none")]
    pub templating: Option<Driver>,
}

impl std::fmt::Debug for SecretOrConfigRequest {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.debug_struct("DataSpec").field("name", &self.name).finish_non_exhaustive()
    }
}

#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "PascalCase", default)]
pub struct Driver {
    pub name: String,
    #[serde(skip_serializing_if = "is_default")]
    pub options: Labels,
}

impl SecretOrConfigObject {
    #[must_use]
    pub fn from_record(object: &SecretOrConfig) -> Self {
        let spec = &object.spec;
        let shown = object.kind == SecretOrConfigKind::Config;
        let templating = Driver { name: spec.template.clone(), ..Driver::default() };
        Self {
            id: object.id.to_string(),
            version: ObjectVersion { index: object.meta.version },
            created_at: object.meta.created,
            updated_at: object.meta.updated,
            spec: SecretOrConfigRequest {
                name: spec.name.clone(),
                labels: spec.labels.clone(),
                data: shown.then(|| STANDARD.encode(&spec.content.0)),
                driver: spec
                    .driver
                    .clone()
                    .map(|SecretDriver { name, options }| Driver { name, options }),
                templating: (!spec.template.is_empty()).then_some(templating),
            },
        }
    }
}

impl SecretOrConfigRequest {
    /// Converts the request to the specification that is stored. If the request has neither content
    /// nor a driver, those of `known` are kept.
    ///
    /// # Errors
    /// Names the field that makes no sense.
    pub fn into_spec(
        self,
        known: Option<&types::SecretOrConfigSpec>,
    ) -> Result<types::SecretOrConfigSpec, Fault> {
        let mut labels = self.labels;
        // Configs take the same labels.
        respell(LabelObject::Secret, &mut labels, known.map(|known| &known.labels));

        let driver = self.driver.filter(|driver| !driver.name.is_empty());
        let driver = driver.map(|Driver { name, options }| SecretDriver { name, options });
        let known = known.filter(|_| self.data.is_none() && driver.is_none());
        let driver = driver.or_else(|| known?.driver.clone());

        let content = match (self.data, known) {
            (Some(data), _) => {
                let bytes = STANDARD.decode(data);
                SensitiveBytes(bytes.map_err(|_| Fault::invalid("Data", "is not valid base64"))?)
            }
            (None, Some(known)) => known.content.clone(),
            (None, None) => SensitiveBytes::default(),
        };
        let template = self.templating.map(|driver| driver.name).unwrap_or_default();
        Ok(types::SecretOrConfigSpec { name: self.name, labels, content, template, driver })
    }
}

/// Whether a secret or config has the content that the request gave.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "PascalCase", default)]
pub struct ContentComparison {
    pub equal: bool,
}

#[cfg(test)]
mod tests {
    use types::{ObjectMeta, SecretOrConfigId};

    use super::*;

    #[test]
    fn the_content_of_secrets_is_never_shown() {
        let shown = |kind| {
            let content = SensitiveBytes(b"hidden".to_vec());
            let spec = types::SecretOrConfigSpec {
                name: "a".into(),
                content,
                ..types::SecretOrConfigSpec::default()
            };
            let object = SecretOrConfig {
                id: SecretOrConfigId::MIN,
                kind,
                meta: ObjectMeta::default(),
                spec,
                content_version: 0,
                content_changes: 0,
            };
            let object = SecretOrConfigObject::from_record(&object);
            serde_json::to_value(object).unwrap()["Spec"]["Data"].clone()
        };
        assert_eq!(shown(SecretOrConfigKind::Secret), serde_json::Value::Null);
        assert_eq!(shown(SecretOrConfigKind::Config), "aGlkZGVu");
    }

    #[test]
    fn an_update_without_content_keeps_it() {
        let content = SensitiveBytes(b"old".to_vec());
        let known = types::SecretOrConfigSpec { content, ..Default::default() };
        let read = |data: Option<&str>| {
            let data = data.map(str::to_owned);
            SecretOrConfigRequest { data, ..SecretOrConfigRequest::default() }
                .into_spec(Some(&known))
                .map(|spec| spec.content.0.clone())
        };
        assert_eq!(read(None).unwrap(), b"old");
        assert_eq!(read(Some("bmV3")).unwrap(), b"new");
        assert_eq!(read(Some("!")).unwrap_err().field, "Data");
    }
}
