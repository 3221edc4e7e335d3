//! Follows service logs across new tasks and node reconnects.
//!
//! A task's logs are requested once it has a container and its node has a session. After a
//! reconnect or a broken upload, they are requested again, from the last position.

use std::collections::{BTreeMap, BTreeSet};

use base::{Id, Millis};
use docker_api::LogPosition;
use interfaces::Clock;
use state::Snapshot;
use types::{NodeId, TaskId, TaskState};

use super::ClusterApi;
use super::log_sources::{LineSources, Targets};
use super::logs::{FollowProgress, LogItem, LogRequest, Sender};
use crate::dispatcher::Sessions;
use crate::leader::not_leader;

/// How often to look for new tasks.
const POLL_PERIOD: Millis = Millis(100);
/// The reader is warned about an unreachable node after this long. A daemon restart takes less.
const DOWN_WARNING_DELAY: Millis = Millis::from_secs(10);

/// One reader that follows logs.
pub(super) struct LogFollower {
    api: ClusterApi,
    targets: Targets,
    request: LogRequest,
    tx: Sender,
    /// The tasks that existed at the start. The request's limits on past lines apply to them.
    first: BTreeSet<TaskId>,
    requested: BTreeSet<TaskId>,
    progress: FollowProgress,
    open: Vec<OpenSubscription>,
    /// Nodes without a session, and since when. `None` once the reader has been warned.
    down_since: BTreeMap<NodeId, Option<Millis>>,
}

/// Log subscription, sent to nodes together, that has not ended on all of them.
struct OpenSubscription {
    id: Id,
    /// With the session of each node.
    tasks: BTreeMap<NodeId, (u64, Vec<TaskId>)>,
}

impl LogFollower {
    pub(super) fn new(api: ClusterApi, targets: Targets, request: LogRequest, tx: Sender) -> Self {
        let first = BTreeSet::new();
        let requested = BTreeSet::new();
        let progress = FollowProgress::default();
        let open = Vec::new();
        Self {
            api,
            targets,
            request,
            tx,
            first,
            requested,
            progress,
            open,
            down_since: BTreeMap::new(),
        }
    }

    /// Runs until the reader disconnects, or no more lines can arrive.
    pub(super) async fn run(mut self) {
        let view = self.api.snapshot();
        self.first = self.targets.tasks(&view).collect();
        self.api.read_former_logs(&view, &self.targets, &self.request, &self.tx).await;
        // Those logs leave out the tasks of this view, so it is also the first to be followed.
        let mut first_view = Some(view);
        let mut seen = None;
        loop {
            if !self.api.is_leader() {
                // The nodes now talk to another manager, and so should the reader.
                let _ = self.tx.send(Err(not_leader(None))).await;
                break;
            }
            let view = first_view.take().unwrap_or_else(|| self.api.snapshot());
            let there = self.api.dispatcher.greetings();
            if self.drop_stale_subscriptions(&there) {
                seen = None;
            }
            if seen != Some((view.index(), there.clone())) || !self.down_since.is_empty() {
                self.subscribe_new_tasks(&view, &there).await;
                seen = Some((view.index(), there));
            }
            self.end_closed().await;
            if self.open.is_empty() && !self.may_get_more_lines(&view) {
                return;
            }
            let at = Millis(self.api.clock.monotonic().0 + POLL_PERIOD.0);
            tokio::select! {
                biased;
                () = self.tx.closed() => break,
                () = self.api.clock.sleep_until(at) => {}
            }
        }
        for open in self.open {
            self.api.broker.close(open.id);
            self.api.dispatcher.unsubscribe(open.id).await;
        }
    }

    /// A node forgets a subscription when its session ends, or the upload breaks. Returns `true` if
    /// logs have to be requested again.
    fn drop_stale_subscriptions(&mut self, there: &Sessions) -> bool {
        let interrupted = std::mem::take(&mut *self.progress.interrupted.lock());
        let requested_before = self.requested.len();
        for open in &mut self.open {
            let waits = self.api.broker.waiting(open.id);
            let lost = open.tasks.extract_if(.., |node, (session, _)| {
                interrupted.contains(&(open.id, *node))
                    || there.get(node).is_none_or(|greeting| greeting.session != *session)
            });
            for (node, (_, tasks)) in lost.filter(|(node, _)| waits.contains(node)) {
                self.api.broker.done(open.id, node);
                self.requested.retain(|task| !tasks.contains(task));
            }
        }
        self.requested.len() < requested_before
    }

    async fn subscribe_new_tasks(&mut self, view: &Snapshot, there: &Sessions) {
        let is_new = |id: &TaskId| !self.requested.contains(id) && has_container(view, *id);
        let node = |id: TaskId| view.task(id).and_then(|task| task.node);
        let (ready, waits): (Vec<TaskId>, Vec<TaskId>) = self
            .targets
            .tasks(view)
            .filter(is_new)
            .partition(|id| node(*id).is_some_and(|node| there.contains_key(&node)));
        self.warn_about_down_nodes(view, waits.into_iter().filter_map(node).collect());
        let known: BTreeMap<TaskId, LogPosition> = self.progress.places().clone();
        let (again, fresh): (Vec<_>, Vec<_>) =
            ready.into_iter().partition(|id| known.contains_key(id));
        let (first, later): (Vec<_>, Vec<_>) =
            fresh.into_iter().partition(|id| self.first.contains(id));
        let from = again.iter().filter_map(|id| known.get(id)).map(LogPosition::at_ns).min();
        let all = LogRequest { tail: None, ..self.request.clone() };
        let since = from.unwrap_or(0) / NANOS_PER_MILLI;
        let rest = LogRequest { since: since.max(all.since), ..all.clone() };
        for (tasks, request) in [(first, self.request.clone()), (later, all), (again, rest)] {
            if !tasks.is_empty() {
                self.subscribe(view, there, tasks, &request).await;
            }
        }
        // Removed tasks never come back.
        self.requested.retain(|id| view.task(*id).is_some());
        self.progress.places().retain(|id, _| view.task(*id).is_some());
    }

    async fn subscribe(
        &mut self,
        view: &Snapshot,
        there: &Sessions,
        tasks: Vec<TaskId>,
        request: &LogRequest,
    ) {
        self.progress.asked += 1;
        self.requested.extend(&tasks);
        let now_ns = self.api.clock.now().0.saturating_mul(NANOS_PER_MILLI);
        // A reader that asked for the tail doesn't want the whole log after a reconnect.
        let begins = request
            .tail
            .map_or(LogPosition::default(), |_| LogPosition::at(self.progress.asked, now_ns));
        let mut by_node: BTreeMap<NodeId, (u64, Vec<TaskId>)> = BTreeMap::new();
        for task in &tasks {
            self.progress.places().entry(*task).or_insert(begins);
            let node = view.task(*task).and_then(|task| task.node);
            if let Some((node, greeting)) = node.and_then(|node| Some((node, there.get(&node)?))) {
                let requested = by_node.entry(node).or_insert((greeting.session, Vec::new()));
                requested.1.push(*task);
            }
        }
        let progress = Some(self.progress.clone());
        let sources = LineSources::of_tasks(view, &tasks);
        let id = self.api.subscribe_nodes(view, sources, request, &self.tx, progress).await;
        self.open.push(OpenSubscription { id, tasks: by_node });
    }

    /// Warns once that a node has been unreachable for a while. Its lines follow when it returns.
    fn warn_about_down_nodes(&mut self, view: &Snapshot, down: BTreeSet<NodeId>) {
        let now = self.api.clock.monotonic();
        self.down_since.retain(|node, _| down.contains(node));
        for node in down {
            let since = self.down_since.entry(node).or_insert(Some(now));
            if since.is_none_or(|since| now.0 < since.0 + DOWN_WARNING_DELAY.0) {
                continue;
            }
            *since = None;
            let name = view.node_name(node);
            let warning =
                format!("node {name} is unreachable: its logs will follow when it is back");
            // A reader with a full queue has other worries.
            let _ = self.tx.try_send(Ok(LogItem::Warning(warning)));
        }
    }

    async fn end_closed(&mut self) {
        let (open, closed): (Vec<OpenSubscription>, Vec<OpenSubscription>) =
            self.open.drain(..).partition(|open| self.api.broker.is_open(open.id));
        self.open = open;
        for open in closed {
            self.api.dispatcher.unsubscribe(open.id).await;
        }
    }

    /// A service may get tasks, a node may come back, and a single task that was named may yet get
    /// its container.
    fn may_get_more_lines(&self, view: &Snapshot) -> bool {
        let comes_back = |id: &NodeId| view.node(*id).is_some_and(|node| !node.is_lost());
        let to_come = |id: TaskId| {
            let task = view.task(id);
            task.is_some_and(|task| task.is_active() && !self.requested.contains(&id))
        };
        self.targets.may_grow(view)
            || self.down_since.keys().any(comes_back)
            || self.targets.tasks(view).any(to_come)
    }
}

const NANOS_PER_MILLI: u64 = 1_000_000;

/// `true` if the task has a container. One without has no log lines: its node would say that it is
/// done.
fn has_container(view: &Snapshot, id: TaskId) -> bool {
    view.task(id).is_some_and(|task| task.node.is_some() && task.status.state >= TaskState::Running)
}
