//! Links the debug binary at a fixed address.
//!
//! Unoptimised code has about 450,000 relocations, which the loader would apply at every start, and
//! the integration tests start the binary thousands of times. A release binary stays
//! position-independent, for ASLR.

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
