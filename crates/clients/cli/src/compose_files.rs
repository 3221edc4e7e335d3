//! Finds and reads a command's Compose files, honouring the `COMPOSE_*` variables.

use std::io::{ErrorKind, Read};
use std::path::Path;
use std::sync::atomic::{AtomicBool, Ordering};

use compose::{DeployTarget, Environment, LoadOptions, Project, path};

use crate::error::CliError;
use crate::supplied_inputs;

/// Options that `compose` and `stack` share.
#[derive(clap::Args, Debug, Default, PartialEq)]
pub(crate) struct ProjectOptions {
    /// Read variables for the Compose files from this file instead of `.env`
    #[arg(long, value_name = "FILE")]
    env_file: Vec<String>,
    /// Enable the services in this profile
    #[arg(long, value_name = "NAME")]
    profile: Vec<String>,
    /// Base directory for relative paths [default: the directory of the first Compose file]
    #[arg(long, value_name = "DIR")]
    project_directory: Option<String>,
}

impl From<compose::ComposeError> for CliError {
    fn from(error: compose::ComposeError) -> Self {
        Self::failed(error.to_string())
    }
}

impl ProjectOptions {
    /// Options for the model. Their files are empty where none is named and none is found.
    pub(crate) fn find(
        &self,
        files: &[String],
        name: Option<&str>,
    ) -> Result<LoadOptions, CliError> {
        let here = match supplied_inputs::get() {
            Some(supplied) => Ok(Path::new(&supplied.directory).to_owned()),
            None => std::env::current_dir(),
        };
        let here = here.map_err(|error| {
            CliError::failed(format!("cannot determine the current directory: {error}"))
        })?;
        let absolute = |file: &str| path::clean(&path::join(&here.to_string_lossy(), file));
        let mut environment = process_environment();
        let env_files = listed(&self.env_file, &environment, "COMPOSE_ENV_FILES", ',');
        let env_files: Vec<String> = env_files.into_iter().map(absolute).collect();
        let dir = self.project_directory.as_deref().map(absolute);
        let start = dir.clone().unwrap_or_else(|| absolute("."));
        if files.is_empty() {
            // `.env` may name the files.
            environment = compose::environment(&environment, &env_files, &start, &read_file)?;
        }
        let mut files: Vec<String> =
            listed(files, &environment, "COMPOSE_FILE", ':').into_iter().map(absolute).collect();
        if files.is_empty() {
            files = Path::new(&start).ancestors().find_map(default_files).unwrap_or_default();
        }
        let name = name.or(environment.get("COMPOSE_PROJECT_NAME").map(String::as_str));
        let name = name.unwrap_or_default().to_owned();
        let dir = dir.unwrap_or_default();
        let profiles = self.profile.clone();
        Ok(LoadOptions { files, dir, name, environment, env_files, profiles, ..<_>::default() })
    }
}

pub(crate) fn process_environment() -> Environment {
    if let Some(inputs) = supplied_inputs::get() {
        return inputs.variables.clone();
    }

    let text = |(key, value): (std::ffi::OsString, std::ffi::OsString)| {
        Some((key.into_string().ok()?, value.into_string().ok()?))
    };
    std::env::vars_os().filter_map(text).collect()
}

/// The values of an option, or else those of a variable.
fn listed<'a>(given: &'a [String], all: &'a Environment, name: &str, mark: char) -> Vec<&'a str> {
    match all.get(name).filter(|_| given.is_empty()) {
        Some(list) => list.split_terminator(mark).collect(),
        None => given.iter().map(String::as_str).collect(),
    }
}

fn default_files(dir: &Path) -> Option<Vec<String>> {
    let find = |part: &str| {
        let names =
            ["compose{}.yaml", "compose{}.yml", "docker-compose{}.yml", "docker-compose{}.yaml"];
        let mut paths = names.into_iter().map(|name| dir.join(name.replace("{}", part)));
        paths.find(|path| is_file(path)).map(|path| path.to_string_lossy().into_owned())
    };
    Some([find("")?].into_iter().chain(find(".override")).collect())
}

pub(crate) fn is_file(path: &Path) -> bool {
    match supplied_inputs::get() {
        Some(inputs) => inputs.file(&path.to_string_lossy()).is_some(),
        None => path.is_file(),
    }
}

pub(crate) fn require_files(options: &LoadOptions) -> Result<(), CliError> {
    if options.files.is_empty() {
        let error = CliError::failed("no compose.yaml found in this directory or its parents");
        return Err(error.hint("specify a file with -f"));
    }
    Ok(())
}

pub(crate) fn load(options: &LoadOptions) -> Result<Project, CliError> {
    require_files(options)?;
    let project = compose::load(options, &read_file)?;
    project.warnings.iter().for_each(|warning| eprintln!("WARNING: {warning}"));
    Ok(project)
}

pub(crate) fn warn_of_fields(project: &Project, target: DeployTarget) {
    project.field_warnings(target).iter().for_each(|warning| eprintln!("WARNING: {warning}"));
}

/// Fails with all these errors at once, one per line.
pub(crate) fn reject_unsupported(
    project: &Project,
    target: DeployTarget,
    more: Vec<compose::ComposeError>,
) -> Result<(), CliError> {
    let mut all = [project.unsupported_fields(target), more].concat();
    all.sort_by_key(|error| (error.location.file.clone(), error.location.line));
    let lines: Vec<String> = all.iter().map(ToString::to_string).collect();
    if lines.is_empty() { Ok(()) } else { Err(CliError::failed(lines.join("\nshoal: "))) }
}

pub(crate) fn is_missing(path: &str) -> bool {
    match supplied_inputs::get() {
        Some(inputs) => inputs.file(path).is_none(),
        None => matches!(Path::new(path).try_exists(), Ok(false)),
    }
}

/// `-` means standard input. A directory counts as missing, since Python's `.env` often is one.
pub(crate) fn read_file(path: &str) -> Result<Option<Vec<u8>>, String> {
    if let Some(inputs) = supplied_inputs::get() {
        let content = inputs.file(path);
        if content.is_some() || !path.ends_with("/-") {
            return content.map(|it| crate::decryption::decrypt(path, it.to_vec())).transpose();
        }
    }

    let mut bytes = Vec::new();
    let mut read =
        |file: &mut dyn Read| file.take(FILE_BYTES_MAX as u64 + 1).read_to_end(&mut bytes);
    let result = match path.ends_with("/-") {
        true => read(&mut std::io::stdin()),
        false => std::fs::File::open(path).and_then(|mut file| read(&mut file)),
    };
    match result {
        Ok(_) if is_git_checkout() && base::lfs::is_pointer(&bytes) => {
            Err(base::lfs::POINTER_PROBLEM.to_owned())
        }
        Ok(..=FILE_BYTES_MAX) => crate::decryption::decrypt(path, bytes).map(Some),
        Ok(_) => Err(format!("it is larger than {FILE_BYTES_MAX} bytes")),
        Err(error) if matches!(error.kind(), ErrorKind::NotFound | ErrorKind::IsADirectory) => {
            Ok(None)
        }
        Err(error) => Err(error.to_string()),
    }
}

const FILE_BYTES_MAX: usize = 8 << 20;

static IS_GIT_CHECKOUT: AtomicBool = AtomicBool::new(false);

/// Records that the leader has checked the files out, which it does without Git LFS.
pub(crate) fn mark_as_git_checkout() {
    IS_GIT_CHECKOUT.store(true, Ordering::Relaxed);
}

pub(crate) fn is_git_checkout() -> bool {
    IS_GIT_CHECKOUT.load(Ordering::Relaxed)
}
