//! Writes a resolved project back as YAML that resolves to the same model.

use std::fmt::Write as _;

use serde_json::Value as Json;

use crate::Project;

impl Project {
    /// One file with everything resolved.
    #[must_use]
    pub fn to_yaml(&self) -> String {
        let mut text = String::new();
        write_value(&mut text, &self.to_file_json(), &mut Vec::new());
        format!("{}\n", text.trim_start())
    }

    /// The model with each literal `$` doubled, as a file must have it.
    #[must_use]
    pub fn to_file_json(&self) -> Json {
        let mut model = self.to_json();
        if self.variables.is_none() {
            escape_dollars(&mut model);
        }
        model
    }
}

fn escape_dollars(value: &mut Json) {
    match value {
        Json::String(text) => *text = text.replace('$', "$$"),
        Json::Array(items) => items.iter_mut().for_each(escape_dollars),
        Json::Object(map) => map.values_mut().for_each(escape_dollars),
        _ => {}
    }
}

/// `path` has the keys above the value, and `-` for an item of a list.
fn write_value<'a>(text: &mut String, value: &'a Json, path: &mut Vec<&'a str>) {
    let children: Vec<(Option<&str>, &Json)> = match value {
        Json::Array(items) => items.iter().map(|item| (None, item)).collect(),
        Json::Object(map) => map.iter().map(|(key, entry)| (Some(key.as_str()), entry)).collect(),
        _ => Vec::new(),
    };
    // Go's JSON has forms that no file may have: `{}` for a limit of zero, and capital keys.
    let field = if let ["services", _, field, ..] = path[..] { field } else { "" };
    if children.is_empty() {
        let shown = match value {
            Json::String(word) => scalar(word),
            Json::Object(_) if field == "ulimits" => "0".to_owned(),
            other => other.to_string(),
        };
        let _ = write!(text, " {shown}");
    }
    let is_service = matches!(path[..], ["services", _]);
    for (key, child) in children.into_iter().filter(|(_, child)| !is_service || !child.is_null()) {
        let head = key.map_or_else(|| "-".to_owned(), |key| scalar(key) + ":");
        let head = if field == "blkio_config" { head.to_lowercase() } else { head };
        let _ = match text.ends_with(" -") {
            true => write!(text, " {head}"),
            false => write!(text, "\n{}{head}", "  ".repeat(path.len())),
        };
        path.push(key.unwrap_or("-"));
        write_value(text, child, path);
        path.pop();
    }
}

/// Quotes the text unless every YAML parser would read it as a string anyway.
fn scalar(word: &str) -> String {
    let special = ["null", "true", "false", "y", "n", "yes", "no", "on", "off"];
    let is_plain = word.starts_with(|first: char| first.is_ascii_alphabetic() || first == '/')
        && word.chars().all(|c| c.is_ascii_alphanumeric() || "/._-=:@".contains(c))
        && !word.ends_with(':')
        && !special.contains(&word.to_lowercase().as_str());
    if is_plain { word.to_owned() } else { Json::from(word).to_string() }
}
