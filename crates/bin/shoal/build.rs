//! Links the debug binary at a fixed address.
//!
//! Owns: that one linker flag. Invariant: a release binary stays position-independent, for ASLR.
//!
//! Unoptimised code has some 450,000 relocations, which the loader would apply at each start. The
//! integration tests start the binary many thousands of times.

use std::env::var;

fn main() {
    println!("cargo::rerun-if-changed=build.rs");
    let is_debug = var("PROFILE").is_ok_and(|profile| profile == "debug");
    let is_static = var("CARGO_CFG_TARGET_FEATURE").is_ok_and(|all| all.contains("crt-static"));
    let is_glibc = var("CARGO_CFG_TARGET_ENV").is_ok_and(|libc| libc == "gnu");
    if is_debug && is_glibc && !is_static {
        println!("cargo::rustc-link-arg-bins=-no-pie");
    }
}
