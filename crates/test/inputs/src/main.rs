//! Writes the seeds of each target to the directory where cargo-fuzz looks for them.

use std::path::Path;

use anyhow::{Context as _, Result};
use inputs::{TARGETS, seeds};

fn main() -> Result<()> {
    let dir = std::env::args().nth(1).context("name the folder, such as fuzz/corpus")?;
    for target in TARGETS {
        let dir = Path::new(&dir).join(target.name);
        std::fs::create_dir_all(&dir).with_context(|| dir.display().to_string())?;
        for (number, seed) in seeds(target.name).iter().enumerate() {
            std::fs::write(dir.join(format!("seed-{number}")), seed)?;
        }
    }
    Ok(())
}
