//! `--supplied-inputs`: replaces this machine's files and variables with those from the dashboard.
//!
//! Someone else may have written the Compose file, and it can name any path or variable. The files
//! appear in the directory of the stack's last deploy, or else in [`CONFINED_DIR`]. No other file
//! exists, so nothing is ever read from either.

use std::collections::BTreeMap;
use std::sync::OnceLock;

use compose::{Environment, Project, path};
use dashboard::SuppliedInputs;
use types::limits::{CONFINED_DIR, CONFINED_PREFIX};

use crate::error::CliError;

static SUPPLIED: OnceLock<Surroundings> = OnceLock::new();

/// What the command sees instead of this machine.
#[derive(Default)]
pub(crate) struct Surroundings {
    pub(crate) directory: String,
    pub(crate) variables: Environment,
    /// The contents by absolute path.
    files: BTreeMap<String, String>,
    /// Some of the values are the stored ones, which the user hasn't seen.
    pub(crate) has_stored_values: bool,
}

impl Surroundings {
    /// The user's own values replace the stored ones.
    fn new(inputs: SuppliedInputs) -> Result<Self, CliError> {
        let SuppliedInputs { files, variables, stored } = inputs;
        let directory = Some(path::clean(&stored.directory)).filter(|it| it.starts_with('/'));
        let directory = directory.unwrap_or_else(|| CONFINED_DIR.to_owned());
        let absolute = |name: &str| path::clean(&path::join(&directory, name));
        let files = files.into_iter().map(|(name, text)| (absolute(&name), text)).collect();
        let mut all = Self { directory: directory.clone(), variables, files, ..Self::default() };

        // A stored variable would take precedence over its new value in a pasted `.env`.
        let read = |path: &str| Ok(all.file(path).map(<[u8]>::to_vec));
        let replaced = compose::environment(&all.variables, &[], &directory, &read)?;
        for (name, value) in stored.inputs.variables {
            if !replaced.contains_key(&name) {
                all.variables.insert(name, value.0);
                all.has_stored_values = true;
            }
        }
        for (name, text) in stored.inputs.files {
            if all.file(&absolute(&name)).is_none() {
                all.files.insert(absolute(&name), text.0);
                all.has_stored_values = true;
            }
        }
        Ok(all)
    }

    pub(crate) fn file(&self, absolute: &str) -> Option<&[u8]> {
        self.files.get(&path::clean(absolute)).map(String::as_bytes)
    }
}

/// Reads the first line of standard input, and leaves the rest for the command.
pub(crate) fn read_if(is_requested: bool) -> Result<(), CliError> {
    if is_requested {
        let mut line = String::new();
        std::io::stdin().read_line(&mut line)?;
        let inputs: SuppliedInputs = serde_json::from_str(&line)
            .map_err(|error| CliError::usage("--supplied-inputs", error.to_string()))?;
        let surroundings = Surroundings::new(inputs)?;
        SUPPLIED.get_or_init(|| surroundings);
    }
    Ok(())
}

pub(crate) fn get() -> Option<&'static Surroundings> {
    SUPPLIED.get()
}

/// Rejects relative bind mounts in a stack that has never had a real directory.
pub(crate) fn check_mounts(project: &Project) -> Result<(), CliError> {
    for mount in project.services().flat_map(|(_, service)| service["volumes"].items()) {
        if get().is_some() && mount["source"].text().starts_with(CONFINED_PREFIX) {
            return Err(mount
                .error("this stack wasn't deployed from a directory, so use an absolute path")
                .into());
        }
    }
    Ok(())
}

#[cfg(test)]
mod tests {
    use serde_json::json;

    use super::*;

    fn surroundings(inputs: serde_json::Value) -> Surroundings {
        Surroundings::new(serde_json::from_value(inputs).unwrap()).unwrap()
    }

    #[test]
    fn only_supplied_files_exist() {
        let real = tempfile::NamedTempFile::new().unwrap();
        let dir = real.path().parent().unwrap().to_str().unwrap();
        let all = surroundings(json!({"files": {"a.yml": "text"}, "stored": {"Directory": dir}}));

        assert!(all.file(&format!("{dir}/sub/../a.yml")).is_some());
        assert!(all.file(&format!("{dir}/../a.yml")).is_none());
        assert!(all.file(real.path().to_str().unwrap()).is_none());
        assert!(!all.has_stored_values);
    }

    #[test]
    fn typed_and_pasted_values_replace_the_stored_ones() {
        let all = surroundings(json!({
            "files": {".env": "PASTED=new", "../a.env": "new"},
            "variables": {"TYPED": "new"},
            "stored": {
                "Directory": "/srv/shop",
                "Variables": {"KEPT": "old", "PASTED": "old", "TYPED": "old"},
                "Files": {"/srv/a.env": "old", "b.env": "old"},
            },
        }));

        assert_eq!(json!(all.variables), json!({"KEPT": "old", "TYPED": "new"}));
        assert_eq!(all.file("/srv/a.env"), Some(&b"new"[..]));
        assert_eq!(all.file("/srv/shop/b.env"), Some(&b"old"[..]));
        assert!(all.has_stored_values);
    }
}
