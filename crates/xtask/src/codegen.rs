//! Generates the Rust code for the wire formats in `proto/`.
//!
//! The generated files are checked in, so a build needs neither protoc nor this tool. `--check`
//! fails if they are out of date, or if one is left over from a deleted `.proto` file.

use std::collections::BTreeMap;
use std::path::{Path, PathBuf};
use std::process::Command;

use anyhow::{Context, Result, bail};

use crate::{Mode, dev_build, output_of, write_or_check};

/// The directories of the `.proto` files and of their generated code.
pub(crate) const TARGETS: [(&str, &str); 2] = [
    ("proto", "crates/common/wire/src/generated"),
    ("proto/buildkit", "crates/images/buildkit/src/generated"),
];

pub(crate) fn run(root: &Path, mode: Mode) -> Result<()> {
    let generator = dev_build::program(root, "codegen")?;
    for (protos, dir) in TARGETS {
        write(&generator, &root.join(protos), &root.join(dir), mode)?;
    }
    Ok(())
}

fn write(generator: &Path, protos: &Path, dir: &Path, mode: Mode) -> Result<()> {
    let files = generate(generator, protos)?;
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
fn generate(generator: &Path, protos: &Path) -> Result<BTreeMap<String, String>> {
    let sources = with_extension(protos, "proto")?;
    if sources.is_empty() {
        bail!("no .proto file in {}", protos.display());
    }

    let scratch = tempfile::tempdir().context("cannot create a temporary directory")?;
    output_of(Command::new(generator).args([scratch.path(), protos]).args(sources))?;

    let mut files = BTreeMap::new();
    for path in with_extension(scratch.path(), "rs")? {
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
