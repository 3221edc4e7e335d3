//! Finds the commit that `shoal version` shows, and chooses how the debug binary is linked.

use std::env::var;
use std::path::Path;
use std::process::Command;

fn main() {
    println!("cargo::rerun-if-changed=build.rs");
    embed_commit();
    link_debug_binary_at_fixed_address();
}

/// Sources outside Git have no commit, unless `SHOAL_COMMIT` names one.
fn embed_commit() {
    println!("cargo::rerun-if-env-changed=SHOAL_COMMIT");
    // Sources that were unpacked inside another repository must not get its commit.
    let is_checkout = Path::new("../../../.git").exists();
    if var("SHOAL_COMMIT").is_ok() || !is_checkout {
        return;
    }
    let Some(commit) = git(&["rev-parse", "--short=8", "HEAD"]) else { return };
    println!("cargo::rustc-env=SHOAL_COMMIT={commit}");

    // A commit changes the branch or the reflog. Cargo treats a missing file as always changed.
    let branch = git(&["symbolic-ref", "--quiet", "HEAD"]);
    for name in ["HEAD", "logs/HEAD"].into_iter().chain(branch.as_deref()) {
        let path = git(&["rev-parse", "--git-path", name]);
        if let Some(path) = path.filter(|path| Path::new(path).exists()) {
            println!("cargo::rerun-if-changed={path}");
        }
    }
}

fn git(args: &[&str]) -> Option<String> {
    let output = Command::new("git").args(args).output().ok()?;
    output.status.success().then(|| String::from_utf8_lossy(&output.stdout).trim().to_owned())
}

/// Unoptimised code has about 450,000 relocations, which the loader would apply at every start, and
/// the integration tests start the binary thousands of times. A release binary stays
/// position-independent, for ASLR.
fn link_debug_binary_at_fixed_address() {
    let is_debug = var("PROFILE").is_ok_and(|profile| profile == "debug");
    let is_static = var("CARGO_CFG_TARGET_FEATURE").is_ok_and(|all| all.contains("crt-static"));
    let is_glibc = var("CARGO_CFG_TARGET_ENV").is_ok_and(|libc| libc == "gnu");
    if is_debug && is_glibc && !is_static {
        println!("cargo::rustc-link-arg-bins=-no-pie");
    }
}
