//! Checks that development builds share one set of features, and that releases get none of the
//! tests' features.

use std::collections::BTreeSet;
use std::path::Path;

use anyhow::Result;

use super::Finding;
use crate::dev_build::FEATURES;

pub(super) fn check(root: &Path) -> Result<Vec<Finding>> {
    let workspace = resolve(root, &["--workspace", "--edges=normal,build,dev"])?;
    let shared = resolve(root, &["--package", FEATURES, "--edges=normal,build"])?;
    let release = resolve(root, &["--package=shoal", "--package=bench", "--edges=normal,build"])?;

    let mut findings = Vec::new();
    for wanted in differing(&workspace, &shared) {
        let text = format!("add a dependency that enables the workspace's features of {wanted}");
        findings.push(Finding::whole(Path::new("crates/test/features/Cargo.toml"), text));
    }
    if release.iter().any(|line| line.starts_with("tokio ") && line.contains("test-util")) {
        let text = "a dependency of the release build enables tokio's `test-util`";
        findings.push(Finding::whole(Path::new("crates/bin/shoal/Cargo.toml"), text));
    }
    Ok(findings)
}

/// Returns a line such as `tokio v1.54.1 [fs,net]` for each package that cargo would build.
fn resolve(root: &Path, selection: &[&str]) -> Result<BTreeSet<String>> {
    let mut tree = crate::cargo();
    tree.args(["tree", "--prefix=none", "--format={p} [{f}]"]).args(selection).current_dir(root);

    let text = crate::output_of(&mut tree)?;
    Ok(text.lines().map(|line| line.trim_end_matches(" (*)").to_owned()).collect())
}

/// The packages of the workspace that `shared` also has, but with other features.
fn differing<'a>(workspace: &'a BTreeSet<String>, shared: &'a BTreeSet<String>) -> Vec<&'a String> {
    let package = |line: &str| line.split(" [").next().map(str::to_owned);
    let known: BTreeSet<Option<String>> = shared.iter().map(|line| package(line)).collect();
    workspace.difference(shared).filter(|line| known.contains(&package(line))).collect()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_a_shared_package_with_other_features_is_reported() {
        let workspace = ["a v1 [x]", "b v1 [x,y]", "c v1 [x]"].map(String::from).into();
        let shared = ["a v1 [x]", "b v1 [x]"].map(String::from).into();

        assert_eq!(differing(&workspace, &shared), ["b v1 [x,y]"]);
    }
}
