//! Starts the netd process, and waits until it accepts connections.
//!
//! netd runs in its own session, and inherits none of the daemon's descriptors.

use std::fs::OpenOptions;
use std::io;
use std::os::unix::fs::OpenOptionsExt;
use std::path::Path;
use std::process::Stdio;
use std::time::Duration;

use tokio::io::AsyncReadExt;
use tokio::process::Command;
use tokio::time::timeout;

/// The name of the control socket in the run directory.
pub(crate) const SOCKET: &str = "netd.sock";
/// What netd prints once it is listening.
pub(crate) const READY: &[u8] = b"ready\n";

/// Starts netd, and returns once it is listening.
pub(crate) async fn start(executable: &Path, dir: &Path, build: &str) -> io::Result<()> {
    // The previous log may say why the last process exited.
    let _ = std::fs::rename(dir.join(LOG), dir.join(LOG).with_extension("log.1"));
    let log = OpenOptions::new()
        .write(true)
        .create(true)
        .truncate(true)
        .mode(0o600)
        .open(dir.join(LOG))?;
    let mut child = Command::new(executable)
        .arg(crate::SUBCOMMAND)
        .arg(dir)
        .arg(build)
        .stdin(Stdio::null())
        .stdout(Stdio::piped())
        .stderr(log)
        .spawn()?;
    let Some(mut output) = child.stdout.take() else {
        return Err(io::ErrorKind::BrokenPipe.into());
    };
    let mut message = [0; READY.len()];
    match timeout(START_TIMEOUT, output.read_exact(&mut message)).await {
        // Tokio reaps the child when it exits.
        Ok(Ok(_)) if message == READY => Ok(()),
        Ok(_) => {
            let reason = std::fs::read_to_string(dir.join(LOG)).unwrap_or_default();
            Err(io::Error::other(format!("netd exited immediately: {}", reason.trim())))
        }
        Err(_) => {
            // It may have just exited.
            let _ = child.start_kill();
            Err(io::Error::new(io::ErrorKind::TimedOut, "netd did not start"))
        }
    }
}

const LOG: &str = "netd.log";
const START_TIMEOUT: Duration = Duration::from_secs(20);
