//! Checks that every crate's manifest takes its versions, lints and licence from the workspace, and
//! that the workspace lists no unused dependency.

use std::collections::BTreeSet;
use std::path::Path;

use anyhow::{Context, Result};
use cargo_metadata::Metadata;
use toml::{Table, Value};

use super::Finding;
use super::relative;

pub(crate) fn check(root: &Path, metadata: &Metadata) -> Result<Vec<Finding>> {
    let mut findings = Vec::new();
    let mut used = BTreeSet::new();
    for package in metadata.workspace_packages() {
        let path = package.manifest_path.as_std_path();
        let text = std::fs::read_to_string(path)
            .with_context(|| format!("cannot read {}", path.display()))?;
        let table: Table =
            text.parse().with_context(|| format!("{} is not TOML", path.display()))?;
        let file = relative(root, path);
        used.extend(sections(&table).flat_map(|(_, table)| table.keys().cloned()));
        let stand_in = path.starts_with(root.join("crates/patches"));
        let found = violations(&table).into_iter();
        // A patched crate has the version of the crate that it replaces.
        let found = found.filter(|text| !(stand_in && text.starts_with("`version.workspace ")));
        findings.extend(found.map(|text| Finding::whole(file, text)));
    }
    let text = std::fs::read_to_string(root.join(WORKSPACE)).context("cannot read Cargo.toml")?;
    let workspace: Table = text.parse().context("Cargo.toml is not TOML")?;
    let idle = unused(&workspace, &used).into_iter();
    findings.extend(idle.map(|text| Finding::whole(Path::new(WORKSPACE), text)));
    Ok(findings)
}

/// The tables of dependencies in a member's manifest.
fn sections(manifest: &Table) -> impl Iterator<Item = (&'static str, &Table)> {
    let names = ["dependencies", "dev-dependencies", "build-dependencies"].into_iter();
    names.filter_map(|name| Some((name, manifest.get(name)?.as_table()?)))
}

/// Dependencies of the workspace that no member has.
fn unused(workspace: &Table, used: &BTreeSet<String>) -> Vec<String> {
    let listed = workspace.get("workspace").and_then(|table| table.get("dependencies"));
    let names = listed.and_then(Value::as_table).into_iter().flat_map(Table::keys);
    let idle = names.filter(|name| !used.contains(*name));
    idle.map(|name| format!("`{name}`: no crate depends on it")).collect()
}

fn violations(manifest: &Table) -> Vec<String> {
    let mut found = Vec::new();
    let package = manifest.get("package").and_then(Value::as_table);
    for key in ["version", "edition", "rust-version", "license", "publish"] {
        if !package.is_some_and(|package| from_workspace(package.get(key))) {
            found.push(format!("`{key}.workspace = true` is missing"));
        }
    }
    if !from_workspace(manifest.get("lints")) {
        found.push("`[lints] workspace = true` is missing".into());
    }
    for (section, table) in sections(manifest) {
        for (name, value) in table {
            if !from_workspace(Some(value)) {
                found.push(format!("{section}: `{name}.workspace = true` is the only form"));
            }
        }
    }
    found
}

fn from_workspace(value: Option<&Value>) -> bool {
    value.and_then(|value| value.get("workspace")).and_then(Value::as_bool) == Some(true)
}

const WORKSPACE: &str = "Cargo.toml";

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_dependency_that_no_crate_has_is_found() {
        let workspace = "[workspace.dependencies]\na = \"1\"\nb = \"1\"".parse().unwrap();
        let used = BTreeSet::from(["a".to_owned()]);
        assert_eq!(unused(&workspace, &used), ["`b`: no crate depends on it"]);
    }

    #[test]
    fn a_version_of_its_own_is_found() {
        let good = "[package]\nversion.workspace = true\nedition.workspace = true\n\
                    rust-version.workspace = true\nlicense.workspace = true\n\
                    publish.workspace = true\n[lints]\nworkspace = true\n[dependencies]\n";
        for (line, expected) in [
            ("x.workspace = true", vec![]),
            ("x = { workspace = true, features = [\"y\"] }", vec![]),
            ("x = \"1\"", vec!["dependencies: `x.workspace = true` is the only form"]),
        ] {
            let table = format!("{good}{line}").parse().unwrap();
            assert_eq!(violations(&table), expected, "{line}");
        }
        assert_eq!(violations(&Table::new()).len(), 6);
    }
}
