//! Generates the command line reference from the CLI's clap definitions. `--check` fails if the
//! page is out of date.

use std::path::Path;

use anyhow::{Context, Result, bail};

use crate::{Mode, cargo, write_or_check};

pub(crate) fn run(root: &Path, mode: Mode) -> Result<()> {
    // Don't pass `--package`, which would change features and recompile most dependencies.
    let output = cargo()
        .args(["run", "--quiet", "--example", "reference"])
        .current_dir(root)
        .output()
        .context("cannot start cargo")?;
    if !output.status.success() {
        bail!(
            "the reference cannot be generated: {}",
            String::from_utf8_lossy(&output.stderr).trim()
        );
    }
    let page = String::from_utf8(output.stdout).context("the reference is not UTF-8")?;
    write_or_check(&root.join("docs/reference/cli.md"), &page, mode)
}
