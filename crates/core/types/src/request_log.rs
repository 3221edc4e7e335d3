//! The HTTP proxy's request log, as it passes from webd through the leader to the CLI.

use std::collections::BTreeSet;
use std::fmt;
use std::ops::RangeInclusive;

use serde::{Deserialize, Serialize};

/// The most entries that a node returns at once.
pub const TAIL_MAX: usize = 1_000;

#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub enum Severity {
    #[default]
    Normal,
    /// The proxy rejected the client, or the client left.
    ClientError,
    /// The status is 5xx, or the task broke off its response.
    ServerError,
}

/// A request, or a connection that failed without one. Unknown fields are empty or zero.
#[derive(Clone, Debug, Default, Serialize, Deserialize)]
#[serde(rename_all = "PascalCase", default)]
pub struct RequestEntry {
    /// When it ended, in a form of RFC 3339 that sorts by time.
    pub time: String,
    pub node: String,
    pub client: String,
    pub protocol: String,
    pub method: String,
    pub host: String,
    pub path: String,
    pub status: u16,
    pub bytes: u64,
    pub duration_us: u64,
    /// Nodes report the IDs of the service and the task, which the leader replaces with names.
    pub service: String,
    pub task: String,
    pub reason: String,
}

impl fmt::Display for RequestEntry {
    fn fmt(&self, out: &mut fmt::Formatter<'_>) -> fmt::Result {
        let time = format!("{:.23}Z", self.time);
        let url = format!("{}{}", self.host, self.path);
        let status = if self.status == 0 { String::new() } else { self.status.to_string() };
        let cost = format!("{}B {}ms", self.bytes, self.duration_us.div_ceil(1_000));
        let target = if self.task.is_empty() { &self.service } else { &self.task };
        let fields = [&time, &self.node, &self.client, &self.method, &url, &status, &cost, target];
        let fields = fields.map(|it| if it.is_empty() { "-" } else { it.as_str() }).join(" ");

        // The texts come from a worker, which must not be able to control a terminal.
        let line = format!("{fields} {}", self.reason).replace(char::is_control, " ");
        out.write_str(line.trim_end())
    }
}

/// How far a reader has got in one node's log.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct RequestCursor {
    /// Identifies the proxy's process. It is zero on a node without a proxy.
    pub log: u64,
    /// The sequence number of the next entry of each severity.
    pub next: [u64; 3],
}

#[derive(Clone, Debug, Default, Serialize, Deserialize)]
#[serde(default)]
pub struct RequestQuery {
    /// A name or a wildcard.
    pub host: Option<String>,
    /// Service IDs.
    pub services: Option<BTreeSet<String>>,
    pub statuses: Option<RangeInclusive<u16>>,
    /// The lowest severity to return.
    pub severity: Severity,
    pub since_ms: u64,
    /// The number of entries to return if there is no cursor.
    pub tail: usize,
    pub after: Option<RequestCursor>,
}

impl RequestQuery {
    #[must_use]
    pub fn has_host(&self, name: &str) -> bool {
        self.host.as_deref().is_none_or(|host| match host.strip_prefix("*.") {
            Some(domain) => name.split_once('.').is_some_and(|(_, rest)| rest == domain),
            None => host == name,
        })
    }

    #[must_use]
    pub fn has_service(&self, id: &str) -> bool {
        self.services.as_ref().is_none_or(|services| services.contains(id))
    }
}

/// One node's response to a query, with the oldest entry first.
#[derive(Clone, Debug, Default, Serialize, Deserialize)]
#[serde(default)]
pub struct NodeRequests {
    pub entries: Vec<RequestEntry>,
    pub cursor: RequestCursor,
    /// The number of entries that might have matched, but were overwritten or didn't fit.
    pub dropped: u64,
}

/// The response of `GET /shoal/web/logs`.
#[derive(Clone, Debug, Default, Serialize, Deserialize)]
#[serde(rename_all = "PascalCase", default)]
pub struct ClusterRequests {
    pub entries: Vec<RequestEntry>,
    pub cursor: String,
    /// The nodes that didn't respond, each with the reason.
    pub missing: Vec<String>,
    /// Describes the entries that were lost.
    pub gaps: Vec<String>,
}
