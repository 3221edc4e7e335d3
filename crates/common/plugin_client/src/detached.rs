//! Makes calls whose response must survive the daemon.
//!
//! An address or a pool can only be released with the value that the IPAM plugin returned for it.
//! If the daemon died or gave up while waiting, that value would be lost. Such a call is therefore
//! made by a short-lived child process, which writes the response to a file. The child holds a lock
//! on that file until it exits, so a later daemon knows when the file is final.

use std::fs::{File, OpenOptions, TryLockError};
use std::io::{self, Write};
use std::os::fd::AsFd;
use std::os::unix::fs::OpenOptionsExt;
use std::path::Path;
use std::process::Stdio;
use std::time::Duration;

use serde::de::DeserializeOwned;
use serde::{Deserialize, Serialize};
use serde_json::Value;
use tokio::io::AsyncWriteExt;

use crate::{CALL_TIMEOUT, Plugin, PluginError};

/// The first argument of the child process.
const SUBCOMMAND: &str = "plugin-call";
/// How long the child waits for a response after the daemon has stopped waiting.
const CHILD_TIMEOUT: Duration = Duration::from_secs(600);

#[derive(Serialize, Deserialize)]
struct Job {
    plugin: Plugin,
    method: String,
    body: Value,
}

/// What the file of a detached call says.
#[derive(Debug, PartialEq, Eq)]
pub enum DetachedOutcome<T> {
    /// The child is still waiting for the plugin.
    Pending,
    Succeeded(T),
    /// The call failed, or was never made.
    Failed,
}

impl Plugin {
    /// Like [`Self::call`], but leaves the response in `file` for [`read_outcome`], even if it
    /// arrives after this function has timed out or the daemon has died.
    pub async fn call_detached<T: DeserializeOwned + Default>(
        &self,
        method: &str,
        body: &Value,
        file: &Path,
    ) -> Result<T, PluginError> {
        let job = Job { plugin: self.clone(), method: method.to_owned(), body: body.clone() };
        let mut child = spawn(&job, file).await.map_err(|error| self.unreachable(&error))?;
        let limit = self.patience + CALL_TIMEOUT;
        let exited = tokio::time::timeout(limit, child.wait()).await;
        let _ = exited.map_err(|_| self.timed_out(method, limit))?;
        let response =
            read_response(file).map_err(|error| self.no_response(method, error.to_string()));
        self.decode(method, response??)
    }
}

/// Returns the result of an earlier [`Plugin::call_detached`].
pub fn read_outcome<T: DeserializeOwned + Default>(file: &Path) -> io::Result<DetachedOutcome<T>> {
    let opened = match File::open(file) {
        Err(error) if error.kind() == io::ErrorKind::NotFound => {
            return Ok(DetachedOutcome::Failed);
        }
        opened => opened?,
    };
    match opened.try_lock_shared() {
        Ok(()) => {}
        Err(TryLockError::WouldBlock) => return Ok(DetachedOutcome::Pending),
        Err(TryLockError::Error(error)) => return Err(error),
    }
    let response = serde_json::from_slice::<Result<Value, PluginError>>(&std::fs::read(file)?);
    let response = response.ok().and_then(Result::ok);
    let decoded = response.and_then(|value| docker_api::decode_value(value).ok());
    Ok(decoded.map_or(DetachedOutcome::Failed, DetachedOutcome::Succeeded))
}

/// Makes the call and exits if this process is such a child. `main` must call it first.
pub fn run_if_child() {
    if std::env::args_os().nth(1).is_some_and(|argument| argument == SUBCOMMAND) {
        process_setup::set_signal_actions(process_setup::ProcessKind::Helper);
        std::process::exit(i32::from(run_child().is_err()));
    }
}

async fn spawn(job: &Job, file: &Path) -> io::Result<tokio::process::Child> {
    let output = OpenOptions::new().write(true).create_new(true).mode(0o600).open(file)?;
    // The lock belongs to the open file, which the child inherits.
    output.try_lock().map_err(io::Error::from)?;
    let mut child = tokio::process::Command::new("/proc/self/exe")
        .arg0("shoal")
        .arg(SUBCOMMAND)
        .process_group(0)
        .stdin(Stdio::piped())
        .stdout(output)
        .stderr(Stdio::null())
        .spawn()?;
    let mut input = child.stdin.take().expect("its standard input is a pipe");
    input.write_all(&serde_json::to_vec(job)?).await?;
    Ok(child)
}

fn read_response(file: &Path) -> io::Result<Result<Value, PluginError>> {
    serde_json::from_slice(&std::fs::read(file)?)
        .map_err(|_| io::Error::other(format!("no response was saved in {}", file.display())))
}

fn run_child() -> io::Result<()> {
    let Job { plugin, method, body } = serde_json::from_reader(io::stdin().lock())?;
    let runtime = tokio::runtime::Builder::new_current_thread().enable_all().build()?;
    let response = runtime.block_on(plugin.exchange(&method, &body, CHILD_TIMEOUT));
    let mut output = File::from(io::stdout().as_fd().try_clone_to_owned()?);
    output.write_all(&serde_json::to_vec(&response)?)?;
    output.sync_all()
}
