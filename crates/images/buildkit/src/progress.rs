//! Queues the progress of one build for its client.
//!
//! A step never waits for a slow reader. Output that does not fit is dropped, with a note that says
//! so.

use std::sync::Arc;
use std::time::{Duration, Instant, SystemTime, UNIX_EPOCH};

use bytes::Bytes;
use dockerfile::LintWarning;
use dockerfile::report::DockerfileSource;
use futures::Stream;
use parking_lot::Mutex;
use prost::Message;
use tokio::sync::Notify;

use crate::BuildError;
use crate::proto::{self, StatusResponse, Timestamp, VertexLog, VertexStatus, VertexWarning};

#[derive(Clone, Debug, PartialEq)]
pub enum ProgressEvent {
    /// A step is planned, has started, or has completed.
    Vertex(proto::Vertex),
    Status(VertexStatus),
    Log(VertexLog),
    Warning(VertexWarning),
}

/// Clones share the queue.
#[derive(Clone, Debug, Default)]
pub struct BuildProgress(Arc<(Mutex<Queue>, Notify)>);

#[derive(Debug, Default)]
struct Queue {
    events: Vec<ProgressEvent>,
    bytes: usize,
    is_closed: bool,
}

/// One line of the progress display. A vertex without a name is silent.
#[derive(Clone, Debug)]
pub struct Vertex {
    progress: BuildProgress,
    planned: proto::Vertex,
    /// Time of the last count that was sent.
    counted: Arc<Mutex<Option<Instant>>>,
    created: Timestamp,
}

#[must_use]
pub fn now() -> Timestamp {
    let since = SystemTime::now().duration_since(UNIX_EPOCH).unwrap_or_default();
    Timestamp::of_ns(since.as_nanos() as u64)
}

impl Timestamp {
    #[must_use]
    pub fn of_ns(ns: u64) -> Self {
        Self { seconds: (ns / 1_000_000_000) as i64, nanos: (ns % 1_000_000_000) as i32 }
    }

    #[must_use]
    pub fn ns(self) -> u64 {
        (self.seconds as u64).saturating_mul(1_000_000_000).saturating_add(self.nanos as u64)
    }
}

impl BuildProgress {
    /// Clients show vertexes with the same digest as one, also across the targets of a bake.
    #[must_use]
    pub fn vertex(&self, digest: String, name: &str) -> Vertex {
        let planned = proto::Vertex { digest, name: name.to_owned(), ..<_>::default() };
        Vertex { progress: self.clone(), planned, counted: Arc::default(), created: now() }
    }

    pub fn close(&self) {
        self.0.0.lock().is_closed = true;
        self.0.1.notify_one();
    }

    /// Yields all events in batches, until the queue is closed and empty. Only one reader may call
    /// it.
    pub fn batches(&self) -> impl Stream<Item = Vec<ProgressEvent>> + Send + use<> {
        futures::stream::unfold(self.clone(), |this| async move {
            loop {
                let (events, is_closed) = {
                    let mut queue = this.0.0.lock();
                    queue.bytes = 0;
                    (std::mem::take(&mut queue.events), queue.is_closed)
                };
                if !events.is_empty() || is_closed {
                    return (!events.is_empty()).then_some((events, this));
                }
                this.0.1.notified().await;
            }
        })
    }

    /// Vertexes and warnings are never dropped, as the Dockerfile limits their number.
    pub(crate) fn push(&self, mut event: ProgressEvent) {
        let mut queue = self.0.0.lock();
        match &mut event {
            ProgressEvent::Log(_) | ProgressEvent::Status(_) if queue.bytes >= QUEUE_BYTES_MAX => {
                return;
            }
            ProgressEvent::Log(log) if log.msg.is_empty() => return,
            ProgressEvent::Log(log) => {
                queue.bytes += log.encoded_len();
                if queue.bytes >= QUEUE_BYTES_MAX {
                    log.msg =
                        Bytes::from_static(b"\n[output clipped, the client does not keep up]\n");
                }
            }
            ProgressEvent::Status(status) => queue.bytes += status.encoded_len(),
            ProgressEvent::Vertex(_) | ProgressEvent::Warning(_) => {}
        }
        queue.events.push(event);
        self.0.1.notify_one();
    }
}

impl Vertex {
    /// Lets the client count it before it starts.
    pub fn announce(&self) {
        self.push(ProgressEvent::Vertex(self.planned.clone()));
    }

    pub fn cached(&self) {
        let at = Some(now());
        self.push(ProgressEvent::Vertex(proto::Vertex {
            cached: true,
            started: at,
            completed: at,
            ..self.planned.clone()
        }));
    }

    /// Shows it as running while `work` runs.
    pub async fn run<T>(
        &self,
        work: impl Future<Output = Result<T, BuildError>>,
    ) -> Result<T, BuildError> {
        let started = proto::Vertex { started: Some(now()), ..self.planned.clone() };
        self.push(ProgressEvent::Vertex(started.clone()));
        // Clients show CANCELED for exactly these words.
        let mut end =
            Completion(self, proto::Vertex { error: "context canceled".into(), ..started });
        let result = work.await;
        end.1.error = result.as_ref().err().map(ToString::to_string).unwrap_or_default();
        result
    }

    /// Reports a part's progress in bytes, at most ten times a second.
    pub fn count(&self, part: &str, current: u64, total: u64) {
        let mut counted = self.counted.lock();
        if counted.is_none_or(|last| last.elapsed() >= COUNT_PERIOD) {
            *counted = Some(Instant::now());
            self.push(ProgressEvent::Status(VertexStatus {
                total: total as i64,
                ..self.status(part, current)
            }));
        }
    }

    /// Reports that a part is done.
    pub fn done(&self, part: &str, bytes: u64) {
        self.push(ProgressEvent::Status(VertexStatus {
            completed: Some(now()),
            ..self.status(part, bytes)
        }));
    }

    /// `stream` is 1 for standard output and 2 for errors.
    pub fn log(&self, stream: i64, msg: impl Into<Bytes>) {
        let vertex = self.planned.digest.clone();
        self.push(ProgressEvent::Log(VertexLog {
            vertex,
            timestamp: Some(now()),
            stream,
            msg: msg.into(),
        }));
    }

    pub fn warn(&self, warning: &LintWarning, source: &DockerfileSource) {
        let at = |line| Some(proto::Position { line });
        let lines = warning.lines.first..=warning.lines.last;
        let info = || proto::SourceInfo {
            filename: source.name.clone(),
            data: source.text.clone().into(),
            language: "Dockerfile".into(),
        };
        self.push(ProgressEvent::Warning(VertexWarning {
            vertex: self.planned.digest.clone(),
            level: 1,
            short: warning.to_string(),
            detail: vec![warning.rule.description().into()],
            url: warning.rule.url(),
            info: (source.text.len() <= SOURCE_BYTES_MAX).then(info),
            ranges: lines.map(|line| proto::Range { start: at(line), end: at(line) }).collect(),
        }));
    }

    fn status(&self, part: &str, current: u64) -> VertexStatus {
        VertexStatus {
            id: part.to_owned(),
            vertex: self.planned.digest.clone(),
            current: current as i64,
            timestamp: Some(now()),
            started: Some(self.created),
            ..<_>::default()
        }
    }

    fn push(&self, event: ProgressEvent) {
        if !self.planned.name.is_empty() {
            self.progress.push(event);
        }
    }
}

/// Completes a vertex, also when its work is dropped.
struct Completion<'a>(&'a Vertex, proto::Vertex);

impl Drop for Completion<'_> {
    fn drop(&mut self) {
        self.0.push(ProgressEvent::Vertex(proto::Vertex {
            completed: Some(now()),
            ..self.1.clone()
        }));
    }
}

/// Groups events into messages in order: an event of an earlier field starts a new message.
pub(crate) fn to_responses(events: Vec<ProgressEvent>) -> Vec<StatusResponse> {
    let mut all = Vec::new();
    let mut last = StatusResponse::default();
    for event in events {
        let filled = [last.statuses.len(), last.logs.len(), last.warnings.len()];
        let later = match event {
            ProgressEvent::Vertex(_) => 0,
            ProgressEvent::Status(_) => 1,
            ProgressEvent::Log(_) | ProgressEvent::Warning(_) => 2,
        };
        if filled[later..].iter().any(|count| *count > 0) {
            all.push(std::mem::take(&mut last));
        }
        match event {
            ProgressEvent::Vertex(item) => last.vertexes.push(item),
            ProgressEvent::Status(item) => last.statuses.push(item),
            ProgressEvent::Log(item) => last.logs.push(item),
            ProgressEvent::Warning(item) => last.warnings.push(item),
        }
    }
    all.push(last);
    all
}

/// The form in which `POST /build?version=2` carries events.
pub fn encode_events(events: Vec<ProgressEvent>) -> impl Iterator<Item = Vec<u8>> {
    to_responses(events).into_iter().map(|response| response.encode_to_vec())
}

pub(crate) fn to_events(response: StatusResponse) -> impl Iterator<Item = ProgressEvent> {
    let StatusResponse { vertexes, statuses, logs, warnings } = response;
    let events = vertexes
        .into_iter()
        .map(ProgressEvent::Vertex)
        .chain(statuses.into_iter().map(ProgressEvent::Status));
    events
        .chain(logs.into_iter().map(ProgressEvent::Log))
        .chain(warnings.into_iter().map(ProgressEvent::Warning))
}

const QUEUE_BYTES_MAX: usize = 4 << 20;
/// Each warning carries its Dockerfile.
const SOURCE_BYTES_MAX: usize = 128 * 1024;
const COUNT_PERIOD: Duration = Duration::from_millis(100);
