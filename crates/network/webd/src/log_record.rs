//! Collects what the request log keeps about one request, while that request is served.
//!
//! A record never holds a header, a query or a path parameter, since those may be credentials. Its
//! texts share one allocation, and are only formatted when somebody reads the log.

use std::borrow::Cow;
use std::net::IpAddr;
use std::ops::Range;
use std::time::Duration;

use http::{Request, Version};
use types::request_log::{RequestEntry, RequestQuery, Severity};

const FIELD_BYTES_MAX: usize = 256;
const USUAL_TEXT_BYTES: usize = 160;

#[derive(Clone, Default)]
pub(crate) struct LogRecord {
    text: Vec<u8>,
    method: Range<usize>,
    path: Range<usize>,
    host: Range<usize>,
    service: Range<usize>,
    task: Range<usize>,
    is_path_cut: bool,
    version: Option<Version>,
    failure: Option<(Severity, Cow<'static, str>)>,
    pub client: Option<IpAddr>,
    pub status: u16,
    pub bytes: u64,
    pub duration: Duration,
    pub ended_ns: u64,
}

impl LogRecord {
    pub(crate) fn new(client: IpAddr) -> Self {
        Self { client: Some(client), text: Vec::with_capacity(USUAL_TEXT_BYTES), ..Self::default() }
    }

    pub(crate) fn set_request<B>(&mut self, request: &Request<B>) {
        let target = request.uri().path_and_query().map_or("", |it| it.as_str());
        self.version = Some(request.version());
        self.method = self.append(request.method().as_str());
        self.path = self.append(target.split_inclusive(['?', ';']).next().unwrap_or_default());
        self.is_path_cut = self.path.len() < target.len();
    }

    pub(crate) fn set_host(&mut self, name: &str) {
        self.host = self.append(name);
    }

    pub(crate) fn set_service(&mut self, id: &str) {
        self.service = self.append(id);
    }

    /// Replaces the task and the failure of an earlier attempt.
    pub(crate) fn start_attempt(&mut self, task: &str) {
        if self.task.end == self.text.len() {
            self.text.truncate(self.task.start);
        }
        self.task = self.append(task);
        self.failure = None;
    }

    /// Keeps the first reason, which is the closest to the cause.
    pub(crate) fn fail(&mut self, severity: Severity, reason: impl Into<Cow<'static, str>>) {
        self.failure.get_or_insert_with(|| (severity, reason.into()));
    }

    pub(crate) fn reason(&self) -> Option<&str> {
        self.failure.as_ref().map(|(_, reason)| &**reason)
    }

    pub(crate) fn severity(&self) -> Severity {
        match &self.failure {
            _ if self.status >= 500 => Severity::ServerError,
            Some((severity, _)) => *severity,
            None => Severity::Normal,
        }
    }

    pub(crate) fn matches(&self, query: &RequestQuery) -> bool {
        let text = |range| std::str::from_utf8(self.field(range)).unwrap_or_default();
        self.ended_ns / 1_000_000 >= query.since_ms
            && query.statuses.as_ref().is_none_or(|range| range.contains(&self.status))
            && query.has_host(text(&self.host))
            && query.has_service(text(&self.service))
    }

    pub(crate) fn to_entry(&self) -> RequestEntry {
        let text = |range| self.field(range).escape_ascii().to_string();
        let reason = self.failure.iter().flat_map(|(_, reason)| reason.chars());
        RequestEntry {
            time: base::time::format_rfc3339_ns(self.ended_ns),
            node: String::new(),
            client: self.client.map(|it| it.to_string()).unwrap_or_default(),
            protocol: self.version.map(|it| format!("{it:?}")).unwrap_or_default(),
            method: text(&self.method),
            host: text(&self.host),
            path: text(&self.path) + if self.is_path_cut { "..." } else { "" },
            status: self.status,
            bytes: self.bytes,
            duration_us: self.duration.as_micros() as u64,
            service: text(&self.service),
            task: text(&self.task),
            reason: reason.take(FIELD_BYTES_MAX).collect(),
        }
    }

    fn append(&mut self, text: &str) -> Range<usize> {
        let start = self.text.len();
        self.text.extend_from_slice(&text.as_bytes()[..text.len().min(FIELD_BYTES_MAX)]);
        start..self.text.len()
    }

    fn field(&self, range: &Range<usize>) -> &[u8] {
        &self.text[range.clone()]
    }
}
