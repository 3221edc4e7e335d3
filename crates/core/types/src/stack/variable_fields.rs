//! Records which texts in a stack's specs have come from a variable, and hides them in messages.
//!
//! Only texts that the view role can't see are recorded. The others are on every screen anyway.

use std::cmp::Reverse;

use serde::{Deserialize, Serialize};
use serde_json::Value as Json;
use sha2::{Digest, Sha256};

/// A shorter text, such as `/tmp`, is likely to be part of something else.
const UNQUOTED_BYTES_MIN: usize = 6;

/// One text in a service's spec, such as a word of its command.
#[derive(Clone, Debug, Default, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
#[serde(rename_all = "PascalCase", default)]
pub struct VariableField {
    pub service: String,
    /// The keys that lead to it in Docker's JSON, as in `.TaskTemplate.ContainerSpec.Args`.
    pub path: String,
    /// Identifies the text without storing it again, since a secret may have the same value.
    pub digest: String,
    /// What is shown instead, such as `--password=${DB_PASSWORD}`.
    pub template: String,
}

impl VariableField {
    #[must_use]
    pub fn digest_of(text: &str) -> String {
        hex::encode(Sha256::digest(text))
    }

    pub(super) fn size(&self) -> usize {
        let Self { service, path, digest, template } = self;
        size_of::<Self>() + service.len() + path.len() + digest.len() + template.len()
    }
}

/// Hides the texts of `spec` that a message quotes, if they have come from a variable.
///
/// A single word only counts between quotes. For example, the argument `postgres` is hidden in
/// `exec: "postgres": not found`, but not in `cannot pull postgres:18`.
#[must_use]
pub fn hide_variable_fields(
    message: &str,
    spec: &impl Serialize,
    fields: &[&VariableField],
) -> String {
    let spec = serde_json::json!(spec);
    let mut texts = Vec::new();
    collect_texts(&spec, &mut texts);
    // One text may be part of another.
    texts.sort_by_key(|text| Reverse(text.len()));

    let mut message = message.to_owned();
    for text in texts {
        let in_debug = format!("{text:?}");
        let in_json = Json::from(text).to_string();
        let spellings = [text, &in_debug[1..in_debug.len() - 1], &in_json[1..in_json.len() - 1]];
        if !spellings.iter().any(|spelling| message.contains(spelling)) {
            continue;
        }
        let digest = VariableField::digest_of(text);
        let Some(field) = fields.iter().find(|field| field.digest == digest) else { continue };

        let is_word = text.chars().all(|it| it.is_alphanumeric() || "-_.".contains(it));
        let needs_quotes = is_word || text.len() < UNQUOTED_BYTES_MIN;
        for quote in if needs_quotes { &["\"", "`", "'"][..] } else { &[""] } {
            let quoted = |text: &str| format!("{quote}{text}{quote}");
            for spelling in spellings {
                message = message.replace(&quoted(spelling), &quoted(&field.template));
            }
        }
    }
    message
}

fn collect_texts<'a>(value: &'a Json, texts: &mut Vec<&'a str>) {
    match value {
        Json::String(text) if !text.is_empty() => texts.push(text),
        Json::Array(items) => items.iter().for_each(|item| collect_texts(item, texts)),
        Json::Object(map) => map.values().for_each(|item| collect_texts(item, texts)),
        _ => {}
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_a_field_from_a_variable_is_hidden_and_only_where_it_is_quoted() {
        let known = [("run --key a\"b", "run --key ${KEY}"), ("postgres", "${NAME}")];
        let fields = known.map(|(text, template)| VariableField {
            digest: VariableField::digest_of(text),
            template: template.to_owned(),
            ..VariableField::default()
        });
        let spec = ["run --key a\"b", "postgres", "literal words"];

        for (message, expected) in [
            (r#"exec: "run --key a\"b": failed"#, r#"exec: "run --key ${KEY}": failed"#),
            (r#"stat run --key a"b: failed"#, "stat run --key ${KEY}: failed"),
            (r#"exec: "postgres": no postgresql"#, r#"exec: "${NAME}": no postgresql"#),
            ("cannot pull postgres:18", "cannot pull postgres:18"),
            (r#"exec: "literal words""#, r#"exec: "literal words""#),
        ] {
            assert_eq!(hide_variable_fields(message, &spec, &fields.each_ref()), expected);
        }
    }
}
