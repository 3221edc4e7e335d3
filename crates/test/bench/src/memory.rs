//! Reads the memory use of other processes.

use anyhow::{Context, Result};

use crate::figure::MEBI;

/// Returns the value of a line such as `VmRSS:` in one of the process's files: proc(5).
pub(crate) fn memory_mib(pid: u32, file: &str, key: &str) -> Result<f64> {
    let text = std::fs::read_to_string(format!("/proc/{pid}/{file}"))?;
    let line = text.lines().find_map(|line| line.strip_prefix(key));
    let kib = line.and_then(|text| text.split_whitespace().next()).context("the process exited")?;
    Ok(kib.parse::<f64>()? * 1024.0 / MEBI)
}
