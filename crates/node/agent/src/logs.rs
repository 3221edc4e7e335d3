//! Reads tasks' logs and uploads them in batches to a manager that has subscribed.
//!
//! An upload ends when the manager no longer wants it. If it breaks, the manager is told, because
//! only the manager knows which lines have arrived.

use std::collections::BTreeMap;
use std::future::Future;
use std::pin::pin;
use std::time::Duration;

use futures::stream::{self, StreamExt};
use interfaces::DialError;
use interfaces::runtime::{
    ContainerBackend, FormerTask, FormerTasks, LogOptions, LogStream, RuntimeError,
};
use tokio::sync::mpsc;
use types::TaskId;
use wire::v1::{LogLine, LogSubscription, LogsPublish};

/// A message is sent when it reaches either limit.
const LINES_MAX: usize = 256;
/// The manager only sees progress in whole messages, so each must cross a slow link in seconds.
const BYTES_MAX: usize = 32 * 1024;
const MESSAGES_QUEUED: usize = 16;
/// A search that finds nothing for a while shows that it is alive this often, and this many times.
const PROGRESS_PERIOD: Duration = Duration::from_secs(3);
const PROGRESS_REPORTS_MAX: usize = 100;
const RETRY_DELAY: Duration = Duration::from_secs(1);

/// Carries published lines to a manager.
pub trait LogUplink: Send + Sync + 'static {
    /// Sends until the stream ends or the manager closes it.
    fn publish(
        &self,
        address: &str,
        stream: mpsc::Receiver<LogsPublish>,
    ) -> impl Future<Output = Result<(), DialError>> + Send;
}

/// Serves a subscription. The caller cancels this when the subscription or the session ends.
pub(crate) async fn upload(
    runtime: &impl ContainerBackend,
    uplink: &impl LogUplink,
    address: &str,
    subscription: LogSubscription,
) {
    let mut notice = empty(&subscription);
    let (tx, rx) = mpsc::channel(MESSAGES_QUEUED);
    let mut published = pin!(uplink.publish(address, rx));
    let result = tokio::select! {
        biased;
        result = &mut published => result,
        () = read_all(runtime, subscription, tx) => published.await,
    };
    let Err(error) = result else { return };
    tracing::debug!(%error, "a log upload was interrupted");

    // An older manager can't resume, and shows the warning.
    notice.interrupted = true;
    notice.warning = "a node's upload was interrupted: its logs may be incomplete".to_owned();
    loop {
        tokio::time::sleep(RETRY_DELAY).await;
        let (tx, rx) = mpsc::channel(1);
        let _ = tx.try_send(notice.clone());
        drop(tx);
        if uplink.publish(address, rx).await.is_ok() {
            return;
        }
    }
}

/// Tells the manager that the subscription gets no lines.
pub(crate) async fn refuse(
    uplink: &impl LogUplink,
    address: &str,
    subscription: &LogSubscription,
    warning: String,
) {
    let (tx, rx) = mpsc::channel(1);
    let _ = tx.try_send(LogsPublish { warning, refused: true, done: true, ..empty(subscription) });
    drop(tx);
    if let Err(error) = uplink.publish(address, rx).await {
        tracing::debug!(%error, "cannot refuse a log request");
    }
}

/// Reads the logs of a subscription's tasks concurrently into `out`, then signals the end.
async fn read_all<R: ContainerBackend>(
    runtime: &R,
    subscription: LogSubscription,
    out: mpsc::Sender<LogsPublish>,
) {
    let options = LogOptions {
        follow: subscription.follow,
        tail: subscription.tail,
        since: (subscription.since > 0).then_some(base::Timestamp(subscription.since)),
        until: (subscription.until > 0).then_some(base::Timestamp(subscription.until)),
        grep: Some(subscription.grep.clone()).filter(|pattern| !pattern.is_empty()),
    };
    let tasks: BTreeMap<TaskId, String> = subscription
        .tasks
        .iter()
        .filter_map(|bytes| wire::id::<TaskId>(bytes, "task").ok())
        .map(|id| (id, id.to_string()))
        .collect();
    let streams = tasks.iter().map(|(id, text)| {
        let lines = runtime.logs(text, options.clone());
        let source = Source::Task(*id);
        lines.map(move |line| Ok((source, line?))).boxed()
    });
    let former = FormerTasks {
        services: subscription
            .former_services
            .iter()
            .flat_map(|it| wire::id(it, "service"))
            .collect(),
        skipped: subscription.skipped_tasks.iter().flat_map(|it| wire::id(it, "task")).collect(),
    };
    let former = runtime.former_logs(former, options.clone());
    let former = former.map(|read| read.map(|(task, line)| (Source::Former(task), line))).boxed();

    let mut lines = stream::select_all(streams.chain([former])).ready_chunks(LINES_MAX);
    let mut reports_left = if subscription.follow { 0 } else { PROGRESS_REPORTS_MAX };
    loop {
        let chunk = tokio::select! {
            biased;
            chunk = lines.next() => chunk,
            () = tokio::time::sleep(PROGRESS_PERIOD), if reports_left > 0 => {
                reports_left -= 1;
                let _ = out.try_send(empty(&subscription));
                continue;
            }
        };
        let Some(chunk) = chunk else { break };
        for message in messages(&subscription, chunk) {
            if out.send(message).await.is_err() {
                return;
            }
        }
    }
    let done = LogsPublish { done: true, ..empty(&subscription) };
    let _ = out.send(done).await;
}

fn empty(subscription: &LogSubscription) -> LogsPublish {
    LogsPublish { subscription: subscription.id.clone(), ..LogsPublish::default() }
}

#[derive(Clone, Copy)]
enum Source {
    Task(TaskId),
    /// The managers no longer know its service and slot.
    Former(FormerTask),
}

type Read = Result<(Source, interfaces::runtime::LogLine), RuntimeError>;

/// Splits a batch of lines into messages of bounded size.
fn messages(subscription: &LogSubscription, chunk: Vec<Read>) -> Vec<LogsPublish> {
    let mut messages = Vec::new();
    let mut current = empty(subscription);
    let mut bytes = 0;
    for read in chunk {
        match read {
            Ok((source, line)) => {
                bytes += line.data.len();
                let labels = match source {
                    Source::Task(id) => {
                        LogLine { task: wire::id_bytes(id.0), ..LogLine::default() }
                    }
                    Source::Former(FormerTask { id, service, slot }) => LogLine {
                        task: wire::id_bytes(id.0),
                        service: wire::id_bytes(service.0),
                        slot,
                        ..LogLine::default()
                    },
                };
                current.lines.push(LogLine {
                    stderr: line.stream != LogStream::Stdout,
                    gap: line.stream == LogStream::Gap,
                    at_ns: line.at_ns,
                    data: line.data,
                    ..labels
                });
            }
            // A task whose container was never created has no logs.
            Err(RuntimeError::NoContainer { .. }) => {}
            Err(error) => {
                let warning = error.to_string();
                messages.push(LogsPublish { warning, ..empty(subscription) });
            }
        }
        if bytes >= BYTES_MAX {
            messages.push(std::mem::replace(&mut current, empty(subscription)));
            bytes = 0;
        }
    }
    if !current.lines.is_empty() {
        messages.push(current);
    }
    messages
}
