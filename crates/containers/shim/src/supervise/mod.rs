//! The shim's event loop, which logs output, serves daemons, reaps children and records the exit.
//!
//! The exit record is on disk before anyone is told about the exit, and the shim exits only after
//! that. A daemon that finds neither the shim nor the record therefore knows that the shim was
//! killed.

mod cleanup;
mod clients;
mod freeze;
mod health;
mod lease;
mod requests;
mod stdio;
mod stop;
mod write_limit;

use std::collections::VecDeque;
use std::io;
use std::os::fd::{AsFd, OwnedFd};
use std::os::unix::net::{UnixListener, UnixStream};
use std::path::{Path, PathBuf};
use std::time::{Duration, Instant, SystemTime, UNIX_EPOCH};

use nix::errno::Errno;
use nix::poll::{PollFd, PollFlags, PollTimeout, poll};
use nix::sys::signal::{SigSet, Signal};
use nix::sys::signalfd::{SfdFlags, SignalFd};
use nix::sys::wait::{WaitPidFlag, WaitStatus, waitpid};
use nix::unistd::setsid;
use process_setup::log_line;

use self::clients::Client;
use self::health::HealthChecker;
use self::lease::Lease;
use self::stdio::Stdio;
use self::stop::Stop;
use self::write_limit::WriteLimit;
use crate::cgroup::Cgroups;
use crate::executor::{self, HookStage};
use crate::external::ExternalRuntime;
use crate::files::{self, ExitRecord, FORMAT, StartRecord, StateRecord};
use crate::launch::LaunchRecord;
use crate::logfile::LogWriter;
use crate::process::ProcessIdentity;
use crate::proto::{FEATURES, HealthReport, ShimReport};
use crate::secrets::SecretReceiver;
use crate::start::{self, RunningProcess, StartFailure, set_nonblocking};
use crate::sys::prctl;
use crate::userns::UserNamespace;
use crate::watchdog::LeaseWatchdog;
use crate::{InheritedFiles, READERS_VARIABLE, volumes};

/// Runs the container in `dir` until it exits, and returns the shim's own exit code.
pub(crate) fn run(dir: PathBuf, inherited: InheritedFiles) -> i32 {
    let shim = match Shim::prepare(dir, inherited) {
        Ok(shim) => shim,
        Err(error) => {
            log_line!("shoal shim: {error}");
            return 1;
        }
    };
    shim.run()
}

struct Shim {
    dir: PathBuf,
    launch: LaunchRecord,
    cgroups: Cgroups,
    signals: SignalFd,
    listener: UnixListener,
    clients: Vec<Client>,
    /// Last report to all clients; a new connection gets it after the greeting.
    latest: Option<ShimReport>,
    /// The latest health check results, oldest first.
    health_log: VecDeque<ShimReport>,
    secrets: Option<SecretReceiver>,
    /// Reserves the container's host IDs until its processes are gone.
    userns: Option<UserNamespace>,
    /// The other OCI runtime that has started the process.
    runtime: Option<ExternalRuntime>,
    lease: Option<Lease>,
    /// When the lease of its volumes expires, in milliseconds of `CLOCK_BOOTTIME`.
    kill_at: Option<u64>,
    stop: Stop,
    watchdog: LeaseWatchdog,
    write_limit: WriteLimit,
    /// How many clients must still attach before output is read, and their deadline.
    expected_readers: u32,
    readers_deadline: Instant,
    /// When the shim leaves the daemon's cgroup, if it has not done so yet.
    move_at: Option<Instant>,
    _inherited_lock: OwnedFd,
}

/// The container's first process, as it was right after exec.
struct InitProcess {
    pid: u32,
    at_ms: u64,
    identity: Result<ProcessIdentity, String>,
}

impl InitProcess {
    fn observe(pid: i32) -> Self {
        let pid = pid as u32;
        let identity = ProcessIdentity::observe(pid).map_err(|error| error.to_string());
        Self { pid, at_ms: now_ns() / 1_000_000, identity }
    }

    fn report(&self) -> ShimReport {
        let start_ticks = self.identity.as_ref().map_or(0, |identity| identity.start_ticks);
        ShimReport::Started { pid: self.pid, start_ticks, at_ms: self.at_ms }
    }
}

impl Shim {
    fn prepare(dir: PathBuf, inherited: InheritedFiles) -> io::Result<Self> {
        // Fails only for a process group leader, which has its own session already.
        let _ = setsid();
        let _ = crate::sys::set_name(c"shoal-shim");
        prctl(libc::PR_SET_CHILD_SUBREAPER, 1)?;
        let _ = std::fs::write("/proc/self/oom_score_adj", OOM_SCORE);
        let mut mask = SigSet::empty();
        mask.add(Signal::SIGCHLD);
        mask.thread_block()?;
        let signals = SignalFd::with_flags(&mask, SfdFlags::SFD_CLOEXEC | SfdFlags::SFD_NONBLOCK)?;
        let launch: LaunchRecord = safefs::read_record(&dir.join(files::LAUNCH))?
            .ok_or_else(|| io::Error::other("the launch record is missing"))?;
        let cgroups = Cgroups::detect()?;
        let shm = dir.join(files::SHM);
        let mut shared = volumes::clone_shared(&launch.more.shared)?;
        if let Some(donor) = &launch.more.shm_of {
            shared.push((volumes::clone_shm(donor)?, &shm));
        }
        crate::rootfs::leave_mount_namespace()?;
        volumes::attach_shared(shared)?;
        let listener = listen(&launch.run_dir)?;
        let readers = std::env::var(READERS_VARIABLE).ok().and_then(|count| count.parse().ok());
        let expected_readers = readers.unwrap_or(0).max(u32::from(launch.more.hold));
        let mut shim = Self {
            dir,
            launch,
            cgroups,
            signals,
            listener,
            clients: Vec::new(),
            latest: None,
            health_log: VecDeque::new(),
            secrets: None,
            userns: None,
            runtime: None,
            lease: None,
            kill_at: lease::deadline_from_env(crate::KILL_AT_VARIABLE).filter(|at| *at > 0),
            stop: Stop::default(),
            watchdog: LeaseWatchdog::default(),
            write_limit: WriteLimit::default(),
            expected_readers,
            readers_deadline: Instant::now(),
            move_at: None,
            _inherited_lock: inherited._lock,
        };
        shim.write_limit.set(lease::deadline_from_env(crate::PAUSE_AT_VARIABLE).unwrap_or(0));
        shim.add_client(UnixStream::from(inherited.control));
        Ok(shim)
    }

    /// Waits for the container's secrets and configs.
    fn receive_files(&mut self) -> io::Result<()> {
        let wanted = self.launch.more.files;
        if wanted == 0 {
            return Ok(());
        }
        let first_id = self.userns.as_ref().map_or(0, UserNamespace::first_id);
        self.secrets = Some(SecretReceiver::prepare(&self.dir, first_id)?);
        let deadline = Instant::now() + FILES_TIMEOUT;
        while self.secrets.as_ref().is_some_and(|given| given.whole() < wanted) {
            if Instant::now() >= deadline || self.clients.is_empty() {
                return Err(io::Error::other("the daemon did not send all of them"));
            }
            let timeout = PollTimeout::from(DRAIN_POLL_MS);
            let mut fds: Vec<PollFd<'_>> =
                self.clients.iter().map(|c| PollFd::new(c.as_fd(), c.events(true))).collect();
            let _ = poll(&mut fds, timeout);
            drop(fds);
            self.serve_clients(None);
        }
        Ok(())
    }

    fn run(mut self) -> i32 {
        let claimed = self.launch.more.userns.map(UserNamespace::claim).transpose();
        let claimed = claimed.map(|userns| self.userns = userns);
        // The daemon reads the report of a failure only after it has sent the files.
        let received = self.receive_files();
        self.lease = self.launch.more.lease.take().map(Lease::new);
        let is_late = self.lease.as_ref().is_some_and(Lease::has_expired)
            || self.kill_at.is_some_and(|at| at <= lease::now());
        let started = received
            .map_err(|error| StartFailure::step("cannot receive secrets and configs", &error))
            .and(
                claimed
                    .map_err(|error| StartFailure::step("cannot create a user namespace", &error)),
            )
            .and_then(|()| match is_late {
                true => {
                    let error = io::Error::other("no contact with a manager for too long");
                    Err(StartFailure::step("cannot start a task that must not run twice", &error))
                }
                false => Ok(()),
            })
            .and_then(|()| self.open_log());
        let until = self.lease.as_ref().map(Lease::until).into_iter().chain(self.kill_at).min();
        let lease_end = until.map(|until| Instant::now() + lease::time_until(until));
        let start = || {
            start::start(&self.dir, &self.launch, self.userns.as_ref(), &self.cgroups, lease_end)
        };
        match started.and_then(|log| Ok((log, start()?))) {
            Ok((log, running)) => self.supervise(running, log),
            Err(failure) => self.fail(&failure),
        }
    }

    fn open_log(&self) -> Result<Option<LogWriter>, StartFailure> {
        if self.launch.log_files == 0 {
            return Ok(None);
        }
        let path = self.dir.join(files::LOG);
        let bytes = self.launch.log_file_bytes;
        LogWriter::open(&path, bytes, self.launch.log_files)
            .map(|writer| Some(writer.with_attrs(&self.launch.more.log_attrs)))
            .map_err(|error| StartFailure::step("cannot open the log file", &error))
    }

    /// Reports a failed start, writes the exit record and cleans up.
    fn fail(mut self, failure: &StartFailure) -> i32 {
        self.record_exit(&ExitRecord {
            format: FORMAT,
            code: failure.code,
            oom: false,
            at_ms: now_ns() / 1_000_000,
            failure: Some(failure.message.clone()),
            run: self.launch.more.run,
        });
        self.broadcast(ShimReport::Failed {
            kind: failure.kind,
            code: failure.code,
            message: failure.message.clone(),
        });
        self.shut_down()
    }

    fn supervise(mut self, running: RunningProcess, log: Option<LogWriter>) -> i32 {
        // Report the start first, because the daemon is waiting for it. The record is only for a
        // later daemon, which asks the shim if it is missing.
        let started = InitProcess::observe(running.pid);
        self.broadcast(started.report());
        self.arm_watchdog(running.pid);
        self.record_start(&started);
        self.move_at = Some(Instant::now() + MOVE_DELAY);
        self.readers_deadline = Instant::now() + ATTACH_TIMEOUT;
        let mut checks =
            self.launch.more.health.take().map(|plan| HealthChecker::new(plan, &running));
        let pid = running.pid;
        let config = running.config;
        self.runtime = running.runtime;
        let mut streams = Stdio::new(running.stdio, log);
        let status = loop {
            self.poll_once(&mut streams, checks.as_mut(), PollTimeout::NONE);
            self.arm_watchdog(pid);
            if let Some(status) = self.reap(pid, checks.as_mut()) {
                break status;
            }
            if self.move_at.take_if(|at| *at <= Instant::now()).is_some() {
                self.leave_daemon_cgroup();
                crate::sys::release_code_pages();
            }
        };
        self.move_at = None;
        self.write_limit.end();
        // Descendants may keep the pipes open forever, so don't wait for their later output.
        let deadline = Instant::now() + DRAIN_TIMEOUT;
        // A slow reader gets the rest later. It must not delay the container's exit.
        let joins = self.launch.more.join.is_some();
        while !streams.is_closed()
            && (Instant::now() < deadline
                || self.awaits_reader()
                || joins && self.is_output_blocked())
        {
            self.poll_once(&mut streams, None, PollTimeout::from(DRAIN_POLL_MS));
        }
        let clients = &mut self.clients;
        streams
            .drain(|stderr, bytes| clients.iter_mut().for_each(|c| c.send_output(stderr, bytes)));
        streams.finish();
        let oom = !joins && self.cgroups.oom_kills(&self.launch.cgroup) > 0;
        let at_ms = now_ns() / 1_000_000;
        self.record_exit(&ExitRecord {
            format: FORMAT,
            code: status,
            oom,
            at_ms,
            failure: None,
            run: self.launch.more.run,
        });
        self.broadcast(ShimReport::Exited { code: status, oom, at_ms });
        if let Some(runtime) = self.runtime.take().filter(|_| !joins) {
            runtime.delete();
            return self.shut_down();
        }
        let code = self.shut_down();
        if !joins && let Err(failure) = executor::run_hooks(HookStage::PostStop, &config, 0) {
            log_line!("shoal shim: {}", failure.message);
        }
        code
    }

    /// Returns `true` if a lossless reader is lagging behind, or has yet to attach.
    fn is_output_blocked(&self) -> bool {
        self.awaits_reader() || self.clients.iter().any(Client::blocks_output)
    }

    fn awaits_reader(&self) -> bool {
        self.expected_readers > 0 && Instant::now() < self.readers_deadline
    }

    fn leave_daemon_cgroup(&self) {
        if let Some(group) = self.launch.shims_group()
            && let Err(error) = self.cgroups.join_unified(&group)
        {
            log_line!("shoal shim: cannot leave the daemon's cgroup: {error}");
        }
    }

    fn record_start(&self, started: &InitProcess) {
        let record = StartRecord { run: self.launch.more.run, at_ms: started.at_ms };
        if record.run > 0
            && let Err(error) =
                safefs::write_volatile_record(&self.dir.join(files::STARTED), &record)
        {
            log_line!("shoal shim: start record: {error}");
        }
        let shim = ProcessIdentity::observe(std::process::id());
        let written = started.identity.clone().map_err(io::Error::other).and_then(|container| {
            let record = StateRecord {
                format: FORMAT,
                container,
                shim: shim?,
                started_at_ms: started.at_ms,
            };
            safefs::write_volatile_record(&self.launch.run_dir.join(files::STATE), &record)
        });
        if let Err(error) = written {
            // A process that exited immediately can't be observed. Its exit record has the details.
            log_line!("shoal shim: state record: {error}");
        }
    }

    /// If the disk is full, the record goes to the run directory, which is usually in memory.
    fn record_exit(&self, record: &ExitRecord) {
        let write = if self.launch.more.volatile {
            safefs::write_volatile_record
        } else {
            safefs::write_record
        };
        if let Err(error) = write(&self.dir.join(files::EXIT), record) {
            log_line!("shoal shim: exit record: {error}");
            let fallback = self.launch.run_dir.join(files::EXIT);
            if let Err(error) = safefs::write_record(&fallback, record) {
                log_line!("shoal shim: exit record: {error}");
            }
        }
    }

    /// Waits for at least one event, and handles all that are ready.
    fn poll_once(
        &mut self,
        streams: &mut Stdio,
        checks: Option<&mut HealthChecker>,
        timeout: PollTimeout,
    ) {
        let held_up = self.is_output_blocked();
        let mut fds = vec![
            PollFd::new(self.signals.as_fd(), PollFlags::POLLIN),
            PollFd::new(self.listener.as_fd(), PollFlags::POLLIN),
        ];
        if !held_up {
            fds.extend(streams.sources().map(|fd| PollFd::new(fd, PollFlags::POLLIN)));
        }
        fds.extend(streams.waiting_input().map(|fd| PollFd::new(fd, PollFlags::POLLOUT)));
        let takes_input = streams.takes_input();
        fds.extend(self.clients.iter().map(|c| PollFd::new(c.as_fd(), c.events(takes_input))));
        let output = checks.as_ref().and_then(|checks| checks.output());
        fds.extend(output.map(|fd| PollFd::new(fd, PollFlags::POLLIN)));
        // A freeze delays a health check. Unlike a pause, it doesn't skip it.
        let check = self.freeze_deadline().or(checks.as_ref().map(|checks| checks.deadline()));
        let reader = self.awaits_reader().then_some(self.readers_deadline);
        let due = [check, reader, self.move_at, self.lease.as_ref().map(Lease::deadline)]
            .into_iter()
            .flatten()
            .chain(self.kill_at.map(lease::instant_of))
            .chain(self.stop.deadline())
            .chain(self.write_limit.deadline())
            .min();
        let timeout = due.map_or(timeout, |due| {
            let left = due.saturating_duration_since(Instant::now());
            // Round up to whole milliseconds, to avoid waking too early.
            PollTimeout::try_from(left + Duration::from_millis(1)).unwrap_or(PollTimeout::MAX)
        });
        match poll(&mut fds, timeout) {
            Ok(_) | Err(Errno::EINTR) => {}
            Err(error) => log_line!("shoal shim: poll: {error}"),
        }
        drop(fds);
        while let Ok(Some(_)) = self.signals.read_signal() {}
        if !held_up {
            let clients = &mut self.clients;
            streams.read_some(|stderr, bytes| {
                clients.iter_mut().for_each(|client| client.send_output(stderr, bytes));
            });
        }
        streams.flush_input();
        self.accept();
        self.serve_clients(Some(streams));
        let checks = checks.filter(|_| self.freeze_deadline().is_none());
        if let Some(report) = checks.and_then(|checks| checks.tick(&self.cgroups)) {
            self.report_health(report);
        }
        self.enforce_write_limit();
        self.handle_deadlines();
    }

    fn freeze_deadline(&self) -> Option<Instant> {
        self.clients.iter().filter_map(|client| Some(client.freeze.as_ref()?.deadline())).min()
    }

    fn report_health(&mut self, report: HealthReport) {
        let report = ShimReport::Health(report);
        for client in self.clients.iter_mut().filter(|client| !client.is_attached()) {
            client.send(&report);
        }
        self.health_log.push_back(report);
        if self.health_log.len() > CHECKS_KEPT {
            self.health_log.pop_front();
        }
    }

    /// Reaps all exited children, and returns the main process's exit code if it is among them.
    fn reap(&mut self, program: i32, mut checks: Option<&mut HealthChecker>) -> Option<i32> {
        let mut code = None;
        loop {
            let (pid, status) = match waitpid(None, Some(WaitPidFlag::WNOHANG)) {
                Ok(WaitStatus::Exited(pid, status)) => (pid.as_raw(), status),
                Ok(WaitStatus::Signaled(pid, signal, _)) => (pid.as_raw(), 128 + signal as i32),
                Ok(WaitStatus::StillAlive) | Err(Errno::ECHILD) => return code,
                Ok(_) | Err(Errno::EINTR) => continue,
                Err(_) => return code,
            };
            if pid == program {
                code = Some(status);
            } else if let Some(checks) = &mut checks
                && let Some(report) = checks.reaped(pid, status)
            {
                self.report_health(report);
            }
        }
    }

    fn accept(&mut self) {
        while let Ok((stream, _)) = self.listener.accept() {
            if self.clients.len() < CLIENTS_MAX {
                self.add_client(stream);
            }
        }
    }

    fn add_client(&mut self, stream: UnixStream) {
        if set_nonblocking(&stream).is_err() {
            return;
        }
        let hello = ShimReport::Hello { shim_pid: std::process::id(), features: FEATURES };
        let mut greeting = hello.encode();
        for report in self.latest.iter().chain(&self.health_log).chain(self.write_limit.greeting())
        {
            greeting.extend(report.encode());
        }
        self.clients.push(Client::new(stream, greeting));
    }

    fn serve_clients(&mut self, mut streams: Option<&mut Stdio>) {
        let mut clients = std::mem::take(&mut self.clients);
        clients.retain_mut(|client| {
            let (requests, more) = client.read();
            for request in requests {
                self.handle_request(client, request, streams.as_deref_mut());
            }
            client.flush() && more
        });
        if clients.is_empty() {
            // The daemon that wanted to attach them is gone.
            self.expected_readers = 0;
        }
        self.clients = clients;
    }

    fn broadcast(&mut self, report: ShimReport) {
        self.clients.iter_mut().for_each(|client| client.send(&report));
        self.clients.retain_mut(Client::flush);
        self.latest = Some(report);
    }

    /// Flushes the last reports, and removes what is left of the container.
    fn shut_down(mut self) -> i32 {
        let started = Instant::now();
        self.accept();
        loop {
            self.clients.retain_mut(Client::flush);
            let waits = |client: &&Client| client.has_pending();
            let limit = match self.clients.iter().filter(waits).any(Client::is_attached) {
                true => OUTPUT_FLUSH_TIMEOUT,
                false => FINAL_REPORT_TIMEOUT,
            };
            if !self.clients.iter().any(Client::has_pending) || started.elapsed() >= limit {
                break;
            }
            std::thread::sleep(Duration::from_millis(2));
        }
        self.clients.clear();
        let _ = std::fs::remove_file(self.launch.run_dir.join(files::SOCKET));
        if self.launch.more.join.is_some() {
            return 0;
        }
        if let Err(error) = cleanup::remove_cgroups(&self.cgroups, &self.launch.cgroup) {
            log_line!("shoal shim: cannot remove the container's cgroups: {error}");
        }
        0
    }
}

/// Binds through the directory's descriptor, because a socket's path is limited to 107 bytes.
fn listen(run_dir: &Path) -> io::Result<UnixListener> {
    use std::os::fd::AsRawFd;
    let dir = std::fs::File::open(run_dir)?;
    let path = format!("/proc/self/fd/{}/{}", dir.as_raw_fd(), files::SOCKET);
    let _ = std::fs::remove_file(&path);
    let listener = UnixListener::bind(&path)?;
    listener.set_nonblocking(true)?;
    Ok(listener)
}

fn now_ns() -> u64 {
    let since = SystemTime::now().duration_since(UNIX_EPOCH).unwrap_or_default();
    u64::try_from(since.as_nanos()).unwrap_or(u64::MAX)
}

/// The kernel should kill almost anything before the process that records the exit status.
const OOM_SCORE: &str = "-999";

/// How long after the start the shim moves into its own cgroup. The move takes the kernel about ten
/// milliseconds, during which no cgroup can be created, so it is skipped for short-lived
/// containers.
const MOVE_DELAY: Duration = Duration::from_millis(100);

/// How long to wait for more output after the main process has exited.
const DRAIN_TIMEOUT: Duration = Duration::from_millis(100);
const DRAIN_POLL_MS: u8 = 20;

/// Enough for one daemon, a second during a takeover, and the attached clients.
const CLIENTS_MAX: usize = 128;

/// The number of health check results that Docker keeps.
const CHECKS_KEPT: usize = 5;

/// How long to wait for all secrets and configs.
const FILES_TIMEOUT: Duration = Duration::from_secs(30);

/// How long to hold back the output for a reader that has yet to attach.
const ATTACH_TIMEOUT: Duration = Duration::from_secs(30);

/// How long to wait for lossless readers to take the rest of the output.
const OUTPUT_FLUSH_TIMEOUT: Duration = Duration::from_secs(10);

/// How long to wait for a daemon to read the last report.
const FINAL_REPORT_TIMEOUT: Duration = Duration::from_secs(1);
