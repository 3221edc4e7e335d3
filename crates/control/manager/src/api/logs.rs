//! Collects task logs from all their nodes at once, through subscriptions.
//!
//! A slow reader only slows down its own nodes' streams. A reader that disconnects ends its
//! subscription. Unless the logs are followed, a stream without a warning is complete.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;

use base::{Id, Millis};
use bytes::Bytes;
use docker_api::LogPosition;
use futures::stream::BoxStream;
use interfaces::Clock;
use parking_lot::{Mutex, MutexGuard};
use state::Snapshot;
use tokio::sync::mpsc;
use tokio_stream::wrappers::ReceiverStream;
use types::{ErrorCode, Fault, Feature, NodeId, ServiceId, TaskId};
use wire::v1;

use super::follow_logs::LogFollower;
use super::log_lines::join_lines;
use super::log_sources::{LineSources, Targets};
use super::{ClusterApi, ClusterRequest};
use crate::dispatcher::NodeSubscriptions;
use crate::options::subscriptions_max;

/// Items waiting for one reader.
const ITEMS_MAX: usize = 256;
/// How long a node may be silent before its part is given up, when the logs are not followed.
const SILENCE_MAX: Millis = Millis::from_secs(10);
const POLL_PERIOD: Millis = Millis(100);

/// A stream of task logs. It ends with a fault when the leader changes.
pub type LogStream = BoxStream<'static, Result<LogItem, Fault>>;

/// A line, or a warning about missing lines.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum LogItem {
    Line(TaskLine),
    Warning(String),
}

/// Line that a task wrote.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct TaskLine {
    pub task: TaskId,
    pub task_name: String,
    pub service: ServiceId,
    pub node: NodeId,
    pub node_name: String,
    pub stderr: bool,
    /// Shoal has written it, to say that other lines are missing.
    pub is_gap: bool,
    pub at_ns: u64,
    pub data: Bytes,
}

/// Selection of log lines.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct LogRequest {
    /// Services and tasks, by name or id.
    pub targets: Vec<String>,
    pub follow: bool,
    /// Lines of each task at most, from its end; `None`: all.
    pub tail: Option<u64>,
    /// Milliseconds since the epoch; zero: from the beginning, or without an end.
    pub since: u64,
    pub until: u64,
    /// A regular expression, or empty.
    pub grep: String,
    pub reach: LogReach,
}

/// Which tasks of a service a request covers.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub enum LogReach {
    /// Docker's CLI inspects the task of each line, and fails if that is gone.
    #[default]
    History,
    /// Also the tasks whose logs their nodes have retained.
    FormerTasks,
}

pub(super) type Sender = mpsc::Sender<Result<LogItem, Fault>>;

/// Routes the lines that nodes publish to their readers.
#[derive(Clone, Default)]
pub struct LogBroker {
    readers: Arc<Mutex<BTreeMap<Id, Reader>>>,
}

struct Reader {
    tx: Sender,
    /// Nodes that have not finished sending, and how long each has been silent.
    waiting: BTreeMap<NodeId, Millis>,
    names: Arc<LineSources>,
    /// Set if the reader follows the logs.
    progress: Option<FollowProgress>,
}

/// How far a follower is with each task, and how often it had asked when it asked for this.
#[derive(Clone, Default)]
pub(super) struct FollowProgress {
    pub(super) places: Arc<Mutex<BTreeMap<TaskId, LogPosition>>>,
    pub(super) asked: u32,
    /// The uploads to request again, by subscription and node.
    pub(super) interrupted: Arc<Mutex<BTreeSet<(Id, NodeId)>>>,
}

impl FollowProgress {
    pub(super) fn places(&self) -> MutexGuard<'_, BTreeMap<TaskId, LogPosition>> {
        self.places.lock()
    }

    fn is_new(&self, line: &TaskLine) -> bool {
        self.places().entry(line.task).or_default().is_new(self.asked, line.at_ns)
    }
}

impl LogBroker {
    /// Accepts lines from a node. Returns `false` if the subscription has ended.
    pub async fn publish(&self, node: NodeId, published: v1::LogsPublish) -> bool {
        let Ok(id) = wire::id::<Id>(&published.subscription, "subscription") else { return false };
        let (tx, names, progress) = {
            let mut readers = self.readers.lock();
            let Some(reader) = readers.get_mut(&id) else { return false };
            if let Some(progress) = reader.progress.as_ref().filter(|_| published.interrupted) {
                progress.interrupted.lock().insert((id, node));
                return true;
            }
            reader.waiting.entry(node).and_modify(|silence| *silence = Millis(0));
            (reader.tx.clone(), Arc::clone(&reader.names), reader.progress.clone())
        };
        let lines = published.lines.into_iter().filter_map(|line| names.label(node, line));
        let warning = Some(published.warning).filter(|text| !text.is_empty() && names.has(node));
        if let Some(reason) = warning.as_ref().filter(|_| published.refused) {
            refuse(&tx, reason).await;
            self.close(id);
            return false;
        }
        for item in lines.map(LogItem::Line).chain(warning.map(LogItem::Warning)) {
            // If the upload breaks during this wait, the line must not count as delivered.
            let Ok(slot) = tx.reserve().await else {
                self.close(id);
                return false;
            };
            match (&item, &progress) {
                (LogItem::Line(line), Some(progress)) if !progress.is_new(line) => {}
                _ => slot.send(Ok(item)),
            }
        }
        if published.done || published.interrupted {
            self.done(id, node);
        }
        true
    }

    pub(super) fn done(&self, id: Id, node: NodeId) {
        let mut readers = self.readers.lock();
        let over = readers.get_mut(&id).is_some_and(|reader| {
            reader.waiting.remove(&node);
            reader.waiting.is_empty()
        });
        if over {
            readers.remove(&id);
        }
    }

    pub(super) fn close(&self, id: Id) {
        self.readers.lock().remove(&id);
    }

    fn open(&self, id: Id, reader: Reader) {
        self.readers.lock().insert(id, reader);
    }

    pub(super) fn is_open(&self, id: Id) -> bool {
        self.readers.lock().contains_key(&id)
    }

    /// Nodes that a reader still waits for.
    pub(super) fn waiting(&self, id: Id) -> BTreeSet<NodeId> {
        let readers = self.readers.lock();
        readers.get(&id).map(|reader| reader.waiting.keys().copied().collect()).unwrap_or_default()
    }

    /// Waits until all nodes are done or the reader is gone, and warns of the nodes that it gives
    /// up.
    async fn wait_for_nodes(&self, id: Id, tx: &Sender, clock: &impl Clock, view: &Snapshot) {
        while self.is_open(id) {
            tokio::select! {
                biased;
                () = tx.closed() => return,
                () = clock.sleep_until(Millis(clock.monotonic().0 + POLL_PERIOD.0)) => {}
            }
            for node in self.count_silence(id, POLL_PERIOD) {
                let name = view.node_name(node);
                warn(tx, format!("node {name} is not responding: its logs may be incomplete"))
                    .await;
                self.done(id, node);
            }
        }
    }

    /// Returns the nodes that have been silent for too long. No node can send while the reader's
    /// queue is full, so that time doesn't count.
    fn count_silence(&self, id: Id, elapsed: Millis) -> Vec<NodeId> {
        let mut readers = self.readers.lock();
        let Some(reader) = readers.get_mut(&id).filter(|it| it.tx.capacity() > 0) else {
            return Vec::new();
        };
        reader.waiting.values_mut().for_each(|silence| silence.0 += elapsed.0);
        let silent = reader.waiting.iter().filter(|(_, silence)| **silence >= SILENCE_MAX);
        silent.map(|(node, _)| *node).collect()
    }
}

impl ClusterRequest {
    /// Reads the logs of services and tasks from all their nodes, each line whole.
    ///
    /// # Errors
    /// A target does not exist.
    pub async fn logs(&self, request: LogRequest) -> Result<LogStream, Fault> {
        let pieces = self.api.log_chunks(request).await?;
        Ok(Box::pin(join_lines(pieces, self.api.clock.clone())))
    }
}

impl ClusterApi {
    /// Reads the logs of services and tasks from all their nodes, with long lines in the pieces
    /// that nodes keep.
    ///
    /// # Errors
    /// A target does not exist.
    pub async fn log_chunks(&self, request: LogRequest) -> Result<LogStream, Fault> {
        let view = self.snapshot();
        let targets = Targets::resolve(&view, &request.targets)?;
        let (tx, rx) = mpsc::channel(ITEMS_MAX);
        if request.follow {
            tokio::spawn(LogFollower::new(self.clone(), targets, request, tx).run());
        } else {
            tokio::spawn(self.clone().read_once(view, targets, request, tx));
        }
        Ok(Box::pin(ReceiverStream::new(rx)))
    }

    /// Sends the lines that the tasks have written so far to `tx`.
    async fn read_once(self, view: Snapshot, targets: Targets, request: LogRequest, tx: Sender) {
        self.read_former_logs(&view, &targets, &request, &tx).await;
        let tasks = Vec::from_iter(targets.tasks(&view));
        self.read_all(&view, LineSources::of_tasks(&view, &tasks), &request, &tx).await;
    }

    /// Sends the lines of the tasks that have left the services' histories to `tx`.
    pub(super) async fn read_former_logs(
        &self,
        view: &Snapshot,
        targets: &Targets,
        request: &LogRequest,
        tx: &Sender,
    ) {
        if request.reach == LogReach::FormerTasks && request.tail != Some(0) {
            let sources = LineSources::of_former_tasks(view, targets, request.since, self.now());
            self.read_all(view, sources, request, tx).await;
        }
    }

    async fn read_all(
        &self,
        view: &Snapshot,
        sources: LineSources,
        request: &LogRequest,
        tx: &Sender,
    ) {
        let id = self.subscribe_nodes(view, sources, request, tx, None).await;
        self.broker.wait_for_nodes(id, tx, &self.clock, view).await;
        self.broker.close(id);
        self.dispatcher.unsubscribe(id).await;
    }

    /// Has the nodes send their lines to `tx`.
    pub(super) async fn subscribe_nodes(
        &self,
        view: &Snapshot,
        sources: LineSources,
        request: &LogRequest,
        tx: &Sender,
        progress: Option<FollowProgress>,
    ) -> Id {
        let id = self.new_id();
        let mut wanted: NodeSubscriptions = sources.subscriptions(&v1::LogSubscription {
            id: wire::id_bytes(id),
            follow: progress.is_some(),
            for_follower: request.follow,
            tail: request.tail,
            since: request.since,
            until: request.until,
            grep: request.grep.clone(),
            ..v1::LogSubscription::default()
        });
        let cannot_search = |node: &NodeId, _: &mut _| {
            let is_older = view.node(*node).is_some_and(|it| !it.supports(Feature::FormerLogs));
            is_older && !request.grep.is_empty()
        };
        for (node, _) in Vec::from_iter(wanted.extract_if(.., cannot_search)) {
            let name = view.node_name(node);
            warn(tx, format!("node {name} runs 0.5, which can't search: its logs are missing"))
                .await;
        }

        let waiting = wanted.keys().map(|node| (*node, Millis(0))).collect();
        let names = Arc::new(sources);
        self.broker.open(id, Reader { tx: tx.clone(), waiting, names, progress });
        let reached = self.dispatcher.subscribe(wanted).await;
        if reached.is_refused {
            let limit = subscriptions_max(request.follow);
            let what = if request.follow { "log followers" } else { "concurrent log requests" };
            refuse(tx, &format!("the leader has reached its limit of {limit} {what}")).await;
        }
        for node in &reached.unreachable {
            let name = view.node_name(*node);
            warn(tx, format!("node {name} is unreachable: its logs are missing")).await;
            self.broker.done(id, *node);
        }
        if reached.nodes.is_empty() {
            self.broker.close(id);
        }
        id
    }
}

/// Waits for a slow reader, which would otherwise assume that its logs are complete.
async fn warn(tx: &Sender, warning: String) {
    let _ = tx.send(Ok(LogItem::Warning(warning))).await;
}

/// Ends the stream, because Docker's clients show no warning while they follow a log.
async fn refuse(tx: &Sender, reason: &str) {
    let fault = Fault::new(ErrorCode::FailedPrecondition, reason);
    let _ = tx.send(Err(fault.hint("try again when others have ended"))).await;
}

#[cfg(test)]
mod tests {
    use std::time::Duration;

    use testkit::fake::SimClock;
    use tokio::time::sleep;

    use super::*;

    #[tokio::test]
    async fn lines_that_wait_for_the_reader_when_an_upload_breaks_are_requested_again() {
        let id = Id::from_u128(1).unwrap();
        let node = NodeId(id);
        let names = Arc::new(LineSources::example(id));
        let (tx, _paused) = mpsc::channel(2);
        let progress = FollowProgress::default();
        let broker = LogBroker::default();
        let waiting = BTreeMap::new();
        broker.open(id, Reader { tx, waiting, names, progress: Some(progress.clone()) });

        let line = |at_ns| v1::LogLine { task: wire::id_bytes(id), at_ns, ..Default::default() };
        let lines = (1..=5).map(line).collect();
        let message =
            v1::LogsPublish { subscription: wire::id_bytes(id), lines, ..Default::default() };
        assert!(futures::FutureExt::now_or_never(broker.publish(node, message)).is_none());
        assert_eq!(progress.places()[&TaskId(id)].at_ns(), 2);
    }

    /// A node sends three full queues of lines, and pauses before each. Returns how many lines and
    /// warnings the reader gets.
    async fn read(node_pause_s: u64, reader_pause_s: u64) -> (usize, usize) {
        let id = Id::from_u128(1).unwrap();
        let node = NodeId(id);
        let names = Arc::new(LineSources::example(id));
        let waiting = BTreeMap::from([(node, Millis(0))]);
        let (tx, mut rx) = mpsc::channel(ITEMS_MAX);
        let broker = &LogBroker::default();
        broker.open(id, Reader { tx: tx.clone(), waiting, names, progress: None });

        let watch = async move {
            broker.wait_for_nodes(id, &tx, &SimClock::default(), &Snapshot::default()).await;
        };
        let send = async {
            for done in [false, false, true] {
                sleep(Duration::from_secs(node_pause_s)).await;
                let line = v1::LogLine { task: wire::id_bytes(id), ..v1::LogLine::default() };
                let lines = vec![line; ITEMS_MAX];
                let subscription = wire::id_bytes(id);
                let message = v1::LogsPublish { subscription, lines, done, ..Default::default() };
                broker.publish(node, message).await;
            }
        };
        let receive = async {
            sleep(Duration::from_secs(reader_pause_s)).await;
            let mut counts = (0, 0);
            while let Some(item) = rx.recv().await {
                match item.unwrap() {
                    LogItem::Line(_) => counts.0 += 1,
                    LogItem::Warning(_) => counts.1 += 1,
                }
            }
            counts
        };
        tokio::join!(watch, send, receive).2
    }

    #[tokio::test(start_paused = true)]
    async fn only_a_silent_node_is_given_up() {
        assert_eq!(read(9, 0).await, (3 * ITEMS_MAX, 0), "a slow node");
        assert_eq!(read(1, 60).await, (3 * ITEMS_MAX, 0), "a slow reader");
        assert_eq!(read(11, 0).await, (0, 1), "a silent node");
    }
}
