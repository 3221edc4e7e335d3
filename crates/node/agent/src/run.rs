//! The agent's main loop, which owns the session and the table of this node's tasks.
//!
//! An assignment that is older than the last one is rejected. A status is reported until a session
//! has accepted it, and every status is reported again in each new session.

mod assign;
mod beat;
mod check;
mod contact;
mod network_map;
mod options;
mod orders;
mod survivors;
mod tasks;
mod upload;
mod volumes;

use std::collections::BTreeMap;
use std::sync::Arc;

use base::{Id, IdSource, Millis};
use futures::FutureExt;
use futures::future::BoxFuture;
use interfaces::network::Network;
use interfaces::runtime::Runtime;
use interfaces::{Clock, Link, LinkError, SessionDialer};
use lifecycle::DesiredTask;
use tokio::sync::mpsc::error::TrySendError;
use tokio::sync::{mpsc, watch};
use tokio::task::{AbortHandle, JoinSet};
use types::{Condition, NetworkMapUpdate, NodeDescription, NodeId, TaskId, TaskState, TaskStatus};
use wire::agent_v1::{StoredNode, StoredTask};
use wire::v1::manager_message::Message as In;
use wire::v1::node_message::Message as Out;
use wire::v1::{self, ManagerMessage, NodeMessage};

use self::beat::beat_period;
use self::check::{CheckResult, Checks};
use self::contact::Contact;
pub use self::contact::PathLinks;
use self::network_map::{Queue, carry_out};
pub use self::options::{AgentHandle, Call, NodeOrders, Options};
use crate::data_files::{self, DataFiles};
use crate::db::{Batch, DbError, FORMAT, TaskDb};
use crate::logs::LogUplink;
use crate::session::Choice;
use crate::task::{ConnectionUpdate, Node, Update};

/// Updates of task loops waiting for the agent.
const UPDATES_MAX: usize = 1_024;
/// Updates taken in one turn, so that one transaction carries many.
const UPDATES_PER_TURN: usize = 512;

struct LocalTask {
    stored: StoredTask,
    status: TaskStatus,
    wanted: watch::Sender<DesiredTask>,
    connected: watch::Sender<ConnectionUpdate>,
    /// Names of its volumes.
    mounted: Vec<String>,
    isolation_stop: Option<Millis>,
}

enum Connection {
    Waiting { until: Millis },
    Dialling { address: String, dial: BoxFuture<'static, DialResult>, until: Millis },
    Up(Box<Session>),
}

type DialResult = Result<Link<NodeMessage, ManagerMessage>, LinkError>;

struct Session {
    address: String,
    link: Link<NodeMessage, ManagerMessage>,
    heartbeat: Millis,
    next_heartbeat: Millis,
    heard: Millis,
    /// The shortest lease of this node's tasks, at the last heartbeat.
    lease: Option<Millis>,
    /// When the heartbeat was sent that waits for its answer.
    asked: Option<Millis>,
    /// How far this node's clock is ahead of the manager's, and by how much that may be wrong.
    ahead: Option<(i64, u64)>,
    /// The first report names all tasks.
    inventory_due: bool,
    /// Parts of a full set that has not arrived completely.
    partial: Vec<v1::Assignments>,
    /// The same of an update of the network map.
    network_map: Option<NetworkMapUpdate>,
}

impl Session {
    /// The time at which a silent manager is given up. Two thirds of a lease are left then, to
    /// find the next leader before tasks are stopped.
    fn deadline(&self) -> Millis {
        let share = self.lease.map_or(u64::MAX, |lease| lease.0 / 3);
        Millis(self.heard.0 + share.min(self.heartbeat.0 * 3))
    }
}

/// The agent of one node.
pub struct Agent<R, N, C, D> {
    node: Arc<Node<R, N, C>>,
    dialer: Arc<D>,
    db: Arc<TaskDb>,
    ids: IdSource,
    node_id: NodeId,
    hostname: String,
    description: watch::Receiver<NodeDescription>,
    conditions: watch::Receiver<Vec<Condition>>,
    contact: Contact,
    /// When the last heartbeat was sent that a manager has answered; `None`: none was.
    answered: watch::Sender<Option<Millis>>,
    orders: watch::Sender<NodeOrders>,
    updates: mpsc::Receiver<Update>,
    tasks: BTreeMap<TaskId, LocalTask>,
    loops: JoinSet<()>,
    revisions: BTreeMap<(Vec<u8>, u64), v1::AssignedRevision>,
    stored: StoredNode,
    choice: Choice,
    connection: Connection,
    /// Updates of the network map that came in this process, and those on their way to the port.
    network_maps: u64,
    map_queue: Arc<Queue>,
    carried: watch::Receiver<u64>,
    /// Statuses that the current session has not been given.
    unreported: BTreeMap<TaskId, TaskStatus>,
    uploads: BTreeMap<Id, AbortHandle>,
    upload_tasks: JoinSet<Id>,
    checks: Checks,
    /// Secrets and configs.
    data_files: watch::Sender<DataFiles>,
    calls: mpsc::Sender<Call>,
    volumes: volumes::Volumes,
}

enum Cause {
    Shutdown,
    Timer,
    Updates(Vec<Update>),
    Dialled(DialResult),
    Message(Option<ManagerMessage>),
    Described,
    Conditions,
    Uploaded,
    Volumes,
    Checked(Option<CheckResult>),
}

impl<R, N, C, D> Agent<R, N, C, D>
where
    R: Runtime,
    N: Network,
    C: Clock,
    D: SessionDialer<NodeMessage, ManagerMessage> + LogUplink,
{
    /// Reads the node's own record. Nothing is started yet.
    ///
    /// # Errors
    /// When the record cannot be read.
    pub fn new(options: Options<R, N, C, D>) -> Result<(Self, AgentHandle), DbError> {
        let (_, mut stored) = options.db.load()?;
        stored.format = FORMAT;
        if stored.managers.is_empty() {
            stored.managers.clone_from(&options.managers);
        }
        let (updates_tx, updates) = mpsc::channel(UPDATES_MAX);
        let known = NodeOrders { managers: stored.managers.clone(), ..NodeOrders::default() };
        let (orders, orders_rx) = watch::channel(known);
        let begun = options.clock.monotonic();
        let node = Node {
            runtime: options.runtime,
            network: options.network,
            clock: options.clock,
            updates: updates_tx,
            images: options.images,
        };
        let node = Arc::new(node);
        let map_queue = Arc::new(Queue::default());
        let (carried_tx, carried) = watch::channel(0);
        let mut loops = JoinSet::new();
        loops.spawn(carry_out(Arc::clone(&node), Arc::clone(&map_queue), carried_tx));
        let hostname = match stored.name.is_empty() {
            true => options.hostname,
            false => stored.name.clone(),
        };
        let (volumes, ends) = volumes::Volumes::new(&stored.volumes);
        let agent = Self {
            node,
            dialer: Arc::new(options.dialer),
            db: options.db,
            ids: options.ids,
            node_id: options.node,
            hostname,
            description: options.description,
            conditions: options.conditions,
            contact: Contact::new(options.paths, begun),
            answered: watch::Sender::new(None),
            orders,
            updates,
            tasks: BTreeMap::new(),
            loops,
            revisions: BTreeMap::new(),
            choice: Choice::new(stored.managers.clone()),
            stored,
            connection: Connection::Waiting { until: Millis::ZERO },
            network_maps: 0,
            map_queue,
            carried,
            unreported: BTreeMap::new(),
            uploads: BTreeMap::new(),
            upload_tasks: JoinSet::new(),
            checks: Checks::new(),
            data_files: watch::Sender::new(DataFiles::default()),
            calls: options.calls,
            volumes,
        };
        Ok((agent, AgentHandle { orders: orders_rx, volumes: ends }))
    }

    /// Adopts what runs, then serves until shutdown. Containers go on when this returns.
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
                _ = shutdown.wait_for(|stop| *stop) => Cause::Shutdown,
                updates = take_updates(&mut self.updates) => Cause::Updates(updates),
                cause = next_of(&mut self.connection) => cause,
                Ok(()) = self.description.changed() => Cause::Described,
                Ok(()) = self.conditions.changed() => Cause::Conditions,
                () = self.volumes.changed(&clock) => Cause::Volumes,
                Some(_) = self.upload_tasks.join_next() => Cause::Uploaded,
                Some(done) = self.checks.join_next() => Cause::Checked(done.ok()),
                () = clock.sleep_until(at) => Cause::Timer,
            };
            match cause {
                Cause::Shutdown => return Ok(()),
                Cause::Updates(updates) => self.take(updates)?,
                Cause::Dialled(dialled) => self.dialled(dialled),
                Cause::Message(Some(message)) => self.hear(message)?,
                Cause::Message(None) => self.hang_up("closed by the manager"),
                Cause::Described => self.describe(),
                Cause::Conditions => self.beat(),
                Cause::Volumes => {}
                Cause::Uploaded => self.uploads.retain(|_, upload| !upload.is_finished()),
                Cause::Checked(done) => done.into_iter().for_each(|done| self.checked(done)),
                Cause::Timer => self.on_timer(),
            }
            while self.loops.try_join_next().is_some() {}
            self.report();
            self.follow_volumes();
        }
    }

    fn next_timer(&self) -> Millis {
        let session = match &self.connection {
            Connection::Waiting { until } | Connection::Dialling { until, .. } => *until,
            Connection::Up(session) => session.next_heartbeat.min(session.deadline()),
        };
        session.min(self.contact.deadline())
    }

    fn on_timer(&mut self) {
        let now = self.node.clock.monotonic();
        self.contact.expire(now);
        match &mut self.connection {
            Connection::Waiting { until } if *until <= now => self.dial(now),
            Connection::Dialling { until, .. } if *until <= now => self.hang_up("no answer"),
            Connection::Up(session) => {
                if session.deadline() <= now {
                    return self.hang_up("the manager is silent");
                }
                if session.next_heartbeat <= now {
                    self.beat();
                }
            }
            Connection::Waiting { .. } | Connection::Dialling { .. } => {}
        }
    }

    fn dial(&mut self, now: Millis) {
        let until = Millis(now.0 + self.choice.patience().0);
        let Some(address) = self.choice.address() else {
            self.connection = Connection::Waiting { until };
            return;
        };
        let (dialer, to) = (Arc::clone(&self.dialer), address.clone());
        let dial = async move { dialer.dial(&to).await }.boxed();
        self.connection = Connection::Dialling { address, dial, until };
    }

    fn dialled(&mut self, dialled: DialResult) {
        let Connection::Dialling { address, .. } = &self.connection else { return };
        let address = address.clone();
        match dialled {
            Ok(link) => {
                let now = self.node.clock.monotonic();
                let heartbeat = types::limits::HEARTBEAT_DEFAULT;
                self.connection = Connection::Up(Box::new(Session {
                    address,
                    link,
                    heartbeat,
                    next_heartbeat: Millis(now.0 + beat_period(heartbeat).0),
                    heard: now,
                    lease: None,
                    asked: None,
                    ahead: None,
                    inventory_due: true,
                    partial: Vec::new(),
                    network_map: None,
                }));
                self.greet();
            }
            Err(error) => {
                if let LinkError::Refused { problem, .. } = &error
                    && problem.contains("was removed from swarm")
                {
                    self.orders.send_modify(|orders| orders.removed = true);
                }
                self.hang_up(&error.to_string());
            }
        }
    }

    fn greet(&mut self) {
        let description = (&*self.description.borrow_and_update()).into();
        let (epoch, index) = (self.stored.epoch, self.stored.index);
        let hello = v1::Hello {
            protocol: wire::PROTOCOL,
            description: Some(description),
            epoch,
            index,
            format_level: types::limits::FORMAT_LEVEL,
            answers_calls: true,
            incarnation: self.stored.incarnation,
        };
        self.send(Out::Hello(hello));
        self.volumes.forget_sent();
        // Everything is reported anew: what the last session took may not have been stored.
        self.unreported = self.tasks.iter().map(|(id, task)| (*id, task.status.clone())).collect();
    }

    fn describe(&mut self) {
        let description = (&*self.description.borrow_and_update()).into();
        if matches!(self.connection, Connection::Up(_)) {
            self.send(Out::Description(description));
        }
    }

    fn send(&mut self, out: Out) {
        let message = NodeMessage { message: Some(out) };
        // A closed session ends when it has been read: its last message may name the leader.
        if let Connection::Up(session) = &self.connection
            && let Err(TrySendError::Full(_)) = session.link.tx.try_send(message)
        {
            self.hang_up("the manager does not take messages");
        }
    }

    fn hang_up(&mut self, why: &str) {
        if let Connection::Up(session) = &mut self.connection {
            self.choice.lost(std::mem::take(&mut session.address));
        }
        let wait = self.choice.failed(&mut self.ids);
        tracing::debug!(why, "no session with a manager");
        let until = Millis(self.node.clock.monotonic().0 + wait.0);
        self.connection = Connection::Waiting { until };
        self.uploads.values().for_each(AbortHandle::abort);
        self.uploads.clear();
        self.checks.abort_all();
        self.orders.send_if_modified(|orders| std::mem::take(&mut orders.connected));
    }

    fn hear(&mut self, message: ManagerMessage) -> Result<(), DbError> {
        let now = self.node.clock.monotonic();
        if let Connection::Up(session) = &mut self.connection {
            session.heard = now;
        }
        if !matches!(message.message, Some(In::Redirect(_)) | None) {
            self.contact.heard(now);
        }
        match message.message {
            Some(In::Welcome(welcome)) => self.follow(welcome)?,
            Some(In::Dismiss(dismissed)) => self.dismiss(&dismissed),
            Some(In::Images(images)) => crate::images::take(self.node.images.as_ref(), images),
            Some(In::Redirect(redirect)) => {
                self.choice.redirected(redirect.leader);
                self.hang_up("sent to another manager");
            }
            Some(In::Directive(directive)) => self.direct(directive)?,
            Some(In::Assignments(assignments)) => self.assign(assignments)?,
            Some(In::DataFiles(files)) => data_files::take(&self.data_files, files),
            Some(In::NetworkMap(network_map)) => self.take_network_map(network_map)?,
            Some(In::Subscribe(subscription)) => self.upload(subscription),
            Some(In::Check(question)) => self.check(question),
            Some(In::Call(call)) => self.pass_on(call),
            Some(In::Unsubscribe(end)) => {
                let upload = Id::from_bytes(&end.id).and_then(|id| self.uploads.remove(&id));
                upload.inspect(AbortHandle::abort);
            }
            Some(In::Heartbeat(answer)) => {
                self.compare_clocks(now, answer.time);
                self.volumes.take_leases(&answer);
            }
            Some(In::Volumes(orders)) => self.take_volume_orders(orders.orders)?,
            None => {}
        }
        Ok(())
    }

    /// If the queue is full the call is dropped, and the manager's request times out.
    fn pass_on(&mut self, call: v1::Call) {
        if let Connection::Up(session) = &self.connection {
            let call =
                Call { manager: session.address.clone(), id: call.id.into(), peer: call.peer };
            if self.calls.try_send(call).is_err() {
                tracing::warn!("a manager's call is not answered: too many at a time");
            }
        }
    }

    fn take(&mut self, updates: Vec<Update>) -> Result<(), DbError> {
        let mut batch = Batch::default();
        for update in updates {
            match update {
                Update::Status(id, status) => {
                    let Some(task) = self.tasks.get_mut(&id) else { continue };
                    task.status = status.clone();
                    task.stored.status = Some((&status).into());
                    batch.put.push((id, task.stored.clone()));
                    self.unreported.insert(id, status);
                }
                Update::Programmed { epoch, index } => self.programmed(epoch, index),
                Update::Forgotten(id) => {
                    self.tasks.remove(&id);
                    self.unreported.remove(&id);
                    batch.delete.push(id);
                }
            }
        }
        self.note_survivors(&mut batch);
        if batch.is_empty() { Ok(()) } else { self.db.write(&batch) }
    }

    /// Gives the session what it does not have.
    fn report(&mut self) {
        let Connection::Up(session) = &mut self.connection else { return };
        let complete = std::mem::take(&mut session.inventory_due);
        if self.unreported.is_empty() && !complete {
            return;
        }
        let tasks = std::mem::take(&mut self.unreported)
            .iter()
            .map(|(id, status)| v1::TaskReport {
                task: wire::bytes_of(id.0),
                status: Some(status.into()),
            })
            .collect();
        self.send(Out::Report(v1::StatusReport { tasks, complete }));
    }
}

fn wanted_of(desired: i32) -> DesiredTask {
    // A state that this version does not know is one to stop for.
    DesiredTask::Desired(TaskState::from_number(desired).unwrap_or(TaskState::Shutdown))
}

async fn take_updates(updates: &mut mpsc::Receiver<Update>) -> Vec<Update> {
    let mut taken = Vec::new();
    if updates.recv_many(&mut taken, UPDATES_PER_TURN).await == 0 {
        // The agent holds a sender itself, so this is never over.
        std::future::pending::<()>().await;
    }
    taken
}

/// Returns the connection's next event. Never resolves while the agent is backing off.
async fn next_of(connection: &mut Connection) -> Cause {
    match connection {
        Connection::Waiting { .. } => std::future::pending().await,
        Connection::Dialling { dial, .. } => Cause::Dialled(dial.await),
        Connection::Up(session) => Cause::Message(session.link.rx.recv().await),
    }
}
