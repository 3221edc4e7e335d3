//! Starts a container's processes with another OCI runtime, through the command line of runc.
//!
//! The shim still mounts the files, creates the cgroup and owns the standard streams. It is a
//! subreaper, so the process becomes its child when the runtime exits, and is supervised like any
//! other. The bundle and the runtime's state can hold secrets, so they live in a memory file system
//! in the shim's mount namespace, and disappear with it.

mod bundle;
mod command;
mod console;

use std::fs::{self, File};
use std::io;
use std::os::fd::OwnedFd;
use std::os::unix::fs::MetadataExt;
use std::path::{Path, PathBuf};
use std::process::Command;
use std::time::{Duration, Instant};

use nix::sched::{CloneFlags, setns};
use nix::sys::signal::{Signal, kill};
use nix::unistd::{Pid, getsid};
use process_setup::log_line;
use safefs::Root;
use types::sandbox::OciRuntime;

use self::console::ConsoleSocket;
use crate::cgroup::Cgroups;
use crate::executor::{NOT_STARTED, SpawnError, SpawnRequest, SpawnedProcess};
use crate::launch::LaunchRecord;
use crate::oci::OciConfig;
use crate::{files, process, secrets, watchdog};

/// The daemon waits 50 seconds for a start, and 15 for a shim to exit.
const START_TIMEOUT: Duration = Duration::from_secs(40);
const DELETE_TIMEOUT: Duration = Duration::from_secs(5);

/// How often an exec process or a health check is tried if the runtime fails to start it.
pub(crate) const EXEC_ATTEMPTS: u32 = 3;
const THAW_POLL_PERIOD: Duration = Duration::from_millis(5);

/// One container of another runtime.
#[derive(Clone, Debug)]
pub(crate) struct ExternalRuntime {
    settings: OciRuntime,
    id: String,
    bundle: PathBuf,
}

impl ExternalRuntime {
    /// Returns `None` if the built-in executor runs this container.
    pub(crate) fn of(launch: &LaunchRecord, config: &OciConfig) -> Option<Self> {
        Some(Self {
            settings: launch.more.runtime.clone()?,
            id: launch.id.clone(),
            bundle: config.root.path.with_file_name(files::BUNDLE),
        })
    }

    /// Returns once the process of a container, or of an exec, has been started. The shim can't
    /// enforce a lease meanwhile, so the start fails when `lease_end` comes.
    pub(crate) fn spawn(
        &self,
        launch: &LaunchRecord,
        job: &SpawnRequest,
        cgroups: &Cgroups,
        lease_end: Option<Instant>,
    ) -> Result<SpawnedProcess, SpawnError> {
        let deadline = Instant::now() + START_TIMEOUT;
        let deadline = lease_end.map_or(deadline, |end| end.min(deadline));
        let started = match &launch.more.join {
            Some(_) => self.exec(job, cgroups, deadline),
            None => self.start(launch, job, cgroups, deadline).inspect_err(|_| self.delete()),
        };
        started.map_err(|failure| classify(failure, &job.config))
    }

    fn start(
        &self,
        launch: &LaunchRecord,
        job: &SpawnRequest,
        cgroups: &Cgroups,
        deadline: Instant,
    ) -> Result<SpawnedProcess, SpawnError> {
        secrets::mount_memory(&self.bundle)
            .and_then(|()| bundle::write(&self.bundle, launch, &job.config))
            .map_err(SpawnError::at("cannot write the bundle"))?;

        let mut create = self.command("create");
        create.arg("--bundle").arg(&self.bundle);
        let created = self.run_detached(create, job, deadline)?;

        self.check_placement(created.pid, &job.config, cgroups)?;
        watchdog::start(created.pid, None, launch, cgroups)
            .map_err(SpawnError::at("cannot tie the process to the container's shim"))?;
        self.run_to_end(self.command("start").arg(&self.id), deadline)?;
        Ok(created)
    }

    /// Runtimes refuse to enter a frozen container, and a volume's sync may freeze it at any time.
    fn exec(
        &self,
        job: &SpawnRequest,
        cgroups: &Cgroups,
        deadline: Instant,
    ) -> Result<SpawnedProcess, SpawnError> {
        let attempt = || {
            while cgroups.is_frozen(&job.config.linux.cgroups_path) && Instant::now() < deadline {
                std::thread::sleep(THAW_POLL_PERIOD);
            }
            let exec = self.exec_command(&job.config);
            let mut exec =
                exec.map_err(SpawnError::at("cannot write the process's configuration"))?;
            exec.arg("--detach");
            self.run_detached(exec, job, deadline)
        };

        let started = (1..EXEC_ATTEMPTS).fold(attempt(), |last, _| last.or_else(|_| attempt()));
        for extension in ["json", "log", "err"] {
            let _ = fs::remove_file(self.own_file(extension));
        }
        started
    }

    /// Runs a subcommand that leaves a process behind.
    fn run_detached(
        &self,
        mut command: Command,
        job: &SpawnRequest,
        deadline: Instant,
    ) -> Result<SpawnedProcess, SpawnError> {
        let console =
            job.streams.is_none().then(|| ConsoleSocket::offer(&self.bundle, &mut command));
        let console = console.transpose().map_err(SpawnError::at("cannot create a socket"))?;
        let mut stderr = self.own_file("err");
        if let Some(streams) = &job.streams {
            stderr = safefs::fd_path(&streams[2]);
            command::set_streams(&mut command, streams)
                .map_err(SpawnError::at("cannot set the standard streams"))?;
        }
        command.arg("--pid-file").arg(self.own_file("pid")).arg(&self.id);
        self.run_with_stderr(&mut command, &stderr, deadline)?;

        let pid = self.take_pid("pid").map_err(SpawnError::at("cannot read the process's ID"))?;
        let terminal = console.map(|console| console.receive(job.config.process.console_size));
        let terminal = terminal.transpose().map_err(SpawnError::at("cannot get the terminal"))?;
        Ok(SpawnedProcess { pid, terminal })
    }

    /// Pausing, leases and copying files all assume that the process is the container, and that it
    /// is in its cgroup. A runtime that starts a virtual machine breaks that.
    fn check_placement(
        &self,
        pid: i32,
        config: &OciConfig,
        cgroups: &Cgroups,
    ) -> Result<(), SpawnError> {
        let identity = |path: &Path| fs::metadata(path).ok().map(|it| (it.dev(), it.ino()));
        let has_root =
            identity(format!("/proc/{pid}/root").as_ref()) == identity(&config.root.path);

        let problem = if !cgroups.governs(&config.linux.cgroups_path, pid) {
            "didn't put the container into its cgroup: remove its options about cgroups"
        } else if !(has_root || self.settings.is_gvisor) {
            "hides the container from the host, which is supported only for gVisor: if this \
             runtime is gVisor, set `gvisor = true` in its settings"
        } else {
            return Ok(());
        };
        Err(SpawnError::new(NOT_STARTED, format!("{} {problem}", self.settings.path.display())))
    }

    /// Starts a health check without waiting for it, and returns the PID of a process that exits
    /// with its code.
    pub(crate) fn spawn_check(
        &self,
        config: &OciConfig,
        streams: &[OwnedFd; 3],
    ) -> io::Result<i32> {
        let _ = (self.take_pid("pid"), self.take_pid("inner"));
        let mut exec = self.exec_command(config)?;
        exec.arg("--pid-file").arg(self.own_file("pid")).arg(&self.id);

        command::set_streams(&mut exec, streams)?;
        Ok(exec.spawn()?.id() as i32)
    }

    /// `false` if the runtime has failed before it started the last health check.
    pub(crate) fn has_started_check(&self) -> bool {
        self.own_file("pid").exists()
    }

    /// Kills the health check that the process `launcher` runs.
    pub(crate) fn kill_check(&self, launcher: i32, group: &Path, cgroups: &Cgroups) {
        if let Ok(pid) = self.take_pid("pid") {
            self.signal_exec(pid, Signal::SIGKILL, group, cgroups);
        }
        let _ = kill(Pid::from_raw(launcher), Signal::SIGKILL);
    }

    /// Signals the last exec process of this shim, and its children where the host can see them.
    pub(crate) fn signal_exec(&self, pid: i32, signal: Signal, group: &Path, cgroups: &Cgroups) {
        if let Ok(inner) = self.take_pid("inner") {
            let number = (signal as i32).to_string();
            let _ =
                self.command("kill").args(["--pid", &inner.to_string(), &self.id, &number]).spawn();
            return;
        }

        // The process leads its session in runc, but not in crun.
        let session = getsid(Some(Pid::from_raw(pid))).map_or(pid, Pid::as_raw);
        cgroups.signal_session(group, session, signal);
    }

    /// Passes a signal into gVisor's sandbox, without waiting. Returns `false` if the signal should
    /// go to the process itself.
    pub(crate) fn forward_signal(&self, number: i32) -> bool {
        if !self.settings.is_gvisor || number == libc::SIGKILL {
            return false;
        }
        if let Err(error) = self.command("kill").args([&self.id, &number.to_string()]).spawn() {
            log_line!("shoal shim: cannot send signal {number}: {error}");
        }
        true
    }

    /// Lets the runtime clean up and run the container's last hooks.
    pub(crate) fn delete(&self) {
        let mut delete = self.command("delete");
        delete.args(["--force", &self.id]);
        if let Err(failure) = self.run_to_end(&mut delete, Instant::now() + DELETE_TIMEOUT) {
            log_line!("shoal shim: {}", failure.message);
        }
    }

    fn exec_command(&self, config: &OciConfig) -> io::Result<Command> {
        let path = self.own_file("json");
        fs::write(&path, serde_json::to_vec(&config.process)?)?;

        let mut exec = self.command("exec");
        exec.arg("--process").arg(path);
        if self.settings.is_gvisor {
            exec.arg("--internal-pid-file").arg(self.own_file("inner"));
        }
        Ok(exec)
    }

    /// The shims of a container and of its execs share the bundle.
    fn own_file(&self, extension: &str) -> PathBuf {
        self.bundle.join(format!("{}.{extension}", std::process::id()))
    }

    fn take_pid(&self, extension: &str) -> io::Result<i32> {
        let path = self.own_file(extension);
        let text = fs::read_to_string(&path)?;
        fs::remove_file(path)?;
        text.trim().parse().ok().filter(|pid| *pid > 0).ok_or(io::ErrorKind::InvalidData.into())
    }
}

/// Moves an exec's shim into the mount namespace of the container's shim, where the bundle is.
pub(crate) fn join_shim_of(container: u32) -> io::Result<()> {
    let namespace = File::open(format!("/proc/{}/ns/mnt", process::parent_of(container)?))?;
    Ok(setns(namespace, CloneFlags::CLONE_NEWNS)?)
}

/// Gives a failure Docker's exit code for a bad command. A runtime reports only a message, so this
/// looks for the command in the image.
fn classify(failure: SpawnError, config: &OciConfig) -> SpawnError {
    let candidates = bundle::program_paths(&config.process);
    let is_mounted =
        |path: &PathBuf| config.mounts.iter().any(|it| path.starts_with(&it.destination));
    let Ok(root) = Root::open(&config.root.path) else { return failure };
    if candidates.iter().any(is_mounted) {
        return failure;
    }

    let find = |path: &PathBuf| {
        nix::sys::stat::fstat(root.open_at(path, nix::fcntl::OFlag::O_PATH).ok()?).ok()
    };
    let found: Vec<_> = candidates.iter().filter_map(find).collect();
    match found.iter().any(|stat| !safefs::is_dir(stat) && stat.st_mode & 0o111 != 0) {
        true => failure,
        false => SpawnError { code: if found.is_empty() { 127 } else { 126 }, ..failure },
    }
}
