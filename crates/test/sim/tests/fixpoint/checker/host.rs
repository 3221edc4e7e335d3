//! A node: its power, its link, its images and its processes. Those are modelled, and the real
//! `lifecycle` crate decides each step of a task.

mod directory;
mod standalone;

use std::collections::{BTreeMap, BTreeSet};
use std::fmt::{self, Display};
use std::sync::Arc;

use base::{Millis, Timestamp};
use lifecycle::host_ports::{TaskPorts, holds_ports};
use lifecycle::unlisted::observe_unclaimed;
use lifecycle::{
    DesiredTask, Health, TaskObservation, TaskStep, decide_failure, decide_step,
    observe_after_restart,
};
use testkit::node_id;
use types::limits::LISTEN_TIMEOUT;
use types::writable_data::{Claim, Conflict, DataName, UnknownWriter};
use types::{
    HostPort, NodeId, PortProtocol, RestartCondition, ServiceId, Slot, SlotKey, Task, TaskCause,
    TaskId, TaskState, TaskStatus, task_errors,
};

pub(super) use self::standalone::Standalone;
use super::setup::{Behavior, IDLE_PORT, NODES, PORT, Version};

const SLOW_STOP: Millis = Millis::from_secs(20);
const STEPS_MAX: usize = 20;
const KILLED_BY_SIGTERM: i32 = 143;

#[derive(Clone, Copy, Debug, PartialEq, Eq, Hash)]
pub(super) enum Power {
    On,
    ShuttingDown,
    Off,
}

#[derive(Clone)]
pub(super) struct Host {
    pub name: &'static str,
    pub id: NodeId,
    pub power: Power,
    pub is_cut_off: bool,
    /// When its power or its link comes back.
    pub returns_at: Option<Timestamp>,
    /// Since when the current leader has had no heartbeat.
    pub silent_since: Option<Timestamp>,
    /// The last time that it was unreachable or shutting down.
    pub last_away: Timestamp,
    /// The next assignments are a full set, because its session is new.
    pub has_new_session: bool,
    pub last_unreachable: Timestamp,
    /// The last time that `node ls` showed it as down.
    pub last_down: Timestamp,
    pub last_drained: Timestamp,
    /// The last time that one of its processes began to hang, or its daemon lost its records.
    pub last_fault: Timestamp,
    /// A process has written to its local directory.
    pub has_files: bool,
    pub images: BTreeSet<Version>,
    pub tasks: BTreeMap<TaskId, LocalTask>,
    pub standalone: Option<Standalone>,
}

/// What a task is for. It never changes.
#[derive(Clone, Copy, Debug)]
pub(super) struct Assignment {
    pub id: TaskId,
    pub service: ServiceId,
    pub restart: RestartCondition,
    pub slot: SlotKey,
    pub version: Version,
    /// The run of a job, or of a pre-deploy command, that the task belongs to.
    pub run: Option<u64>,
    pub has_host_port: bool,
    pub has_idle_port: bool,
    /// It needs this much longer to be prepared, and to stop.
    pub lag: Millis,
    pub received: Timestamp,
}

#[derive(Clone)]
pub(super) struct LocalTask {
    pub assignment: Assignment,
    /// The task as it was first assigned.
    pub task: Arc<Task>,
    pub wanted: DesiredTask,
    /// When the node was told to run it.
    pub released: Option<Timestamp>,
    pub status: TaskStatus,
    pub is_reported: bool,
    pub container: Container,
    /// The process fails its health checks, and needs long to stop.
    pub is_hung: bool,
    pub claim: Option<Claim>,
    /// The managers have asked for the host directories that it writes to.
    pub is_watched: bool,
    pub record: Record,
}

/// What the node's daemon knows about a container.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Hash, PartialOrd, Ord)]
pub(super) enum Record {
    Assigned,
    /// The daemon has lost its task database. The container has no task loop.
    Lost,
    /// The managers' last full set of assignments has omitted it.
    Unknown,
}

#[derive(Clone, Copy, Debug)]
pub(super) enum Container {
    Absent,
    Preparing { until: Timestamp },
    Created,
    Running { since: Timestamp },
    Stopping { since: Timestamp, until: Timestamp },
    Exited(i32),
    Lost,
}

/// Something that a user could see by watching the processes on a node.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum Happening {
    Rejected(&'static str),
    Started,
    /// It has passed its health check, and listens or has had its time to.
    CameUp,
    Signalled {
        was_working: bool,
        was_unhealthy: bool,
    },
    Exited(i32),
    Killed,
}

impl Display for Happening {
    fn fmt(&self, out: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            Self::Rejected(error) => write!(out, "is rejected: {error}"),
            Self::Started => out.write_str("starts"),
            Self::CameUp => out.write_str("is up"),
            Self::Signalled { .. } => out.write_str("gets SIGTERM"),
            Self::Exited(code) => write!(out, "exits with {code}"),
            Self::Killed => out.write_str("is killed"),
        }
    }
}

pub(super) type Happenings = Vec<(Assignment, Happening)>;

/// What the node's other containers have that a task needs.
#[derive(Clone, Copy)]
struct Neighbors {
    ports: PortUse,
    data: Option<Conflict>,
}

#[derive(Clone, Copy, PartialEq, Eq)]
enum PortUse {
    Free,
    Awaited,
    Taken,
}

impl Host {
    pub(super) fn new(name: &'static str) -> Self {
        Self {
            name,
            id: node_id(name),
            power: Power::On,
            is_cut_off: false,
            returns_at: None,
            silent_since: None,
            last_away: Timestamp::ZERO,
            has_new_session: false,
            last_unreachable: Timestamp::ZERO,
            last_down: Timestamp::ZERO,
            last_drained: Timestamp::ZERO,
            last_fault: Timestamp::ZERO,
            has_files: false,
            images: BTreeSet::new(),
            tasks: BTreeMap::new(),
            standalone: None,
        }
    }

    pub(super) fn is_reachable(&self) -> bool {
        self.power != Power::Off && !self.is_cut_off
    }

    pub(super) fn is_well(&self) -> bool {
        self.power == Power::On && !self.is_cut_off
    }

    pub(super) fn processes(&self) -> impl Iterator<Item = &LocalTask> {
        self.tasks.values().filter(|task| task.is_live())
    }

    /// What the agent reports about the processes whose tasks the managers have lost.
    pub(super) fn unknown_writers(
        &self,
        view: &state::Snapshot,
        data: &[DataName],
    ) -> Vec<UnknownWriter> {
        let mut all = Vec::new();
        for task in self.processes().filter(|it| view.task(it.assignment.id).is_none()) {
            let Some(claim) = task.claim.as_ref().filter(|_| task.is_wanted()) else { continue };
            let id = task.assignment.id;
            let name = id.to_string();
            for source in claim.sharing.keys() {
                let describe =
                    |data| UnknownWriter::of_claim(claim, (&name, Some(id)), source, data);
                all.extend(data.iter().cloned().filter_map(describe));
            }
        }
        all
    }

    pub(super) fn cut_power(&mut self) -> Happenings {
        self.power = Power::Off;
        self.standalone = None;
        let mut killed = Vec::new();
        for task in self.tasks.values_mut() {
            if task.is_live() {
                // The record that a container was started doesn't survive a reboot.
                task.container = Container::Created;
                killed.push((task.assignment, Happening::Killed));
            } else if matches!(task.container, Container::Preparing { .. }) {
                task.container = Container::Absent;
            }
        }
        killed
    }

    pub(super) fn boot(&mut self, now: Timestamp) {
        self.standalone = None;
        for task in self.tasks.values_mut() {
            let condition = task.assignment.restart;
            let observed = observe_after_restart(task.observation(now), &task.status, condition);
            if observed == TaskObservation::Lost {
                task.container = Container::Lost;
            }
        }
    }

    /// The daemon restarts without its task database, and finds only the containers.
    pub(super) fn lose_records(&mut self, now: Timestamp) {
        self.has_new_session = true;
        self.last_fault = now;
        self.tasks.retain(|_, task| task.observation(now) != TaskObservation::Absent);
        for task in self.tasks.values_mut() {
            let state = if task.is_live() { TaskState::Running } else { TaskState::Failed };
            task.status = TaskStatus { state, at: now, ..TaskStatus::default() };
            task.wanted = DesiredTask::Desired(TaskState::Running);
            task.is_reported = true;
            task.record = Record::Lost;
        }
    }

    /// Makes the service's running processes hang.
    pub(super) fn hang(&mut self, service: ServiceId, now: Timestamp) {
        self.last_fault = now;
        for task in self.tasks.values_mut().filter(|task| task.assignment.service == service) {
            task.is_hung |= task.is_working(now);
        }
    }

    pub(super) fn end_processes(&mut self, now: Timestamp) -> Happenings {
        let mut ended = Vec::new();
        for task in self.tasks.values_mut() {
            if let Some((_, code)) = task.exit().filter(|(at, _)| *at <= now) {
                task.container = Container::Exited(code);
                ended.push((task.assignment, Happening::Exited(code)));
            }
        }
        ended
    }

    /// Performs the steps of all tasks, as the agent does, until each has to wait.
    pub(super) fn work(&mut self, now: Timestamp) -> Happenings {
        let mut happenings = Vec::new();
        if self.power == Power::Off {
            return happenings;
        }

        for task in self.tasks.values_mut() {
            if self.power == Power::ShuttingDown && task.is_wanted() {
                task.wanted = DesiredTask::Desired(TaskState::Shutdown);
            }
        }
        let is_waiting = (0..STEPS_MAX).any(|_| !self.step_each(now, &mut happenings));
        assert!(is_waiting, "a task takes steps for ever");
        self.tasks.retain(|_, task| task.wanted != DesiredTask::Deleted || task.is_live());
        happenings
    }

    /// Returns `false` if all tasks have to wait.
    fn step_each(&mut self, now: Timestamp, log: &mut Happenings) -> bool {
        let open =
            self.tasks.values().filter(|task| !task.is_over() && task.record != Record::Lost);
        let mut has_stepped = false;
        for assignment in Vec::from_iter(open.map(|task| task.assignment)) {
            let own = &self.tasks[&assignment.id];
            let claim = own.claim.as_ref().filter(|_| !own.is_live());
            let data = claim.and_then(|claim| self.conflict(claim));
            let neighbors = Neighbors { ports: self.port_use(assignment), data };

            let task = self.tasks.get_mut(&assignment.id).unwrap();
            has_stepped |= task.step(&mut self.images, neighbors, now, log);
        }
        has_stepped
    }

    fn port_use(&self, own: Assignment) -> PortUse {
        let holds = |task: &&LocalTask| {
            task.assignment.has_host_port
                && task.assignment.id != own.id
                && holds_ports(&task.status, &task.observation(Timestamp::ZERO))
        };
        match self.tasks.values().find(holds).filter(|_| own.has_host_port) {
            None => PortUse::Free,
            Some(holder) if own.ports().waits_for(&holder.assignment.ports()) => PortUse::Awaited,
            Some(_) => PortUse::Taken,
        }
    }

    /// Compares a claim with those of all processes, which mount the same directory.
    fn conflict(&self, claim: &Claim) -> Option<Conflict> {
        let source = claim.sharing.keys().next()?;
        let abandoned = Claim::abandoned();
        let tasks = self.processes().filter_map(|it| {
            let claim = it.claim.as_ref()?;
            Some((
                if it.wanted == DesiredTask::Deleted { &abandoned } else { claim },
                it.is_leaving(),
            ))
        });
        let container = self.standalone.iter().filter(|it| it.is_live());
        let holders = tasks.chain(container.map(|it| (&it.claim, it.is_exiting())));
        let holders = holders.map(|(holder, is_leaving)| Claim { is_leaving, ..holder.clone() });
        holders.filter_map(|holder| claim.conflict_with(source, &holder, source)).max()
    }

    pub(super) fn next_timer(&self, now: Timestamp) -> Option<Timestamp> {
        let timers = self.tasks.values().flat_map(LocalTask::timers).flatten();
        let exit = self.standalone.as_ref().and_then(Standalone::exits_at);
        timers.chain(self.returns_at).chain(exit).filter(|at| *at > now).min()
    }
}

impl Assignment {
    fn ports(self) -> TaskPorts {
        let slot = match self.slot {
            SlotKey::Replica(number) => Slot::Replica(number),
            SlotKey::Node(_) => Slot::Node,
        };
        let protocol = PortProtocol::Tcp;
        let port = HostPort { protocol, target: PORT, published: PORT, host: String::new() };
        TaskPorts { service: self.service, slot, ports: vec![port] }
    }
}

impl LocalTask {
    pub(super) fn new(assignment: Assignment, task: &Arc<Task>) -> Self {
        let at = assignment.received;
        Self {
            assignment,
            task: Arc::clone(task),
            wanted: DesiredTask::Desired(task.desired),
            released: None,
            status: TaskStatus { state: TaskState::Assigned, at, ..TaskStatus::default() },
            is_reported: true,
            container: Container::Absent,
            is_hung: false,
            claim: None,
            is_watched: false,
            record: Record::Assigned,
        }
    }

    /// An assignment names the container, so that it gets a task loop again.
    pub(super) fn reclaim(&mut self, now: Timestamp) {
        if std::mem::replace(&mut self.record, Record::Assigned) == Record::Lost {
            self.status.state = TaskState::Assigned;
            if observe_unclaimed(self.observation(now)) == TaskObservation::Lost {
                self.container = Container::Lost;
            }
        }
    }

    fn is_leaving(&self) -> bool {
        self.is_exiting() || !self.is_wanted()
    }

    pub(super) fn is_wanted(&self) -> bool {
        matches!(self.wanted, DesiredTask::Desired(desired) if desired <= TaskState::Running)
    }

    pub(super) fn is_live(&self) -> bool {
        self.started().is_some()
    }

    pub(super) fn is_exiting(&self) -> bool {
        matches!(self.container, Container::Stopping { .. })
    }

    /// `true` if the process would answer a request.
    pub(super) fn is_working(&self, now: Timestamp) -> bool {
        matches!(self.container, Container::Running { .. })
            && self.health(now) == Health::Healthy
            && self.behavior() != Behavior::NeverListens
    }

    pub(super) fn is_unhealthy(&self, now: Timestamp) -> bool {
        self.is_live() && self.health(now) == Health::Unhealthy
    }

    /// `true` if it is only kept for its logs.
    fn is_over(&self) -> bool {
        self.status.state.is_terminal() && !self.is_live()
    }

    fn behavior(&self) -> Behavior {
        self.assignment.version.behavior
    }

    fn started(&self) -> Option<Timestamp> {
        match self.container {
            Container::Running { since } | Container::Stopping { since, .. } => Some(since),
            _ => None,
        }
    }

    /// When the process exits, and with which code.
    fn exit(&self) -> Option<(Timestamp, i32)> {
        let since = self.started()?;
        let is_job = self.assignment.run.is_some();
        let is_first =
            [SlotKey::Replica(1), SlotKey::Node(node_id(NODES[0]))].contains(&self.assignment.slot);
        let own = match self.behavior() {
            Behavior::ExitsZero => Some((2_000, 0)),
            Behavior::CrashesAtOnce => Some((300, 1)),
            Behavior::CrashesEarly => Some((2_000, 1)),
            Behavior::CrashesInFirstSlot if is_first => Some((2_000, 1)),
            Behavior::FailsMigration if is_job => Some((2_000, 1)),
            Behavior::CrashesLate => Some((9_000, 1)),
            Behavior::NeverHealthy | Behavior::TurnsUnhealthy => None,
            // This job outlasts the deadline of a drain.
            Behavior::StopsSlowly => is_job.then_some((50_000, 0)),
            Behavior::StartsSlowly => is_job.then_some((12_000, 0)),
            _ => is_job.then_some((8_000, 0)),
        };

        let stopped = match self.container {
            Container::Stopping { until, .. } => Some((until, KILLED_BY_SIGTERM)),
            _ => None,
        };
        own.map(|(after, code)| (since + Millis(after), code)).into_iter().chain(stopped).min()
    }

    /// The health of a new process, when that changes, and what it changes to.
    fn health_course(&self) -> (Health, Millis, Health) {
        match self.behavior() {
            Behavior::StartsSlowly => (Health::Starting, Millis(8_000), Health::Healthy),
            Behavior::NeverHealthy => (Health::Starting, Millis(3_000), Health::Unhealthy),
            Behavior::TurnsUnhealthy => (Health::Healthy, Millis(7_000), Health::Unhealthy),
            // The agent counts a process as starting while it waits for its port.
            Behavior::NeverListens => (Health::Starting, LISTEN_TIMEOUT, Health::Healthy),
            _ => (Health::Healthy, Millis::ZERO, Health::Healthy),
        }
    }

    fn health(&self, now: Timestamp) -> Health {
        if self.is_hung {
            return Health::Unhealthy;
        }
        let (first, after, then) = self.health_course();
        if self.started().is_some_and(|since| now >= since + after) { then } else { first }
    }

    fn timers(&self) -> [Option<Timestamp>; 2] {
        match self.container {
            Container::Preparing { until } => [Some(until), None],
            Container::Running { since } => {
                [self.exit().map(|(at, _)| at), Some(since + self.health_course().1)]
            }
            _ => [self.exit().map(|(at, _)| at), None],
        }
    }

    fn observation(&self, now: Timestamp) -> TaskObservation {
        match self.container {
            Container::Absent | Container::Preparing { .. } => TaskObservation::Absent,
            Container::Created => TaskObservation::Created,
            Container::Lost => TaskObservation::Lost,
            Container::Running { .. } | Container::Stopping { .. } => {
                TaskObservation::Running { pid: 1, health: self.health(now) }
            }
            Container::Exited(code) => TaskObservation::Exited { code, oom: false },
        }
    }

    /// Performs one step. Returns `false` if the task has to wait.
    fn step(
        &mut self,
        images: &mut BTreeSet<Version>,
        neighbors: Neighbors,
        now: Timestamp,
        log: &mut Happenings,
    ) -> bool {
        // The agent finishes a stop before it takes another step. One that has lost its records
        // first reports why the container has to stop.
        let step = decide_step(self.wanted, &self.status, &self.observation(now), now);
        if self.is_exiting() && !matches!(step, TaskStep::Report(_)) {
            return false;
        }

        let awaits_port = self.status.stated_cause == Some(TaskCause::AwaitsPorts)
            && neighbors.ports == PortUse::Awaited;
        let happening = match step {
            TaskStep::Wait | TaskStep::Forget => return false,
            TaskStep::Report(status) => self.report(status),
            TaskStep::Prepare => match self.container {
                Container::Preparing { until } if until > now => return false,
                Container::Preparing { .. } if awaits_port => return false,
                Container::Preparing { .. } => self.finish_preparing(images, neighbors.ports, now),
                _ => {
                    let is_slow = self.behavior() == Behavior::StartsSlowly
                        && !images.contains(&self.assignment.version);
                    let until = now + Millis::from_secs(if is_slow { 8 } else { 1 });
                    self.container = Container::Preparing { until: until + self.assignment.lag };
                    None
                }
            },
            TaskStep::Start if neighbors.data.is_some() => {
                return self.await_holder(neighbors.data);
            }
            TaskStep::Start if self.await_holder(None) => None,
            TaskStep::Start => {
                self.container = Container::Running { since: now };
                Some(Happening::Started)
            }
            TaskStep::Stop => Some(self.signal(now)),
            TaskStep::Remove => {
                let killed = self.is_live().then_some(Happening::Killed);
                self.container = Container::Absent;
                killed
            }
        };
        log.extend(happening.map(|it| (self.assignment, it)));
        true
    }

    /// Reports what the task's start waits for. Returns `false` if that is known already.
    fn await_holder(&mut self, conflict: Option<Conflict>) -> bool {
        let stated_cause = Some(match conflict {
            Some(Conflict::Leaving) => TaskCause::AwaitsWriter,
            Some(Conflict::Undeclared) => TaskCause::DataHeld,
            None => TaskCause::Other,
        });
        let is_news = self.status.stated_cause != stated_cause;
        if is_news {
            let message =
                Some(if conflict.is_some() { "its data is held" } else { "starting" }.into());
            self.report(TaskStatus { message, stated_cause, ..self.status.clone() });
        }
        is_news
    }

    fn finish_preparing(
        &mut self,
        images: &mut BTreeSet<Version>,
        ports: PortUse,
        now: Timestamp,
    ) -> Option<Happening> {
        let error = if self.behavior() == Behavior::ImageMissing {
            "no such image"
        } else {
            images.insert(self.assignment.version);
            match ports {
                PortUse::Free => {
                    self.container = Container::Created;
                    return None;
                }
                PortUse::Awaited => {
                    let stated_cause = Some(TaskCause::AwaitsPorts);
                    return self.report(TaskStatus { stated_cause, ..self.status.clone() });
                }
                PortUse::Taken => "the host port is in use",
            }
        };
        self.report(decide_failure(&self.status, error, None, now));
        Some(Happening::Rejected(error))
    }

    fn signal(&mut self, now: Timestamp) -> Happening {
        let was_working = self.is_working(now);
        let is_slow = matches!(self.behavior(), Behavior::StopsSlowly | Behavior::TurnsUnhealthy);
        let until = now + if is_slow || self.is_hung { SLOW_STOP } else { Millis::from_secs(1) };
        let until = until + self.assignment.lag;
        self.container = Container::Stopping { since: self.started().unwrap(), until };
        Happening::Signalled { was_working, was_unhealthy: self.is_unhealthy(now) }
    }

    fn report(&mut self, mut status: TaskStatus) -> Option<Happening> {
        let is_up = status.state == TaskState::Running && !status.is_unhealthy();
        let own = (self.behavior() == Behavior::NeverListens).then_some(PORT);
        let idle = self.assignment.has_idle_port.then_some(IDLE_PORT);
        let silent = Vec::from_iter(own.into_iter().chain(idle));
        if is_up && !silent.is_empty() {
            status.stated_cause = Some(TaskCause::NotListening);
            status.message = Some(task_errors::NOT_LISTENING.into());
            status.silent_ports = Some(Arc::new(silent));
        }
        if status.state.is_terminal() && matches!(self.container, Container::Preparing { .. }) {
            self.container = Container::Absent;
        }

        self.status = TaskStatus { written: self.status.written.clone(), ..status };
        self.is_reported = false;
        is_up.then_some(Happening::CameUp)
    }
}
