//! `shoal service run SERVICE -- COMMAND`: runs a command in a temporary job, and removes the job.

use std::io::Write;
use std::sync::mpsc::{RecvTimeoutError, SyncSender, sync_channel};
use std::time::Duration;

use docker_api::object::Created;
use docker_api::percent_encode;
use http::Method;
use tokio::signal::unix::{SignalKind, signal};
use tokio::sync::watch;
use tokio::time::{Instant, sleep, timeout};
use types::one_off::{LEASE, OneOffPhase, OneOffRequest, OneOffStatus};

use super::service::Run;
use super::terminal::{Session, check_terminal, exit_with};
use crate::client::{Daemon, Host, connect};
use crate::detach_keys::DetachKeys;
use crate::error::{CliError, ExitKind};
use crate::flags::create::Streams;
use crate::flags::spec::environment;

const POLL_PERIOD: Duration = Duration::from_millis(100);
const RETRY_PAUSE: Duration = Duration::from_secs(1);
const RENEWAL_PERIOD: Duration = Duration::from_secs(3);
const REQUEST_TIMEOUT: Duration = Duration::from_secs(10);
/// This leaves time to pull a large image.
const START_TIMEOUT: Duration = Duration::from_secs(600);
/// How long a command may take to exit after its input was cut off.
const CUT_OFF_TIMEOUT: Duration = Duration::from_secs(30);

#[derive(clap::Args, Debug)]
pub(crate) struct OneOff {
    /// Replace the entrypoint; an empty value runs the command without one
    #[arg(long, value_name = "PROGRAM", requires = "command")]
    entrypoint: Option<String>,
    /// Set an environment variable; NAME alone takes the value from your environment
    #[arg(short, long, value_name = "NAME=VALUE", requires = "command")]
    env: Vec<String>,
    /// Keep standard input open and attach it
    #[arg(short, long, requires = "command")]
    interactive: bool,
    /// Do not mount the service's named volumes
    #[arg(long, requires = "command")]
    no_volumes: bool,
    /// Allocate a pseudo-terminal
    #[arg(short, long, requires = "command")]
    tty: bool,
    /// User and group to run as: NAME|UID[:GROUP|GID]
    #[arg(short, long, value_name = "USER", requires = "command")]
    user: Option<String>,
    /// Working directory inside the container
    #[arg(short, long, value_name = "DIR", requires = "command")]
    workdir: Option<String>,
    /// Command to run once in a new container, and its arguments
    #[arg(value_name = "COMMAND", last = true)]
    pub(super) command: Vec<String>,
}

impl OneOff {
    fn streams(&self) -> Streams {
        Streams { stdin: self.interactive, stdout: true, stderr: true, tty: self.tty }
    }

    fn request(&self) -> OneOffRequest {
        OneOffRequest {
            cmd: self.command.clone(),
            entrypoint: self.entrypoint.clone(),
            env: self.env.iter().filter_map(|entry| environment::resolve(entry)).collect(),
            user: self.user.clone(),
            working_dir: self.workdir.clone(),
            tty: self.tty,
            open_stdin: self.interactive,
            no_volumes: self.no_volumes,
        }
    }
}

pub(super) async fn run(daemon: &mut Daemon, args: &Run) -> Result<(), CliError> {
    if args.waiting.detach {
        return Err(CliError::usage("--detach", "cannot be combined with a command")
            .hint("to run a command in the background, create a job"));
    }
    check_terminal(args.one_off.streams())?;

    let job: Created = daemon.post(&path_of(&args.service), &args.one_off.request()).await?;
    let path = path_of(&job.id);
    let (reports, statuses) = watch::channel(OneOffStatus::default());
    let _lease = keep_lease(daemon.host().clone(), path.clone(), reports)?;
    let mut interrupt = signal(SignalKind::interrupt())?;
    let mut terminate = signal(SignalKind::terminate())?;
    let result = tokio::select! {
        biased;
        _ = interrupt.recv() => exit_with(130),
        _ = terminate.recv() => exit_with(143),
        result = execute(daemon, &path, args, statuses) => result,
    };

    // A signal may have interrupted a request, or ended ssh, so this needs a new connection.
    let removal = async {
        daemon.reconnect().await?.execute(Method::DELETE, &format!("/services/{}", job.id)).await
    };
    match timeout(REQUEST_TIMEOUT, removal).await {
        Ok(Ok(())) => {}
        Ok(Err(error)) if error.is_not_found() => {}
        _ => eprintln!("WARNING: cannot remove job {} now; the cluster will remove it", job.id),
    }
    result
}

fn path_of(service: &str) -> String {
    format!("/shoal/services/{}/one-off", percent_encode(service))
}

async fn execute(
    daemon: &mut Daemon,
    path: &str,
    args: &Run,
    statuses: watch::Receiver<OneOffStatus>,
) -> Result<(), CliError> {
    let id = wait_until_ready(daemon, path, args).await?;
    tokio::select! {
        biased;
        result = attach(daemon, path, &id, args.one_off.streams()) => result,
        () = wait_for_loss(statuses, &id) => Err(task_lost()),
    }
}

/// Returns when the managers have given up on the task. A dead node never closes its stream.
async fn wait_for_loss(mut statuses: watch::Receiver<OneOffStatus>, id: &str) {
    statuses.mark_unchanged();
    let mut was_lost = false;
    while statuses.changed().await.is_ok() {
        let status = statuses.borrow_and_update().clone();
        let is_lost = status.container != id
            || (status.phase == OneOffPhase::Ended && status.exit_code.is_none());
        // A single status may have been requested before the task existed.
        if is_lost && was_lost {
            return;
        }
        was_lost = is_lost;
    }
    std::future::pending::<()>().await;
}

async fn attach(
    daemon: &mut Daemon,
    path: &str,
    id: &str,
    streams: Streams,
) -> Result<(), CliError> {
    // This request starts the command, so it is never repeated.
    let start = format!("/shoal/containers/{id}/run?stdin={}", streams.stdin);
    let taken = match daemon.hijack(&start, None).await {
        Ok((_, taken)) => taken,
        Err(error) if error.code == Some(types::ErrorCode::PermissionDenied) => return Err(error),
        Err(error) => {
            // The task has the reason, such as a missing program.
            let ended = timeout(REQUEST_TIMEOUT, wait_for_end(daemon, path, id)).await;
            return Err(ended.ok().and_then(Result::ok).map_or(error, |it| start_failure(&it)));
        }
    };

    let container = format!("/containers/{id}");
    let keys = DetachKeys::DEFAULT.parse::<DetachKeys>().map_err(CliError::failed)?;
    let session = Session::new(&container, streams, &keys, &[]);
    let (_, is_marked) = match session.run_to_end(daemon, taken, async { Ok(0) }).await {
        // A closed pipe is harmless for a listing, but here it interrupts the command's work.
        Err(error) if error.exit == ExitKind::Success => {
            // Standard error may be the same pipe.
            let _ =
                writeln!(std::io::stderr(), "shoal: the output was closed; stopping the command");
            return exit_with(141);
        }
        result => result?,
    };

    let is_complete = is_marked || streams.tty;
    if !is_complete {
        eprintln!("WARNING: lost the connection to the command; waiting for it to exit");
    }

    let end = wait_for_end(daemon, path, id);
    // Closing the input instead would make the command treat a part of it as the whole.
    let status = if streams.stdin && !is_marked {
        timeout(CUT_OFF_TIMEOUT, end)
            .await
            .map_err(|_| interrupted("stopping the command, because its input may be incomplete"))?
    } else {
        end.await
    };
    outcome(&status?, is_complete)
}

fn task_lost() -> CliError {
    interrupted("the command's task was stopped, or its node was lost")
}

fn interrupted(message: &str) -> CliError {
    CliError::failed(message).hint("check what the command has done before you run it again")
}

fn outcome(status: &OneOffStatus, is_output_complete: bool) -> Result<(), CliError> {
    match status.exit_code {
        Some(0) if !is_output_complete => Err(CliError::failed(
            "the command exited with code 0, but some of its input or output may have been lost",
        )),
        Some(code) => exit_with(code),
        None => Err(task_lost()),
    }
}

fn start_failure(status: &OneOffStatus) -> CliError {
    let Err(error) = outcome(status, false) else { return CliError::failed(&status.message) };
    match status.message.as_str() {
        "" => error,
        message => CliError { exit: error.exit, ..CliError::failed(message) },
    }
}

/// Returns the ID of the container, once it is waiting for this client.
async fn wait_until_ready(daemon: &mut Daemon, path: &str, args: &Run) -> Result<String, CliError> {
    let limit = args.waiting.wait_timeout.map_or(START_TIMEOUT, base::Millis::as_duration);
    let started = Instant::now();
    let mut shown = String::new();
    loop {
        let status = poll(daemon, path).await?;
        match status.phase {
            OneOffPhase::Ready => return Ok(status.container),
            OneOffPhase::Ended => return Err(start_failure(&status)),
            OneOffPhase::Preparing => {}
        }

        if started.elapsed() >= limit {
            return Err(
                CliError::timed_out("the command did not start in time").hint(status.message)
            );
        }
        if !args.waiting.quiet && !status.message.is_empty() && status.message != shown {
            shown = status.message;
            eprintln!("waiting: {shown}");
        }
        sleep(POLL_PERIOD).await;
    }
}

/// Waits for as long as the command runs.
async fn wait_for_end(daemon: &mut Daemon, path: &str, id: &str) -> Result<OneOffStatus, CliError> {
    loop {
        let status = poll(daemon, path).await?;
        if status.container != id {
            // The task has been replaced, so its result is unknown.
            return Ok(OneOffStatus { phase: OneOffPhase::Ended, ..OneOffStatus::default() });
        }
        if status.phase == OneOffPhase::Ended {
            return Ok(status);
        }
        sleep(POLL_PERIOD).await;
    }
}

/// Retries for long enough to outlast an election or a restart of the daemon.
async fn poll(daemon: &mut Daemon, path: &str) -> Result<OneOffStatus, CliError> {
    let started = Instant::now();
    loop {
        match daemon.get::<OneOffStatus>(path).await {
            Err(error) if !error.is_not_found() && started.elapsed() < LEASE => {}
            result => return result,
        }

        sleep(RETRY_PAUSE).await;
        if let Ok(fresh) = daemon.reconnect().await {
            *daemon = fresh;
        }
    }
}

/// Renews the job's lease until the result is dropped. It uses a thread, because a slow reader of
/// the output, such as a pager, blocks the main one.
fn keep_lease(
    host: Host,
    path: String,
    reports: watch::Sender<OneOffStatus>,
) -> Result<SyncSender<()>, CliError> {
    let runtime = tokio::runtime::Builder::new_current_thread().enable_all().build()?;
    let (guard, dropped) = sync_channel::<()>(0);
    std::thread::spawn(move || {
        let mut connection = None;
        while dropped.recv_timeout(RENEWAL_PERIOD) == Err(RecvTimeoutError::Timeout) {
            let renewal = renew(connection.take(), &host, &path, &reports);
            connection = runtime.block_on(async { timeout(REQUEST_TIMEOUT, renewal).await.ok()? });
        }
    });
    Ok(guard)
}

/// Reports the job's status, and returns the connection if it can be used again.
async fn renew(
    connection: Option<Daemon>,
    host: &Host,
    path: &str,
    reports: &watch::Sender<OneOffStatus>,
) -> Option<Daemon> {
    let mut daemon = match connection {
        Some(daemon) => daemon,
        None => connect(host).await.ok()?,
    };
    reports.send_replace(daemon.get::<OneOffStatus>(path).await.ok()?);
    Some(daemon)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn success_needs_exit_code_zero_and_all_output() {
        let exit = |exit_code, is_complete| {
            let status = OneOffStatus { exit_code, ..OneOffStatus::default() };
            outcome(&status, is_complete).err().map(|error| error.exit)
        };
        assert_eq!(exit(Some(0), true), None);
        assert_eq!(exit(Some(7), true), Some(ExitKind::Program(7)));
        assert_eq!(exit(Some(0), false), Some(ExitKind::Failed));
        assert_eq!(exit(None, true), Some(ExitKind::Failed));
    }
}
