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

#[cfg(test)]
mod tests {
    use std::os::fd::AsRawFd as _;

    use tokio::net::unix::pipe;

    use super::*;

    const LIMIT: Duration = Duration::from_secs(60);

    /// Returns a hook whose processes all write to the pipe.
    fn hook(script: &str, output: &pipe::Sender) -> Command {
        let path = format!("/proc/{}/fd/{}", std::process::id(), output.as_raw_fd());
        let mut command = Command::new("sh");
        command.arg("-c").arg(format!("exec >{path}; {script}"));
        command
    }

    async fn read_until_all_exit(mut output: pipe::Receiver) -> String {
        let mut text = String::new();
        tokio::time::timeout(LIMIT, output.read_to_string(&mut text)).await.unwrap().unwrap();
        text
    }

    #[tokio::test]
    async fn an_abandoned_hook_loses_its_children() {
        let (sender, mut output) = pipe::pipe().unwrap();
        tokio::select! {
            biased;
            started = output.read_u8() => assert_eq!(started.unwrap(), b'x'),
            result = run(hook("(printf x; sleep 30; echo late) & wait", &sender), LIMIT) => {
                panic!("the hook ended: {result:?}");
            }
        }

        drop(sender);
        assert_eq!(read_until_all_exit(output).await, "");
    }

    #[tokio::test]
    async fn a_successful_hook_keeps_its_children() {
        let (sender, output) = pipe::pipe().unwrap();
        run(hook("(sleep 0.2; echo late) &", &sender), LIMIT).await.unwrap();

        drop(sender);
        assert_eq!(read_until_all_exit(output).await, "late\n");
    }
}
