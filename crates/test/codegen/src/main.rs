//! Compiles `.proto` files to Rust for `cargo xtask codegen`. It is a program of its own, so that
//! the other tasks don't have to wait for the protobuf compiler to be built.

use std::path::PathBuf;

use anyhow::{Context, Result, anyhow, bail};

fn main() -> Result<()> {
    let arguments: Vec<PathBuf> = std::env::args_os().skip(1).map(PathBuf::from).collect();
    let [output, include, sources @ ..] = arguments.as_slice() else {
        bail!("usage: codegen OUTPUT_DIR INCLUDE_DIR FILE...");
    };

    let descriptors = protox::compile(sources, [include])
        .map_err(|error| anyhow!("proto does not compile: {error:?}"))?;

    tonic_prost_build::configure()
        .out_dir(output)
        .emit_rerun_if_changed(false)
        .bytes(".")
        .btree_map(".")
        .boxed(".shoal.store.v1.NamedRecord.record.git_follow")
        .boxed(".shoal.store.v1.Change.change.set_rollout")
        // The contents must never be logged, so the crate implements `Debug` without them.
        .compile_fds(descriptors)
        .context("the generator failed")
}
