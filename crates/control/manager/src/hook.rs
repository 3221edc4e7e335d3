//! Runs the programs that an administrator configures for the leader, such as `acme_dns_hook`.

use std::process::{ExitStatus, Stdio};
use std::time::Duration;

use tokio::io::AsyncReadExt as _;
use tokio::process::Command;

const OUTPUT_BYTES_MAX: u64 = 4_096;

#[derive(Debug, thiserror::Error)]
pub enum HookError {
    #[error(transparent)]
    Io(#[from] std::io::Error),
    #[error("{status}: {stderr}")]
    Failed { status: ExitStatus, stderr: String },
    #[error("it did not finish within {} s", .0.as_secs())]
    TimedOut(Duration),
}

/// Waits for the program to exit, and kills it after `limit` or if the future is dropped.
pub async fn run(mut command: Command, limit: Duration) -> Result<(), HookError> {
    command.stdin(Stdio::null()).stdout(Stdio::null()).stderr(Stdio::piped()).kill_on_drop(true);
    let mut child = command.spawn()?;

    let stderr = child.stderr.take();
    let mut output = Vec::new();
    // A process that the hook leaves behind may keep the pipe open, so only the exit ends this.
    let read = async {
        if let Some(mut stderr) = stderr {
            let _ = (&mut stderr).take(OUTPUT_BYTES_MAX).read_to_end(&mut output).await;
            let _ = tokio::io::copy(&mut stderr, &mut tokio::io::sink()).await;
        }
        std::future::pending::<()>().await;
    };
    let status = tokio::select! {
        biased;
        () = read => None,
        status = tokio::time::timeout(limit, child.wait()) => status.ok(),
    };

    let status = status.ok_or(HookError::TimedOut(limit))??;
    let stderr = String::from_utf8_lossy(&output).trim().to_owned();
    if status.success() { Ok(()) } else { Err(HookError::Failed { status, stderr }) }
}
