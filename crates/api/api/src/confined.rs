//! Runs this binary's CLI on files that the daemon doesn't trust.
//!
//! The process sees only its own directory, and reaches the API through a private socket with a
//! given caller's role. Dropping a run kills the process and closes its connections.

mod child;

use std::any::Any;
use std::io;
use std::path::PathBuf;
use std::process::{ExitStatus, Stdio};
use std::sync::Arc;
use std::time::Duration;

use docker_api::dashboard::OutputSink;
use http::HeaderMap;
use tokio::io::{AsyncRead, AsyncReadExt as _, AsyncWriteExt as _};
use tokio::net::UnixListener;
use tokio::process::Command;
use types::{Caller, ErrorCode, Fault};

pub use self::child::confine_if_child;
use crate::server::ApiServer;

const SOCKET: &str = "api.sock";
const STDOUT_BYTES_MAX: usize = 32 << 20;
const STDERR_BYTES_MAX: usize = 64 << 10;

/// A root directory for the CLI, which is deleted on drop.
pub(crate) struct ConfinedCli {
    server: ApiServer,
    root: PathBuf,
    headers: HeaderMap,
    stdout: Option<OutputSink>,
    stderr: Option<OutputSink>,
    _scratch: Box<dyn Any + Send + Sync>,
}

/// Of a stream that exceeds its limit, only the end is kept.
pub(crate) struct CliOutput {
    pub(crate) status: ExitStatus,
    pub(crate) stdout: String,
    pub(crate) stderr: String,
}

impl ConfinedCli {
    pub(crate) fn new(server: &ApiServer) -> Result<Self, Fault> {
        let scratch = server.node().runtime.images().scratch().map_err(cannot_run)?;
        let root = scratch.path().to_owned();
        let cli = Self {
            server: server.clone(),
            root,
            headers: HeaderMap::new(),
            stdout: None,
            stderr: None,
            _scratch: Box::new(scratch),
        };

        // The socket admits anyone who can reach it, so the directory is closed to other users.
        let top = safefs::open(&cli.root).map_err(cannot_run)?;
        safefs::set_mode(&top, 0o700).map_err(cannot_run)?;
        std::fs::create_dir_all(cli.files()).map_err(cannot_run)?;
        Ok(cli)
    }

    /// The command's working directory, which it can read but not change. It starts empty.
    pub(crate) fn files(&self) -> PathBuf {
        self.path(types::limits::CONFINED_DIR.trim_start_matches('/'))
    }

    /// Adds `/tmp` and `/proc/self/fd`, which the CLI needs to send a build context.
    pub(crate) fn allow_builds(&self) -> Result<(), Fault> {
        for name in [child::OPEN_FILES, "tmp"] {
            std::fs::create_dir_all(self.path(name)).map_err(cannot_run)?;
        }
        self.set_mode("tmp", 0o1777).map_err(cannot_run)
    }

    /// Adds `headers` to the command's requests, and streams its output to the sinks instead of
    /// returning it.
    pub(crate) fn attach_client(
        &mut self,
        headers: HeaderMap,
        stdout: OutputSink,
        stderr: OutputSink,
    ) {
        self.headers = headers;
        self.stdout = Some(stdout);
        self.stderr = Some(stderr);
    }

    /// Runs `shoal ARGS`. Other users can read the arguments, so secrets belong in `stdin`.
    pub(crate) async fn run(
        &mut self,
        caller: Caller,
        args: &[&str],
        stdin: &[u8],
        limit: Duration,
    ) -> Result<CliOutput, Fault> {
        let listener = self.listen().map_err(cannot_run)?;
        tokio::select! {
            biased;
            output = self.run_process(args, stdin) => output.map_err(cannot_run),
            () = self.server.clone().serve_as(Arc::new(caller), self.headers.clone(), listener) => {
                Err(cannot_run("its socket has closed"))
            }
            () = tokio::time::sleep(limit) => {
                let message = format!("the command didn't finish within {limit:?}");
                Err(Fault::new(ErrorCode::TimedOut, message))
            }
        }
    }

    fn path(&self, name: &str) -> PathBuf {
        self.root.join("root").join(name)
    }

    fn set_mode(&self, name: &str, mode: u32) -> io::Result<()> {
        safefs::set_mode(safefs::open(&self.path(name))?, mode)
    }

    fn listen(&self) -> io::Result<UnixListener> {
        // The full path may be too long for a socket's address.
        let dir = std::fs::File::open(self.path(""))?;
        let _ = std::fs::remove_file(self.path(SOCKET));
        let listener = UnixListener::bind(safefs::fd_path(&dir).join(SOCKET))?;
        self.set_mode(SOCKET, 0o666)?;
        Ok(listener)
    }

    async fn run_process(&self, args: &[&str], input: &[u8]) -> io::Result<CliOutput> {
        let mut command = Command::new("/proc/self/exe");
        command.arg0(child::NAME).arg(format!("--host=unix:///{SOCKET}")).args(args);
        command.env_clear().current_dir(self.path("")).process_group(0).kill_on_drop(true);
        command.stdin(Stdio::piped()).stdout(Stdio::piped()).stderr(Stdio::piped());
        let mut child = command.spawn()?;

        let stdin = child.stdin.take();
        let write = async move {
            // A command may exit without reading its input.
            if let Some(mut stdin) = stdin {
                let _ = stdin.write_all(input).await;
            }
        };
        let stdout = read_output(child.stdout.take(), self.stdout.as_ref(), STDOUT_BYTES_MAX);
        let stderr = read_output(child.stderr.take(), self.stderr.as_ref(), STDERR_BYTES_MAX);
        let ((), stdout, stderr) = tokio::join!(write, stdout, stderr);
        Ok(CliOutput { status: child.wait().await?, stdout: stdout?, stderr: stderr? })
    }
}

async fn read_output(
    mut pipe: Option<impl AsyncRead + Unpin>,
    sink: Option<&OutputSink>,
    bytes_max: usize,
) -> io::Result<String> {
    if let (Some(sink), Some(pipe)) = (sink, &mut pipe) {
        let mut buffer = vec![0; 16 << 10];
        while let count @ 1.. = pipe.read(&mut buffer).await? {
            sink(&buffer[..count]);
        }
        return Ok(String::new());
    }
    read_end(pipe, bytes_max).await
}

async fn read_end(pipe: Option<impl AsyncRead + Unpin>, bytes_max: usize) -> io::Result<String> {
    let mut bytes = Vec::new();
    if let Some(mut pipe) = pipe {
        while (&mut pipe).take(bytes_max as u64).read_to_end(&mut bytes).await? > 0 {
            bytes.drain(..bytes.len().saturating_sub(bytes_max));
        }
    }
    Ok(String::from_utf8_lossy(&bytes).into_owned())
}

fn cannot_run(reason: impl std::fmt::Display) -> Fault {
    Fault::new(ErrorCode::Internal, format!("cannot run the confined CLI: {reason}"))
}

#[cfg(test)]
mod tests {
    #[tokio::test]
    async fn long_output_keeps_its_end() {
        assert_eq!(super::read_end(Some(&b"progress, error"[..]), 5).await.unwrap(), "error");
    }
}
