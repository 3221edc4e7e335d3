//! Runs the node's `git` with limits on its time, its output and the disk space that it uses.

use std::io;
use std::path::Path;
use std::process::Stdio;
use std::time::Duration;

use buildkit::BuildError;
use nix::sys::signal::{Signal, killpg};
use nix::unistd::Pid;
use tokio::io::{AsyncRead, AsyncReadExt};
use tokio::process::Command;

use super::login::{Delivery, Login};

pub(super) struct Git<'a> {
    pub(super) dir: &'a Path,
    pub(super) login: Option<Login>,
    /// The socket of the client's SSH agent.
    pub(super) agent: Option<String>,
    /// Replaces the default ssh command.
    pub(super) ssh: Option<String>,
    /// Returns `false` once only the node's reserve is left on the disk.
    pub(super) has_disk_space: &'a (dyn Fn() -> bool + Sync),
}

#[derive(Debug, thiserror::Error)]
pub(super) enum GitError {
    #[error("git {command}: {message}")]
    Failed { command: String, message: String },
    #[error("no space left for the git repository")]
    DiskFull,
    #[error("git {0} timed out")]
    TimedOut(String),
    #[error("Git sources require git to be installed on this node: {0}")]
    Io(#[from] io::Error),
}

impl From<GitError> for BuildError {
    fn from(error: GitError) -> Self {
        error.to_string().into()
    }
}

/// Kills git together with the helpers that it has started, which do the actual downloading.
struct ProcessGroup(Option<Pid>);

impl Drop for ProcessGroup {
    fn drop(&mut self) {
        if let Some(leader) = self.0 {
            let _ = killpg(leader, Signal::SIGKILL);
        }
    }
}

impl Git<'_> {
    /// Returns the standard output.
    pub(super) async fn run(&self, args: &[&str]) -> Result<String, GitError> {
        match self.run_once(args, Delivery::Header).await {
            Err(GitError::Failed { message, .. })
                if self.login.is_some() && message.contains(REDIRECTED) =>
            {
                match self.run_once(args, Delivery::Helper).await {
                    Err(GitError::Failed { .. }) => {
                        self.run_once(args, Delivery::EarlyHelper).await
                    }
                    result => result,
                }
            }
            result => result,
        }
    }

    /// For a command that has a fallback. Exceeding a limit is still an error.
    pub(super) async fn succeeds(&self, args: &[&str]) -> Result<bool, GitError> {
        match self.run(args).await {
            Err(GitError::Failed { .. }) => Ok(false),
            result => result.map(|_| true),
        }
    }

    async fn run_once(&self, args: &[&str], delivery: Delivery) -> Result<String, GitError> {
        let mut child = self.command(args, delivery).spawn()?;
        let mut group = ProcessGroup(child.id().map(|id| Pid::from_raw(id.cast_signed())));
        let stdout = read_start(child.stdout.take());
        let stderr = read_start(child.stderr.take());
        // The child is reaped last, so its id cannot be reused while the group may be killed.
        let finished = async {
            let (stdout, stderr) = futures::try_join!(stdout, stderr)?;
            child.wait().await.map(|status| (status, stdout, stderr))
        };
        let (status, stdout, stderr) = tokio::select! {
            biased;
            () = self.until_disk_is_full() => return Err(GitError::DiskFull),
            () = tokio::time::sleep(CALL_LIMIT) => return Err(GitError::TimedOut(args[0].into())),
            finished = finished => finished?,
        };
        group.0 = None;
        if !(self.has_disk_space)() {
            return Err(GitError::DiskFull);
        }
        if !status.success() {
            // A `.gitmodules` file can have logins of its own.
            let message = match self.login.as_ref().is_some_and(|it| it.is_refused(&stderr)) {
                true => REFUSED.to_owned(),
                false => dockerfile::redacted(stderr.trim()),
            };
            return Err(GitError::Failed { command: args[0].into(), message });
        }
        Ok(stdout)
    }

    /// Git cannot be told a size limit, and a server does not announce how much it will send.
    async fn until_disk_is_full(&self) {
        while (self.has_disk_space)() {
            tokio::time::sleep(DISK_CHECK_PERIOD).await;
        }
    }

    fn command(&self, args: &[&str], delivery: Delivery) -> Command {
        let is_passed = |name: &str| name == "PATH" || name.to_lowercase().ends_with("_proxy");
        let mut command = Command::new("git");
        command.args(SETTINGS.iter().flat_map(|setting| ["-c", setting])).args(args);
        command.current_dir(self.dir).process_group(0).kill_on_drop(true).env_clear();
        command.stdin(Stdio::null()).stdout(Stdio::piped()).stderr(Stdio::piped());
        command.envs(std::env::vars_os().filter(|(name, _)| name.to_str().is_some_and(is_passed)));
        command.envs(ENV).envs(self.agent.iter().map(|socket| ("SSH_AUTH_SOCK", socket)));
        command.envs(self.ssh.iter().map(|ssh| ("GIT_SSH_COMMAND", ssh)));
        command.envs(self.login.iter().flat_map(|login| login.environment(delivery)));
        command
    }
}

/// Reads a pipe to its end and keeps the start. A server can make git print any amount of text.
async fn read_start(pipe: Option<impl AsyncRead + Unpin>) -> io::Result<String> {
    let mut bytes = Vec::new();
    if let Some(mut pipe) = pipe {
        (&mut pipe).take(OUTPUT_BYTES_MAX).read_to_end(&mut bytes).await?;
        tokio::io::copy(&mut pipe, &mut tokio::io::sink()).await?;
    }
    Ok(String::from_utf8_lossy(&bytes).into_owned())
}

const SETTINGS: [&str; 3] = ["core.logAllRefUpdates=false", "gc.auto=0", "maintenance.auto=false"];
/// Host keys are checked against `/etc/ssh/ssh_known_hosts` if it has an entry.
const ENV: [(&str, &str); 5] = [
    ("HOME", "/dev/null"),
    ("GIT_CONFIG_NOSYSTEM", "1"),
    ("GIT_TERMINAL_PROMPT", "0"),
    ("GIT_ALLOW_PROTOCOL", "http:https:git:ssh"),
    (
        "GIT_SSH_COMMAND",
        "ssh -F /dev/null -o BatchMode=yes -o IdentityFile=none -o UserKnownHostsFile=/dev/null \
         -o StrictHostKeyChecking=accept-new",
    ),
];
/// Part of git's message for a status from 300 to 309. Git runs without a locale.
const REDIRECTED: &str = "returned error: 30";
const REFUSED: &str = "the server refused the login: check the user name, and that the password \
                       or token is valid and may read the repository";
const CALL_LIMIT: Duration = Duration::from_secs(3_600);
const DISK_CHECK_PERIOD: Duration = Duration::from_millis(10);
const OUTPUT_BYTES_MAX: u64 = 64 * 1024;

#[cfg(test)]
mod tests {
    use super::*;

    #[tokio::test]
    async fn git_cannot_clone_a_repository_of_the_host() {
        let dir = tempfile::tempdir().unwrap();
        let git =
            Git { dir: dir.path(), login: None, agent: None, ssh: None, has_disk_space: &|| true };
        git.run(&["init", "-q", "local"]).await.unwrap();

        let error = git.run(&["clone", "local", "copy"]).await.unwrap_err().to_string();
        assert!(error.contains("'file' not allowed"), "{error}");
    }

    #[tokio::test]
    async fn git_and_its_helpers_are_killed_when_the_disk_fills() {
        let dir = tempfile::tempdir().unwrap();
        let pid_file = dir.path().join("pid");
        let has_disk_space = || !pid_file.exists();
        let git = Git {
            dir: dir.path(),
            login: None,
            agent: None,
            ssh: None,
            has_disk_space: &has_disk_space,
        };
        let helper = "alias.fill=!sleep 600 & echo $! >new && mv new pid; wait";
        let error = git.succeeds(&["-c", helper, "fill"]).await.unwrap_err();
        assert!(matches!(error, GitError::DiskFull), "{error}");
        let pid = std::fs::read_to_string(&pid_file).unwrap();
        let arguments = format!("/proc/{}/cmdline", pid.trim());
        let ended = async {
            while std::fs::read(&arguments).is_ok_and(|bytes| !bytes.is_empty()) {
                tokio::time::sleep(DISK_CHECK_PERIOD).await;
            }
        };
        tokio::time::timeout(Duration::from_secs(30), ended).await.unwrap();
    }
}
