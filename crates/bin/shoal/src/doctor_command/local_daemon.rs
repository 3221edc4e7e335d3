//! Finds this host's daemon and queries it, with time limits in case it hangs.

use std::ffi::OsString;
use std::io::{self, ErrorKind};
use std::os::unix::net::UnixStream;
use std::path::{Path, PathBuf};
use std::process::{Command, Stdio};
use std::time::Duration;

use cli::DaemonArgs;
use doctor::{Check, Finding, within};
use nix::sys::socket::{UnixCredentials, getsockopt, sockopt};
use serde_json::Value;

pub(super) struct LocalDaemon {
    socket: PathBuf,
    /// The process that created the socket.
    creator: Result<UnixCredentials, ErrorKind>,
}

impl LocalDaemon {
    pub(super) fn find(socket: PathBuf) -> Self {
        let path = socket.clone();
        let connect = move || -> io::Result<UnixCredentials> {
            Ok(getsockopt(&UnixStream::connect(path)?, sockopt::PeerCredentials)?)
        };
        let creator = match within(TIMEOUT, connect) {
            Some(result) => result.map_err(|error| error.kind()),
            None => Err(ErrorKind::TimedOut),
        };
        Self { socket, creator }
    }

    /// Returns the options that the running daemon was started with.
    pub(super) fn args(&self) -> Option<DaemonArgs> {
        let creator = self.creator.as_ref().ok().filter(|it| it.uid() == 0)?;
        args_of(creator.pid()).or_else(|| {
            // systemd keeps the socket across restarts, so its creator may have exited.
            let show = ["show", "--property", "MainPID", "--value", "shoal.service"];
            args_of(output(Command::new("systemctl").args(show))?.trim().parse().ok()?)
        })
    }

    /// Returns the response to `GET /info`, or null, and a finding about the daemon's state.
    pub(super) fn info(&self) -> (Value, Finding) {
        let check = Check::Daemon;
        let socket = self.socket.display();
        let text = self.creator.is_ok().then(|| self.query(&["info"], "json")).flatten();
        let info: Value = text.and_then(|it| serde_json::from_str(&it).ok()).unwrap_or_default();

        let finding = match (&self.creator, info["ServerVersion"].as_str()) {
            (_, Some(version)) => check.ok(format!("Shoal {version} is running")),
            (Err(ErrorKind::PermissionDenied), _) => check.needs_root("connect to the daemon"),
            (Ok(_) | Err(ErrorKind::TimedOut), _) => check.warning(
                format!("the daemon doesn't respond on {socket}"),
                "see `journalctl -u shoal`, and restart it",
            ),
            (Err(_), _) => check.ok(format!("no daemon is running on {socket}")),
        };
        (info, finding)
    }

    /// Returns files for the report. They have no messages, which may quote a container's output.
    pub(super) fn cluster_summary(&self) -> Vec<(&'static str, String)> {
        let problems = self.query(&["status"], "{{.Kind}} {{.ObjectType}}");
        let nodes =
            self.query(&["node", "ls"], "{{.EngineVersion}} {{.Availability}} {{.ManagerStatus}}");
        let files = [("problems.txt", problems), ("nodes.txt", nodes)];
        files.into_iter().filter_map(|(name, text)| Some((name, text?))).collect()
    }

    fn query(&self, words: &[&str], template: &str) -> Option<String> {
        let mut command = Command::new("/proc/self/exe");
        command.arg("-H").arg(format!("unix://{}", self.socket.display()));
        output(command.args(words).args(["--format", template]))
    }
}

fn args_of(pid: i32) -> Option<DaemonArgs> {
    let process = Path::new("/proc").join(pid.to_string());
    let line = std::fs::read_to_string(process.join("cmdline")).ok()?;
    let words: Vec<OsString> = line.split_terminator('\0').map(OsString::from).collect();
    let mut args = cli::parse_daemon_args(crate::BUILD, &words)?;

    // Relative paths start at the daemon's working directory.
    for path in [&mut args.config, &mut args.data_dir, &mut args.run_dir].into_iter().flatten() {
        *path = process.join("cwd").join(path.as_path());
    }
    Some(args)
}

/// The exit code is ignored, because `status` fails whenever it lists a problem.
fn output(command: &mut Command) -> Option<String> {
    command.stdin(Stdio::null()).stdout(Stdio::piped()).stderr(Stdio::null());
    let mut child = command.spawn().ok()?;
    let stdout = child.stdout.take();
    let text = within(TIMEOUT, move || io::read_to_string(stdout?).ok());

    let _ = child.kill();
    let _ = child.wait();
    text.flatten()
}

const TIMEOUT: Duration = Duration::from_secs(10);
