//! Runs many seeds of the Raft store's simulation, which is one of that crate's unit tests.

use std::path::Path;
use std::process::Command;

use anyhow::{Context, Result, ensure};

/// Cargo's arguments for building and running it. Optimising these packages makes it several times
/// faster, and keeps their debug assertions.
pub(crate) const TEST_OPTIONS: &str = "--package store --package features --lib \
    --config profile.dev.package.store.opt-level=2 \
    --config profile.dev.package.openraft.opt-level=2 \
    --config profile.dev.package.crc32c.opt-level=2 \
    the_invariants_hold";

/// `seeds` has the form `FIRST..END`.
pub(crate) fn choose_seeds<'a>(cargo: &'a mut Command, seeds: &str) -> &'a mut Command {
    cargo.env("SHOAL_STORE_SEEDS", seeds)
}

pub(crate) fn run(root: &Path, seeds: &str) -> Result<()> {
    let mut cargo = crate::cargo();
    cargo.arg("test").args(TEST_OPTIONS.split(' ')).args(["--", "--nocapture"]).current_dir(root);

    let status = choose_seeds(&mut cargo, seeds).status().context("cannot start cargo")?;
    ensure!(status.success(), "the store's simulation failed");
    Ok(())
}
