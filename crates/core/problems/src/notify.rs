//! Decides when a target gets an alert, and when it gets the all-clear.
//!
//! Every manager keeps a timeline, so a new leader knows how long a problem has lasted. Which
//! alerts are open is stored in Raft.

use std::collections::BTreeMap;

use base::{IdGenerator, Millis, Timestamp};
use types::{Alert, AlertFormat, AlertMessage, AlertProblem, limits};

use crate::Problem;

/// How long a problem must be gone before the all-clear, unless the target's delay is shorter.
const CLEAR_DELAY: Millis = Millis::from_secs(10);
/// A new leader sends no all-clear until the nodes have had time to report to it.
const LEADER_SETTLE_TIME: Millis = Millis::from_secs(10);
const PROBLEMS_PER_MESSAGE_MAX: usize = 10;
const TEXT_BYTES_MAX: usize = 300;

/// When each cause was seen. Durations use the monotonic clock.
#[derive(Debug, Default)]
pub struct ProblemTimeline {
    present: BTreeMap<String, PresentCause>,
    /// When each cause that has recently gone was first missing.
    gone: BTreeMap<String, Millis>,
    leads_since: Option<Millis>,
    monotonic: Millis,
    now: Timestamp,
}

#[derive(Debug)]
struct PresentCause {
    first_seen: Millis,
    since: Timestamp,
    problems: Vec<Problem>,
}

impl ProblemTimeline {
    /// Records the problems at one moment.
    pub fn observe(
        &mut self,
        problems: Vec<Problem>,
        is_leader: bool,
        (monotonic, now): (Millis, Timestamp),
    ) {
        self.monotonic = monotonic;
        self.now = now;
        self.leads_since = is_leader.then(|| self.leads_since.unwrap_or(monotonic));
        let mut before = std::mem::take(&mut self.present);
        for problem in problems {
            let cause = self.present.entry(problem.cause.clone()).or_insert_with(|| {
                let known = before.remove(&problem.cause).map(|it| (it.first_seen, it.since));
                let (first_seen, since) = known.unwrap_or((monotonic, now));
                PresentCause { first_seen, since, problems: Vec::new() }
            });
            cause.problems.push(problem);
        }
        self.gone.extend(before.into_keys().map(|cause| (cause, monotonic)));
        self.gone.retain(|_, at| monotonic.0 < at.0 + CLEAR_DELAY.0);
    }

    /// Returns the messages that the leader should queue for a target now.
    #[must_use]
    pub fn due_messages(&self, alert: &Alert, ids: &mut IdGenerator) -> Vec<AlertMessage> {
        let Some(leads_since) = self.leads_since else { return Vec::new() };
        if alert.target.format == AlertFormat::Heartbeat {
            return Vec::new();
        }
        let has_lasted = |since: Millis, time: Millis| self.monotonic.0 >= since.0 + time.0;
        let delay = alert.target.period;
        let mut messages = Vec::new();
        for (cause, open) in &alert.open {
            let is_clear = !self.present.contains_key(cause)
                && self.gone.get(cause).is_none_or(|at| has_lasted(*at, delay.min(CLEAR_DELAY)));
            if is_clear && has_lasted(leads_since, LEADER_SETTLE_TIME) {
                let id = ids.generate();
                let created = self.now;
                messages.push(AlertMessage { id, is_resolved: true, created, ..(**open).clone() });
            }
        }
        // A target can't be told that it is unreachable.
        let own = format!("alert/{}/", alert.target.name);
        let due = self.present.iter().filter(|(cause, present)| {
            has_lasted(present.first_seen, delay)
                && !alert.open.contains_key(*cause)
                && !cause.starts_with(&own)
        });
        let room = limits::ALERTS_OPEN_MAX.saturating_sub(alert.open.len());
        messages.extend(due.take(room).map(|(cause, present)| AlertMessage {
            id: ids.generate(),
            cause: cause.clone(),
            is_resolved: false,
            created: self.now,
            since: present.since,
            problems: present.problems.iter().take(PROBLEMS_PER_MESSAGE_MAX).map(record).collect(),
            omitted: present.problems.len().saturating_sub(PROBLEMS_PER_MESSAGE_MAX) as u64,
        }));
        messages.truncate(limits::ALERTS_QUEUED_MAX.saturating_sub(alert.queue.len()));
        messages
    }
}

fn record(problem: &Problem) -> AlertProblem {
    AlertProblem {
        kind: problem.kind.name().to_owned(),
        object: one_line(&problem.subject.name),
        message: one_line(&problem.message),
        hint: one_line(&problem.hint),
    }
}

/// Messages quote containers and workers, which must not be able to add lines or fill the log.
fn one_line(text: &str) -> String {
    let end = text.floor_char_boundary(TEXT_BYTES_MAX);
    let line = text[..end].chars().map(|c| if c.is_control() { ' ' } else { c });
    line.chain((end < text.len()).then_some('…')).collect()
}
