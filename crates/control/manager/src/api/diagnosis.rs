//! Diagnoses a service for a caller, and adds the log lines that the diagnosis asks for.
//!
//! Whoever may see a service may read its logs, and a finding never names a task of another stack.
//! Alerts and metrics don't come through here, so they never contain logs.

use std::collections::VecDeque;
use std::future::ready;
use std::sync::Arc;

use base::Millis;
use futures::StreamExt;
use interfaces::Clock;
use parking_lot::Mutex;
use problems::{Finding, Topic};
use types::{Diagnosis, Service, ServiceReason, TaskId};

use super::ClusterRequest;
use super::logs::{LogItem, LogRequest};

/// The last log lines of failing tasks. Waiting commands and the dashboard ask for the same ones
/// over and over.
#[derive(Default)]
pub(super) struct LogTails(Mutex<VecDeque<LogTail>>);

struct LogTail {
    task: TaskId,
    lines: Arc<[String]>,
    /// On the monotonic clock.
    expires_at: Millis,
}

impl ClusterRequest {
    /// `live` are the service's reasons from [`Self::reachability_problems`].
    #[must_use]
    pub fn diagnose(
        &self,
        service: &Service,
        live: &[ServiceReason],
        topics: &[Topic],
    ) -> Option<Finding> {
        problems::diagnose(&self.view, service, live, topics, self.api.now())
    }

    /// Leaves the log out if its node doesn't send it in time.
    pub async fn quote_log(&self, finding: Finding) -> Diagnosis {
        match finding.log_task() {
            Some(task) => finding.with_log(&self.log_tail(task).await),
            None => finding.with_log(&[]),
        }
    }

    async fn log_tail(&self, task: TaskId) -> Arc<[String]> {
        let tails = &self.api.log_tails.0;
        let start = self.api.clock.monotonic();
        tails.lock().retain(|it| start < it.expires_at);
        let known = tails.lock().iter().find(|it| it.task == task).map(|it| Arc::clone(&it.lines));
        if let Some(lines) = known {
            return lines;
        }

        let deadline = Millis(start.0 + LOG_WAIT.0);
        let lines: Arc<[String]> = self.read_log_tail(task, deadline).await.into();
        let now = self.api.clock.monotonic();
        let has_ended = self.view.task(task).is_some_and(|it| it.status.state.is_terminal());
        let expires_at = match has_ended && !lines.is_empty() && now < deadline {
            true => Millis::MAX,
            false => Millis(now.0 + INCOMPLETE_KEPT.0),
        };

        let mut tails = tails.lock();
        tails.truncate(TAILS_MAX - 1);
        tails.push_front(LogTail { task, lines: Arc::clone(&lines), expires_at });
        lines
    }

    async fn read_log_tail(&self, task: TaskId, deadline: Millis) -> Vec<String> {
        let targets = vec![task.to_string()];
        let tail = Some(Finding::LOG_LINES_MAX);
        let request = LogRequest { targets, tail, ..LogRequest::default() };
        let Ok(items) = self.logs(request).await else { return Vec::new() };

        let text = |item| match item {
            Ok(LogItem::Line(line)) => {
                let start = &line.data[..line.data.len().min(LINE_BYTES_MAX)];
                Some(String::from_utf8_lossy(start).into_owned())
            }
            _ => None,
        };
        let items = items.take_until(self.api.clock.sleep_until(deadline));
        let lines = items.filter_map(|item| ready(text(item)));
        lines.take(Finding::LOG_LINES_MAX as usize).collect().await
    }
}

/// A hung node delays `status` and the dashboard by this much, until it counts as down.
const LOG_WAIT: Millis = Millis::from_secs(2);
/// A tail that may still grow is read again after this time.
const INCOMPLETE_KEPT: Millis = Millis::from_secs(3);
/// Together, these keep the tails below 4 MiB of log text.
const TAILS_MAX: usize = 32;
const LINE_BYTES_MAX: usize = 2_048;
