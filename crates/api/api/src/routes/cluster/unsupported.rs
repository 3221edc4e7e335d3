//! Rejects the fields of Docker's service spec that Shoal doesn't support yet.
//!
//! Empty values are accepted, because Docker's clients always send them.

use serde_json::Value;
use types::{ErrorCode, Fault};

/// Each field's path in the spec, the flag that sets it, and a description.
const UNSUPPORTED: &[(&str, &str, &str)] = &[
    ("TaskTemplate.PluginSpec", "PluginSpec", "services that install plugins"),
    (
        "TaskTemplate.NetworkAttachmentSpec",
        "NetworkAttachmentSpec",
        "attachments without a service",
    ),
];

/// Fails if the spec sets an unsupported field.
pub(crate) fn reject_unsupported(spec: &Value) -> Result<(), Fault> {
    let wanted = |path: &str| {
        let found = path.split('.').try_fold(spec, |value, key| {
            let fields = value.as_object()?;
            fields.iter().find(|(own, _)| own.eq_ignore_ascii_case(key)).map(|(_, value)| value)
        });
        found.is_some_and(|value| !is_empty(value))
    };
    match UNSUPPORTED.iter().find(|(path, ..)| wanted(path)) {
        Some((_, field, what)) => Err(Fault {
            code: ErrorCode::Unimplemented,
            ..Fault::invalid(*field, format!("{what} are not supported by this version"))
        }),
        None => Ok(()),
    }
}

fn is_empty(value: &Value) -> bool {
    match value {
        Value::Null | Value::Bool(false) => true,
        Value::Bool(true) => false,
        Value::Number(number) => number.as_f64() == Some(0.0),
        Value::String(text) => text.is_empty(),
        Value::Array(items) => items.is_empty(),
        Value::Object(fields) => fields.values().all(is_empty),
    }
}

#[cfg(test)]
mod tests {
    use serde_json::json;

    use super::*;

    #[test]
    fn only_non_empty_fields_are_rejected() {
        let field = |template: Value| {
            reject_unsupported(&json!({ "taskTemplate": template }))
                .map_err(|fault| (fault.field, fault.code))
        };
        for empty in
            [json!({}), json!({ "PluginSpec": null }), json!({ "PluginSpec": { "Name": "" } })]
        {
            assert_eq!(field(empty), Ok(()));
        }
        let wanted = json!({ "pluginspec": { "Name": "x" } });
        assert_eq!(field(wanted), Err(("PluginSpec".into(), ErrorCode::Unimplemented)));
    }
}
