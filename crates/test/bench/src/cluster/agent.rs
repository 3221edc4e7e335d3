//! A simulated agent: the real protocol over its own TLS connection, with no runtime behind it.
//!
//! It dials, backs off and times its heartbeats with the real agent's code. It decodes each network
//! map as a real agent does, and reports it as applied. It stores nothing on disk.
//!
//! Hundreds of agents share a thread, so they decode on another one. Each would otherwise miss its
//! heartbeats because of the others' work, which can't happen to a real node.

use std::collections::BTreeMap;
use std::sync::Arc;
use std::sync::atomic::{AtomicUsize, Ordering};
use std::time::Duration;

use agent::{GrpcDialer, HeartbeatSchedule, ManagerChoice, ReportQueue};
use base::{IdGenerator, Millis};
use bytes::Bytes;
use interfaces::{DialledSession, SessionDialer as _, SessionLink};
use tokio::sync::{Notify, watch};
use tokio::task::JoinHandle;
use tokio::time::{Instant, sleep, sleep_until, timeout};
use types::limits::{BEAT_PERIOD_MAX, FORMAT_LEVEL, HEARTBEAT_DEFAULT};
use types::{NodeDescription, RestartCondition, ServiceId, TaskId, TaskState, TaskStatus};
use wire::v1::manager_message::Message as In;
use wire::v1::node_message::Message as Out;
use wire::v1::{self, ManagerMessage, NodeMessage};

use super::slice_store::{SharedSlices, SliceStore, Undecoded};

/// What all agents have seen, together.
#[derive(Debug, Default)]
pub(super) struct FleetCounters {
    /// Agents that have received the full set of assignments in their current session.
    pub connected: AtomicUsize,
    /// How often that has happened.
    pub sessions: AtomicUsize,
    pub started_tasks: AtomicUsize,
    /// Tasks that were running when they were told to stop.
    pub stopped_tasks: AtomicUsize,
    /// Tasks that were told to stop before they ran, such as replacements that weren't needed.
    pub cancelled_tasks: AtomicUsize,
    /// Messages from the leader, except replies to heartbeats.
    pub updates: AtomicUsize,
    /// The encoded size of those messages.
    pub update_bytes: AtomicUsize,
    /// Network maps that a real agent would have rejected.
    pub invalid_maps: AtomicUsize,
    pub slices: SharedSlices,
    /// When an agent last received a new task.
    pub last_assignment: watch::Sender<Option<Instant>>,
    /// When an agent last reported a task as running.
    pub last_start: watch::Sender<Option<Instant>>,
}

/// How an agent reports the start of a task.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum Startup {
    /// One report, as soon as the task is assigned.
    Instant,
    /// The task passes through each state, and is reported as by a real agent.
    Stepwise,
}

/// Four of these are about as long as a real agent takes to start a container.
const STEP_TIME: Duration = Duration::from_millis(10);
const USED_SERVICES: usize = 20;

pub(super) struct SimulatedAgent {
    pub dialer: GrpcDialer,
    pub managers: ManagerChoice,
    pub ids: IdGenerator,
    pub description: NodeDescription,
    pub counters: Arc<FleetCounters>,
    pub startup: Startup,
    pub tasks: BTreeMap<Bytes, TaskState>,
    /// The desired states of the tasks that haven't reached them yet.
    pub goals: BTreeMap<Bytes, TaskState>,
    pub slices: SliceStore,
    /// The first services that it gets tasks of, which stand in for those that it would look up.
    pub used_services: Vec<ServiceId>,
    /// Makes one of the running tasks fail.
    pub failure: Arc<Notify>,
}

struct Session {
    address: String,
    link: SessionLink<NodeMessage, ManagerMessage>,
    heartbeats: Option<SessionLink<NodeMessage, ManagerMessage>>,
    opened: Instant,
    schedule: HeartbeatSchedule,
    has_assignments: bool,
    /// The messages so far of an update that was split.
    pieces: Vec<v1::SliceUpdate>,
    /// A real agent decodes in its main loop, so this one also reads no message meanwhile.
    decoding: Option<JoinHandle<v1::Programmed>>,
    next_step: Instant,
    unreported: ReportQueue,
}

impl SimulatedAgent {
    /// Runs until it is dropped.
    pub(super) async fn run(mut self) {
        while let Some(address) = self.managers.address() {
            let limit = self.managers.dial_timeout().as_duration();
            if let Ok(Ok(DialledSession { link, heartbeats, .. })) =
                timeout(limit, self.dialer.dial(&address)).await
            {
                let opened = Instant::now();
                let schedule = HeartbeatSchedule::new(Millis::ZERO);
                let mut session = Session {
                    address: address.clone(),
                    link,
                    heartbeats,
                    opened,
                    schedule,
                    has_assignments: false,
                    pieces: Vec::new(),
                    decoding: None,
                    next_step: opened,
                    unreported: ReportQueue::default(),
                };
                self.serve(&mut session).await;
                self.counters.connected.fetch_sub(session.has_assignments.into(), Ordering::SeqCst);
                self.managers.lost(address);
            }
            sleep(self.managers.failed(&mut self.ids).as_duration()).await;
        }
    }

    /// Returns when the session has ended.
    async fn serve(&mut self, session: &mut Session) -> Option<()> {
        session.send(Out::Hello(v1::Hello {
            protocol: wire::PROTOCOL_VERSION,
            description: Some((&self.description).into()),
            format_level: FORMAT_LEVEL,
            slices: Some(self.slices.inventory()),
            ..v1::Hello::default()
        }))?;
        let tasks = self.tasks.iter().map(|(id, state)| report(id.clone(), *state)).collect();
        session.send(Out::Report(v1::StatusReport { tasks, complete: true }))?;
        session.send(Out::Volumes(v1::NodeVolumes::default()))?;
        let mut last_received = Instant::now();
        let silence_max = HEARTBEAT_DEFAULT.as_duration() * 3;
        while session.decoding.is_some() || last_received.elapsed() < silence_max {
            let due = session.next_heartbeat();
            let is_decoding = session.decoding.is_some();
            let decoded = async { Some(session.decoding.as_mut()?.await) };
            let reply = async { Some(session.heartbeats.as_mut()?.rx.recv().await) };
            tokio::select! {
                biased;
                () = sleep_until(due) => session.send_heartbeat(&self.used_services)?,
                Some(reply) = reply => {
                    last_received = Instant::now();
                    let Some(reply) = reply else { return self.read_to_end(session) };
                    self.handle(session, reply.message?)?;
                }
                Some(decoded) = decoded => {
                    last_received = Instant::now();
                    session.decoding = None;
                    session.send(Out::Programmed(decoded.ok()?))?;
                }
                // The wait for the decoding thread can take minutes, which no real agent spends.
                () = session.link.tx.closed(), if is_decoding => return self.read_to_end(session),
                message = session.link.rx.recv(), if !is_decoding => {
                    last_received = Instant::now();
                    self.handle(session, message?.message?)?;
                }
                () = sleep_until(session.next_step), if !self.goals.is_empty() => {
                    self.advance(session)?;
                }
                () = self.failure.notified() => self.fail_a_task(session)?,
            }
        }
        None
    }

    /// The last message of a session that has ended may name the leader.
    fn read_to_end(&mut self, session: &mut Session) -> Option<()> {
        loop {
            if let Some(redirect @ In::Redirect(_)) = session.link.rx.try_recv().ok()?.message {
                return self.handle(session, redirect);
            }
        }
    }

    fn handle(&mut self, session: &mut Session, message: In) -> Option<()> {
        if !matches!(message, In::Heartbeat(_)) {
            self.counters.updates.fetch_add(1, Ordering::Relaxed);
            self.counters.update_bytes.fetch_add(message.encoded_len(), Ordering::Relaxed);
        }
        match message {
            In::Welcome(_) => self.managers.succeeded(),
            In::Redirect(redirect) => {
                self.managers.redirected(redirect.leader);
                return None;
            }
            In::Directive(directive) => {
                let followers = directive.managers.iter().filter(|it| **it != session.address);
                self.dialer.keep_connected(&Vec::from_iter(followers.map(String::as_str)));
                self.managers.learn(directive.managers);
            }
            In::Assignments(assignments) => self.assign(session, assignments)?,
            In::Slices(slices) => self.gather(session, slices),
            In::Heartbeat(ack) => session.schedule.follow(Millis(ack.next_ms)),
            In::HeartbeatRequest(_) => session.send_heartbeat(&self.used_services)?,
            In::Probe(probe) => session.send(Out::Probe(probe))?,
            _ => {}
        }
        Some(())
    }

    /// Starts to decode an update once its last message has arrived.
    fn gather(&mut self, session: &mut Session, piece: v1::SliceUpdate) {
        let done =
            (!piece.more).then_some(v1::Programmed { epoch: piece.epoch, index: piece.index });
        session.pieces.push(piece);
        let Some(done) = done else { return };

        let pieces = std::mem::take(&mut session.pieces);
        let counters = Arc::clone(&self.counters);
        let received = self.slices.receive(pieces, &counters.slices);
        session.decoding = Some(tokio::task::spawn_blocking(move || {
            let is_invalid = received.and_then(Undecoded::decode).is_err();
            counters.invalid_maps.fetch_add(is_invalid.into(), Ordering::Relaxed);
            done
        }));
    }

    fn assign(&mut self, session: &mut Session, assignments: v1::Assignments) -> Option<()> {
        for service in
            assignments.revisions.iter().filter_map(|it| ServiceId::from_bytes(&it.service))
        {
            if self.used_services.len() < USED_SERVICES && !self.used_services.contains(&service) {
                self.used_services.push(service);
            }
        }

        for task in assignments.tasks {
            let goal = TaskState::from_number(task.desired)?.min(TaskState::Shutdown);
            let state = self.tasks.get(&task.task).copied().unwrap_or(TaskState::Assigned);
            if state < goal && !state.is_terminal() {
                // A slice would keep the whole message in memory.
                self.goals.insert(Bytes::copy_from_slice(&task.task), goal);
                self.counters.last_assignment.send_replace(Some(Instant::now()));
            }
        }
        for id in assignments.removed {
            self.tasks.remove(&id);
            self.goals.remove(&id);
        }

        if !assignments.more && !std::mem::replace(&mut session.has_assignments, true) {
            self.counters.connected.fetch_add(1, Ordering::SeqCst);
            self.counters.sessions.fetch_add(1, Ordering::SeqCst);
        }
        if self.goals.is_empty() { Some(()) } else { self.advance(session) }
    }

    /// Moves each task to its next state, and reports them together.
    fn advance(&mut self, session: &mut Session) -> Option<()> {
        let now = Millis(session.opened.elapsed().as_millis() as u64);
        for (id, goal) in std::mem::take(&mut self.goals) {
            let state = self.tasks.entry(id.clone()).or_insert(TaskState::Assigned);
            let was_running = *state == TaskState::Running;
            *state = match (self.startup, *state) {
                (Startup::Instant, _) => goal,
                _ if goal == TaskState::Shutdown => goal,
                (_, TaskState::Assigned) => TaskState::Accepted,
                (_, TaskState::Accepted) => TaskState::Preparing,
                (_, TaskState::Preparing) => TaskState::Ready,
                (_, TaskState::Ready) => TaskState::Starting,
                _ => goal,
            };
            let status = TaskStatus { state: *state, ..TaskStatus::default() };
            let delay = lifecycle::report_delay(&status, goal, RestartCondition::Any);
            session.unreported.push(TaskId::from_bytes(&id)?, status, Millis(now.0 + delay.0));

            if *state < goal {
                self.goals.insert(id, goal);
            } else if goal == TaskState::Running {
                self.counters.started_tasks.fetch_add(1, Ordering::Relaxed);
                self.counters.last_start.send_replace(Some(Instant::now()));
            } else if goal == TaskState::Shutdown && was_running {
                self.counters.stopped_tasks.fetch_add(1, Ordering::Relaxed);
            } else if goal == TaskState::Shutdown {
                self.counters.cancelled_tasks.fetch_add(1, Ordering::Relaxed);
            }
        }

        session.next_step = Instant::now() + STEP_TIME;
        let due = session.unreported.take_due(now).into_iter();
        let tasks = Vec::from_iter(due.map(|(id, it)| report(wire::id_bytes(id.0), it.state)));
        if tasks.is_empty() {
            return Some(());
        }
        session.send(Out::Report(v1::StatusReport { tasks, complete: false }))
    }

    fn fail_a_task(&mut self, session: &Session) -> Option<()> {
        let running = self.tasks.iter_mut().filter(|(_, state)| **state == TaskState::Running);
        let mut running: Vec<_> = running.collect();
        if running.is_empty() {
            return Some(());
        }

        let (id, state) = running.swap_remove(self.ids.random_below(running.len() as u64) as usize);
        *state = TaskState::Failed;
        let tasks = vec![report(id.clone(), *state)];
        session.send(Out::Report(v1::StatusReport { tasks, complete: false }))
    }
}

impl Session {
    /// A closed session is read to its end, because its last message may name the leader.
    fn send(&self, message: Out) -> Option<()> {
        if let (Out::Heartbeat(_), Some(link)) = (&message, &self.heartbeats) {
            let _ = link.tx.try_send(NodeMessage { message: Some(message) });
            return Some(());
        }
        let sent = self.link.tx.try_send(NodeMessage { message: Some(message) });
        (sent.is_ok() || self.link.tx.is_closed()).then_some(())
    }

    fn next_heartbeat(&self) -> Instant {
        self.opened + self.schedule.due(BEAT_PERIOD_MAX, false).as_duration()
    }

    fn send_heartbeat(&mut self, used_services: &[ServiceId]) -> Option<()> {
        let asked_ms = self.opened.elapsed().as_millis() as u64;
        self.schedule.sent(Millis(asked_ms));
        self.send(Out::Heartbeat(v1::Heartbeat {
            asked_ms,
            // The managers run on this machine, with the same clock.
            clock_ahead_ms: Some(0),
            used_services: wire::used_services_to_wire(used_services),
            ..v1::Heartbeat::default()
        }))
    }
}

fn report(task: Bytes, state: TaskState) -> v1::TaskReport {
    let status = v1::TaskStatus {
        state: state as i32,
        at: clock::now_ms(),
        pid: 4_242,
        has_closed_connections: state == TaskState::Shutdown,
        ..Default::default()
    };
    v1::TaskReport { task, status: Some(status) }
}
