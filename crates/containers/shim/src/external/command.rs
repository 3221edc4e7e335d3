//! Runs the subcommands of another OCI runtime, and reports their errors.

use std::fs::{self, File, OpenOptions};
use std::io::{self, Read};
use std::os::fd::{AsFd, OwnedFd};
use std::os::unix::fs::OpenOptionsExt;
use std::os::unix::process::CommandExt;
use std::path::Path;
use std::process::{Command, ExitStatus, Stdio};
use std::time::Instant;

use nix::poll::{PollFd, PollFlags, PollTimeout, poll};

use super::ExternalRuntime;
use crate::executor::{self, NOT_STARTED, SpawnError};
use crate::sys;

const PATH: &str = "/usr/local/sbin:/usr/local/bin:/usr/sbin:/usr/bin:/sbin:/bin";

/// gVisor's own network stack would bypass the container's resolver and firewall rules, and its
/// overlay would hide the container's writes from `commit` and from the next run.
const GVISOR_OPTIONS: [&str; 2] = ["--network=host", "--overlay2=none"];

const MESSAGE_BYTES_MAX: usize = 4_096;

impl ExternalRuntime {
    /// Returns a subcommand that has no input, and whose errors go to files in the bundle.
    pub(super) fn command(&self, subcommand: &str) -> Command {
        // Nothing reads the log after a success, so this keeps it from growing.
        let log = self.own_file("log");
        let _ = fs::remove_file(&log);

        let mut command = Command::new(&self.settings.path);
        command.args(&self.settings.args);
        if self.settings.is_gvisor {
            command.args(GVISOR_OPTIONS);
        }
        command.arg("--root").arg(self.bundle.join("state"));
        command.arg("--log").arg(log).args(["--log-format", "json", subcommand]);

        command.env_clear().env("PATH", PATH).current_dir(&self.bundle);
        command.stdin(Stdio::null()).stdout(Stdio::null());
        command
            .stderr(File::create(self.own_file("err")).map_or_else(|_| Stdio::null(), Stdio::from));
        // SAFETY: the shim has one thread, so its child may run any code.
        unsafe { command.pre_exec(executor::reset_inherited_state) };
        command
    }

    /// Waits for a subcommand, and fails with the runtime's own message.
    pub(super) fn run_to_end(
        &self,
        command: &mut Command,
        deadline: Instant,
    ) -> Result<(), SpawnError> {
        self.run_with_stderr(command, &self.own_file("err"), deadline)
    }

    /// `stderr` is the path of the command's standard error, which may be a pipe.
    pub(super) fn run_with_stderr(
        &self,
        command: &mut Command,
        stderr: &Path,
        deadline: Instant,
    ) -> Result<(), SpawnError> {
        let program = self.settings.path.display();
        let status =
            run(command, deadline).map_err(SpawnError::at(format_args!("cannot run {program}")))?;
        if status.success() {
            return Ok(());
        }

        let log = fs::read_to_string(self.own_file("log")).unwrap_or_default();
        // Emptying a pipe keeps the message out of the output of another attempt.
        let printed = read_start(stderr);
        let mut problem = last_error(&log).unwrap_or(printed);
        problem.truncate(problem.floor_char_boundary(MESSAGE_BYTES_MAX));
        let message = match problem.trim() {
            "" => format!("{program} failed with {status}"),
            problem => format!("{program}: {problem}"),
        };
        Err(SpawnError::new(NOT_STARTED, message))
    }
}

/// The runtime passes its own streams on to the container's process.
pub(super) fn set_streams(command: &mut Command, streams: &[OwnedFd; 3]) -> io::Result<()> {
    let [stdin, stdout, stderr] = streams;
    command.stdin(stdin.try_clone()?).stdout(stdout.try_clone()?).stderr(stderr.try_clone()?);
    Ok(())
}

fn run(command: &mut Command, deadline: Instant) -> io::Result<ExitStatus> {
    if Instant::now() >= deadline {
        return Err(io::ErrorKind::TimedOut.into());
    }
    let mut child = command.spawn()?;
    let process = sys::pidfd_open(child.id() as i32)?;

    loop {
        if let Some(status) = child.try_wait()? {
            return Ok(status);
        }
        let Some(left) = deadline.checked_duration_since(Instant::now()) else {
            let _ = child.kill();
            return Err(io::ErrorKind::TimedOut.into());
        };
        let timeout = PollTimeout::try_from(left).unwrap_or(PollTimeout::MAX);
        let _ = poll(&mut [PollFd::new(process.as_fd(), PollFlags::POLLIN)], timeout);
    }
}

/// Returns what can be read without waiting.
fn read_start(path: &Path) -> String {
    let mut bytes = [0; MESSAGE_BYTES_MAX];
    let file = OpenOptions::new().read(true).custom_flags(libc::O_NONBLOCK).open(path);
    let count = file.and_then(|mut file| file.read(&mut bytes)).unwrap_or(0);
    String::from_utf8_lossy(&bytes[..count]).into_owned()
}

/// Returns the message of the last error in a log of JSON objects.
fn last_error(log: &str) -> Option<String> {
    let entries = serde_json::Deserializer::from_str(log).into_iter::<serde_json::Value>();
    let errors = entries.map_while(Result::ok).filter(|entry| entry["level"] == "error");
    errors.last()?["msg"].as_str().map(str::to_owned)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_last_error_is_found_among_warnings_and_torn_entries() {
        let log = r#"{"level":"error","msg":"a"}{"level":"error","msg":"b"}
            {"level":"warning","msg":"c"} {"level":"error","msg"#;
        assert_eq!(last_error(log).as_deref(), Some("b"));
        assert_eq!(last_error("not JSON"), None);
    }
}
