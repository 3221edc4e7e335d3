//! The loop that watches the cluster's problems, queues messages and delivers them.
//!
//! Each target has at most one request under way. Its messages arrive in order, and a slow webhook
//! delays no other.

use std::collections::BTreeMap;
use std::sync::Arc;
use std::time::Duration;

use base::{IdGenerator, Millis, Timestamp};
use parking_lot::Mutex;
use problems::{Problem, ProblemTimeline};
use state::{AlertChange, Snapshot, StoredObject};
use supervision::{Backoff, Restarts};
use tokio::task::JoinHandle;
use tokio::time::{Instant, sleep};
use types::{AlertFormat, AlertMessage, AlertTarget, Fault};

use crate::format::ClusterIdentity;
use crate::webhook::{DeliveryError, send};

const CHECK_PERIOD: Duration = Duration::from_secs(1);
/// In a large cluster, the loop rests this many times as long as finding the problems took.
const REST_FACTOR: u32 = 20;
const RETRY_FIRST: Duration = Duration::from_secs(1);
const RETRY_LONGEST: Duration = Duration::from_secs(60);
/// The longest pause that a webhook can ask for.
const RETRY_AFTER_MAX: Duration = Duration::from_secs(900);
/// A message that is still rejected after this long is dropped, so that it can't block the others.
const MESSAGE_LIFETIME: Millis = Millis::from_secs(86_400);

/// The manager that the notifier runs on.
pub trait AlertCluster: Clone + Send + Sync + 'static {
    fn snapshot(&self) -> Snapshot;

    fn is_leader(&self) -> bool;

    /// The monotonic and the wall clock.
    fn clocks(&self) -> (Millis, Timestamp);

    /// May take a while in a large cluster.
    fn problems(&self) -> Vec<Problem>;

    /// Stores the changes. Each succeeds or fails by itself.
    fn store(&self, changes: Vec<AlertChange>) -> impl Future<Output = Result<(), Fault>> + Send;
}

/// The result of this manager's requests to a target.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct DeliveryStatus {
    pub last_success: Option<Timestamp>,
    /// Why the last request failed.
    pub error: Option<String>,
}

/// The status of each target, by name. Clones share it.
#[derive(Clone, Debug, Default)]
pub struct DeliveryLog(Arc<Mutex<BTreeMap<String, DeliveryStatus>>>);

impl DeliveryLog {
    #[must_use]
    pub fn status(&self, name: &str) -> DeliveryStatus {
        self.0.lock().get(name).cloned().unwrap_or_default()
    }

    pub fn record(&self, name: &str, result: &Result<(), DeliveryError>, now: Timestamp) {
        let mut statuses = self.0.lock();
        let status = statuses.entry(name.to_owned()).or_default();
        status.error = result.as_ref().err().map(ToString::to_string);
        status.last_success = result.is_ok().then_some(now).or(status.last_success);
    }
}

/// The task that sends to one target. It ends when it is dropped.
struct Sender {
    target: AlertTarget,
    task: JoinHandle<()>,
}

impl Drop for Sender {
    fn drop(&mut self) {
        self.task.abort();
    }
}

pub struct Notifier<C> {
    cluster: C,
    log: DeliveryLog,
    ids: IdGenerator,
    timeline: ProblemTimeline,
    senders: BTreeMap<String, Sender>,
}

impl<C: AlertCluster> Notifier<C> {
    pub fn new(cluster: C, log: DeliveryLog, ids: IdGenerator) -> Self {
        Self { cluster, log, ids, timeline: ProblemTimeline::default(), senders: BTreeMap::new() }
    }

    /// Runs until it is dropped.
    pub async fn run(mut self) {
        loop {
            let took = self.check().await;
            sleep(CHECK_PERIOD.max(took * REST_FACTOR)).await;
        }
    }

    /// Looks at the cluster once and queues the messages that are due. Returns how long it took to
    /// find the problems.
    pub async fn check(&mut self) -> Duration {
        let view = self.cluster.snapshot();
        // A rehearsal's heartbeats would hide an outage of the real cluster.
        if view.is_rehearsal() {
            return Duration::ZERO;
        }

        let is_leader = self.cluster.is_leader();
        self.update_senders(&view, is_leader);
        if view.alerts().all(|alert| alert.target.format == AlertFormat::Heartbeat) {
            self.timeline = ProblemTimeline::default();
            return Duration::ZERO;
        }
        let started = Instant::now();
        let cluster = self.cluster.clone();
        let Ok(problems) = tokio::task::spawn_blocking(move || cluster.problems()).await else {
            return Duration::ZERO;
        };
        let took = started.elapsed();
        self.timeline.observe(problems, is_leader, self.cluster.clocks());
        for alert in view.alerts() {
            let target = &alert.target.name;
            let due = || self.timeline.due_messages(alert, &mut self.ids);
            let due = view.isolate("alert-messages", StoredObject::Alert(target.clone()), due);
            let messages = due.into_iter().flatten();
            let queue = |it| AlertChange::Queue { target: target.clone(), message: Arc::new(it) };
            let changes: Vec<AlertChange> = messages.map(queue).collect();
            if !changes.is_empty()
                && let Err(fault) = self.cluster.store(changes).await
            {
                tracing::warn!(alert = target, %fault, "cannot queue an alert; retrying");
            }
        }
        took
    }

    /// Keeps one sender for each target. On a follower they only wait, but they keep running so
    /// that a request under way isn't cut off by a brief loss of leadership.
    fn update_senders(&mut self, view: &Snapshot, is_leader: bool) {
        let is_current = |name: &str, target: &AlertTarget| {
            view.alert(name).is_some_and(|alert| alert.target == *target)
        };
        for (name, _) in self.senders.extract_if(.., |name, it| !is_current(name, &it.target)) {
            self.log.0.lock().remove(&name);
        }
        for alert in view.alerts().filter(|_| is_leader) {
            self.senders.entry(alert.target.name.clone()).or_insert_with(|| {
                let target = alert.target.clone();
                let sending =
                    supervise_sender(self.cluster.clone(), self.log.clone(), target.clone());
                Sender { target, task: tokio::spawn(sending) }
            });
        }
    }
}

async fn supervise_sender<C: AlertCluster>(cluster: C, log: DeliveryLog, target: AlertTarget) {
    const STEP: &str = "alert-delivery";
    let own = cluster.clone();
    let object = StoredObject::Alert(target.name.clone());
    let restarts = Restarts::new(STEP, &target.name)
        .reporting(move |error| own.snapshot().record_step(STEP, object.clone(), error));

    restarts.run(|| run_sender(cluster.clone(), log.clone(), target.clone())).await;
}

async fn run_sender<C: AlertCluster>(cluster: C, log: DeliveryLog, target: AlertTarget) {
    let name = &target.name;
    let is_heartbeat = target.format == AlertFormat::Heartbeat;
    let period = target.period.as_duration();
    let mut retry = Backoff::new(RETRY_FIRST, RETRY_LONGEST);
    // A delivered message that could not be taken off the queue yet must not be sent again.
    let mut delivered = None;
    loop {
        let (identity, message) = next_message(&cluster.snapshot(), name);
        if !cluster.is_leader() || !is_heartbeat && message.is_none() {
            sleep(CHECK_PERIOD / 2).await;
            continue;
        }
        let id = message.as_ref().map(|message| message.id);
        let mut result = Ok(());
        if is_heartbeat || id != delivered {
            result = send(&target, &identity, message.as_deref()).await;
            log.record(name, &result, cluster.clocks().1);
        }
        let age = |message: &Arc<AlertMessage>| cluster.clocks().1.since(message.created);
        let is_expired = message.as_ref().is_some_and(|message| age(message) > MESSAGE_LIFETIME);
        if let Err(error) = &result {
            tracing::warn!(alert = name, %error, is_expired, "cannot deliver an alert");
            if !is_expired {
                let pause = pause_after(error, retry.next_delay());
                sleep(if is_heartbeat { pause.min(period) } else { pause }).await;
                continue;
            }
        }
        retry.reset();
        delivered = id;
        let Some(message) = id else {
            sleep(period).await;
            continue;
        };
        let done = AlertChange::Dequeue { target: name.clone(), message };
        if cluster.store(vec![done]).await.is_err() {
            sleep(RETRY_FIRST).await;
        }
    }
}

/// Returns the cluster's identity, and the oldest message in a target's queue.
fn next_message(view: &Snapshot, target: &str) -> (ClusterIdentity, Option<Arc<AlertMessage>>) {
    let cluster =
        view.cluster().map(|cluster| ClusterIdentity::from(&**cluster)).unwrap_or_default();
    (cluster, view.alert(target).and_then(|alert| alert.queue.first().cloned()))
}

fn pause_after(error: &DeliveryError, retry: Duration) -> Duration {
    match error {
        DeliveryError::Rejected { retry_after: Some(wanted), .. } => {
            (*wanted).clamp(retry, RETRY_AFTER_MAX)
        }
        _ => retry,
    }
}
