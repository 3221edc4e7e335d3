//! Runs the programs that an administrator configures for the leader, such as `acme_dns_hook`.

use std::process::{ExitStatus, Stdio};
use std::time::Duration;

use tokio::io::AsyncReadExt as _;
use tokio::process::{Child, Command};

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

/// Waits for the program to exit, for at most `limit`.
///
/// Unless it succeeds, its process group is killed, even if the future is dropped or the daemon
/// dies. Otherwise a slow child could undo the work of a later hook.
pub async fn run(mut command: Command, limit: Duration) -> Result<(), HookError> {
    // A hook that is a binary must also work on a host without a shell.
    let watchdog = spawn_watchdog()
        .inspect_err(|error| tracing::warn!(%error, "cannot start /bin/sh to supervise a hook"))
        .ok();
    if let Some(group) = watchdog.as_ref().and_then(Child::id) {
        command.process_group(group.cast_signed());
    }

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
    if !status.success() {
        let stderr = String::from_utf8_lossy(&output).trim().to_owned();
        return Err(HookError::Failed { status, stderr });
    }

    // Killing the watchdog before its input closes spares the hook's background processes.
    if let Some(mut watchdog) = watchdog {
        let _ = watchdog.start_kill();
    }
    Ok(())
}

/// Starts the leader of a new process group, which kills the group when its input closes.
///
/// systemd doesn't clean up after the daemon, because the unit has `KillMode=process`.
fn spawn_watchdog() -> std::io::Result<Child> {
    let mut command = Command::new("/bin/sh");
    command.args(["-c", "trap '' HUP INT TERM; read -r line; kill -s KILL 0"]).process_group(0);
    command.stdin(Stdio::piped()).stdout(Stdio::null()).stderr(Stdio::null()).spawn()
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
