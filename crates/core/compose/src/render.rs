//! Renders the model as JSON like `docker compose config`, and hashes it.
//!
//! Key order, omitted values and escapes match Go's encoder, because the hash covers these exact
//! bytes.

use serde_json::{Map, Value as Json, json};
use sha2::{Digest, Sha256};

use crate::fields::{Field, Form, Output, PROJECT};
use crate::{Node, Value};

impl Node {
    /// The plain value: sizes as bytes, durations as nanoseconds.
    pub fn to_json(&self) -> Json {
        match &self.value {
            Value::Null => Json::Null,
            Value::Flag(flag) => json!(flag),
            Value::Int(number) => json!(number),
            Value::Float(number) if *number == *number as i64 as f64 => json!(*number as i64),
            Value::Float(number) => json!(number),
            Value::Text(text) => json!(text),
            Value::List(items) => items.iter().map(Self::to_json).collect(),
            Value::Map(map) => map.iter().map(|(key, one)| (key.clone(), one.to_json())).collect(),
        }
    }
}

pub(crate) fn project(root: &Node) -> Json {
    let mut shown = render(root, &PROJECT);
    for (key, extension) in root.entries().filter(|(key, _)| key.starts_with("x-")) {
        shown[key] = extension.to_json();
    }
    shown
}

/// Compose's label `config-hash` of one of the `services`, `networks` or `volumes`.
#[must_use]
pub fn hash(kind: &str, object: &Node) -> String {
    let mut object = object.clone();
    // A change of these needs no new container.
    for key in ["build", "depends_on", "profiles", "pull_policy", "scale"] {
        object.remove(key);
    }
    object.entry("deploy").remove("replicas");
    if kind == "volumes" {
        object.fill("driver", "local");
    }
    let form = match PROJECT.field(kind).map(|field| &field.form) {
        Some(Form::Map(form)) => form,
        _ => &Form::Text,
    };
    let mut text = render(&object, form).to_string();
    for special in ['&', '<', '>', '\u{2028}', '\u{2029}'] {
        text = text.replace(special, &format!("\\u{:04x}", u32::from(special)));
    }
    hex::encode(Sha256::digest(text))
}

fn render(node: &Node, form: &Form) -> Json {
    match (form.long(), &node.value) {
        (Form::Object(fields), Value::Map(_)) => object(node, fields),
        // Go writes a limit of zero as a struct without fields.
        (Form::Object(_), Value::Int(0)) => json!({}),
        (Form::List(form), Value::List(all)) => all.iter().map(|one| render(one, form)).collect(),
        (Form::Map(form), Value::Map(all)) => {
            all.iter().map(|(key, one)| (key.clone(), render(one, form))).collect()
        }
        (Form::Bytes, Value::Int(bytes)) => json!(bytes.to_string()),
        (Form::Mode, Value::Int(mode)) => json!(format!("0{mode:o}")),
        (Form::Duration, Value::Int(nanos)) => {
            json!(types::go_duration(base::Millis(nanos.unsigned_abs() / 1_000_000)))
        }
        (Form::Float, Value::Float(number)) => {
            let single = (*number as f32).to_string().parse().unwrap_or(*number);
            node.with(Value::Float(single)).to_json()
        }
        _ => node.to_json(),
    }
}

fn object(node: &Node, fields: &[Field]) -> Json {
    let mut shown = Map::new();
    for field in fields {
        let one = &node[field.name];
        let (mut key, mut value) = (field.name, render(one, &field.form));
        match (field.output, field.form.long()) {
            (Output::Always, Form::Object(fields)) => value = object(one, fields),
            (Output::Always, _) => {}
            (Output::As(name), _) => key = name,
            (Output::IfGiven, _) | (Output::IfSet, Form::Object(_)) if one.is_given() => {}
            (Output::IfSet, _) if one.is_set() => {}
            (Output::IfFalse, _) if value == false => {}
            (Output::Sorted, _) if one.is_set() => {
                value = json!(one.texts().collect::<std::collections::BTreeSet<_>>());
            }
            _ => continue,
        }
        shown.insert(key.to_owned(), value);
    }
    Json::Object(shown)
}
