//! Generates the Rust code for the wire formats in `proto/`.
//!
//! The generated files are checked in, so a build needs neither protoc nor this tool. `--check`
//! fails if they are out of date, or if one is left over from a deleted `.proto` file.

use std::collections::BTreeMap;
use std::path::{Path, PathBuf};

use anyhow::{Context, Result, bail};

use crate::{Mode, write_or_check};

/// The directories of the `.proto` files and of their generated code.
pub(crate) const TARGETS: [(&str, &str); 2] = [
    ("proto", "crates/common/wire/src/generated"),
    ("proto/buildkit", "crates/images/buildkit/src/generated"),
];

pub(crate) fn run(root: &Path, mode: Mode) -> Result<()> {
    TARGETS.iter().try_for_each(|(protos, dir)| write(&root.join(protos), &root.join(dir), mode))
}

fn write(protos: &Path, dir: &Path, mode: Mode) -> Result<()> {
    let files = generate(protos)?;
    for (name, text) in &files {
        write_or_check(&dir.join(name), text, mode)?;
    }
    for stale in stale(dir, &files)? {
        if mode == Mode::Check {
            bail!("{} has no matching .proto file", stale.display());
        }
        std::fs::remove_file(&stale)
            .with_context(|| format!("cannot remove {}", stale.display()))?;
        println!("removed {}", stale.display());
    }
    Ok(())
}

/// File name and content of each generated file.
fn generate(protos: &Path) -> Result<BTreeMap<String, String>> {
    let sources = with_extension(protos, "proto")?;
    if sources.is_empty() {
        bail!("no .proto file in {}", protos.display());
    }
    let descriptors = protox::compile(&sources, [protos])
        .map_err(|error| anyhow::anyhow!("proto does not compile: {error:?}"))?;
    let scratch = ScratchDir::new()?;
    tonic_prost_build::configure()
        .out_dir(&scratch.0)
        .emit_rerun_if_changed(false)
        .bytes(".")
        .btree_map(".")
        .boxed(".shoal.store.v1.NamedRecord.record.git_follow")
        // The contents must never be logged, so the crate implements `Debug` without them.
        .skip_debug([".shoal.v1.PullImageRequest"])
        .compile_fds(descriptors)
        .context("the generator failed")?;
    let mut files = BTreeMap::new();
    for path in with_extension(&scratch.0, "rs")? {
        let name = path.file_name().context("a generated file has no name")?;
        let text = std::fs::read_to_string(&path)
            .with_context(|| format!("cannot read {}", path.display()))?;
        files.insert(name.to_string_lossy().into_owned(), text);
    }
    Ok(files)
}

/// Returns the generated files that no longer have a `.proto` file.
fn stale(dir: &Path, files: &BTreeMap<String, String>) -> Result<Vec<PathBuf>> {
    let mut found = with_extension(dir, "rs")?;
    found.retain(|path| {
        let name = path.file_name().map(|name| name.to_string_lossy().into_owned());
        name.is_some_and(|name| name != "mod.rs" && !files.contains_key(&name))
    });
    Ok(found)
}

fn with_extension(dir: &Path, extension: &str) -> Result<Vec<PathBuf>> {
    let mut found = Vec::new();
    if !dir.exists() {
        return Ok(found);
    }
    let entries =
        std::fs::read_dir(dir).with_context(|| format!("cannot read {}", dir.display()))?;
    for entry in entries {
        let path = entry?.path();
        if path.extension().is_some_and(|found| found == extension) {
            found.push(path);
        }
    }
    found.sort();
    Ok(found)
}

/// A temporary directory that is removed when dropped.
struct ScratchDir(PathBuf);

impl ScratchDir {
    fn new() -> Result<Self> {
        let path = std::env::temp_dir().join(format!("shoal-codegen-{}", std::process::id()));
        std::fs::create_dir_all(&path)
            .with_context(|| format!("cannot create {}", path.display()))?;
        Ok(Self(path))
    }
}

impl Drop for ScratchDir {
    fn drop(&mut self) {
        // Ignore errors, because the system cleans its temporary directory.
        #[expect(clippy::disallowed_methods, reason = "no container can write here")]
        drop(std::fs::remove_dir_all(&self.0));
    }
}
