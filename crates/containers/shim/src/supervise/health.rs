//! Runs a container's health checks, and counts consecutive failures.
//!
//! Only one check runs at a time. A check that times out is killed with all of its children, and
//! counts as failed even if the kernel cannot kill it.

use std::fs::File;
use std::io::{ErrorKind, Read};
use std::os::fd::{AsFd, BorrowedFd, OwnedFd};
use std::time::{Duration, Instant};

use nix::fcntl::OFlag;
use nix::sys::signal::Signal;
use nix::unistd::pipe2;

use super::now_ns;
use crate::cgroup::Cgroups;
use crate::executor::{self, SpawnRequest};
use crate::external::{EXEC_ATTEMPTS, ExternalRuntime};
use crate::launch::HealthCheckConfig;
use crate::proto::HealthReport;
use crate::start::{RunningProcess, set_nonblocking};
use crate::sys;

pub(super) struct HealthChecker {
    plan: HealthCheckConfig,
    job: SpawnRequest,
    container: i32,
    runtime: Option<ExternalRuntime>,
    /// How often in a row that runtime has failed to start the check that is due.
    refusals: u32,
    started: Instant,
    next: Instant,
    running: Option<RunningCheck>,
    failures_in_row: u32,
    ever_succeeded: bool,
    /// The number of checks so far.
    count: u32,
}

struct RunningCheck {
    pid: i32,
    began: CheckStart,
    /// When to look at it again: to see if it has started, to kill it, or to give up on its death.
    deadline: Instant,
    /// Set while another runtime is still starting it, to the time at which the shim stops waiting.
    start_deadline: Option<Instant>,
    timed_out: bool,
    output: Option<File>,
    text: Vec<u8>,
}

/// When a check started. That decides whether its failure counts, however long it took.
#[derive(Clone, Copy)]
struct CheckStart {
    at_ms: u64,
    after_start: Duration,
}

impl HealthChecker {
    pub(super) fn new(plan: HealthCheckConfig, running: &RunningProcess) -> Self {
        let mut config = running.config.clone();
        config.process.args.clone_from(&plan.args);
        config.process.terminal = false;
        let filter = running.filter.clone();
        let job = SpawnRequest {
            config,
            filter,
            join: None,
            streams: None,
            dies_with_parent: true,
            init: false,
        };
        Self { runtime: running.runtime.clone(), ..Self::from_parts(plan, job, running.pid) }
    }

    fn from_parts(plan: HealthCheckConfig, job: SpawnRequest, container: i32) -> Self {
        let started = Instant::now();
        let mut checks = Self {
            plan,
            job,
            container,
            runtime: None,
            refusals: 0,
            started,
            next: started,
            running: None,
            failures_in_row: 0,
            ever_succeeded: false,
            count: 0,
        };
        checks.next = started + checks.next_delay();
        checks
    }

    /// Returns the delay until the next check. Before the first success, some checks come early, so
    /// a service is seen to be healthy promptly whatever its interval.
    fn next_delay(&self) -> Duration {
        let interval = Duration::from_millis(self.plan.interval_ms);
        if self.ever_succeeded {
            return interval;
        }
        let early = Duration::from_millis(FIRST_DELAY_MS << self.count.min(EARLY_MAX));
        match self.started.elapsed().as_millis() < u128::from(self.plan.start_period_ms) {
            true => early.min(Duration::from_millis(self.plan.start_interval_ms)),
            false => early.min(interval),
        }
    }

    /// Returns when the checker next has something to do.
    pub(super) fn deadline(&self) -> Instant {
        self.running.as_ref().map_or(self.next, |check| check.deadline)
    }

    pub(super) fn output(&self) -> Option<BorrowedFd<'_>> {
        self.running.as_ref().and_then(|check| check.output.as_ref()).map(AsFd::as_fd)
    }

    /// Starts a check that is due, and kills one that has timed out. A check that cannot start
    /// counts as failed.
    pub(super) fn tick(&mut self, cgroups: &Cgroups) -> Option<HealthReport> {
        let now = Instant::now();
        if now >= self.deadline() && cgroups.is_frozen(&self.job.config.linux.cgroups_path) {
            // A check would freeze with the paused container, and block this process.
            self.next = now + Duration::from_millis(self.plan.interval_ms);
            let deadline = now + Duration::from_millis(self.plan.timeout_ms);
            self.running.iter_mut().for_each(|check| check.deadline = deadline);
            return None;
        }
        if let Some(check) = &mut self.running {
            check.read();
            if now < check.deadline {
                return None;
            }
            if let Some(start_deadline) = check.start_deadline {
                // As in Docker, the timeout counts from the start of the process. Before that, the
                // shim wouldn't know which process to kill either.
                let has_started = self.runtime.iter().all(ExternalRuntime::has_started_check);
                check.deadline = now + START_POLL_PERIOD;
                if has_started || now >= start_deadline {
                    check.start_deadline = None;
                    check.deadline = now + Duration::from_millis(self.plan.timeout_ms);
                }
                return None;
            }
            if check.timed_out {
                // It is stuck in the kernel, for example on a dead file server, and will exit
                // eventually.
                return self.running.take().map(|check| self.finish(check, 0));
            }
            check.timed_out = true;
            check.deadline = now + KILL_TIMEOUT;
            let group = &self.job.config.linux.cgroups_path;
            match &self.runtime {
                Some(runtime) => runtime.kill_check(check.pid, group, cgroups),
                None => cgroups.signal_session(group, check.pid, Signal::SIGKILL),
            }
            return None;
        }
        if now < self.next {
            return None;
        }
        let began = CheckStart { at_ms: now_ns() / 1_000_000, after_start: self.started.elapsed() };
        match self.start_check(cgroups, began) {
            Ok(check) => {
                self.running = Some(check);
                None
            }
            Err(problem) => Some(self.record_result(began, 126, problem)),
        }
    }

    fn start_check(
        &mut self,
        cgroups: &Cgroups,
        began: CheckStart,
    ) -> Result<RunningCheck, String> {
        let text = |error: std::io::Error| error.to_string();
        let (reader, writer) = pipe2(OFlag::O_CLOEXEC).map_err(|error| text(error.into()))?;
        set_nonblocking(&reader).map_err(text)?;
        // The user owns the pipe, so that the check can reopen `/dev/stdout`.
        let (uid, gid) = self.job.config.host_user().map_err(text)?;
        std::os::unix::fs::fchown(&writer, Some(uid), Some(gid)).map_err(text)?;
        let stdin: OwnedFd = File::open("/dev/null").map_err(text)?.into();
        let copy = writer.try_clone().map_err(text)?;
        let pid = self.spawn([stdin, writer, copy], cgroups)?;

        let now = Instant::now();
        let (deadline, start_deadline) = match self.runtime {
            Some(_) => (now + START_POLL_PERIOD, Some(now + START_TIMEOUT)),
            None => (now + Duration::from_millis(self.plan.timeout_ms), None),
        };
        Ok(RunningCheck {
            pid,
            began,
            deadline,
            start_deadline,
            timed_out: false,
            output: Some(File::from(reader)),
            text: Vec::new(),
        })
    }

    fn spawn(&mut self, streams: [OwnedFd; 3], cgroups: &Cgroups) -> Result<i32, String> {
        let text = |error: std::io::Error| error.to_string();
        if let Some(runtime) = &self.runtime {
            return runtime.spawn_check(&self.job.config, &streams).map_err(text);
        }

        self.job.join = Some(sys::pidfd_open(self.container).map_err(text)?);
        self.job.streams = Some(streams);
        let started = executor::spawn(&self.job, cgroups);
        self.job.streams = None;
        self.job.join = None;
        Ok(started.map_err(|failure| failure.message)?.pid)
    }

    /// Handles the exit of one of the shim's children, which may be the running check.
    pub(super) fn reaped(&mut self, pid: i32, code: i32) -> Option<HealthReport> {
        let mut check = self.running.take_if(|check| check.pid == pid)?;
        check.read();

        // Another runtime refuses to start a check while a volume's sync has frozen the container.
        let is_refused = self.runtime.as_ref().is_some_and(|it| !it.has_started_check());
        if is_refused && code != 0 && !check.timed_out && self.refusals + 1 < EXEC_ATTEMPTS {
            self.refusals += 1;
            return None;
        }
        self.refusals = 0;
        Some(self.finish(check, code))
    }

    fn finish(&mut self, check: RunningCheck, code: i32) -> HealthReport {
        let output = String::from_utf8_lossy(&check.text).into_owned();
        match check.timed_out {
            true => {
                let limit = Duration::from_millis(self.plan.timeout_ms);
                let colon = if output.is_empty() { "" } else { ": " };
                let text = format!("Health check exceeded timeout ({limit:?}){colon}{output}");
                self.record_result(check.began, -1, text)
            }
            false => self.record_result(check.began, code, output),
        }
    }

    fn record_result(&mut self, began: CheckStart, code: i32, output: String) -> HealthReport {
        // Docker also uses the check's start time (`handleProbeResult` in moby's
        // `daemon/health.go`).
        let in_start = began.after_start < Duration::from_millis(self.plan.start_period_ms);
        let early = began.after_start < Duration::from_millis(self.plan.interval_ms);
        self.count += 1;
        if code == 0 {
            self.ever_succeeded = true;
            self.failures_in_row = 0;
        } else if self.ever_succeeded || !(in_start || early) {
            self.failures_in_row += 1;
        }
        self.next = Instant::now() + self.next_delay();
        HealthReport {
            began_ms: began.at_ms,
            ended_ms: now_ns() / 1_000_000,
            code,
            failures_in_row: self.failures_in_row,
            ever_succeeded: self.ever_succeeded,
            output,
        }
    }
}

impl RunningCheck {
    fn read(&mut self) {
        let mut buffer = [0; 4096];
        while let Some(file) = &mut self.output {
            match file.read(&mut buffer) {
                Ok(0) => self.output = None,
                // Excess output is read and discarded, so that the check doesn't block.
                Ok(count) => {
                    let room = OUTPUT_BYTES_MAX - self.text.len();
                    self.text.extend(&buffer[..count.min(room)]);
                }
                Err(error) if error.kind() == ErrorKind::Interrupted => {}
                Err(error) if error.kind() == ErrorKind::WouldBlock => return,
                Err(_) => self.output = None,
            }
        }
    }
}

/// How long another runtime may take to start a check. This is Docker's limit.
const START_TIMEOUT: Duration = Duration::from_secs(30);
const START_POLL_PERIOD: Duration = Duration::from_millis(50);

/// How long a killed check may take to exit.
const KILL_TIMEOUT: Duration = Duration::from_secs(2);

/// Docker's limit.
const OUTPUT_BYTES_MAX: usize = 4_096;

/// Early checks come after 0.25, 0.5, 1, 2 and 4 seconds, and so on up to the interval.
const FIRST_DELAY_MS: u64 = 250;
const EARLY_MAX: u32 = 16;

#[cfg(test)]
mod tests {
    use super::*;
    use crate::oci::OciConfig;

    #[test]
    fn a_failure_counts_by_when_its_check_started() {
        let plan = HealthCheckConfig {
            args: Vec::new(),
            interval_ms: 1_000,
            timeout_ms: 5_000,
            retries: 3,
            start_period_ms: 2_000,
            start_interval_ms: 1_000,
        };
        let job = SpawnRequest {
            config: OciConfig::default(),
            filter: Vec::new(),
            join: None,
            streams: None,
            dies_with_parent: true,
            init: false,
        };
        let mut checks = HealthChecker::from_parts(plan, job, 0);
        let mut failures_after = |seconds| {
            let began = CheckStart { at_ms: 0, after_start: Duration::from_secs(seconds) };
            checks.record_result(began, 1, String::new()).failures_in_row
        };
        assert_eq!([1, 2, 3].map(&mut failures_after), [0, 1, 2]);
    }
}
