//! Renders the model as JSON like `docker compose config`, and hashes it.
//!
//! Key order, omitted values and escapes match Go's encoder, because the hash covers these exact
//! bytes.

use serde_json::{Map, Value as Json, json};
use sha2::{Digest, Sha256};

use crate::fields::{FieldForm, FieldSpec, OutputRule, PROJECT};
use crate::{YamlNode, YamlValue};

impl YamlNode {
    /// The plain value: sizes as bytes, durations as nanoseconds.
    pub fn to_json(&self) -> Json {
        match &self.value {
            YamlValue::Null => Json::Null,
            YamlValue::Bool(flag) => json!(flag),
            YamlValue::Int(number) => json!(number),
            YamlValue::Float(number) if *number == *number as i64 as f64 => json!(*number as i64),
            YamlValue::Float(number) => json!(number),
            YamlValue::Text(text) => json!(text),
            YamlValue::List(items) => items.iter().map(Self::to_json).collect(),
            YamlValue::Map(map) => {
                map.iter().map(|(key, item)| (key.clone(), item.to_json())).collect()
            }
        }
    }
}

pub(crate) fn project(root: &YamlNode) -> Json {
    let mut shown = render(root, &PROJECT);
    for (key, extension) in root.entries().filter(|(key, _)| key.starts_with("x-")) {
        shown[key] = extension.to_json();
    }
    shown
}

/// Compose's label `config-hash` of one of the `services`, `networks` or `volumes`.
#[must_use]
pub fn hash(kind: &str, object: &YamlNode) -> String {
    let mut object = object.clone();
    // A change of these needs no new container.
    for key in ["build", "depends_on", "profiles", "pull_policy", "scale"] {
        object.remove(key);
    }
    object.entry("deploy").remove("replicas");
    if kind == "volumes" {
        object.set_default("driver", "local");
    }
    let form = match PROJECT.field(kind).map(|field| &field.form) {
        Some(FieldForm::Map(form)) => form,
        _ => &FieldForm::Text,
    };
    let mut text = render(&object, form).to_string();
    for special in ['&', '<', '>', '\u{2028}', '\u{2029}'] {
        text = text.replace(special, &format!("\\u{:04x}", u32::from(special)));
    }
    hex::encode(Sha256::digest(text))
}

fn render(node: &YamlNode, form: &FieldForm) -> Json {
    match (form.long(), &node.value) {
        (FieldForm::Object(fields), YamlValue::Map(_)) => object(node, fields),
        // Go writes a limit of zero as a struct without fields.
        (FieldForm::Object(_), YamlValue::Int(0)) => json!({}),
        (FieldForm::List(form), YamlValue::List(all)) => {
            all.iter().map(|item| render(item, form)).collect()
        }
        (FieldForm::Map(form), YamlValue::Map(all)) => {
            all.iter().map(|(key, item)| (key.clone(), render(item, form))).collect()
        }
        (FieldForm::Bytes, YamlValue::Int(bytes)) => json!(bytes.to_string()),
        (FieldForm::Mode, YamlValue::Int(mode)) => json!(format!("0{mode:o}")),
        (FieldForm::Duration, YamlValue::Int(nanos)) => {
            let sign = if *nanos < 0 { "-" } else { "" };
            let millis = base::Millis(nanos.unsigned_abs() / 1_000_000);
            json!(format!("{sign}{}", types::format_go_duration(millis)))
        }
        (FieldForm::Float, YamlValue::Float(number)) => {
            let single = (*number as f32).to_string().parse().unwrap_or(*number);
            node.with_value(YamlValue::Float(single)).to_json()
        }
        _ => node.to_json(),
    }
}

fn object(node: &YamlNode, fields: &[FieldSpec]) -> Json {
    let mut shown = Map::new();
    for field in fields {
        let item = &node[field.name];
        let mut key = field.name;
        let mut value = render(item, &field.form);
        match (field.output, field.form.long()) {
            (OutputRule::Always, FieldForm::Object(fields)) => value = object(item, fields),
            (OutputRule::Always, _) => {}
            (OutputRule::As(name), _) => key = name,
            (OutputRule::IfGiven, _) | (OutputRule::IfSet, FieldForm::Object(_))
                if item.is_present() => {}
            (OutputRule::IfSet, _) if item.is_set() => {}
            (OutputRule::IfFalse, _) if value == false => {}
            (OutputRule::Sorted, _) if item.is_set() => {
                value = json!(item.texts().collect::<std::collections::BTreeSet<_>>());
            }
            _ => continue,
        }
        shown.insert(key.to_owned(), value);
    }
    Json::Object(shown)
}
