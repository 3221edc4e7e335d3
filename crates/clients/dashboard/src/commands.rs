//! Runs the allow-listed CLI commands for the dashboard, and collects their output.
//!
//! A command keeps running when the browser tab is closed, so a deploy never stops halfway.

use std::collections::BTreeMap;
use std::path::PathBuf;
use std::process::Stdio;
use std::time::Duration;

use docker_api::dashboard::{CliRun, OutputSink};
use docker_api::object::StoredInputs;
use serde::{Deserialize, Serialize};
use serde_json::{Value as Json, json};
use tokio::io::{AsyncRead, AsyncReadExt, AsyncWriteExt};
use tokio::process::Command;
use tokio::sync::OwnedSemaphorePermit;
use tokio::task::JoinSet;
use types::Fault;

use crate::output::Transcript;
use crate::site::Backend;
use crate::stored_inputs::LastDeploy;
use crate::{allowed, unavailable};

/// The program `shoal`, and the value of its `--host`.
#[derive(Clone)]
pub struct CliProgram {
    pub path: PathBuf,
    pub host: String,
}

/// The only files and variables that a command with `--supplied-inputs` may use. They are the first
/// line of its standard input, so they are never on a disk or in a real environment.
#[derive(Default, Deserialize, Serialize)]
#[serde(default)]
pub struct SuppliedInputs {
    /// The contents, by their paths from the stack's directory. No such path is ever opened.
    pub files: BTreeMap<String, String>,
    pub variables: BTreeMap<String, String>,
    /// What the stack's last deploy used. The fields above take precedence.
    pub stored: StoredInputs,
}

#[derive(Default, Deserialize)]
#[serde(default)]
pub(crate) struct Invocation {
    words: Vec<String>,
    input: String,
    files: Option<Vec<File>>,
    variables: Option<BTreeMap<String, String>>,
    /// The deploy whose variables and env files stay, unless the fields above replace them.
    keep: Option<LastDeploy>,
}

#[derive(Deserialize)]
struct File {
    name: String,
    content: String,
}

/// An [`Invocation`] that is allowed to run.
struct CheckedCommand {
    args: Vec<String>,
    input: String,
    /// Without these, the command sees the directory and environment of `shoal ui`.
    supplied: Option<SuppliedInputs>,
    keep: Option<LastDeploy>,
}

#[derive(Default)]
pub(crate) struct Commands {
    runs: BTreeMap<u64, Transcript>,
    pub(crate) running: JoinSet<()>,
}

impl SuppliedInputs {
    pub(crate) fn to_line(&self) -> String {
        format!("{}\n", json!(self))
    }
}

impl Invocation {
    fn check(self, is_shared: bool) -> Result<CheckedCommand, Fault> {
        let Self { words: args, input, files, variables, keep } = self;
        if !allowed::is_command(&args) {
            let message = format!("`{}` cannot be run from the dashboard", args.join(" "));
            return Err(Fault::invalid("words", message));
        }
        if !is_shared && files.is_none() && variables.is_none() {
            return Ok(CheckedCommand { args, input, supplied: None, keep: None });
        }

        let files = files.into_iter().flatten().map(|File { name, content }| (name, content));
        let supplied = SuppliedInputs {
            files: files.collect(),
            variables: variables.unwrap_or_default(),
            stored: StoredInputs::default(),
        };
        Ok(CheckedCommand { args, input, supplied: Some(supplied), keep })
    }
}

impl CheckedCommand {
    async fn run(mut self, backend: Backend, transcript: &Transcript) -> Result<i32, Fault> {
        if let (Some(last), Some(supplied)) = (self.keep.take(), &mut self.supplied) {
            supplied.stored = last.fetch(&backend.daemon).await?;
            transcript.shorten_paths(&supplied.stored.directory, supplied.files.keys());
        }
        (backend.runner)(self.into_cli_run(transcript)).await
    }

    fn into_cli_run(self, transcript: &Transcript) -> CliRun {
        let Self { mut args, mut input, supplied, .. } = self;
        if allowed::reads_compose_files(&args) {
            args.push("--hide-values".to_owned());
        }
        if let Some(supplied) = supplied {
            args.insert(0, "--supplied-inputs".to_owned());
            input.insert_str(0, &supplied.to_line());
        }

        let [stdout, stderr] = transcript.sinks();
        CliRun { args, stdin: input.into_bytes(), stdout, stderr }
    }
}

impl Commands {
    /// Starts a command, and returns its number.
    pub(crate) fn start(
        &mut self,
        backend: &Backend,
        requested: Invocation,
        slot: OwnedSemaphorePermit,
    ) -> Result<u64, Fault> {
        let command = requested.check(backend.is_shared)?;
        let transcript = Transcript::default();
        while self.running.try_join_next().is_some() {}
        self.running.spawn(supervise(command, backend.clone(), transcript.clone(), slot));

        let number = self.runs.last_key_value().map_or(1, |(last, _)| last + 1);
        self.runs.retain(|old, run| old + ENDED_KEPT > number || !run.has_ended());
        self.runs.insert(number, transcript);
        Ok(number)
    }

    /// The output so far, and the exit code once there is one.
    pub(crate) fn status(&self, number: &str) -> Option<Json> {
        Some(self.runs.get(&number.parse().ok()?)?.status())
    }
}

async fn supervise(
    command: CheckedCommand,
    backend: Backend,
    transcript: Transcript,
    _slot: OwnedSemaphorePermit,
) {
    match tokio::time::timeout(RUN_TIMEOUT, command.run(backend, &transcript)).await {
        Ok(Ok(code)) => transcript.end(code, ""),
        Ok(Err(fault)) => transcript.end(1, &format!("\n{fault}\n")),
        Err(_) => transcript.end(1, "\nNot finished after 15 minutes. The cluster keeps trying.\n"),
    }
}

impl CliProgram {
    /// Runs a command as this user, and returns its exit code.
    pub(crate) async fn run(self, run: CliRun) -> Result<i32, Fault> {
        let mut command = Command::new(&self.path);
        command.args(["--host", &self.host]).args(&run.args).kill_on_drop(true);
        command.stdin(Stdio::piped()).stdout(Stdio::piped()).stderr(Stdio::piped());
        let mut child = command.spawn().map_err(unavailable)?;

        let stdin = child.stdin.take();
        // A command that doesn't read its input reports its own error.
        let feed = async { stdin?.write_all(&run.stdin).await.ok() };
        let stdout = collect_output(child.stdout.take(), &run.stdout);
        let stderr = collect_output(child.stderr.take(), &run.stderr);
        let (status, ..) = tokio::join!(child.wait(), feed, stdout, stderr);
        Ok(status.map_err(unavailable)?.code().unwrap_or(1))
    }
}

async fn collect_output(pipe: Option<impl AsyncRead + Unpin>, output: &OutputSink) {
    let Some(mut pipe) = pipe else { return };
    let mut buffer = [0; 4_096];
    while let Ok(count @ 1..) = pipe.read(&mut buffer).await {
        output(&buffer[..count]);
    }
}

const ENDED_KEPT: u64 = 16;
/// A command waits for its service, which may never find a node.
const RUN_TIMEOUT: Duration = Duration::from_secs(15 * 60);

#[cfg(test)]
mod tests {
    use super::*;

    fn prepare(mut fields: Json, is_shared: bool) -> Result<CliRun, Fault> {
        fields["words"] = json!(["stack", "deploy", "-c", "-", "shop"]);
        let requested: Invocation = serde_json::from_value(fields).unwrap();
        Ok(requested.check(is_shared)?.into_cli_run(&Transcript::default()))
    }

    #[test]
    fn only_a_file_pasted_locally_sees_the_shells_directory_and_environment() {
        let first_arg = |fields, is_shared| prepare(fields, is_shared).unwrap().args.remove(0);
        assert_eq!(prepare(json!({}), false).unwrap().args.last().unwrap(), "--hide-values");
        assert_eq!(first_arg(json!({}), false), "stack");
        assert_eq!(first_arg(json!({}), true), "--supplied-inputs");
        assert_eq!(first_arg(json!({ "files": [] }), false), "--supplied-inputs");
        assert_eq!(first_arg(json!({ "variables": {} }), false), "--supplied-inputs");
    }
}
