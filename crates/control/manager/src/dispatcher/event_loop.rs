//! The dispatcher's event loop, which owns the sessions and the reports waiting to be stored. It
//! never waits for a node or for the store.

use std::collections::{BTreeMap, BTreeSet};
use std::net::{IpAddr, SocketAddr};
use std::sync::Arc;

use base::Millis;
use dispatch::{ClockReadings, Deadlines, LoadMonitor};
use futures::future::BoxFuture;
use interfaces::store::Store;
use interfaces::{AnyClock, AnyStore, ChangeCursor, Clock, Leadership, ProposeError};
use plugin_client::PluginRegistry;
use state::{Change, ChangeAuthor, ChangeSet, Snapshot};
use supervision::LoopProgress;
use tokio::sync::{Notify, mpsc, watch};
use tokio::task::JoinSet;
use types::DataPath;
use types::site::SiteOrigin;
use types::{NodeDescription, NodeId, NodeState, RaftGroupId, TaskId};
use wire::v1::manager_message::Message as Out;
use wire::v1::node_message::Message as In;
use wire::v1::{self, NodeMessage};

use super::duplicates::Contender;
use super::flush::{FlushTimer, ReportWriter};
use super::liveness::Liveness;
use super::map_sender::MapSender;
use super::network_check::PendingChecks;
use super::networks::NetworkSync;
use super::report_batch::ReportBatch;
use super::secret_calls::SecretCalls;
use super::secret_trials::SecretTrials;
use super::session::Session;
use super::session_info::SessionPublisher;
use super::session_reader::read_session;
use super::task_lane::TaskLane;
use super::volume_driver::VolumeDriver;
use super::{DispatcherChannels, DispatcherCommand, DispatcherHandle, NodeLink};
use crate::options::ManagerTiming;

/// Sessions with the nodes, and the loop that serves them.
pub struct Dispatcher {
    pub(super) store: AnyStore,
    pub(super) clock: AnyClock,
    pub(super) timing: ManagerTiming,
    inbox: mpsc::Receiver<DispatcherCommand>,
    pub(super) handle: DispatcherHandle,
    pub(super) changes: ChangeCursor,
    pub(super) led_term: Option<u64>,
    /// While this is `false`, the sessions of `led_term` are kept, but nothing is decided.
    pub(super) has_quorum: bool,
    /// While this is `true`, all sessions are parked, and nothing is stored.
    pub(super) awaits_upgrade: bool,
    /// The state after the last batch of changes.
    pub(super) view: Snapshot,
    /// Nodes whose clocks count, of `view`.
    pub(super) managers: BTreeSet<NodeId>,
    pub(super) sessions: BTreeMap<NodeId, Session>,
    pub(super) contenders: BTreeMap<NodeId, Contender>,
    readers: JoinSet<()>,
    pub(super) liveness: Liveness,
    pub(super) ticker: JoinSet<()>,
    /// Ends the long pause between the ticks of a calm cluster.
    pub(super) needs_tick: Arc<Notify>,
    pub(super) clocks: ClockReadings,
    pub(super) tasks: TaskLane,
    /// The nodes that weren't ready for an update, and when they are tried again.
    pub(super) postponed: Deadlines<NodeId>,
    pub(super) batch: ReportBatch,
    pub(super) subscriptions: BTreeMap<base::Id, super::subscriptions::OpenSubscription>,
    pub(super) networks: NetworkSync,
    pub(super) pending_checks: PendingChecks,
    pub(super) published: SessionPublisher,
    pub(super) volumes: VolumeDriver,
    /// Nodes that have reported their unknown tasks in this term.
    pub(super) reported_unknown_tasks: BTreeSet<NodeId>,
    /// Nodes whose last report of their writers may not be stored yet.
    pub(super) unstored_writers: BTreeSet<NodeId>,
    /// Image replicas may have to change.
    pub(super) images_are_due: bool,
    /// The addresses that the nodes were last sent.
    pub(super) manager_addresses: Vec<String>,
    /// The level as of the last change that was marked.
    pub(super) format_level: u32,
    /// Each node's lost tasks, while they are waiting to be stored.
    pub(super) storing_inventories: BTreeMap<NodeId, Vec<TaskId>>,
    pub(super) writer: ReportWriter,
    pub(super) flush: FlushTimer,
    pub(super) secret_calls: SecretCalls,
    pub(super) secret_trials: SecretTrials,
}

/// Something that the wait for the next turn has already taken from its source.
enum WakeCause {
    Stop,
    Message(DispatcherCommand),
    Stored(Result<(), ProposeError>),
    Other,
}

impl Dispatcher {
    /// Creates a dispatcher that has no secret drivers.
    pub fn new(
        store: AnyStore,
        clock: AnyClock,
        timing: ManagerTiming,
    ) -> (Self, DispatcherHandle) {
        Self::with_plugins(store, clock, timing, PluginRegistry::default())
    }

    pub fn with_plugins(
        store: AnyStore,
        clock: AnyClock,
        timing: ManagerTiming,
        plugins: PluginRegistry,
    ) -> (Self, DispatcherHandle) {
        let (handle, DispatcherChannels { inbox, published }) =
            DispatcherHandle::new(store.clone(), clock.clone());
        let handle = DispatcherHandle { plugins, ..handle };
        let changes = store.watch();
        let secret_calls = SecretCalls::new(store.clone(), clock.clone(), handle.clone());
        let dispatcher = Self {
            store,
            clock,
            timing,
            inbox,
            handle: handle.clone(),
            changes,
            led_term: None,
            has_quorum: false,
            awaits_upgrade: false,
            view: Snapshot::default(),
            managers: BTreeSet::new(),
            sessions: BTreeMap::new(),
            contenders: BTreeMap::new(),
            readers: JoinSet::new(),
            liveness: Liveness::default(),
            clocks: ClockReadings::default(),
            ticker: JoinSet::new(),
            needs_tick: Arc::default(),
            tasks: TaskLane::default(),
            postponed: Deadlines::default(),
            batch: ReportBatch::default(),
            subscriptions: BTreeMap::new(),
            networks: NetworkSync::default(),
            pending_checks: PendingChecks::new(),
            published,
            reported_unknown_tasks: BTreeSet::new(),
            unstored_writers: BTreeSet::new(),
            images_are_due: false,
            volumes: VolumeDriver::default(),
            manager_addresses: Vec::new(),
            format_level: 0,
            storing_inventories: BTreeMap::new(),
            writer: ReportWriter::default(),
            flush: FlushTimer::default(),
            secret_calls,
            secret_trials: SecretTrials::default(),
        };
        (dispatcher, handle)
    }

    /// Serves until shutdown.
    pub fn run(mut self, mut shutdown: watch::Receiver<bool>) -> BoxFuture<'static, ()> {
        Box::pin(async move {
            let mut leadership = self.store.leadership();
            let progress = LoopProgress::new("dispatcher");
            leadership.mark_changed();
            loop {
                let at = self.next_timer();
                let cause = tokio::select! {
                    biased;
                    _ = shutdown.wait_for(|stop| *stop) => WakeCause::Stop,
                    Ok(()) = leadership.changed() => WakeCause::Other,
                    result = self.writer.finished() => WakeCause::Stored(result),
                    is_open = self.changes.ready(), if self.led_term.is_some() => match is_open {
                        true => WakeCause::Other,
                        false => WakeCause::Stop,
                    },
                    Some(message) = self.inbox.recv() => WakeCause::Message(message),
                    () = self.handle.responder.arrivals.notified() => WakeCause::Other,
                    () = sleep_unless_due(&self.clock, at) => WakeCause::Other,
                };

                let _turn = progress.begin_turn();
                match cause {
                    WakeCause::Stop => return,
                    WakeCause::Message(message) => self.receive(message),
                    WakeCause::Stored(result) => self.finish_write(result),
                    WakeCause::Other => {}
                }
                let now_leads = leadership.borrow_and_update().clone();
                self.follow_leadership(now_leads);
                self.serve_all();
            }
        })
    }

    /// Serves every source once, so that a busy one can't starve the others.
    pub(super) fn serve_all(&mut self) {
        if let Some((batch, state)) = self.changes.try_next_with_state() {
            self.mark(&batch, state);
        }
        for _ in 0..self.inbox.len() {
            let Ok(message) = self.inbox.try_recv() else { break };
            self.receive(message);
        }
        self.read_heartbeats();
        if self.next_timer() <= self.clock.monotonic() {
            self.flush();
        }
        while self.readers.try_join_next().is_some() {}
    }

    fn next_timer(&self) -> Millis {
        let volumes = self.volumes.next_poll().filter(|_| self.can_write());
        let timers = [self.flush.due_at(), self.networks.draining.next_deadline(), volumes];
        timers.into_iter().flatten().min().unwrap_or(Millis::MAX)
    }

    /// Sessions outlast a short gap in the quorum, because each new one costs a handshake.
    fn follow_leadership(&mut self, now: Leadership) {
        // The end of the wait is like a new term, in which the parked nodes connect again.
        if now.is_elected() && self.awaits_upgrade != now.awaits_upgrade {
            self.awaits_upgrade = now.awaits_upgrade;
            self.set_leading(None, now.leader.clone().map(|(_, address)| address));
        }

        let now = Leadership { is_leader: now.is_elected(), ..now };
        if !std::mem::replace(&mut self.has_quorum, now.is_leader) && now.is_leader {
            self.flush_soon();
        }
        let is_same_term = self.led_term == Some(now.term) && now.leader.is_none();
        if !(is_same_term && self.liveness.can_wait_for_quorum()) {
            self.set_leading(now.led_term(), now.leader.map(|(_, address)| address));
        }
    }

    pub(super) fn set_leading(&mut self, term: Option<u64>, leader: Option<String>) {
        if self.led_term == term {
            return;
        }
        self.led_term = term;
        // A follower reads no events, and the rescan covers all that it has missed.
        self.changes = self.store.watch();
        if term.is_none() {
            // A follower doesn't run the leader's steps, so it would never see them succeed.
            for failed in self.view.failed_steps() {
                self.view.record_step(failed.step, failed.object, None);
            }
        }

        self.handle.responder.reset(term);
        self.handle.releases.lock().clear();
        self.handle.elected_at.send_replace(self.clock.monotonic());
        self.handle.overdue_nodes.send_modify(BTreeSet::clear);
        self.liveness = Liveness::default();
        self.writer = ReportWriter::default();
        self.clocks = ClockReadings::default();
        self.rescan();
        self.batch = ReportBatch::default();
        self.ticker = JoinSet::new();
        self.tasks = TaskLane::default();
        self.postponed = Deadlines::default();
        self.subscriptions.clear();
        self.contenders.clear();
        self.networks.users = Default::default();
        self.pending_checks.clear();
        self.published.clear();
        let nodes = self.view.nodes().map(|node| node.id);
        self.handle.disconnections.reset(nodes, self.clock.monotonic());
        *self.handle.load.monitor.lock() = LoadMonitor::default();
        self.handle.floating.send_replace(Default::default());
        self.reset_volumes(term.is_some());
        self.handle.unknown_tasks.send_modify(BTreeMap::clear);
        self.reported_unknown_tasks.clear();
        self.start_roll_call();
        if term.is_some() {
            self.rebuild_network_map();
            self.start_listening();
        }
        for mut session in std::mem::take(&mut self.sessions).into_values() {
            let leader = leader.clone().unwrap_or_default();
            let _ = session.send(Out::Redirect(v1::Redirect { leader }));
        }
    }

    /// Ends a session, and forgets what its node reported.
    pub(super) fn end_session(&mut self, node: NodeId) {
        self.sessions.remove(&node);
        self.handle.disconnections.begin(node, self.clock.monotonic());
        self.tasks.forget(node);
        self.handle.responder.close(node);
        self.cancel_checks(node);
        self.networks.users.set(node, &[]);
        self.published.forget(node);
        self.handle.load.monitor.lock().forget_node(node);
        self.handle.remove_floating_node(node);
        self.mark_volume_report_stale(node);
        self.clocks.forget(node);
    }

    fn receive(&mut self, message: DispatcherCommand) {
        match message {
            DispatcherCommand::Attach { node, address, link } => self.attach(node, address, link),
            DispatcherCommand::FromNode { node, session, message, _share } => {
                if let Some(known) = self.sessions.get_mut(&node).filter(|it| it.number == session)
                {
                    known.last_received = self.clock.monotonic();
                    let view = self.view.clone();
                    view.isolate(step_of(&message), node, || {
                        self.handle_node_message(node, *message)
                    });
                }
            }
            DispatcherCommand::Detached { node, session } => {
                if self.sessions.get(&node).is_some_and(|known| known.number == session) {
                    self.end_session(node);
                    self.admit_contender(node);
                }
            }
            DispatcherCommand::Tick(next) => _ = next.send(self.on_tick()),
            DispatcherCommand::GiveUpAwaitedNodes(reply) => {
                let _ = reply.send(self.give_up_awaited_nodes());
            }
            DispatcherCommand::Subscribe { wanted, reached } => {
                let _ = reached.send(self.subscribe(wanted));
            }
            DispatcherCommand::Unsubscribe { id } => self.unsubscribe(id),
            DispatcherCommand::HasReached(index, reply) => _ = reply.send(self.has_reached(index)),
            DispatcherCommand::Check(question) => self.request_check(question),
            DispatcherCommand::Dismiss(node, task) => self.remove_unknown_task(node, task),
            DispatcherCommand::SecretFetched(target, result) => self.deliver_secret(target, result),
            DispatcherCommand::ReportCopy { node, address } => self.report_copy(node, address),
            DispatcherCommand::Call { call, node, told: reported } => {
                let _ = reported.send(self.call(call, node));
            }
        }
    }

    fn attach(&mut self, node: NodeId, address: String, link: NodeLink) {
        let view = self.store.snapshot();
        if !self.has_quorum {
            let _ = link.tx.try_send(super::redirect(self.store.leadership().borrow().clone()));
            return;
        }
        let Some(known) = view.node(node) else {
            return; // removed meanwhile: the closed link says it
        };
        // A manager whose host lacks its advertised address reaches itself over loopback.
        let is_loopback = address.parse::<IpAddr>().is_ok_and(|ip| ip.is_loopback());
        let advertised = known.manager.as_ref().filter(|_| is_loopback);
        let advertised = advertised.and_then(|manager| manager.address.parse::<SocketAddr>().ok());
        let address = advertised.map_or(address, |advertised| advertised.ip().to_string());
        self.view = view;
        self.admit(node, address, link);
    }

    /// Replaces the node's session.
    pub(super) fn open_session(&mut self, node: NodeId, address: String, link: NodeLink) {
        let number = link.session;
        self.tasks.forget(node);
        self.clocks.forget(node);
        self.cancel_checks(node);
        self.mark_volume_report_stale(node);
        self.handle.load.monitor.lock().forget_node(node);
        self.handle.responder.open(node, number);
        self.handle.disconnections.end(node);
        self.sessions.insert(node, Session::new(number, address, link.tx));
        self.readers.spawn(read_session(node, number, link.rx, self.handle.inbox.clone()));
    }

    fn handle_node_message(&mut self, node: NodeId, message: NodeMessage) {
        if let Some(In::Hello(hello)) = &message.message
            && self.has_other_lineage(node, hello)
        {
            return self.end_session(node);
        }
        let is_parked = self.sessions.get(&node).is_some_and(|session| session.is_parked);
        match message.message {
            Some(In::Probe(reply)) => self.handle_probe_reply(node, reply),
            Some(In::Heartbeat(beat)) if is_parked => self.answer_in_session(node, beat),
            _ if is_parked => {}
            Some(In::Hello(hello)) if self.park_if_needed(node, &hello) => {}
            Some(In::Hello(hello)) => self.handle_hello(node, hello),
            // Heartbeats are only answered on their own stream.
            Some(In::Heartbeat(_)) => {}
            Some(In::Report(report)) => self.handle_report(node, report),
            Some(In::Description(description)) => self.handle_description(node, description),
            Some(In::Programmed(done)) => self.handle_programmed(node, done),
            Some(In::Checked(checked)) => self.handle_check_result(node, checked),
            Some(In::Volumes(report)) => self.handle_volume_report(node, report),
            Some(In::Survivors(survivors)) => self.handle_unknown_tasks(node, survivors),
            Some(In::Writers(report)) => self.handle_writer_report(node, report),
            Some(In::Load(report)) => self.handle_load_report(node, report),
            Some(In::Uses(report)) => self.handle_use_report(node, report),
            None => tracing::debug!(node.id = %node, "ignoring a message of an unknown kind"),
        }
        self.record_contact(node);
    }

    pub(super) fn handle_hello(&mut self, node: NodeId, hello: v1::Hello) {
        tracing::info!(node.id = %node, "node connected");
        let heartbeat_ms = self.view.cluster().map_or(0, |c| c.spec.heartbeat().0);
        let protocol = wire::PROTOCOL_VERSION;
        let RaftGroupId { epoch, incarnation } = self.view.raft_group();
        let term = self.led_term.unwrap_or_default();
        if let Some(description) = hello.description {
            self.handle_description(node, description);
        }
        self.set_status(node, NodeState::Ready, "");
        if let Some(session) = self.sessions.get_mut(&node) {
            session.has_hello = true;
            session.term = term;
            self.published.set_session(node, session.number, hello.format_level);
            session.network_map = MapSender::new(hello.slices, hello.declines_web);
            self.handle.add_floating_node(node, hello.declines_web);
        }

        if !types::Feature::DataSharing.is_in(hello.format_level) {
            // Such a node sends no report, so nothing may wait for one.
            self.handle_writer_report(node, v1::WriterReport::default());
        }

        // The node may respond to the welcome with a heartbeat, which should get a reply.
        self.record_session(node);
        // Orders come from this view, which may be older than the dispatcher's own. After a newer
        // stamp, the node would reject them.
        let stamp = Some(super::messages::stamp(&self.networks.view, node, term));
        let awaits_survivors = self.view.unsettled_nodes().any(|id| id == node);
        let welcome =
            v1::Welcome { protocol, heartbeat_ms, epoch, incarnation, stamp, awaits_survivors };
        self.send(node, Out::Welcome(welcome));
        self.tasks.push(node);
        self.flush_soon();
    }

    pub(super) fn handle_description(&mut self, node: NodeId, form: v1::NodeDescription) {
        let Some(form) = super::report_limits::description(form) else {
            return tracing::warn!(node.id = %node, "ignoring a description that is too large");
        };
        let mut description = NodeDescription::from(form);
        description.images.sort();
        description.data_path.site = self.place(node, &description.data_path);
        let output =
            description.data_path.encryption.iter().flat_map(|output| output.keys.values());
        let owner = |key| self.view.node_of_network_key(key).filter(|owner| *owner != node);
        if let Some(other) = output.filter_map(owner).next() {
            tracing::warn!(
                node.id = %node,
                %other,
                "ignoring a network key that belongs to another node"
            );
        }
        let differs = self.view.node(node).is_some_and(|known| known.description != description);
        if differs || self.batch.has_description_of(node) {
            self.batch.describe(node, description);
            self.flush_soon();
        }
    }

    /// Decides on the site that a node has unless a label names one.
    fn place(&self, node: NodeId, path: &DataPath) -> SiteOrigin {
        let Some(known) = self.view.node(node) else { return SiteOrigin::Unknown };
        let seen = self.sessions.get(&node).map(|session| session.address.as_str());
        let mut others = self.view.managers().filter(|manager| manager.id != node);
        let is_passed_on = others.any(|manager| Some(&*manager.status.address) == seen);
        let seen = seen.and_then(|address| address.parse().ok());
        SiteOrigin::decide(&known.description.data_path, path, seen, is_passed_on)
    }

    pub(super) fn send(&mut self, node: NodeId, out: Out) {
        if self.sessions.get_mut(&node).is_some_and(|session| !session.send(out)) {
            self.end_failed_session(node);
        }
    }

    /// Ends a session whose queue has rejected a message. Usually, its node has just disconnected.
    pub(super) fn end_failed_session(&mut self, node: NodeId) {
        if self.sessions.get(&node).is_some_and(|session| !session.is_closed()) {
            tracing::warn!(
                node.id = %node,
                "disconnecting a node that is not reading its messages"
            );
        }
        self.end_session(node);
    }
}

/// Each kind is a step of its own, so that the next heartbeat doesn't hide a failed report.
fn step_of(message: &NodeMessage) -> &'static str {
    match message.message {
        Some(In::Hello(_)) => "hello",
        Some(In::Heartbeat(_)) => "heartbeat",
        Some(In::Report(_)) => "task-report",
        Some(In::Description(_)) => "node-description",
        Some(In::Volumes(_)) => "volume-report",
        Some(In::Load(_)) => "load-report",
        Some(In::Uses(_)) => "use-report",
        Some(In::Survivors(_)) => "restore-report",
        Some(In::Writers(_)) => "writer-report",
        Some(In::Programmed(_) | In::Checked(_) | In::Probe(_)) | None => "node-reply",
    }
}

/// Even an expired timer waits for the runtime's next tick, which would delay every assignment.
async fn sleep_unless_due(clock: &AnyClock, at: Millis) {
    if at > clock.monotonic() {
        clock.sleep_until(at).await;
    } else {
        tokio::task::coop::consume_budget().await;
    }
}

pub(super) fn dispatch_change_set(change: Change) -> ChangeSet {
    ChangeSet::one(ChangeAuthor::Dispatch, change)
}
