//! Produces the output of `--check` and `--call`, as text and as the JSON that buildx reads.

use std::collections::BTreeMap;

use base64::Engine as _;
use base64::engine::general_purpose::STANDARD;
use serde_json::{Value, json};

use crate::parser::{Stage, description};
use crate::plan::{BuildPlan, MountKind};
use crate::{Dockerfile, DockerfileError, LineRange, Linter};

/// A Dockerfile as it was read.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct DockerfileSource {
    pub name: String,
    pub text: String,
}

#[derive(Clone, Debug)]
pub struct CallReport {
    pub json: Value,
    pub text: String,
    /// The client's exit code.
    pub status: u8,
}

impl DockerfileSource {
    /// The marked lines between their neighbours, as buildx shows them.
    #[must_use]
    pub fn excerpt(&self, lines: LineRange) -> String {
        let rule = "-".repeat(20);
        let mut out = format!("{}:{}\n{rule}\n", self.name, lines.first);
        let near = lines.first.saturating_sub(2)..=lines.last.saturating_add(2);
        for (number, text) in
            (1..).zip(self.text.lines()).filter(|(number, _)| near.contains(number))
        {
            let mark = if (lines.first..=lines.last).contains(&number) { ">>>" } else { "   " };
            out += &format!(" {number:3} | {mark} {text}\n");
        }
        out + &rule + "\n"
    }

    /// BuildKit's `SourceInfo`.
    #[must_use]
    pub fn info(&self) -> Value {
        let data = STANDARD.encode(&self.text);
        json!({ "filename": self.name, "language": "Dockerfile", "data": data })
    }
}

/// BuildKit's `Location`.
#[must_use]
pub fn location(lines: LineRange) -> Value {
    let range = |line| json!({ "start": { "line": line }, "end": { "line": line } });
    json!({ "ranges": (lines.first..=lines.last).map(range).collect::<Vec<_>>() })
}

#[must_use]
pub fn lint(
    source: &DockerfileSource,
    checks: &Linter,
    error: Option<&DockerfileError>,
) -> CallReport {
    let mut warnings = Vec::new();
    let mut text = String::new();
    for warning in checks.warnings() {
        let name = warning.rule.name();
        let url = warning.rule.url();
        let message = &warning.message;
        text += &format!("\nWARNING: {name} - {url}\n{message}\n{}", source.excerpt(warning.lines));
        let at = location(warning.lines);
        warnings.push(json!({
            "ruleName": name, "description": warning.rule.description(), "url": url,
            "detail": message, "location": at,
        }));
    }
    let verdict = checks.verdict().err();
    let error = error.or(verdict.as_ref());
    let status = u8::from(!warnings.is_empty() || error.is_some());
    let mut json = json!({ "warnings": warnings, "sources": [source.info()] });
    if let Some(DockerfileError { message, lines }) = error {
        json["buildError"] =
            json!({ "message": message, "location": lines.map_or(json!({}), location) });
        text += &format!(
            "\nERROR: {message}\n{}",
            lines.map(|lines| source.excerpt(lines)).unwrap_or_default()
        );
    }
    CallReport { json, text, status }
}

#[must_use]
pub fn targets(source: &DockerfileSource, file: &Dockerfile) -> CallReport {
    let mut all = Vec::new();
    let mut rows = Vec::new();
    for (count, Stage { name, from, line, .. }) in (1..).zip(&file.stages) {
        let is_default = count == file.stages.len();
        let description = description(line, name);
        let shown = if is_default { format!("{name} (default)") } else { name.clone() };
        rows.push([shown.trim().to_owned(), description.to_owned()]);
        all.push(json!({
            "name": name, "default": is_default, "description": description, "base": from.image,
            "platform": from.platform, "location": location(line.lines),
        }));
    }
    let json = json!({ "targets": all, "sources": [STANDARD.encode(&source.text)] });
    CallReport { json, text: table(["TARGET", "DESCRIPTION"], rows), status: 0 }
}

/// The arguments, secrets and ssh agents that the target takes.
#[must_use]
pub fn outline(source: &DockerfileSource, file: &Dockerfile, plan: &BuildPlan) -> CallReport {
    let Stage { name, line, .. } = &file.stages[plan.stage];
    let about = description(line, name);
    let mut args = Vec::from_iter(&plan.arguments);
    args.sort_by_key(|(_, arg)| arg.lines);
    let mut json =
        json!({ "name": name, "description": about, "sources": [STANDARD.encode(&source.text)] });
    json["args"] = Value::from_iter(args.iter().map(|(name, arg)| {
        let at = location(arg.lines);
        json!({ "name": name, "description": arg.description, "value": arg.value, "location": at })
    }));
    let rows =
        args.iter().map(|(name, arg)| [*name, &arg.value, &arg.description].map(String::clone));
    let shown = if name.is_empty() { "(default)" } else { name };
    let mut text = format!("TARGET:      {shown}\nDESCRIPTION: {about}\n\n");
    text += &table(["BUILD ARG", "VALUE", "DESCRIPTION"], rows.collect());
    let mut secrets = BTreeMap::new();
    let mut agents = BTreeMap::new();
    for mount in plan.runs().flat_map(|(_, run)| &run.mounts) {
        match &mount.kind {
            MountKind::Secret { id, required, .. } => {
                *secrets.entry(id).or_insert(false) |= required
            }
            MountKind::Ssh { id, required, .. } => *agents.entry(id).or_insert(false) |= required,
            _ => {}
        }
    }
    for (key, title, all) in [("secrets", "SECRET", secrets), ("ssh", "SSH", agents)] {
        json[key] =
            all.iter().map(|(id, required)| json!({ "name": id, "required": required })).collect();
        text += &table(
            [title, "REQUIRED"],
            all.into_iter().map(|(id, required)| [id.clone(), required.to_string()]).collect(),
        );
    }
    CallReport { json, text, status: 0 }
}

/// Empty if there are no rows.
fn table<const N: usize>(titles: [&str; N], mut rows: Vec<[String; N]>) -> String {
    if rows.is_empty() {
        return String::new();
    }
    rows.insert(0, titles.map(str::to_owned));
    let widths: [usize; N] = std::array::from_fn(|at| {
        rows.iter().map(|row| row[at].len().min(COLUMN_MAX)).max().unwrap_or(0)
    });
    let line = |row: &[String; N]| {
        let cells: String =
            row.iter().zip(widths).map(|(cell, width)| format!("{cell:width$}   ")).collect();
        format!("{}\n", cells.trim_end())
    };
    rows.iter().map(line).collect::<String>() + "\n"
}

const COLUMN_MAX: usize = 80;
