//! Builds parts of the workspace for development. Every build here has the features of the whole
//! workspace, so it reuses what `cargo build` and the quick start have compiled.

use std::path::{Path, PathBuf};
use std::process::Command;

use anyhow::{Context, Result, ensure};

use crate::architecture::Architecture;

/// The package that enables the features of the whole workspace.
pub(crate) const FEATURES: &str = "features";

/// Returns cargo's options for selecting these packages.
pub(crate) fn select<'a>(packages: impl IntoIterator<Item = &'a str>) -> Vec<String> {
    packages.into_iter().chain([FEATURES]).map(|name| format!("--package={name}")).collect()
}

/// Builds a binary of any package, and returns its path.
pub(crate) fn program(root: &Path, name: &str) -> Result<PathBuf> {
    run(command(root).args(["--workspace", "--bin", name]))?;
    Ok(crate::target(root).join("debug").join(name))
}

/// Builds the daemon, the `lab` command and the server that test containers run.
pub(crate) fn cluster_programs(root: &Path) -> Result<()> {
    run(command(root).args(["--workspace", "--bin", "shoal", "--bin", "lab"]))?;

    // Its image has no C library. With an explicit target, the flag doesn't apply to procedural
    // macros, which can't be static.
    let triple = Architecture::host()?.triple();
    let mut whoami = command(root);
    whoami.args(["--package", "whoami", "--target", &triple]);
    run(whoami.env("RUSTFLAGS", "-C target-feature=+crt-static"))
}

pub(crate) fn command(root: &Path) -> Command {
    let mut cargo = crate::cargo();
    cargo.arg("build").current_dir(root);
    cargo
}

pub(crate) fn run(build: &mut Command) -> Result<()> {
    ensure!(build.status().context("cannot start cargo")?.success(), "the build failed");
    Ok(())
}
