//! Runs the allow-listed CLI commands for the dashboard, and collects their output.
//!
//! A command keeps running when the browser tab is closed, so a deploy never stops halfway.

use std::collections::BTreeMap;
use std::path::PathBuf;
use std::process::Stdio;
use std::sync::Arc;
use std::time::Duration;

use parking_lot::Mutex;
use serde::Deserialize;
use serde_json::{Value as Json, json};
use tokio::io::{AsyncRead, AsyncReadExt, AsyncWriteExt};
use tokio::process::{Child, Command};
use tokio::task::JoinSet;
use types::{ErrorCode, Fault};

use crate::{allowed, unavailable};

/// The program `shoal`, and the value of its `--host`.
pub struct CliProgram {
    pub path: PathBuf,
    pub host: String,
}

#[derive(Default, Deserialize)]
#[serde(default)]
pub(crate) struct Invocation {
    words: Vec<String>,
    input: String,
}

#[derive(Default)]
pub(crate) struct Commands {
    runs: BTreeMap<u64, Arc<Mutex<Run>>>,
    running: JoinSet<()>,
}

#[derive(Default)]
struct Run {
    output: Vec<u8>,
    code: Option<i32>,
}

impl Commands {
    /// Starts a command, and returns its number.
    pub(crate) fn start(
        &mut self,
        program: &CliProgram,
        requested: Invocation,
    ) -> Result<u64, Fault> {
        if !allowed::is_command(&requested.words) {
            let message =
                format!("`{}` cannot be run from the dashboard", requested.words.join(" "));
            return Err(Fault::invalid("words", message));
        }
        while self.running.try_join_next().is_some() {}
        if self.running.len() >= RUNNING_MAX {
            let message =
                format!("{RUNNING_MAX} commands are already running: wait for one to finish");
            return Err(Fault::new(ErrorCode::Unavailable, message));
        }
        let mut command = Command::new(&program.path);
        command.args(["--host", &program.host]).args(&requested.words).kill_on_drop(true);
        command.stdin(Stdio::piped()).stdout(Stdio::piped()).stderr(Stdio::piped());
        let child = command.spawn().map_err(unavailable)?;
        let run = Arc::default();
        self.running.spawn(supervise(child, requested.input, Arc::clone(&run)));
        let number = self.runs.last_key_value().map_or(1, |(last, _)| last + 1);
        self.runs.retain(|old, run| old + ENDED_KEPT > number || run.lock().code.is_none());
        self.runs.insert(number, run);
        Ok(number)
    }

    /// The output so far, and the exit code once there is one.
    pub(crate) fn status(&self, number: &str) -> Option<Json> {
        let run = self.runs.get(&number.parse().ok()?)?.lock();
        Some(json!({ "output": String::from_utf8_lossy(&run.output), "code": run.code }))
    }
}

async fn supervise(mut child: Child, input: String, run: Arc<Mutex<Run>>) {
    let stdin = child.stdin.take();
    let stdout = child.stdout.take();
    let stderr = child.stderr.take();
    // A command that doesn't read its input reports its own error.
    let feed = async { stdin?.write_all(input.as_bytes()).await.ok() };
    let all = async {
        tokio::join!(child.wait(), feed, collect_output(stdout, &run), collect_output(stderr, &run))
            .0
    };
    let ended = tokio::time::timeout(RUN_TIMEOUT, all).await;
    let mut run = run.lock();
    if ended.is_err() {
        run.output.extend(b"\nNot finished after 15 minutes. The cluster keeps trying.\n");
    }
    run.code = Some(ended.ok().and_then(|status| status.ok()?.code()).unwrap_or(1));
}

async fn collect_output(pipe: Option<impl AsyncRead + Unpin>, run: &Mutex<Run>) {
    let (Some(mut pipe), mut buffer) = (pipe, [0; 4_096]) else { return };
    while let Ok(count @ 1..) = pipe.read(&mut buffer).await {
        let output = &mut run.lock().output;
        output.extend(&buffer[..count]);
        output.drain(..output.len().saturating_sub(OUTPUT_BYTES_MAX));
    }
}

const RUNNING_MAX: usize = 16;
const ENDED_KEPT: u64 = 32;
const OUTPUT_BYTES_MAX: usize = 1 << 20;
/// A command waits for its service, which may never find a node.
const RUN_TIMEOUT: Duration = Duration::from_secs(15 * 60);
