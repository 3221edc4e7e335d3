//! Runs the administrator's program that creates and removes DNS challenge records.

use std::path::Path;
use std::process::Stdio;
use std::time::Duration;

use tokio::io::AsyncReadExt as _;
use tokio::process::Command;

use crate::IssueError;

const TIMEOUT: Duration = Duration::from_secs(10 * 60);
const OUTPUT_BYTES_MAX: u64 = 4_096;

/// Runs `HOOK ACTION _acme-challenge.NAME VALUE`.
pub(crate) async fn run(
    hook: &Path,
    action: &str,
    name: &str,
    value: &str,
) -> Result<(), IssueError> {
    let failed =
        |reason: String| IssueError::Other(format!("{} {action}: {reason}", hook.display()));
    let mut child = Command::new(hook)
        .args([action, &format!("_acme-challenge.{}", name.trim_start_matches("*.")), value])
        .stdin(Stdio::null())
        .stdout(Stdio::null())
        .stderr(Stdio::piped())
        .kill_on_drop(true)
        .spawn()
        .map_err(|error| failed(error.to_string()))?;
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
        status = tokio::time::timeout(TIMEOUT, child.wait()) => status.ok(),
    };
    match status.transpose().map_err(|error| failed(error.to_string()))? {
        Some(status) if status.success() => Ok(()),
        Some(status) => {
            Err(failed(format!("{status}: {}", String::from_utf8_lossy(&output).trim())))
        }
        None => Err(failed("it did not finish within ten minutes".to_owned())),
    }
}
