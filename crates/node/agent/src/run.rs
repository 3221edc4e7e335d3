//! The agent's main loop, which owns the session and the table of this node's tasks.
//!
//! A leader that is behind what the node has seen is not obeyed. A status is reported until a
//! session has accepted it, and every status is reported again in each new session.

mod assignments;
mod contact;
mod data_claims;
mod directives;
mod halt;
mod heartbeat;
mod leader_check;
mod load;
mod log_uploads;
mod network_check;
mod network_map;
mod obedience;
mod options;
mod reports;
mod standby_images;
mod survivors;
mod tasks;
#[cfg(test)]
mod tests;
mod unclaimed;
mod volumes;
mod writers;

use std::collections::BTreeMap;
use std::sync::Arc;

use base::{Id, IdGenerator, Millis};
use futures::FutureExt;
use futures::future::BoxFuture;
use interfaces::network::NodeNetworking;
use interfaces::runtime::ContainerBackend;
use interfaces::{Clock, DialError, DialledSession, SessionDialer, SessionLink};
use lifecycle::DesiredTask;
use slices::SliceUpdate;
use tokio::sync::mpsc::error::TrySendError;
use tokio::sync::{mpsc, watch};
use tokio::task::{AbortHandle, JoinSet};
use types::{NodeCondition, NodeDescription, NodeId, TaskId, TaskState, TaskStatus};
use wire::agent_v1::{StoredNode, StoredTask};
use wire::v1::manager_message::Message as In;
use wire::v1::node_message::Message as Out;
use wire::v1::{self, ManagerMessage, NodeMessage};

use self::contact::ManagerContact;
use self::heartbeat::HeartbeatHandle;
use self::leader_check::NamedLeader;
use self::network_check::{CheckResult, Checks};
use self::network_map::{Queue, apply_queued};
pub use self::options::{AgentHandle, AgentOptions, ManagerCall, NodeDirectives};
use crate::db::{Batch, DbError, FORMAT, TaskDb};
use crate::heartbeats::{Acknowledgement, HeartbeatEvent};
use crate::logs::LogUplink;
use crate::manager_choice::{LeaderSearch, ManagerChoice};
use crate::report_queue::ReportQueue;
use crate::secrets::{self, SecretsAndConfigs};
use crate::stored_map::NodeMap;
use crate::task::{ConnectionUpdate, TaskContext, TaskUpdate};

/// Capacity of the queue from the task loops to the agent.
const UPDATES_MAX: usize = 1_024;
/// Updates handled per iteration, so that one transaction covers many.
const UPDATES_PER_TURN: usize = 512;

struct LocalTask {
    stored: StoredTask,
    status: TaskStatus,
    wanted: watch::Sender<DesiredTask>,
    connected: watch::Sender<ConnectionUpdate>,
    port_access: watch::Sender<types::port_access::PortAccess>,
    /// The TCP ports that the task should listen on.
    ports: watch::Sender<Vec<u16>>,
    bind_rules: watch::Sender<crate::task::BindRules>,
    start_hold: watch::Sender<Option<v1::StartHold>>,
    /// Names of the task's volumes.
    mounted: Vec<String>,
    isolation_stop: Option<Millis>,
    restart: types::RestartCondition,
    is_status_stored: bool,
    /// The task was stopped for a shutdown of the host, whatever the managers want.
    is_halted: bool,
}

enum Connection {
    Waiting { until: Millis },
    Dialling { address: String, dial: BoxFuture<'static, DialResult>, until: Millis },
    Up(Box<Session>),
}

type DialResult = Result<DialledSession<NodeMessage, ManagerMessage>, DialError>;

struct Session {
    address: String,
    link: SessionLink<NodeMessage, ManagerMessage>,
    heartbeats: HeartbeatHandle,
    failure: Arc<std::sync::OnceLock<String>>,
    last_received: Millis,
    /// Set if the node ignores this leader's orders.
    outdated: Option<recovery::LeaderPosition>,
    /// While the node is idle, the manager's silence only counts from this time on.
    idle_until: Millis,
    /// Send time of the oldest unanswered heartbeat.
    heartbeat_sent: Option<Millis>,
    /// How often the other managers were asked who leads, since this one last responded.
    leader_checks: u32,
    /// The address by which the other managers know this one.
    advertised: Option<String>,
    /// The longest recent wait for a reply. It decays with each faster one.
    slowest_reply: Millis,
    /// The first report of a session lists all tasks.
    inventory_due: bool,
    /// The managers have stored statuses at a format level that lacks some of their fields.
    has_lost_fields: bool,
    /// Parts received so far of a full assignment set.
    partial: Vec<v1::Assignments>,
    /// Parts received so far of a network map update.
    slices: Option<SliceUpdate>,
    /// The node has applied assignments from this session, so it knows which tasks are unknown.
    has_assignments: bool,
    sent_writers: Option<v1::WriterReport>,
}

/// The agent of one node.
pub struct Agent<R, N, C, D> {
    node: Arc<TaskContext<R, N, C>>,
    dialer: Arc<D>,
    db: Arc<TaskDb>,
    ids: IdGenerator,
    node_id: NodeId,
    hostname: String,
    declines_web: bool,
    description: watch::Receiver<NodeDescription>,
    conditions: watch::Receiver<Vec<NodeCondition>>,
    contact: ManagerContact,
    last_acknowledged: watch::Sender<Option<Acknowledgement>>,
    orders: watch::Sender<NodeDirectives>,
    updates: mpsc::Receiver<TaskUpdate>,
    tasks: BTreeMap<TaskId, LocalTask>,
    unclaimed: BTreeMap<TaskId, unclaimed::Unclaimed>,
    loops: JoinSet<()>,
    revisions: BTreeMap<(Vec<u8>, u64), v1::AssignedRevision>,
    stored: StoredNode,
    managers: ManagerChoice,
    own_address: Option<String>,
    search: LeaderSearch,
    verified_managers: watch::Receiver<Vec<String>>,
    connection: Connection,
    /// When the current attempt, or the last one, began.
    dialled_at: Millis,
    /// Number of network map updates that this process has received.
    network_maps: u64,
    slices: NodeMap,
    map_queue: Arc<Queue>,
    applied_maps: watch::Receiver<u64>,
    /// Statuses that have not been sent in the current session.
    unreported: ReportQueue,
    uploads: BTreeMap<Id, (log_uploads::UploadKind, AbortHandle)>,
    upload_tasks: JoinSet<Id>,
    checks: Checks,
    leader_check: JoinSet<Option<NamedLeader>>,
    /// Secrets and configs.
    secrets: watch::Sender<SecretsAndConfigs>,
    calls: mpsc::Sender<ManagerCall>,
    volumes: volumes::Volumes,
    halt: watch::Receiver<bool>,
    writer_changes: watch::Receiver<()>,
}

enum Wakeup {
    Shutdown,
    Timer,
    Updates(Vec<TaskUpdate>),
    Dialled(DialResult),
    Message(Option<Box<ManagerMessage>>),
    Described,
    Heartbeat(HeartbeatEvent),
    Load,
    Use,
    Uploaded,
    Volumes,
    Halt,
    Checked(Option<CheckResult>),
    Leader(Option<NamedLeader>),
    Verified,
    Writers,
}

impl<R, N, C, D> Agent<R, N, C, D>
where
    R: ContainerBackend,
    N: NodeNetworking,
    C: Clock,
    D: SessionDialer<NodeMessage, ManagerMessage> + LogUplink,
{
    /// Loads the node's own record. Does not start anything.
    ///
    /// # Errors
    /// When the record cannot be read.
    pub fn new(options: AgentOptions<R, N, C, D>) -> Result<(Self, AgentHandle), DbError> {
        let (_, mut stored) = options.db.load()?;
        stored.format = FORMAT;
        if stored.managers.is_empty() {
            stored.managers.clone_from(&options.managers);
        }
        let (updates_tx, updates) = mpsc::channel(UPDATES_MAX);
        let known =
            NodeDirectives { managers: stored.managers.clone(), ..NodeDirectives::default() };
        let (orders, orders_rx) = watch::channel(known);
        let contact = ManagerContact::new(options.paths, options.clock.monotonic());
        let node = TaskContext {
            runtime: options.runtime,
            network: options.network,
            clock: options.clock,
            updates: updates_tx,
            images: options.images,
            csi: options.csi,
            occupants: watch::Sender::default(),
        };
        let node = Arc::new(node);
        let map_queue = Arc::new(Queue::default());
        let (carried_tx, applied_maps) = watch::channel(0);
        let mut loops = JoinSet::new();
        let applying = apply_queued(Arc::clone(&node), Arc::clone(&map_queue), carried_tx);
        loops.spawn(supervision::essential("network-updates", applying));
        let hostname = if stored.name.is_empty() { options.hostname } else { stored.name.clone() };
        let (volumes, ends) = volumes::Volumes::new(&stored.volumes);
        let handle = AgentHandle::new(orders_rx, ends);
        let agent = Self {
            writer_changes: node.runtime.watch_writers(),
            node,
            dialer: Arc::new(options.dialer),
            db: options.db,
            ids: options.ids,
            node_id: options.node,
            hostname,
            declines_web: options.declines_web,
            description: options.description,
            conditions: options.conditions,
            contact,
            last_acknowledged: watch::Sender::new(None),
            orders,
            updates,
            tasks: BTreeMap::new(),
            unclaimed: BTreeMap::new(),
            loops,
            revisions: BTreeMap::new(),
            managers: ManagerChoice::new(stored.managers.clone())
                .with_stable(options.stable_managers),
            own_address: options.own_address,
            slices: NodeMap::open(options.map_file, options.node, stored.index),
            stored,
            search: LeaderSearch::default(),
            verified_managers: handle.verified_managers.subscribe(),
            connection: Connection::Waiting { until: Millis::ZERO },
            dialled_at: Millis::ZERO,
            network_maps: 0,
            map_queue,
            applied_maps,
            unreported: ReportQueue::default(),
            uploads: BTreeMap::new(),
            upload_tasks: JoinSet::new(),
            checks: Checks::new(),
            leader_check: JoinSet::new(),
            secrets: watch::Sender::new(SecretsAndConfigs::default()),
            calls: options.calls,
            volumes,
            halt: handle.halt.subscribe(),
        };
        Ok((agent, handle))
    }

    /// Adopts running containers, then serves until shutdown. Containers outlive this call.
    ///
    /// # Errors
    /// When the node's own record cannot be read or written.
    pub async fn run(mut self, mut shutdown: watch::Receiver<bool>) -> Result<(), DbError> {
        self.follow_volumes();
        self.adopt(&mut shutdown).await?;
        loop {
            let at = self.next_timer();
            let clock = self.node.clock.clone();
            let cause = tokio::select! {
                biased;
                _ = shutdown.wait_for(|stop| *stop) => Wakeup::Shutdown,
                updates = take_updates(&mut self.updates) => Wakeup::Updates(updates),
                cause = next_event(&mut self.connection) => cause,
                Ok(()) = self.description.changed() => Wakeup::Described,
                Ok(()) = self.contact.links.load.uses.changed() => Wakeup::Use,
                Ok(()) = self.contact.links.load.reports.changed() => Wakeup::Load,
                Ok(()) = self.halt.changed() => Wakeup::Halt,
                Ok(()) = self.verified_managers.changed() => Wakeup::Verified,
                () = self.volumes.changed(&clock) => Wakeup::Volumes,
                Some(_) = self.upload_tasks.join_next() => Wakeup::Uploaded,
                Some(done) = self.checks.join_next() => Wakeup::Checked(done.ok()),
                Some(named) = self.leader_check.join_next() => Wakeup::Leader(named.ok().flatten()),
                () = clock.sleep_until(at) => Wakeup::Timer,
                Ok(()) = self.writer_changes.changed() => Wakeup::Writers,
            };
            match cause {
                Wakeup::Shutdown => return Ok(()),
                Wakeup::Updates(updates) => self.apply_task_updates(updates)?,
                Wakeup::Dialled(dialled) => self.dialled(dialled),
                Wakeup::Message(Some(message)) => self.handle_message(*message)?,
                Wakeup::Message(None) => self.session_ended(),
                Wakeup::Described => self.send_description(),
                Wakeup::Heartbeat(event) => self.follow_heartbeats(event),
                Wakeup::Load => self.send_load(),
                Wakeup::Use => self.send_use(),
                Wakeup::Volumes | Wakeup::Halt => {}
                Wakeup::Uploaded => self.uploads.retain(|_, (_, upload)| !upload.is_finished()),
                Wakeup::Checked(done) => done.into_iter().for_each(|done| self.checked(done)),
                Wakeup::Leader(leader) => self.follow_new_leader(leader),
                Wakeup::Verified => self.follow_verified_managers()?,
                Wakeup::Timer => self.on_timer(),
                Wakeup::Writers => self.report_writers(),
            }
            while self.loops.try_join_next().is_some() {}
            self.advance_halt();
            self.report()?;
            self.retry_volume_orders()?;
            self.follow_volumes();
        }
    }

    fn next_timer(&self) -> Millis {
        let session = match &self.connection {
            Connection::Waiting { until } | Connection::Dialling { until, .. } => *until,
            Connection::Up(session) => session.deadline().min(session.next_leader_check()),
        };
        session.min(self.contact.deadline()).min(self.search.due()).min(self.next_report())
    }

    fn on_timer(&mut self) {
        let now = self.node.clock.monotonic();
        self.contact.expire(now);
        self.slices.retry(now);
        self.check_leader_if_due(now);
        match &mut self.connection {
            Connection::Waiting { until } if *until <= now => self.dial(now),
            Connection::Dialling { until, .. } if *until <= now => {
                self.close_session("no response")
            }
            Connection::Up(session) if session.deadline() <= now => {
                self.close_session("the manager stopped responding")
            }
            Connection::Waiting { .. } | Connection::Dialling { .. } | Connection::Up(_) => {}
        }
    }

    fn dial(&mut self, now: Millis) {
        self.dialled_at = now;
        self.search.start(now);
        let until = Millis(now.0 + self.managers.dial_timeout().0);
        let Some(address) = self.managers.address() else {
            self.connection = Connection::Waiting { until };
            return;
        };
        let dialer = Arc::clone(&self.dialer);
        let to = address.clone();
        let dial = async move { dialer.dial(&to).await }.boxed();
        self.connection = Connection::Dialling { address, dial, until };
    }

    fn dialled(&mut self, dialled: DialResult) {
        let Connection::Dialling { address, .. } = &self.connection else { return };
        let address = address.clone();
        match dialled {
            Ok(mut dialled) => {
                let now = self.node.clock.monotonic();
                let heartbeats = self.start_heartbeats(&mut dialled);
                self.connection = Connection::Up(Box::new(Session {
                    address,
                    link: dialled.link,
                    failure: dialled.failure,
                    heartbeats,
                    last_received: now,
                    outdated: None,
                    idle_until: Millis::ZERO,
                    heartbeat_sent: None,
                    leader_checks: 0,
                    advertised: None,
                    slowest_reply: Millis::ZERO,
                    inventory_due: true,
                    has_lost_fields: false,
                    partial: Vec::new(),
                    slices: None,
                    has_assignments: false,
                    sent_writers: None,
                }));
                self.send_hello();
            }
            Err(error) => {
                if let DialError::Refused { cause: types::FaultCause::NodeRemoved, .. } = error {
                    self.stop_after_removal();
                    self.dialer.keep_connected(&[]);
                    self.slices.clear();
                }
                self.close_session(&error.to_string());
            }
        }
    }

    fn send_hello(&mut self) {
        let description = (&*self.description.borrow_and_update()).into();
        let epoch = self.stored.epoch;
        let index = self.stored.index;
        let hello = v1::Hello {
            protocol: wire::PROTOCOL_VERSION,
            description: Some(description),
            epoch,
            index,
            format_level: types::limits::FORMAT_LEVEL,
            answers_calls: true,
            declines_web: self.declines_web,
            slices: Some(self.resume_network_map()),
            incarnation: self.stored.incarnation,
        };
        self.send(Out::Hello(hello));
        self.resend_use();
        self.volumes.forget_sent();
        // Report everything again, because the last session's reports may not have been stored.
        for (id, task) in &self.tasks {
            self.unreported.push(*id, task.status.clone(), Millis::ZERO);
        }
        self.queue_unclaimed();
    }

    fn send_description(&mut self) {
        let description = (&*self.description.borrow_and_update()).into();
        if matches!(self.connection, Connection::Up(_)) {
            self.send(Out::Description(description));
        }
    }

    fn send(&mut self, out: Out) {
        let message = NodeMessage { message: Some(out) };
        // Read a closed session to its end, because its last message may name the leader.
        if let Connection::Up(session) = &self.connection
            && let Err(TrySendError::Full(_)) = session.link.tx.try_send(message)
        {
            self.close_session("the manager is not reading messages");
        }
    }

    /// `true` if the manager is slow to read. Reports then wait and are merged, because a full
    /// queue would end the session, and the next one would cost the manager even more.
    fn is_congested(&self) -> bool {
        let Connection::Up(session) = &self.connection else { return false };
        session.link.tx.capacity() < session.link.tx.max_capacity() / 2
    }

    fn close_session(&mut self, why: &str) {
        if let Connection::Up(session) = &mut self.connection {
            self.managers.lost(std::mem::take(&mut session.address));
        }
        let wait = self.managers.failed(&mut self.ids);
        tracing::debug!(why, "no session with a manager");
        let until = Millis(self.node.clock.monotonic().0 + wait.0);
        self.connection = Connection::Waiting { until };
        self.uploads.values().for_each(|(_, upload)| upload.abort());
        self.uploads.clear();
        self.checks.abort_all();
        // The answers to a search stay useful after an attempt has failed.
        if !self.search.is_running() {
            self.leader_check.abort_all();
        }
        if self.orders.send_if_modified(|orders| std::mem::take(&mut orders.connected)) {
            tracing::info!(why, "lost the connection to the manager");
        }

        if self.managers.has_tried_all() {
            let tried = self.managers.all_except(None);
            let outage = Some(options::Outage { tried, last_error: why.to_owned() });
            // Readers look it up, and nothing has to act on it.
            self.orders.send_if_modified(|orders| {
                if std::mem::replace(&mut orders.outage, outage).is_none() {
                    tracing::warn!(why, "no manager has accepted this node: see `shoal info`");
                }
                false
            });
        }
    }

    fn handle_message(&mut self, message: ManagerMessage) -> Result<(), DbError> {
        let now = self.node.clock.monotonic();
        if let Connection::Up(session) = &mut self.connection {
            session.last_received = now;
            session.leader_checks = 0;
        }
        let is_contact = !matches!(message.message, Some(In::Redirect(_)) | None);
        if is_contact && self.orders.borrow().outage.is_some() {
            self.orders.send_modify(|orders| orders.outage = None);
        }
        match message.message {
            Some(order) if self.is_ignored(&order) => self.reconsider(&order),
            Some(In::Welcome(welcome)) => self.follow(welcome)?,
            Some(In::Dismiss(dismissed)) => self.dismiss(&dismissed),
            Some(In::Images(images)) => {
                crate::images::apply_update(self.node.images.as_ref(), images)
            }
            Some(In::Redirect(redirect)) => {
                let why = match redirect.leader.as_str() {
                    "" => "the manager knows of no leader".to_owned(),
                    leader => format!("the manager has named {leader} as the leader"),
                };
                self.managers.redirected(redirect.leader);
                self.close_session(&why);
            }
            Some(In::Directive(directive)) => self.apply_directive(directive)?,
            Some(In::Assignments(assignments)) => self.assign(assignments)?,
            Some(In::DataFiles(files)) => secrets::apply_update(&self.secrets, files),
            Some(In::Slices(slices)) => self.receive_slices(slices),
            Some(In::Subscribe(subscription)) => self.upload(subscription),
            Some(In::Check(question)) => self.check(question),
            Some(In::Call(call)) => self.forward_call(call),
            Some(In::Unsubscribe(end)) => {
                let upload = Id::from_bytes(&end.id).and_then(|id| self.uploads.remove(&id));
                upload.inspect(|(_, upload)| upload.abort());
            }
            Some(In::Heartbeat(_)) => self.forward_heartbeat_reply(message),
            Some(In::HeartbeatRequest(_)) => self.send_heartbeat(),
            Some(In::Probe(probe)) => self.send(Out::Probe(probe)),
            Some(In::Duplicate(duplicate)) => self.note_duplicate(duplicate),
            Some(In::Volumes(orders)) => self.apply_volume_orders(orders.orders)?,
            None => {}
        }
        if is_contact {
            self.contact.heard(match &self.connection {
                Connection::Up(session) => now.max(session.idle_until),
                Connection::Waiting { .. } | Connection::Dialling { .. } => now,
            });
        }
        Ok(())
    }

    /// If the queue is full the call is dropped, and the manager's request times out.
    fn forward_call(&mut self, call: v1::Call) {
        if let Connection::Up(session) = &self.connection {
            let call = ManagerCall {
                manager: session.address.clone(),
                id: call.id.into(),
                peer: call.peer,
            };
            if self.calls.try_send(call).is_err() {
                tracing::warn!("rejected a request from a manager: too many concurrent requests");
            }
        }
    }

    fn apply_task_updates(&mut self, updates: Vec<TaskUpdate>) -> Result<(), DbError> {
        let mut batch = Batch::default();
        let mut waiters = Vec::new();
        for update in updates {
            match update {
                TaskUpdate::Status(id, mut status) => {
                    let is_survivor = self.is_survivor(id);
                    let Some(task) = self.tasks.get_mut(&id) else { continue };
                    if task.is_halted && status.state == TaskState::Shutdown {
                        status.message = Some("the node shut down".into());
                    }
                    task.stored.status = Some((&status).into());
                    task.status = status;
                    // A passing state is only stored if it lasts long enough to be reported.
                    task.is_status_stored = task.report_delay() == Millis::ZERO || is_survivor;
                    if task.is_status_stored {
                        batch.put.push((id, task.stored.clone()));
                    }
                    self.queue_report(id);
                }
                TaskUpdate::Exited(id) => self.note_unclaimed_exit(id),
                TaskUpdate::Discarded(id) => self.forget_unclaimed(id),
                TaskUpdate::Sync(reply) => waiters.push(reply),
                TaskUpdate::Programmed { epoch, index } => self.programmed(epoch, index),
                TaskUpdate::Forgotten(id) => {
                    self.tasks.remove(&id);
                    self.unreported.remove(id);
                    batch.delete.push(id);
                }
            }
        }
        self.note_survivors(&mut batch);

        if !batch.is_empty() || !waiters.is_empty() && self.db.is_behind() {
            self.db.write(&batch)?;
        }
        for reply in waiters {
            let _ = reply.send(!self.db.is_behind());
        }
        Ok(())
    }
}

fn desired_task(desired: i32) -> DesiredTask {
    // Treat a state that this version does not know as a request to stop.
    DesiredTask::Desired(TaskState::from_number(desired).unwrap_or(TaskState::Shutdown))
}

async fn take_updates(updates: &mut mpsc::Receiver<TaskUpdate>) -> Vec<TaskUpdate> {
    let mut taken = Vec::new();
    if updates.recv_many(&mut taken, UPDATES_PER_TURN).await == 0 {
        // The agent holds a sender itself, so the channel never closes.
        std::future::pending::<()>().await;
    }
    taken
}

/// Returns the connection's next event. Never resolves while the agent is backing off.
async fn next_event(connection: &mut Connection) -> Wakeup {
    match connection {
        Connection::Waiting { .. } => std::future::pending().await,
        Connection::Dialling { dial, .. } => Wakeup::Dialled(dial.await),
        Connection::Up(session) => tokio::select! {
            biased;
            event = session.heartbeats.events.recv() => match event {
                Some(event) => Wakeup::Heartbeat(event),
                // The session ends with its heartbeats, but its last message may name the leader.
                None => Wakeup::Message(session.link.rx.try_recv().ok().map(Box::new)),
            },
            message = session.link.rx.recv() => Wakeup::Message(message.map(Box::new)),
        },
    }
}
