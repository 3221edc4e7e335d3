//! `shoal start` and `shoal attach`, and running a container in the foreground.
//!
//! Attach and wait are set up before the start, so neither the first output nor the exit code of a
//! `--rm` container is lost.

use std::time::Duration;

use docker_api::{Body, HijackedStream, percent_encode};
use http::Method;
use nix::sys::signal::Signal;
use serde_json::Value as Json;

use super::control::{ExitStatus, sequentially};
use super::path_of;
use crate::client::{Daemon, read_json, request};
use crate::commands::terminal::{
    ALL_SIGNALS, ENDING_SIGNALS, Session, check_terminal, exit_with, terminal_size,
};
use crate::detach_keys::DetachKeys;
use crate::error::CliError;
use crate::flags::create::Streams;

#[derive(clap::Args, Debug)]
pub(crate) struct Start {
    /// Attach to the container's output, forward signals, and exit with its exit code
    #[arg(short, long)]
    attach: bool,
    /// Like --attach, and also attach standard input
    #[arg(short, long)]
    interactive: bool,
    /// Key sequence that detaches and leaves the process running
    #[arg(long, value_name = "KEYS", default_value = DetachKeys::DEFAULT)]
    detach_keys: DetachKeys,
    /// Container names or IDs
    #[arg(value_name = "CONTAINER", required = true)]
    containers: Vec<String>,
}

#[derive(clap::Args, Debug)]
pub(crate) struct Attach {
    /// Key sequence that detaches and leaves the process running
    #[arg(long, value_name = "KEYS", default_value = DetachKeys::DEFAULT)]
    detach_keys: DetachKeys,
    /// Do not attach standard input
    #[arg(long)]
    no_stdin: bool,
    /// Forward signals, such as Ctrl+C, to the process
    #[arg(long, value_name = "BOOL", num_args = 0..=1, require_equals = true)]
    #[arg(default_value_t = true, default_missing_value = "true")]
    #[arg(action = clap::ArgAction::Set)]
    sig_proxy: bool,
    /// A container, a task such as web.1, or a service that has one task
    #[arg(value_name = "CONTAINER")]
    pub(crate) container: String,
}

pub(super) async fn start(daemon: &mut Daemon, args: &Start) -> Result<(), CliError> {
    if !args.attach && !args.interactive {
        return sequentially(daemon, &args.containers, "start").await;
    }
    let [name] = args.containers.as_slice() else {
        return Err(CliError::failed("--attach: cannot attach to more than one container"));
    };
    let details = daemon.get_raw(&format!("{}/json", path_of(name))).await?;
    let path = path_of(details["Id"].as_str().unwrap_or(name));
    let mut foreground = Foreground::of(&path, &details, &args.detach_keys);
    foreground.streams.stdin &= args.interactive;
    exit_with(foreground.start(daemon).await?)
}

pub(crate) async fn attach(daemon: &mut Daemon, args: &Attach) -> Result<(), CliError> {
    let path = path_of(&args.container);
    let details = daemon.get_raw(&format!("{path}/json")).await?;
    if details["Config"]["Labels"]["com.docker.swarm.task.id"].is_string() {
        return attach_to_task(daemon, &path, args).await;
    }
    let status = details["State"]["Status"].as_str().unwrap_or_default();
    if status != "running" {
        let name = &args.container;
        return Err(CliError::failed(format!("cannot attach to {name}: its state is {status}")));
    }
    let path = path_of(details["Id"].as_str().unwrap_or(&args.container));
    let mut foreground = Foreground::of(&path, &details, &args.detach_keys);
    foreground.streams.stdin &= !args.no_stdin;
    if !args.sig_proxy {
        foreground.signals = &[];
    }
    check_terminal(foreground.streams)?;
    let exit = begin_wait(daemon, &path, "not-running").await?;
    let (_, taken) = attach_streams(daemon, &path, foreground.streams, foreground.keys).await?;
    if let Some((rows, columns)) = terminal_size().filter(|_| foreground.streams.tty) {
        // The session sets the true size: at that change a shell draws its prompt again.
        let resize = format!("{path}/resize?h={}&w={columns}", rows.saturating_add(1));
        drop(daemon.execute(Method::POST, &resize).await);
    }
    exit_with(foreground.session().run(daemon, taken, exit).await?)
}

/// A task may be on another node, and its container stays after its end.
async fn attach_to_task(daemon: &mut Daemon, path: &str, args: &Attach) -> Result<(), CliError> {
    let mut streams = Streams { stdin: !args.no_stdin, stdout: true, stderr: true, tty: false };
    let (kind, taken) = attach_streams(daemon, path, streams, &args.detach_keys).await?;
    streams.tty = kind.ends_with("raw-stream");
    let signals = if args.sig_proxy && !streams.tty { ENDING_SIGNALS } else { &[] };
    let session = Session::new(path, streams, &args.detach_keys, signals);
    session.run(daemon, taken, async { Ok(0) }).await?;
    let state = &daemon.get_raw(&format!("{path}/json")).await?["State"];
    let code = state["ExitCode"].as_i64().filter(|_| state["Running"] != true).unwrap_or(0);
    exit_with(i32::try_from(code).unwrap_or(1))
}

/// A standalone container whose streams and exit code are this command's.
pub(crate) struct Foreground<'a> {
    pub(crate) path: &'a str,
    pub(crate) streams: Streams,
    pub(crate) keys: &'a DetachKeys,
    pub(crate) signals: &'static [Signal],
    pub(crate) auto_remove: bool,
}

impl<'a> Foreground<'a> {
    fn of(path: &'a str, details: &Json, keys: &'a DetachKeys) -> Self {
        let config = &details["Config"];
        let stdin = config["OpenStdin"] == true;
        let tty = config["Tty"] == true;
        Self {
            path,
            streams: Streams { stdin, stdout: true, stderr: true, tty },
            keys,
            signals: if tty { &[] } else { ALL_SIGNALS },
            auto_remove: details["HostConfig"]["AutoRemove"] == true,
        }
    }

    fn session(&self) -> Session<'a> {
        Session::new(self.path, self.streams, self.keys, self.signals)
    }

    /// Starts the container and returns its exit code, or 0 when the user detaches.
    pub(crate) async fn start(&self, daemon: &mut Daemon) -> Result<i32, CliError> {
        let (_, taken) = attach_streams(daemon, self.path, self.streams, self.keys).await?;
        let condition = if self.auto_remove { "removed" } else { "next-exit" };
        let exit = begin_wait(daemon, self.path, condition).await?;
        // Signals that arrive during the start are kept for the container.
        let session = self.session();
        if let Err(error) = daemon.execute(Method::POST, &format!("{}/start", self.path)).await {
            if self.auto_remove {
                // The next command may want the name.
                drop(tokio::time::timeout(REMOVAL_TIMEOUT, exit).await);
            }
            return Err(error);
        }
        session.run(daemon, taken, exit).await
    }
}

async fn attach_streams(
    daemon: &mut Daemon,
    path: &str,
    streams: Streams,
    keys: &DetachKeys,
) -> Result<(String, HijackedStream), CliError> {
    let Streams { stdin, stdout, stderr, .. } = streams;
    let keys = percent_encode(keys.text());
    let query = format!("stream=1&stdin={stdin}&stdout={stdout}&stderr={stderr}&detachKeys={keys}");
    daemon.hijack(&format!("{path}/attach?{query}"), None).await
}

/// Returns once the daemon is waiting, which it signals by sending the response headers.
async fn begin_wait(
    daemon: &Daemon,
    path: &str,
    condition: &str,
) -> Result<impl Future<Output = Result<i32, CliError>> + use<>, CliError> {
    let mut waiter = daemon.reconnect().await?;
    let path = format!("{path}/wait?condition={condition}");
    let response = waiter.send(request(Method::POST, &path, Body::default())?).await?;
    Ok(async move {
        let status: Option<ExitStatus> = read_json(response).await?;
        drop(waiter);
        let status =
            status.ok_or_else(|| CliError::disconnected("the daemon returned no exit code"))?;
        match status.error["Message"].as_str() {
            None | Some("") => Ok(status.status_code),
            Some(message) => Err(CliError::failed(message)),
        }
    })
}

/// Removing a container that never ran takes milliseconds.
const REMOVAL_TIMEOUT: Duration = Duration::from_secs(10);
