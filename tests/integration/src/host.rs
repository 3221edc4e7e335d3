//! One test host: a network namespace with a daemon that keeps all its files in the host's
//! directory.
//!
//! Tests can start, stop, kill and suspend the daemon, run `shoal` against it, and cut the host's
//! link.

use std::fs::{self, OpenOptions};
use std::io::Write;
use std::os::unix::ffi::OsStrExt;
use std::os::unix::fs::MetadataExt;
use std::os::unix::net::UnixStream;
use std::os::unix::process::CommandExt;
use std::path::{Path, PathBuf};
use std::process::{Child, Command, Stdio};
use std::time::Duration;

use anyhow::{Context, Result, bail};
use nix::sys::signal::{Signal, kill};
use nix::unistd::Pid;
use parking_lot::{Mutex, MutexGuard};

use crate::command::{CommandOutput, run, tool};
use crate::lab::program;
use crate::wait::{SHORT, eventually};

pub struct Host {
    name: String,
    namespace: String,
    address: String,
    folder: PathBuf,
    /// Namespace and name of its link's other end.
    pub(crate) port: (String, String),
    daemon: Mutex<Option<Child>>,
    /// A wrapper for the daemon's command line, such as `env NAME=value`. It must exec the daemon.
    prefix: Mutex<Vec<String>>,
    /// Options of the daemon beyond those that every one has.
    options: Mutex<Vec<String>>,
    /// A binary to run instead of the one under test.
    build: Mutex<Option<PathBuf>>,
}

impl Host {
    pub(crate) fn new(
        name: String,
        namespace: String,
        address: String,
        dir: PathBuf,
        port: (String, String),
    ) -> Self {
        Self {
            name,
            namespace,
            address,
            folder: dir,
            port,
            daemon: Mutex::new(None),
            prefix: Mutex::new(Vec::new()),
            options: Mutex::new(Vec::new()),
            build: Mutex::new(None),
        }
    }

    #[must_use]
    pub fn name(&self) -> &str {
        &self.name
    }

    #[must_use]
    pub fn namespace(&self) -> &str {
        &self.namespace
    }

    #[must_use]
    pub fn address(&self) -> &str {
        &self.address
    }

    #[must_use]
    pub fn data_dir(&self) -> PathBuf {
        self.folder.join("data")
    }

    #[must_use]
    pub fn run_dir(&self) -> PathBuf {
        self.folder.join("run")
    }

    #[must_use]
    pub fn socket(&self) -> PathBuf {
        self.run_dir().join("shoal.sock")
    }

    /// Starts the daemon and waits until its socket answers.
    ///
    /// # Errors
    /// Fails if it runs already, cannot be started or does not answer.
    pub fn start(&self) -> Result<()> {
        self.spawn()?;
        self.wait_until_started()
    }

    pub(crate) fn wait_until_started(&self) -> Result<()> {
        eventually(&format!("the daemon of {}", self.name), SHORT, || {
            if let Some(status) = self.exit_status()? {
                bail!("the daemon ended with {status}: {}", self.log_tail(20));
            }
            // This is far cheaper than a command that fails.
            UnixStream::connect(self.socket())?;
            self.shoal(&["version"])?.ok().map(|_| true)
        })
    }

    /// Starts the daemon without waiting for it.
    ///
    /// # Errors
    /// Fails if it runs already or cannot be started.
    pub fn spawn(&self) -> Result<()> {
        let mut daemon = self.lock();
        if let Some(child) = daemon.as_mut()
            && child.try_wait()?.is_none()
        {
            bail!("the daemon of {} runs already", self.name);
        }
        let shoal = self.program()?;
        let log = OpenOptions::new().create(true).append(true).open(self.log_path())?;
        let mut command = self.nsenter();
        command.args(self.prefix.lock().iter());
        command.arg(shoal).args(["daemon", "--hostname", &self.name]);
        if !self.options.lock().iter().any(|option| option == "--log-level") {
            command.args(["--log-level", LOG_LEVEL]);
        }
        command.arg("--data-dir").arg(self.data_dir()).arg("--run-dir").arg(self.run_dir());
        command.args(self.daemon_options()?);
        command.stdin(Stdio::null()).stdout(log.try_clone()?).stderr(log).process_group(0);
        *daemon = Some(command.spawn().context("cannot start nsenter")?);
        Ok(())
    }

    /// Returns the test's options. On the machine's own disk, they name a copy of the test's
    /// configuration that turns the disk thresholds off.
    fn daemon_options(&self) -> Result<Vec<String>> {
        let mut options = self.options.lock().clone();
        if self.has_own_disk()? || !self.has_disk_thresholds()? {
            return Ok(options);
        }

        let mut config = include_str!("../../support/ignore-disk-usage.toml").to_owned();
        if let Some(index) = options.iter().position(|option| option == "--config") {
            config.push_str(&fs::read_to_string(options.remove(index + 1))?);
            options.remove(index);
        }

        let path = self.folder.join("effective.toml");
        fs::write(&path, config)?;
        options.extend(["--config".to_owned(), path.display().to_string()]);
        Ok(options)
    }

    /// Releases without `status` have no thresholds either, and reject unknown settings.
    fn has_disk_thresholds(&self) -> Result<bool> {
        let is_this_build = self.build.lock().is_none() && std::env::var_os("SHOAL_BIN").is_none();
        Ok(is_this_build || self.shoal(&["status", "--help"])?.code == 0)
    }

    /// `true` if the test has mounted a file system on the host's directory or its data directory.
    pub(crate) fn has_own_disk(&self) -> Result<bool> {
        let data = fs::metadata(self.data_dir()).or_else(|_| fs::metadata(&self.folder))?;
        Ok(data.dev() != fs::metadata(self.folder.join(".."))?.dev())
    }

    /// The next start runs the daemon under this command.
    pub fn set_wrapper_command(&self, words: &[&str]) {
        let words = words.iter().map(|word| (*word).to_owned()).collect();
        *self.prefix.lock() = words;
    }

    /// The next start uses a clock with this offset, such as `+2h`.
    pub fn set_clock_offset(&self, offset: &str) {
        // The `faketime` command would remain as the daemon's parent. Unlike the library, it also
        // refuses to start if a killed process with the same PID has left its semaphore.
        let library = "LD_PRELOAD=/usr/$LIB/faketime/libfaketime.so.1";
        self.set_wrapper_command(&["env", library, &format!("FAKETIME={offset}")]);
    }

    /// The next start adds these options.
    pub fn set_daemon_options(&self, options: &[&str]) {
        let options = options.iter().map(|word| (*word).to_owned()).collect();
        *self.options.lock() = options;
    }

    /// The next start, and all commands for this host from then on, use this program.
    pub fn set_program(&self, program: PathBuf) {
        *self.build.lock() = Some(program);
    }

    fn program(&self) -> Result<PathBuf> {
        let other = self.build.lock().clone();
        other.map_or_else(|| program("shoal", "SHOAL_BIN", false), Ok)
    }

    /// Makes the next start use a different binary: a copy that differs only in unused bytes.
    ///
    /// # Errors
    /// Fails if it cannot be copied.
    pub fn use_another_build(&self) -> Result<()> {
        let copy = self.folder.join("shoal");
        fs::copy(program("shoal", "SHOAL_BIN", false)?, &copy)?;
        OpenOptions::new().append(true).open(&copy)?.write_all(b"another build")?;
        self.set_program(copy);
        Ok(())
    }

    /// Finds netd, which serves DNS while the daemon is down.
    ///
    /// # Errors
    /// Fails if there is none, or more than one.
    pub fn netd(&self) -> Result<Pid> {
        let dir = self.run_dir();
        let is_it = |line: &[u8]| {
            let mut words = line.split(|byte| *byte == 0).skip(1);
            words.next() == Some(b"netd")
                && words.next().is_some_and(|word| word.starts_with(dir.as_os_str().as_bytes()))
        };
        let mut found = Vec::new();
        for entry in fs::read_dir("/proc")? {
            let entry = entry?;
            let Ok(pid) = entry.file_name().to_string_lossy().parse() else { continue };
            if fs::read(entry.path().join("cmdline")).is_ok_and(|line| is_it(&line)) {
                found.push(Pid::from_raw(pid));
            }
        }
        match found[..] {
            [pid] => Ok(pid),
            _ => bail!("{} processes keep the names of {}", found.len(), self.name),
        }
    }

    /// Kills netd with SIGKILL and waits for it to exit. A running daemon restarts it.
    ///
    /// # Errors
    /// Fails if there is none, or it does not end in time.
    pub fn kill_netd(&self) -> Result<()> {
        let pid = self.netd()?;
        kill(pid, Signal::SIGKILL)?;
        eventually("the end of netd", SHORT, || Ok(self.netd().map_or(true, |now| now != pid)))
    }

    /// Returns the daemon's exit status, if it has exited.
    ///
    /// # Errors
    /// Fails if it cannot be asked.
    pub fn exit_status(&self) -> Result<Option<String>> {
        match self.lock().as_mut() {
            Some(child) => Ok(child.try_wait()?.map(|status| status.to_string())),
            None => Ok(Some("nothing: it was not started".to_owned())),
        }
    }

    /// Kills the daemon with SIGKILL.
    ///
    /// # Errors
    /// Fails if the daemon is not running.
    pub fn kill(&self) -> Result<()> {
        let mut daemon = self.lock();
        let mut child = daemon.take().context("the daemon does not run")?;
        kill(pid_of(&child)?, Signal::SIGKILL)?;
        child.wait()?;
        Ok(())
    }

    /// Sends SIGTERM and waits for the daemon to exit.
    ///
    /// # Errors
    /// Fails if it does not end in time.
    pub fn stop(&self) -> Result<()> {
        self.signal(Signal::SIGTERM)?;
        eventually("the daemon's end", SHORT, || Ok(self.exit_status()?.is_some()))?;
        self.lock().take();
        Ok(())
    }

    /// Sends SIGSTOP, so that the daemon hangs with its connections open.
    ///
    /// # Errors
    /// Fails if the daemon is not running.
    pub fn freeze(&self) -> Result<()> {
        self.signal(Signal::SIGSTOP)
    }

    /// Resumes the daemon with SIGCONT.
    ///
    /// # Errors
    /// Fails if the daemon is not running.
    pub fn thaw(&self) -> Result<()> {
        self.signal(Signal::SIGCONT)
    }

    /// Returns the daemon's PID.
    ///
    /// # Errors
    /// Fails if the daemon is not running.
    pub fn pid(&self) -> Result<u32> {
        let pid = pid_of(self.lock().as_ref().context("the daemon does not run")?)?;
        Ok(u32::try_from(pid.as_raw())?)
    }

    /// Finds the running daemon, even if another process has started it.
    #[must_use]
    pub fn daemon_pid(&self) -> Option<Pid> {
        let data_dir = self.data_dir();
        let is_daemon = |pid: &i32| {
            let line = fs::read(format!("/proc/{pid}/cmdline")).unwrap_or_default();
            let mut words = line.split(|byte| *byte == 0).skip(1);
            words.next() == Some(b"daemon")
                && words.any(|word| word == data_dir.as_os_str().as_bytes())
        };
        crate::cleanup::pids().into_iter().find(is_daemon).map(Pid::from_raw)
    }

    /// The daemon's number of open files, and the bytes of its memory that are resident.
    ///
    /// # Errors
    /// Fails if the daemon is not running.
    pub fn usage(&self) -> Result<Usage> {
        let pid = pid_of(self.lock().as_ref().context("the daemon does not run")?)?;
        let status = fs::read_to_string(format!("/proc/{pid}/status"))?;
        let resident = status.lines().find_map(|line| line.strip_prefix("VmRSS:"));
        let kib = resident.and_then(|text| text.split_whitespace().next());
        let kib: u64 = kib.context("the daemon has ended")?.parse()?;
        Ok(Usage { files: fs::read_dir(format!("/proc/{pid}/fd"))?.count(), bytes: kib * 1024 })
    }

    fn signal(&self, signal: Signal) -> Result<()> {
        let daemon = self.lock();
        let child = daemon.as_ref().context("the daemon does not run")?;
        kill(pid_of(child)?, signal)?;
        Ok(())
    }

    /// Cuts its link to the others.
    ///
    /// # Errors
    /// Fails if the tool fails.
    pub fn cut(&self) -> Result<()> {
        let switch = &self.port.0;
        let port = &self.port.1;
        tool("ip", &["-n", switch, "link", "set", port, "down"]).map(drop)
    }

    /// Restores the host's link.
    ///
    /// # Errors
    /// Fails if the tool fails.
    pub fn reconnect(&self) -> Result<()> {
        let switch = &self.port.0;
        let port = &self.port.1;
        tool("ip", &["-n", switch, "link", "set", port, "up"]).map(drop)
    }

    /// Sets the link's MTU. Larger packets are dropped silently.
    ///
    /// # Errors
    /// Fails if the tool fails.
    pub fn limit_mtu(&self, mtu: u32) -> Result<()> {
        let switch = &self.port.0;
        let port = &self.port.1;
        tool("ip", &["-n", switch, "link", "set", port, "mtu", &mtu.to_string()]).map(drop)
    }

    /// Runs `shoal` against this host's daemon.
    ///
    /// # Errors
    /// Fails if it cannot be run or does not end in time.
    pub fn shoal(&self, args: &[&str]) -> Result<CommandOutput> {
        run(self.cli()?.args(args), COMMAND_TIMEOUT)
    }

    /// Returns the `shoal` command for this host's daemon.
    ///
    /// # Errors
    /// Fails if the program hasn't been built.
    pub fn cli(&self) -> Result<Command> {
        let mut command = Command::new(self.program()?);
        command.arg("-H").arg(format!("unix://{}", self.socket().display()));
        Ok(command)
    }

    /// Runs the Docker CLI against this host's daemon, in the given directory.
    ///
    /// # Errors
    /// Fails if it is not there or does not end in time.
    pub fn docker(&self, dir: &Path, args: &[&str]) -> Result<CommandOutput> {
        self.docker_of(&docker_command()?, dir, args)
    }

    /// Runs the given Docker CLI binary against this host's daemon.
    ///
    /// # Errors
    /// Fails if it does not end in time.
    pub fn docker_of(&self, program: &Path, dir: &Path, args: &[&str]) -> Result<CommandOutput> {
        let url = format!("unix://{}", self.socket().display());
        let mut command = Command::new(program);
        // Ignore the local user's Docker configuration.
        command.env("DOCKER_CONFIG", dir.join("docker")).env("DOCKER_HOST", url);
        run(command.current_dir(dir).args(args), COMMAND_TIMEOUT)
    }

    /// Runs a program in the host's network namespace.
    ///
    /// # Errors
    /// Fails if it fails.
    pub fn inside(&self, program: &str, args: &[&str]) -> Result<CommandOutput> {
        run(self.nsenter().arg(program).args(args), COMMAND_TIMEOUT)
    }

    /// Returns a command that runs its arguments in the host's network namespace.
    pub(crate) fn nsenter(&self) -> Command {
        enter_network(&self.namespace)
    }

    /// The last lines of the daemon's log.
    #[must_use]
    pub fn log_tail(&self, count: usize) -> String {
        let text = self.log();
        let lines: Vec<&str> = text.lines().collect();
        lines[lines.len().saturating_sub(count)..].join("\n")
    }

    /// The daemon's log.
    #[must_use]
    pub fn log(&self) -> String {
        fs::read(self.log_path())
            .map(|bytes| String::from_utf8_lossy(&bytes).into_owned())
            .unwrap_or_default()
    }

    fn log_path(&self) -> PathBuf {
        self.folder.join("log")
    }

    #[must_use]
    pub fn folder(&self) -> &Path {
        &self.folder
    }

    /// Kills the daemon, whatever state it is in.
    pub(crate) fn kill_quietly(&self) {
        if let Some(mut child) = self.lock().take() {
            drop(child.kill());
            drop(child.wait());
            // libfaketime removes these files only when its process exits normally.
            for file in ["sem.faketime_sem", "faketime_shm"] {
                drop(fs::remove_file(format!("/dev/shm/{file}_{}", child.id())));
            }
        }
    }

    fn lock(&self) -> MutexGuard<'_, Option<Child>> {
        self.daemon.lock()
    }
}

/// Returns a command that runs its arguments in a named network namespace.
pub(crate) fn enter_network(namespace: &str) -> Command {
    // `ip netns exec` would remount /sys and hide the cgroups.
    let mut command = nsenter_without_proxies();
    command.arg(format!("--net=/run/netns/{namespace}"));
    command
}

/// The machine's proxy cannot be reached from the lab.
pub(crate) fn nsenter_without_proxies() -> Command {
    let mut command = Command::new("nsenter");
    for name in ["HTTP_PROXY", "HTTPS_PROXY", "ALL_PROXY"] {
        command.env_remove(name).env_remove(name.to_ascii_lowercase());
    }
    command
}

pub(crate) fn pid_of(child: &Child) -> Result<Pid> {
    Ok(Pid::from_raw(i32::try_from(child.id())?))
}

/// Finds the Docker CLI: `DOCKER_BIN`, then the installed one, then the one that
/// `tests/compat/clients/docker` has unpacked.
fn docker_command() -> Result<PathBuf> {
    if let Some(path) = std::env::var_os("DOCKER_BIN") {
        return Ok(path.into());
    }
    let path = std::env::var_os("PATH").unwrap_or_default();
    let unpacked = PathBuf::from(concat!(env!("CARGO_MANIFEST_DIR"), "/../../target/clients"));
    let mut dirs = std::env::split_paths(&path).chain([unpacked]);
    let found = dirs.find_map(|dir| Some(dir.join("docker")).filter(|path| path.is_file()));
    found.context("docker's command is missing: run tests/compat/clients/docker")
}

/// Open files and memory that a daemon uses.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct Usage {
    pub files: usize,
    pub bytes: u64,
}

/// A command that waits for a service may take as long as the longest wait of a test.
const COMMAND_TIMEOUT: Duration = Duration::from_secs(180);
/// At debug level, Raft and HTTP would log thousands of lines a second.
const LOG_LEVEL: &str = "debug,openraft=warn,h2=info,hyper_util=info,tower=info,rustls=info";
