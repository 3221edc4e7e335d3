//! Connects this command's standard streams and terminal to a container process, and forwards
//! signals and window size.
//!
//! The terminal is always restored, however the process ends.

use std::cell::Cell;
use std::io::{IsTerminal, Read, Write};

use docker_api::{HijackedStream, StdStream, StreamDemuxer};
use futures::StreamExt;
use futures::stream::{BoxStream, SelectAll, poll_fn};
use http::Method;
use nix::sys::signal::Signal::{
    self, SIGALRM, SIGHUP, SIGINT, SIGQUIT, SIGTERM, SIGUSR1, SIGUSR2, SIGWINCH,
};
use nix::sys::termios::{SetArg, Termios, cfmakeraw, tcgetattr, tcsetattr};
use tokio::io::{AsyncReadExt, AsyncWriteExt, ReadHalf, WriteHalf};
use tokio::signal::unix::{SignalKind, signal};
use tokio::sync::{mpsc, oneshot};

use crate::client::Daemon;
use crate::detach_keys::DetachKeys;
use crate::error::{CliError, ExitKind};
use crate::flags::create::Streams;

/// The signals forwarded to a task, which must survive its viewer's terminal closing.
pub(super) const ENDING_SIGNALS: &[Signal] = &[SIGINT, SIGTERM];
/// The signals forwarded to a standalone container. Job control signals stay with this command.
pub(super) const ALL_SIGNALS: &[Signal] =
    &[SIGINT, SIGTERM, SIGHUP, SIGQUIT, SIGUSR1, SIGUSR2, SIGALRM];

pub(super) struct Session<'a> {
    /// The API path of the container or exec.
    path: &'a str,
    streams: Streams,
    keys: &'a DetachKeys,
    caught: SelectAll<BoxStream<'static, Signal>>,
}

impl<'a> Session<'a> {
    /// Catches `signals` from now on.
    pub(super) fn new(
        path: &'a str,
        streams: Streams,
        keys: &'a DetachKeys,
        signals: &[Signal],
    ) -> Self {
        let catch = |kind: Signal| {
            let mut caught = signal(SignalKind::from_raw(kind as i32)).ok()?;
            Some(poll_fn(move |context| caught.poll_recv(context)).map(move |()| kind).boxed())
        };
        let signals = signals.iter().copied().chain(streams.tty.then_some(SIGWINCH));
        Self { path, streams, keys, caught: signals.filter_map(catch).collect() }
    }

    /// Copies the streams until they end. Returns the code from `exit`, or 0 if the user detaches.
    pub(super) async fn run(
        self,
        daemon: &mut Daemon,
        taken: HijackedStream,
        exit: impl Future<Output = Result<i32, CliError>>,
    ) -> Result<i32, CliError> {
        self.run_to_end(daemon, taken, exit).await.map(|(code, _)| code)
    }

    /// Like [`Self::run`], and also returns whether the daemon marked the end of the output.
    pub(super) async fn run_to_end(
        self,
        daemon: &mut Daemon,
        taken: HijackedStream,
        exit: impl Future<Output = Result<i32, CliError>>,
    ) -> Result<(i32, bool), CliError> {
        let Streams { stdin, tty, .. } = self.streams;
        let mut keys = self.keys.clone();
        let raw = (tty && stdin).then(RawMode::enable).flatten();
        // Keep the input open even if there is none, because some commands exit at end of file.
        let (from, mut into) = tokio::io::split(taken);
        let has_left = Cell::new(false);
        let typing = async {
            if stdin {
                let watch =
                    |typed: &[u8]| has_left.set(has_left.get() || tty && keys.observe(typed));
                forward_stdin(&mut into, watch).await;
            }
            std::future::pending().await
        };
        let (running, ended) = oneshot::channel();
        let program = async {
            let is_marked = tokio::select! {
                biased;
                shown = copy_output(from, tty) => shown?,
                () = typing => false,
            };
            drop(raw);
            let code = if has_left.get() { 0 } else { exit.await? };
            drop(running);
            Ok((code, is_marked))
        };
        tokio::try_join!(program, self.forward_signals(daemon, ended)).map(|(end, ())| end)
    }

    /// Ends between two requests, so that the connection can be used again.
    async fn forward_signals(
        mut self,
        daemon: &mut Daemon,
        mut ended: oneshot::Receiver<()>,
    ) -> Result<(), CliError> {
        let mut caught = SIGWINCH;
        let mut interrupts = 0;
        loop {
            let action = match caught {
                SIGWINCH => {
                    let window = self.streams.tty.then(terminal_size).flatten();
                    window.map(|(rows, columns)| format!("resize?h={rows}&w={columns}"))
                }
                other => Some(format!("kill?signal={}", other.as_str().trim_start_matches("SIG"))),
            };
            if let Some(action) = action {
                // The process may have exited meanwhile, which is detected elsewhere.
                drop(daemon.execute(Method::POST, &format!("{}/{action}", self.path)).await);
            }
            interrupts += usize::from(ENDING_SIGNALS.contains(&caught));
            if interrupts == INTERRUPTS_MAX {
                let message = format!(
                    "detached after {interrupts} signals; the container may still be running"
                );
                return Err(CliError::failed(message));
            }
            caught = tokio::select! {
                biased;
                _ = &mut ended => return Ok(()),
                Some(caught) = self.caught.next() => caught,
            };
        }
    }
}

/// Refuses piped input for a terminal, which would echo it and never pass its end on.
pub(super) fn check_terminal(streams: Streams) -> Result<(), CliError> {
    if streams.tty && streams.stdin && !std::io::stdin().is_terminal() {
        let message = "the container has a terminal, but standard input is not a terminal";
        return Err(CliError::failed(message));
    }
    Ok(())
}

/// Exits with the process's own code, without a message.
pub(super) fn exit_with(code: i32) -> Result<(), CliError> {
    match u8::try_from(code) {
        Ok(0) => Ok(()),
        code => {
            Err(CliError { exit: ExitKind::Program(code.unwrap_or(1)), ..CliError::failed("") })
        }
    }
}

/// Rows and columns of the terminal, when there is one.
pub(super) fn terminal_size() -> Option<(u16, u16)> {
    console::Term::stdout().size_checked()
}

/// Copies the process's output to standard output and standard error. Returns `true` if an empty
/// frame marked its end.
async fn copy_output(mut from: ReadHalf<HijackedStream>, tty: bool) -> Result<bool, CliError> {
    let mut is_marked = false;
    let mut buffer = vec![0; BUFFER_BYTES];
    let mut frames = StreamDemuxer::default();
    loop {
        let Ok(count) = from.read(&mut buffer).await else { return Ok(is_marked) };
        if count == 0 {
            return Ok(is_marked);
        }
        if tty {
            let mut out = std::io::stdout().lock();
            out.write_all(&buffer[..count])?;
            out.flush()?;
            continue;
        }
        frames.push(&buffer[..count]);
        let wrong = |_| CliError::invalid_response(&"invalid stream frame");
        while let Some((stream, bytes)) = frames.next_frame().map_err(wrong)? {
            is_marked = bytes.is_empty();
            match stream {
                StdStream::Stderr => std::io::stderr().write_all(&bytes)?,
                _ => {
                    let mut out = std::io::stdout().lock();
                    out.write_all(&bytes)?;
                    out.flush()?;
                }
            }
        }
    }
}

/// Forwards standard input and its end. It is read on a detached thread.
async fn forward_stdin(into: &mut WriteHalf<HijackedStream>, mut watch: impl FnMut(&[u8])) {
    let (sender, mut typed) = mpsc::channel::<Vec<u8>>(4);
    std::thread::spawn(move || {
        let mut buffer = vec![0; BUFFER_BYTES];
        while let Ok(count) = std::io::stdin().read(&mut buffer) {
            if count == 0 || sender.blocking_send(buffer[..count].to_vec()).is_err() {
                return;
            }
        }
    });
    while let Some(bytes) = typed.recv().await {
        watch(&bytes);
        if into.write_all(&bytes).await.is_err() {
            return;
        }
    }
    let _ = into.shutdown().await;
}

/// Puts the terminal in raw mode until it is dropped.
struct RawMode(Termios);

impl RawMode {
    fn enable() -> Option<Self> {
        let stdin = std::io::stdin();
        let before = tcgetattr(&stdin).ok()?;
        let mut raw = before.clone();
        cfmakeraw(&mut raw);
        tcsetattr(&stdin, SetArg::TCSANOW, &raw).ok()?;
        Some(Self(before))
    }
}

impl Drop for RawMode {
    fn drop(&mut self) {
        let _ = tcsetattr(std::io::stdin(), SetArg::TCSANOW, &self.0);
    }
}

const BUFFER_BYTES: usize = 32 * 1024;
/// A process 1 without handlers ignores ctrl-c; its user must still get the shell back.
const INTERRUPTS_MAX: usize = 3;
