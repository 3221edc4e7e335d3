//! Tracks one container inside the daemon: its phase, and the connection to its shim.
//!
//! The phase only moves forward: created, starting, running, ended. A container counts as lost only
//! if its shim's lock is free and there is no exit record. Each run of a standalone container is a
//! separate `Container` with the same ID and the same [`SharedAcrossRuns`].

mod events;
mod secret_files;
mod start_error;

use std::fs::{File, OpenOptions};
use std::io;
use std::os::fd::AsRawFd;
use std::os::unix::fs::OpenOptionsExt;
use std::path::{Path, PathBuf};
use std::sync::atomic::{AtomicBool, AtomicU32, AtomicU64, Ordering};
use std::sync::{Arc, OnceLock, Weak};
use std::time::Duration;

use base::Timestamp;
use interfaces::runtime::{
    ContainerExit, ContainerState, HealthCounts, MountedSecretOrConfig, RuntimeError,
};
use interfaces::runtime_errors::{blocking, io_failed, refused};
use parking_lot::Mutex;
use shim::cgroup::Cgroups;
use shim::files::{self, StateRecord};
use shim::launcher::{ShimArguments, ShimFiles};
use shim::proto::{FrameDecoder, HealthReport, ShimReport, ShimRequest};
use supervision::Restarts;
use tokio::io::{AsyncReadExt, AsyncWriteExt};
use tokio::net::UnixStream;
use tokio::sync::{mpsc, watch};

use self::secret_files::file_requests;
use crate::Inner;
use crate::record::ContainerRecord;
use crate::recovery::{read_exit, read_start, try_lock, wait_for_shim_exit};
use crate::shim_binary::ShimBinary;
use crate::volume::LeaseState;

/// A container's state, including details that only the daemon needs.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(crate) enum Phase {
    Created,
    Starting,
    Running {
        pid: u32,
        started_at: Timestamp,
    },
    Exited(ContainerExit),
    /// Its process was never executed.
    Failed {
        error: RuntimeError,
        exit: ContainerExit,
    },
    Lost,
}

impl Phase {
    pub(crate) fn has_ended(&self) -> bool {
        matches!(self, Self::Exited(_) | Self::Failed { .. } | Self::Lost)
    }

    pub(crate) fn is_alive(&self) -> bool {
        matches!(self, Self::Starting | Self::Running { .. })
    }

    pub(crate) fn state(&self) -> ContainerState {
        match self {
            Self::Created | Self::Starting => ContainerState::Created,
            Self::Running { pid, started_at } => {
                ContainerState::Running { pid: *pid, started_at: *started_at, health: None }
            }
            Self::Exited(exit) | Self::Failed { exit, .. } => ContainerState::Exited(exit.clone()),
            Self::Lost => ContainerState::Lost,
        }
    }
}

/// The state that all runs of a container share.
#[derive(Debug, Default)]
pub(crate) struct SharedAcrossRuns {
    /// Serializes starts, stops, removal and changes to the container's files.
    pub(crate) operation_lock: Arc<tokio::sync::Mutex<()>>,
    /// Held while the writable layer must not be mounted again. Take it before `operation_lock`.
    pub(crate) layer_lock: Arc<tokio::sync::Mutex<()>>,
    /// Held while its output is sent to a log driver.
    pub(crate) forwarding: tokio::sync::Mutex<()>,
    /// Held while its anonymous volumes are searched for data.
    pub(crate) volume_check: Arc<tokio::sync::Mutex<()>>,
    /// See [`crate::ContainerRuntime::fail_on_exit`].
    pub(crate) fails_on_exit: std::sync::atomic::AtomicBool,
    /// Held while its settings are written.
    pub(crate) saving: Mutex<()>,
    /// The current name. A run's record has the name from when that run started.
    pub(crate) name: Mutex<String>,
}

/// A container of this daemon instance.
#[derive(Debug)]
pub(crate) struct Container {
    pub(crate) record: ContainerRecord,
    pub(crate) dir: PathBuf,
    pub(crate) run_dir: PathBuf,
    cgroups: Cgroups,
    runtime: Weak<Inner>,
    /// For an exec process, the container that it runs in.
    exec_parent: Option<Arc<Container>>,
    phase: Mutex<Phase>,
    /// The phase that waiters see. It is set only after the event for the change has been sent.
    announced: watch::Sender<Phase>,
    pub(crate) shared: Arc<SharedAcrossRuns>,
    pub(crate) started_at: OnceLock<Timestamp>,
    /// Until when requests wait for a start that an earlier daemon began.
    pub(crate) adoption_deadline: OnceLock<tokio::time::Instant>,
    /// Checks that ended before this time were reported by an earlier daemon.
    known_since_ms: u64,
    /// A copy of the freezer's state, which only this daemon changes.
    paused: AtomicBool,
    /// It has been told to stop, or is about to be.
    pub(crate) is_leaving: AtomicBool,
    control: Mutex<Option<mpsc::Sender<ShimRequest>>>,
    /// The secrets and configs to hand to the shim when the container starts.
    pub(crate) pending_files: Mutex<Vec<MountedSecretOrConfig>>,
    pub(crate) start_gate: crate::one_off::StartGate,
    /// The time until which it may run without contact with the managers, if there is a limit.
    pub(crate) lease: AtomicU64,
    pub(crate) volume_lease: Mutex<LeaseState>,
    /// The volume mounts in its launch record, once they have been read.
    pub(crate) volume_mounts: OnceLock<Vec<shim::launch::VolumeSetup>>,
    /// The latest health check results, oldest first.
    checks: watch::Sender<Vec<HealthReport>>,
    /// The features that the container's shim reports.
    pub(crate) features: AtomicU32,
    /// `true` from the start until its plugins' volumes have been released after the exit.
    pub(crate) holds_plugin_volumes: watch::Sender<bool>,
}

impl Container {
    pub(crate) fn new(inner: &Arc<Inner>, record: ContainerRecord, phase: Phase) -> Self {
        let dir = inner.container_dir(&record.id);
        let started_at = match phase {
            Phase::Created => None,
            Phase::Running { started_at, .. } => Some(started_at),
            _ => read_start(&record, &dir),
        };
        let paused =
            matches!(phase, Phase::Running { .. }) && inner.cgroups.is_frozen(&record.cgroup);
        Self {
            dir,
            run_dir: inner.container_run_dir(&record.id),
            cgroups: inner.cgroups.clone(),
            runtime: Arc::downgrade(inner),
            exec_parent: None,
            phase: Mutex::new(phase.clone()),
            announced: watch::Sender::new(phase),
            shared: Arc::new(SharedAcrossRuns {
                name: Mutex::new(record.name.clone()),
                ..SharedAcrossRuns::default()
            }),
            started_at: started_at.map(OnceLock::from).unwrap_or_default(),
            adoption_deadline: OnceLock::new(),
            known_since_ms: clock::now_ms(),
            paused: AtomicBool::new(paused),
            is_leaving: AtomicBool::new(false),
            control: Mutex::new(None),
            pending_files: Mutex::new(Vec::new()),
            start_gate: watch::Sender::new(None),
            lease: AtomicU64::new(0),
            volume_lease: Mutex::default(),
            volume_mounts: OnceLock::new(),
            holds_plugin_volumes: watch::Sender::new(false),
            checks: watch::Sender::new(Vec::new()),
            // Shims of the first release never run standalone containers.
            features: AtomicU32::new(u32::from(record.standalone().is_some())),
            record,
        }
    }

    /// Creates the `Container` for an exec process in this container.
    pub(crate) fn for_exec(self: &Arc<Self>, inner: &Arc<Inner>, record: ContainerRecord) -> Self {
        let [dir, run_dir] = [&self.dir, &self.run_dir].map(|at| at.join("execs").join(&record.id));
        Self {
            dir,
            run_dir,
            exec_parent: Some(Arc::clone(self)),
            ..Self::new(inner, record, Phase::Created)
        }
    }

    pub(crate) fn next_run(&self, inner: &Arc<Inner>, record: ContainerRecord) -> Self {
        Self { shared: Arc::clone(&self.shared), ..Self::new(inner, record, Phase::Created) }
    }

    /// `true` if a later run has replaced it.
    pub(crate) fn is_replaced(&self) -> bool {
        let current = self.runtime.upgrade().and_then(|inner| inner.container(&self.record.id));
        current.is_some_and(|current| !std::ptr::eq(&*current, self))
    }

    pub(crate) fn phase(&self) -> Phase {
        self.phase.lock().clone()
    }

    pub(crate) fn name(&self) -> String {
        self.shared.name.lock().clone()
    }

    pub(crate) fn is_paused(&self) -> bool {
        self.paused.load(Ordering::Relaxed) && !self.phase().has_ended()
    }

    /// Blocks.
    pub(crate) fn freeze(&self) -> Result<(), RuntimeError> {
        let group = &self.record.cgroup;
        self.cgroups
            .freeze(group, FREEZE_TIMEOUT)
            .map_err(io_failed("cannot pause the container", group))?;
        self.paused.store(true, Ordering::Relaxed);
        Ok(())
    }

    /// Resumes a paused container, which is also needed for it to receive a signal.
    pub(crate) fn thaw(&self) -> Result<(), RuntimeError> {
        let group = &self.record.cgroup;
        if self.is_paused()
            && let Err(error) = self.cgroups.thaw(group)
            // On cgroup v2 a frozen container can be killed, which removes its cgroup.
            && self.cgroups.is_frozen(group)
        {
            return Err(io_failed("cannot unpause the container", group)(error));
        }
        self.paused.store(false, Ordering::Relaxed);
        Ok(())
    }

    /// Returns the container's state, including its health.
    pub(crate) fn state(&self) -> ContainerState {
        let mut state = self.phase().state();
        if let ContainerState::Running { health, .. } = &mut state {
            *health = self.health();
        }
        state
    }

    /// Returns the main process's PID, or fails `step` if the container is not running.
    pub(crate) fn require_running(&self, step: &'static str) -> Result<u32, RuntimeError> {
        match self.phase() {
            Phase::Running { pid, .. } => Ok(pid),
            _ => Err(refused(step, format!("container {} is not running", self.name()))),
        }
    }

    /// Returns `None` if the container has no health check.
    pub(crate) fn health(&self) -> Option<HealthCounts> {
        let retries = self.record.health_retries;
        let last = self.checks.borrow().last().cloned().unwrap_or_default();
        (retries > 0).then_some(HealthCounts {
            consecutive_failures: last.failures_in_row,
            ever_succeeded: last.ever_succeeded,
            retries,
        })
    }

    pub(crate) fn checks(&self) -> Vec<HealthReport> {
        self.checks.borrow().clone()
    }

    pub(crate) async fn health_changed(&self, seen: Option<HealthCounts>) -> HealthCounts {
        let mut checks = self.checks.subscribe();
        loop {
            match self.health().filter(|health| Some(*health) != seen) {
                Some(health) if !self.phase().has_ended() => return health,
                // The sender lives as long as `self`.
                _ => drop(checks.changed().await),
            }
        }
    }

    /// Opens a separate connection for attached streams, if the shim supports that.
    pub(crate) async fn connect(&self) -> Result<UnixStream, RuntimeError> {
        if self.features.load(Ordering::Relaxed) == 0 {
            let problem = "it was started by an older release: replace it first";
            return Err(refused("cannot attach to the container", problem));
        }
        connect(&self.run_dir).await.map_err(io_failed("cannot reach the container", &self.run_dir))
    }

    /// Waits until `reached` returns `true`.
    pub(crate) async fn wait_for(&self, reached: impl FnMut(&Phase) -> bool) -> Phase {
        let mut receiver = self.announced.subscribe();
        match receiver.wait_for(reached).await {
            Ok(phase) => phase.clone(),
            // The sender lives as long as `self`.
            Err(_) => self.phase(),
        }
    }

    /// Spawns the shim and starts following its reports. The shim holds back the output until
    /// `readers` clients have attached.
    pub(crate) async fn launch(
        self: &Arc<Self>,
        binary: &Arc<ShimBinary>,
        readers: usize,
    ) -> Result<(), RuntimeError> {
        let (ours, theirs) = UnixStream::pair()
            .and_then(|(a, b)| Ok((a, b.into_std()?)))
            .map_err(io_failed("cannot create the shim's socket", &self.run_dir))?;
        let this = Arc::clone(self);
        let binary = Arc::clone(binary);
        blocking("cannot start the shim", move || this.spawn_shim(&binary, theirs, readers))
            .await?;
        self.advance(Phase::Starting);
        let given = std::mem::take(&mut *self.pending_files.lock());
        let mut ours = ours;
        if !given.is_empty() {
            let bytes: Vec<u8> = file_requests(&given).flat_map(|piece| piece.encode()).collect();
            let sent = ours.write_all(&bytes).await;
            sent.map_err(io_failed(
                "cannot send secrets and configs to the container",
                &self.run_dir,
            ))?;
        }
        let this = Arc::clone(self);
        tokio::spawn(async move { this.follow(Some(ours)).await });
        Ok(())
    }

    fn spawn_shim(
        &self,
        binary: &ShimBinary,
        control: std::os::unix::net::UnixStream,
        readers: usize,
    ) -> Result<(), RuntimeError> {
        let step = io_failed("cannot start the shim", &self.run_dir);
        let lock = try_lock(&self.run_dir.join(files::LOCK))
            .map_err(&step)?
            .ok_or_else(|| refused("cannot start the shim", "another shim is already running"))?;
        control.set_nonblocking(false).map_err(&step)?;
        let log = OpenOptions::new()
            .create(true)
            .append(true)
            .mode(0o600)
            .open(self.dir.join(files::SHIM_LOG))
            .map_err(&step)?;

        let own = [
            (shim::LEASE_VARIABLE, self.lease.load(Ordering::Relaxed).to_string()),
            (shim::READERS_VARIABLE, readers.to_string()),
        ];
        let all = own.into_iter().chain(self.volume_lease().variables());
        let all = all.chain(shim::open_files::variable());
        let variables = all.map(|(name, value)| (name.to_owned(), value)).collect();
        let files = ShimFiles { control: control.into(), lock: lock.into(), log: log.into() };
        binary.launch(&ShimArguments { dir: self.dir.clone(), variables }, &files).map_err(step)
    }

    /// Connects to the shim of an earlier daemon.
    pub(crate) fn adopt(self: &Arc<Self>) {
        let this = Arc::clone(self);
        tokio::spawn(async move {
            this.follow(connect(&this.run_dir).await.ok()).await;
        });
    }

    /// Sends a request, even while the connection is being reopened. It gives up if the container
    /// is not running, or after [`REQUEST_TIMEOUT`]. Callers wait for the request's effect anyway.
    pub(crate) async fn request(&self, request: ShimRequest) {
        let deadline = tokio::time::Instant::now() + REQUEST_TIMEOUT;
        while self.phase().is_alive() && tokio::time::Instant::now() < deadline {
            let sender = self.control.lock().clone();
            if let Some(sender) = sender
                && sender.send(request.clone()).await.is_ok()
            {
                return;
            }
            tokio::time::sleep(RECONNECT_PERIOD).await;
        }
    }

    /// Replaces the secrets and configs of a running container.
    pub(crate) async fn replace_files(&self, files: &[MountedSecretOrConfig]) {
        for piece in file_requests(files) {
            self.request(piece).await;
        }
    }

    async fn follow(self: &Arc<Self>, stream: Option<UnixStream>) {
        let mut restarts = Restarts::new("shim-connection", self.run_dir.display());
        if let Some(stream) = stream {
            let _ = restarts.attempt(self.serve_connection(stream)).await;
        }
        restarts.run(|| self.reconnect()).await;
    }

    /// Handles a lost connection: the shim's records explain it, or else the daemon connects again.
    async fn reconnect(self: &Arc<Self>) {
        let deadline = tokio::time::Instant::now() + UNRESPONSIVE_TIMEOUT;
        while !self.phase().has_ended() {
            if self.read_exit() {
                break;
            }
            if self.lock_is_free() {
                // It may have exited between the two checks.
                if !self.read_exit() {
                    self.declare_lost().await;
                }
                break;
            }
            if tokio::time::Instant::now() >= deadline {
                self.declare_lost().await;
                break;
            }
            if let Ok(stream) = connect(&self.run_dir).await {
                self.serve_connection(stream).await;
            }
            tokio::time::sleep(RECONNECT_PERIOD).await;
        }
    }

    /// Handles reports and forwards requests until the connection closes.
    async fn serve_connection(&self, stream: UnixStream) {
        let (sender, mut requests) = mpsc::channel(REQUESTS_MAX);
        *self.control.lock() = Some(sender);
        let (mut reader, mut writer) = stream.into_split();
        let mut decoder = FrameDecoder::default();
        let mut buffer = vec![0; 4096];
        loop {
            tokio::select! {
                biased;
                read = reader.read(&mut buffer) => match read {
                    Ok(0) | Err(_) => break,
                    Ok(count) => {
                        decoder.push(&buffer[..count]);
                        if !self.apply_reports(&mut decoder) {
                            break;
                        }
                    }
                },
                Some(request) = requests.recv() => {
                    if writer.write_all(&request.encode()).await.is_err() {
                        break;
                    }
                }
            }
        }
        *self.control.lock() = None;
    }

    /// Returns `false` if the peer does not speak the protocol.
    fn apply_reports(&self, decoder: &mut FrameDecoder) -> bool {
        loop {
            match decoder.next_report() {
                Ok(Some(report)) => self.apply(report),
                Ok(None) => return true,
                Err(error) => {
                    tracing::warn!(
                        task.id = %self.record.id,
                        %error,
                        "invalid message from the shim"
                    );
                    return false;
                }
            }
        }
    }

    fn apply(&self, report: ShimReport) {
        let next = match report {
            ShimReport::Hello { features, .. } => {
                self.features.store(features, Ordering::Relaxed);
                return;
            }
            ShimReport::WriteLimit { is_set, is_reached } => {
                // After a restart, the daemon needs this report to tell the freeze from a user's
                // pause.
                self.paused.fetch_and(!is_reached, Ordering::Relaxed);
                return self.volume_lease().confirm(is_set, is_reached);
            }
            ShimReport::Health(report) => return self.add_check(report),
            ShimReport::Output { .. } | ShimReport::Lagged { .. } | ShimReport::Frozen(_) => return,
            ShimReport::Started { pid, at_ms, .. } => {
                Phase::Running { pid, started_at: Timestamp(at_ms) }
            }
            ShimReport::Failed { kind, code, message } => {
                let exit = ContainerExit { code, oom: false, at: Timestamp(clock::now_ms()) };
                Phase::Failed { error: self.start_error(kind, code, message), exit }
            }
            ShimReport::Exited { code, oom, at_ms } => {
                let fails = code == 0
                    && self.shared.fails_on_exit.load(std::sync::atomic::Ordering::Relaxed);
                let code = if fails { 128 + self.record.stop_signal } else { code };
                Phase::Exited(ContainerExit { code, oom, at: Timestamp(at_ms) })
            }
        };
        self.advance(next);
    }

    /// Applies the exit record on disk. Returns `false` if there is none.
    fn read_exit(&self) -> bool {
        let Some(phase) = read_exit(&self.record, &self.dir, &self.run_dir) else { return false };
        if let Some(at) = read_start(&self.record, &self.dir) {
            self.started_at.get_or_init(|| at);
        }
        self.advance(phase);
        true
    }

    fn lock_is_free(&self) -> bool {
        matches!(try_lock(&self.run_dir.join(files::LOCK)), Ok(Some(_)))
    }

    /// Called when the shim is gone or unresponsive. It kills all of the container's processes.
    async fn declare_lost(self: &Arc<Self>) {
        tracing::warn!(task.id = %self.record.id, "the container's shim exited unexpectedly");
        let this = Arc::clone(self);
        let killed = blocking("cannot kill a lost container", move || {
            if let Ok(Some(state)) =
                safefs::read_record::<StateRecord>(&this.run_dir.join(files::STATE))
                && state.shim.is_alive()
            {
                let pid = nix::unistd::Pid::from_raw(state.shim.pid as i32);
                let _ = nix::sys::signal::kill(pid, nix::sys::signal::Signal::SIGKILL);
            }
            this.kill_cgroup()
        });
        if let Err(error) = killed.await {
            tracing::error!(
                task.id = %self.record.id,
                %error,
                "cannot kill the processes of a lost container"
            );
        }
        self.advance(Phase::Lost);
    }

    /// Waits for the shim to exit, and kills it if it does not. Blocks.
    pub(crate) fn wait_for_shim(&self, limit: Duration) -> Result<(), RuntimeError> {
        if wait_for_shim_exit(&self.run_dir, limit) {
            return Ok(());
        }
        let state = safefs::read_record::<StateRecord>(&self.run_dir.join(files::STATE));
        if let Ok(Some(state)) = state
            && state.shim.is_alive()
        {
            let pid = nix::unistd::Pid::from_raw(state.shim.pid as i32);
            let _ = nix::sys::signal::kill(pid, nix::sys::signal::Signal::SIGKILL);
            return Ok(());
        }
        Err(refused("cannot stop the container's shim", "it is still running and holds its lock"))
    }

    /// Returns `true` if the process belongs to the container.
    pub(crate) fn has_process(&self, pid: u32) -> bool {
        self.cgroups.processes(&self.record.cgroup).contains(&(pid as i32))
    }

    /// Kills all processes in the container's cgroups, and removes the cgroups. Blocks.
    pub(crate) fn kill_cgroup(&self) -> Result<(), RuntimeError> {
        let group = &self.record.cgroup;
        self.cgroups
            .kill(group, KILL_TIMEOUT)
            .and_then(|()| self.cgroups.remove(group, KILL_TIMEOUT))
            .map_err(io_failed("cannot kill the container's processes", group))
    }
}

/// Connects through the directory's descriptor, because a socket's path is limited to 107 bytes.
async fn connect(run_dir: &Path) -> io::Result<UnixStream> {
    let dir = File::open(run_dir)?;
    let path = format!("/proc/self/fd/{}/{}", dir.as_raw_fd(), files::SOCKET);
    UnixStream::connect(path).await
}

/// How long a shim may neither respond nor exit.
const UNRESPONSIVE_TIMEOUT: Duration = Duration::from_secs(15);

/// How long a request waits for the connection to be reopened.
const REQUEST_TIMEOUT: Duration = Duration::from_secs(2);

const RECONNECT_PERIOD: Duration = Duration::from_millis(20);

/// How many requests may be queued for one shim. A stop needs two.
const REQUESTS_MAX: usize = 16;

/// How long freezing all processes may take.
const FREEZE_TIMEOUT: Duration = Duration::from_secs(10);

/// How long killed processes may take to disappear.
const KILL_TIMEOUT: Duration = Duration::from_secs(20);
