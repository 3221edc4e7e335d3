//! Lists the fields in which two specs differ.

use std::collections::BTreeSet;

use serde_json::{Value as Json, json};

/// A part of a spec, and the same with any hidden values replaced.
#[derive(Clone, Copy)]
pub(super) struct Side<'a> {
    pub(super) real: &'a Json,
    pub(super) shown: &'a Json,
}

impl Side<'_> {
    fn get(self, key: impl serde_json::value::Index + Copy) -> Self {
        Self { real: &self.real[key], shown: &self.shown[key] }
    }

    fn items(self) -> Vec<Self> {
        (0..self.real.as_array().map_or(0, Vec::len)).map(|at| self.get(at)).collect()
    }
}

/// Returns a line for each field in which two specs, or two task templates, differ.
pub(in crate::commands) fn compare(old: &Json, new: &Json) -> Vec<String> {
    compare_sides(Side { real: old, shown: old }, Side { real: new, shown: new })
}

pub(super) fn compare_sides(old: Side<'_>, new: Side<'_>) -> Vec<String> {
    let mut lines = Vec::new();
    add_lines("", old, new, &mut lines);
    lines
}

fn add_lines(path: &str, old: Side<'_>, new: Side<'_>, lines: &mut Vec<String>) {
    let name = path.trim_start_matches(".TaskTemplate").trim_start_matches(".ContainerSpec");
    let name = name.trim_start_matches('.');
    if old.real == new.real {
    } else if old.real.is_object() || new.real.is_object() {
        let maps = [old.real, new.real].into_iter().filter_map(Json::as_object);
        for key in maps.flat_map(serde_json::Map::keys).collect::<BTreeSet<_>>() {
            add_lines(&format!("{path}.{key}"), old.get(key), new.get(key), lines);
        }
    } else if matches!(name, "Env" | "Mounts" | "Networks" | "EndpointSpec.Ports") {
        let [old, new] = [old, new].map(Side::items);
        let before = lines.len();
        for (sign, these, others) in [('-', &old, &new), ('+', &new, &old)] {
            let only = these.iter().filter(|item| others.iter().all(|it| it.real != item.real));
            lines.extend(only.map(|item| format!("{name}: {sign} {}", item.shown)));
        }
        // Only the order of networks has an effect: it is that of the interfaces.
        if lines.len() == before && name == "Networks" {
            lines.push(format!("{name}: order changed"));
        }
    } else if matches!(name, "Secrets" | "Configs") {
        let files = |list: &Json| -> Json {
            let file = |entry: &Json| {
                json!([entry.get("SecretName").or(entry.get("ConfigName")), entry["File"]])
            };
            list.as_array().into_iter().flatten().map(file).collect()
        };
        lines.push(format!("{name}: {} -> {}", files(old.shown), files(new.shown)));
    } else if old.shown == new.shown {
        lines.push(format!("{name}: {} gets another value", new.shown));
    } else {
        lines.push(format!("{name}: {} -> {}", old.shown, new.shown));
    }
}
