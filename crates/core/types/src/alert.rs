//! An alert target, with the problems that it has been told about and the messages still to send.
//!
//! All of it is stored in Raft, so a new leader neither repeats an alert nor loses one.

use std::collections::BTreeMap;
use std::sync::Arc;

use base::{Id, Millis, Timestamp};

use crate::{Fault, RedactedString, limits};

/// A webhook that is notified of the cluster's problems.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct AlertTarget {
    pub name: String,
    /// Secret, because the path of a webhook is its password.
    pub url: RedactedString,
    pub format: AlertFormat,
    /// How long a problem must last before it is sent, or the interval between heartbeats.
    pub period: Millis,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum AlertFormat {
    Json = 1,
    Slack = 2,
    Discord = 3,
    Ntfy = 4,
    /// A periodic request without content, whose absence an outside monitor notices.
    Heartbeat = 5,
}

impl AlertFormat {
    pub const ALL: [Self; 5] =
        [Self::Json, Self::Slack, Self::Discord, Self::Ntfy, Self::Heartbeat];

    #[must_use]
    pub const fn name(self) -> &'static str {
        match self {
            Self::Json => "json",
            Self::Slack => "slack",
            Self::Discord => "discord",
            Self::Ntfy => "ntfy",
            Self::Heartbeat => "heartbeat",
        }
    }
}

impl AlertTarget {
    /// Checks everything but the URL's syntax.
    pub fn validate(&self) -> Result<(), Fault> {
        let is_allowed = |c: char| c.is_ascii_alphanumeric() || "-_.".contains(c);
        let is_name = self.name.starts_with(|c: char| c.is_ascii_alphanumeric())
            && self.name.chars().all(is_allowed);
        if !is_name || self.name.len() > limits::NAME_CHARS_MAX {
            let message = "must start with a letter or digit, and have at most 63 letters, digits, \
                           dots, dashes and underscores";
            return Err(Fault::invalid("NAME", message));
        }
        if self.url.0.len() > limits::ALERT_URL_BYTES_MAX {
            let message = format!("must be at most {} bytes", limits::ALERT_URL_BYTES_MAX);
            return Err(Fault::invalid("--url", message));
        }
        if !(limits::ALERT_PERIOD_MIN..=limits::ALERT_PERIOD_MAX).contains(&self.period) {
            let is_heartbeat = self.format == AlertFormat::Heartbeat;
            let field = if is_heartbeat { "--heartbeat" } else { "--after" };
            return Err(Fault::invalid(field, "must be between 1s and 24h"));
        }
        Ok(())
    }
}

/// A target with its delivery state.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Alert {
    pub target: AlertTarget,
    /// The alerts that have had no all-clear yet, by cause.
    pub open: BTreeMap<String, Arc<AlertMessage>>,
    /// Messages that the webhook has not accepted yet, oldest first.
    pub queue: Vec<Arc<AlertMessage>>,
}

impl Alert {
    #[must_use]
    pub fn new(target: AlertTarget) -> Self {
        Self { target, open: BTreeMap::new(), queue: Vec::new() }
    }
}

/// An alert or an all-clear for the problems that share one cause.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct AlertMessage {
    /// The same in every delivery attempt, so that a receiver can drop duplicates.
    pub id: Id,
    pub cause: String,
    pub is_resolved: bool,
    pub created: Timestamp,
    /// When the problem was first seen.
    pub since: Timestamp,
    /// The most important one first.
    pub problems: Vec<AlertProblem>,
    /// The number of further problems that are not listed.
    pub omitted: u64,
}

/// A problem as a message records it.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct AlertProblem {
    pub kind: String,
    pub object: String,
    pub message: String,
    pub hint: String,
}
