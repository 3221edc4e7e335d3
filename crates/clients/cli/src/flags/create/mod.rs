//! The options of `shoal create` and `shoal run`, converted to the body of `POST
//! /containers/create`.
//!
//! The body equals the Docker CLI's, without unset fields. An option that the API takes verbatim is
//! serialized directly under the API's name.

mod health;
mod host;
pub(crate) mod network;
mod ports;
pub(crate) mod resources;
mod storage;
#[cfg(test)]
mod tests;

use std::path::PathBuf;

use clap::{ArgAction, ValueEnum};
use serde::{Serialize, Serializer};
use serde_json::{Map, Value as Json, json};
use types::{ImageName, Labels};

use crate::error::CliError;
use crate::flags::spec::environment;
use crate::flags::values::{labels, parse_label};

#[derive(clap::Args, Debug)]
#[command(disable_help_flag = true, args_override_self = true)]
pub(crate) struct CreateOptions {
    /// Image to run, optionally followed by a command and its arguments
    #[arg(value_name = "IMAGE [COMMAND] [ARG...]", required = true, trailing_var_arg = true)]
    pub(crate) image_and_args: Vec<String>,
    /// Container name [default: a random name]
    #[arg(long, value_name = "NAME")]
    pub(crate) name: Option<String>,
    /// Write the container's ID to a file, which must not exist
    #[arg(long, value_name = "FILE")]
    pub(crate) cidfile: Option<String>,
    /// Platform of the image, such as linux/arm64
    #[arg(long, value_name = "PLATFORM")]
    pub(crate) platform: Option<String>,
    /// When to pull the image
    #[arg(long, value_name = "WHEN", default_value = "missing")]
    pub(crate) pull: Pull,
    /// Do not show pull progress
    #[arg(short, long)]
    pub(crate) quiet: bool,
    /// Remove the container and its anonymous volumes when it exits
    #[arg(long)]
    pub(crate) rm: bool,
    /// Print help
    // `-h` is the host name.
    #[arg(long, action = ArgAction::Help)]
    help: Option<bool>,
    #[command(flatten)]
    process: Process,
    #[command(flatten)]
    network: network::Networking,
    #[command(flatten)]
    storage: storage::Storage,
    #[command(flatten)]
    resources: resources::Resources,
    #[command(flatten)]
    limits: resources::FixedLimits,
    #[command(flatten)]
    host: host::HostAccess,
    #[command(flatten)]
    health: health::Health,
}

#[derive(ValueEnum, Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum Pull {
    Always,
    Missing,
    Never,
}

#[derive(ValueEnum, Clone, Copy, Debug, PartialEq, Eq)]
enum StandardStream {
    Stdin,
    Stdout,
    Stderr,
}

#[derive(clap::Args, Debug, Serialize)]
#[serde(rename_all = "PascalCase")]
struct Process {
    /// Attach only to this stream
    #[arg(short, long, value_name = "STREAM", ignore_case = true)]
    #[serde(skip)]
    attach: Vec<StandardStream>,
    /// Keep standard input open and attach it
    #[arg(short = 'i', long = "interactive")]
    open_stdin: bool,
    /// Allocate a pseudo-terminal
    #[arg(short, long)]
    tty: bool,
    /// Override the image's entrypoint; an empty string removes it
    #[arg(long, value_name = "PROGRAM")]
    #[serde(skip)]
    entrypoint: Option<String>,
    /// Set an environment variable; NAME alone takes the value from your environment
    #[arg(short, long, value_name = "NAME=VALUE", value_parser = parse_variable)]
    #[serde(skip)]
    env: Vec<String>,
    /// Read environment variables from a file
    #[arg(long, value_name = "FILE")]
    #[serde(skip)]
    env_file: Vec<PathBuf>,
    /// Set a label on the container
    #[arg(short, long, value_name = "KEY=VALUE", value_parser = parse_label)]
    #[serde(skip)]
    label: Vec<(String, String)>,
    /// Read labels from a file, one per line
    #[arg(long, value_name = "FILE")]
    #[serde(skip)]
    label_file: Vec<PathBuf>,
    /// Container hostname [default: its short ID]
    #[arg(short, long, value_name = "NAME")]
    hostname: Option<String>,
    /// NIS domain name of the container
    #[arg(long, value_name = "NAME")]
    domainname: Option<String>,
    /// User and group to run as: NAME|UID[:GROUP|GID]
    #[arg(short, long, value_name = "USER")]
    user: Option<String>,
    /// Working directory inside the container
    #[arg(short, long = "workdir", value_name = "DIR")]
    working_dir: Option<String>,
    /// Signal that stops the container
    #[arg(long, value_name = "SIGNAL")]
    stop_signal: Option<String>,
    /// Seconds to wait after the stop signal before killing the container, or -1 for no limit
    #[arg(long, value_name = "SECONDS")]
    stop_timeout: Option<i64>,
}

/// The streams of a container that a command joins.
#[derive(Clone, Copy, Debug, Default)]
pub(crate) struct Streams {
    pub(crate) stdin: bool,
    pub(crate) stdout: bool,
    pub(crate) stderr: bool,
    pub(crate) tty: bool,
}

impl CreateOptions {
    pub(crate) fn image(&self) -> &str {
        &self.image_and_args[0]
    }

    pub(crate) fn streams(&self) -> Streams {
        let Process { attach, open_stdin, tty, .. } = &self.process;
        Streams {
            stdin: *open_stdin || attach.contains(&StandardStream::Stdin),
            stdout: attach.is_empty() || attach.contains(&StandardStream::Stdout),
            stderr: attach.is_empty() || attach.contains(&StandardStream::Stderr),
            tty: *tty,
        }
    }

    /// Builds the body, and reads the files that options name.
    pub(crate) fn body(&self, streams: Streams) -> Result<Json, CliError> {
        ImageName::parse(self.image())
            .map_err(|fault| CliError::usage(&fault.field, &fault.message).hint(fault.hint))?;
        if self.rm && self.resources.restarts() {
            return Err(CliError::usage("--rm", "cannot be combined with --restart"));
        }
        let host = merge_objects([
            json!({ "AutoRemove": self.rm, "ContainerIDFile": self.cidfile }),
            json!(self.resources),
            self.limits.host_config(),
            self.network.host_config(),
            self.storage.host_config()?,
            self.host.host_config()?,
        ]);
        let process = &self.process;
        let composed = json!({
            "Image": self.image(), "Cmd": non_empty(&self.image_and_args[1..]),
            "Entrypoint": process.entrypoint.as_ref().map(|program| [program]),
            "AttachStdin": streams.stdin, "AttachStdout": streams.stdout,
            "AttachStderr": streams.stderr, "StdinOnce": streams.stdin && process.open_stdin,
            "Env": non_empty(&process.variables()?), "Labels": process.labels()?,
            "ExposedPorts": set_of(self.network.exposed()),
            "Volumes": set_of(self.storage.anonymous()),
            "Healthcheck": self.health.config(), "HostConfig": host,
            "NetworkingConfig": { "EndpointsConfig": self.network.endpoints()? },
        });
        Ok(merge_objects([json!(process), composed]))
    }
}

impl Process {
    fn variables(&self) -> Result<Vec<String>, CliError> {
        let mut all = Vec::new();
        for path in &self.env_file {
            all.extend(environment::read(path)?);
        }
        // A name that is not set here is sent alone: it unsets the image's variable.
        let resolved = |entry: &String| environment::resolve(entry).unwrap_or(entry.clone());
        all.extend(self.env.iter().map(resolved));
        Ok(all)
    }

    fn labels(&self) -> Result<Labels, CliError> {
        let mut all = Labels::new();
        for path in &self.label_file {
            let lines = environment::read_entries("--label-file", path)?;
            let pairs = lines.iter().filter_map(|line| line.split_once('='));
            all.extend(pairs.map(|(key, value)| (key.to_owned(), value.to_owned())));
        }
        all.extend(self.label.iter().cloned());
        Ok(all)
    }
}

fn parse_variable(text: &str) -> Result<String, String> {
    parse_label(text).map(|_| text.to_owned())
}

/// `key=value`, where the value cannot be left out.
pub(crate) fn parse_pair(text: &str) -> Result<(String, String), String> {
    match text.contains('=') {
        true => parse_label(text),
        false => Err(format!("`{text}` has no value: use key=value")),
    }
}

/// Merges the fields of several objects, dropping nulls.
pub(crate) fn merge_objects<const N: usize>(objects: [Json; N]) -> Json {
    let fields = objects.into_iter().flat_map(crate::output::row_of);
    Json::Object(fields.filter(|(_, value)| !value.is_null()).collect())
}

fn non_empty<T>(items: &[T]) -> Option<&[T]> {
    (!items.is_empty()).then_some(items)
}

/// A set as Go writes it: an object whose values are empty.
fn set_of(keys: impl Iterator<Item = String>) -> Option<Map<String, Json>> {
    let set: Map<String, Json> = keys.map(|key| (key, json!({}))).collect();
    (!set.is_empty()).then_some(set)
}

fn as_map<S: Serializer>(pairs: &[(String, String)], serializer: S) -> Result<S::Ok, S::Error> {
    non_empty(pairs).map(labels).serialize(serializer)
}
