//! Builds programs for release, statically linked with glibc so that they run on any distribution.

use std::path::{Path, PathBuf};
use std::process::Command;

use anyhow::{Context, Result, ensure};

use crate::architecture::Architecture;
use crate::output_of;

/// Older versions need plugins even to read `/etc/passwd` or to query DNS.
const GLIBC_MIN: (u32, u32) = (2, 34);

/// Builds the binaries of the packages with these names, and returns the directory that holds them.
pub(crate) fn build(root: &Path, architecture: Architecture, binaries: &[&str]) -> Result<PathBuf> {
    check_glibc(&output_of(Command::new("getconf").arg("GNU_LIBC_VERSION"))?)?;
    // With an explicit target, the flags don't apply to procedural macros, which can't be static.
    let triple = architecture.triple();
    let mut cargo = crate::cargo();
    cargo.args(["build", "--release", "--locked", "--target", &triple]).current_dir(root);
    // Selecting any other package could turn on features that are meant for tests.
    cargo.args(binaries.iter().flat_map(|name| ["--package", name]));
    // This variable takes precedence over `RUSTFLAGS` and Cargo's configuration.
    cargo.env("CARGO_ENCODED_RUSTFLAGS", "-Ctarget-feature=+crt-static");
    if architecture.is_foreign() {
        check_standard_library(&triple)?;
        let variable = format!("CARGO_TARGET_{}_LINKER", triple.to_uppercase().replace('-', "_"));
        cargo.env(variable, architecture.tool("gcc"));
    }

    let status = cargo.status().context("cannot start cargo")?;
    ensure!(status.success(), "the release build failed: {status}");
    Ok(crate::target(root).join(triple).join("release"))
}

fn check_standard_library(triple: &str) -> Result<()> {
    let mut rustc = Command::new("rustc");
    let directory = output_of(rustc.args(["--print", "target-libdir", "--target", triple]))?;
    ensure!(
        Path::new(directory.trim()).exists(),
        "Rust's standard library for {triple} is missing: run `rustup target add {triple}`"
    );
    Ok(())
}

/// Checks a version as `getconf` prints it, such as `glibc 2.36`.
fn check_glibc(text: &str) -> Result<()> {
    let text = text.trim();
    let mut numbers = text.trim_start_matches("glibc ").split('.').map(str::parse::<u32>);
    let version = numbers.next().and_then(Result::ok).zip(numbers.next().and_then(Result::ok));
    let (major, minor) = GLIBC_MIN;
    ensure!(
        version.is_some_and(|version| version >= GLIBC_MIN),
        "a static build needs glibc {major}.{minor} or later, but this host has {text}: build on \
         Debian 12, Ubuntu 22.04 or later"
    );
    Ok(())
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn glibc_versions_are_compared_by_number() {
        for version in ["glibc 2.34\n", "glibc 2.100", "glibc 2.41.9000", "glibc 3.0"] {
            assert!(check_glibc(version).is_ok(), "{version}");
        }
        for version in ["glibc 2.31", "glibc 2.9", "musl", ""] {
            assert!(check_glibc(version).is_err(), "{version}");
        }
    }
}
