//! The requests for a container's log, and its lines.

use std::collections::BTreeSet;

use base::Timestamp;
use types::{ServiceId, TaskId};

/// Which log lines are wanted.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct LogOptions {
    pub follow: bool,
    /// The last of the lines that the other options select. `None`: all of them.
    pub tail: Option<u64>,
    pub since: Option<Timestamp>,
    pub until: Option<Timestamp>,
    /// A regular expression.
    pub grep: Option<String>,
}

/// A task whose container is gone, and whose log the node has retained.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct FormerTask {
    pub id: TaskId,
    pub service: ServiceId,
    /// Zero for a task of a global service.
    pub slot: u32,
}

/// Selects retained logs.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct FormerTasks {
    pub services: BTreeSet<ServiceId>,
    /// The reader asks for these by their IDs.
    pub skipped: BTreeSet<TaskId>,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum LogStream {
    Stdout,
    Stderr,
    /// Shoal's own line, which says that others are missing there. Every reader gets it.
    Gap,
}

/// One line, or the part of a line of more than 16 KiB.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct LogLine {
    pub stream: LogStream,
    /// Nanoseconds since the Unix epoch.
    pub at_ns: u64,
    /// With its newline, when it had one.
    pub data: bytes::Bytes,
}
