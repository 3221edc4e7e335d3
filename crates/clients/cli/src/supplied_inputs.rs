//! `--supplied-inputs`: replaces this machine's files and variables with those from the dashboard.
//!
//! Someone else may have written the Compose file, and it can name any path or variable. The files
//! appear in [`CONFINED_DIR`], and no other file exists.

use std::sync::OnceLock;

use compose::{Project, path};
use dashboard::SuppliedInputs;
use types::limits::{CONFINED_DIR, CONFINED_PREFIX};

use crate::error::CliError;

static SUPPLIED: OnceLock<SuppliedInputs> = OnceLock::new();

/// Reads the first line of standard input, and leaves the rest for the command.
pub(crate) fn read_if(is_requested: bool) -> Result<(), CliError> {
    if is_requested {
        let mut line = String::new();
        std::io::stdin().read_line(&mut line)?;
        let inputs: SuppliedInputs = serde_json::from_str(&line)
            .map_err(|error| CliError::usage("--supplied-inputs", error.to_string()))?;
        SUPPLIED.get_or_init(|| inputs);
    }
    Ok(())
}

pub(crate) fn get() -> Option<&'static SuppliedInputs> {
    SUPPLIED.get()
}

pub(crate) fn file<'a>(inputs: &'a SuppliedInputs, absolute: &str) -> Option<&'a [u8]> {
    let absolute = path::clean(absolute);
    let name = absolute.strip_prefix(CONFINED_DIR)?.strip_prefix('/')?;
    inputs.files.get(name).map(String::as_bytes)
}

/// Rejects relative bind mounts, because the directory of supplied files exists on no node.
pub(crate) fn check_mounts(project: &Project) -> Result<(), CliError> {
    for mount in project.services().flat_map(|(_, service)| service["volumes"].items()) {
        if get().is_some() && mount["source"].text().starts_with(CONFINED_PREFIX) {
            return Err(mount
                .error("in the dashboard, a bind mount needs an absolute path")
                .into());
        }
    }
    Ok(())
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_supplied_files_exist() {
        let mut inputs = SuppliedInputs::default();
        inputs.files.insert("a.yml".into(), "text".into());
        assert!(file(&inputs, &format!("{CONFINED_DIR}/sub/../a.yml")).is_some());
        assert!(file(&inputs, &format!("{CONFINED_DIR}/../a.yml")).is_none());

        let real = tempfile::NamedTempFile::new().unwrap();
        assert!(file(&inputs, real.path().to_str().unwrap()).is_none());
    }
}
