//! Decides when a target gets an alert, and when it gets the all-clear.
//!
//! Every manager keeps a timeline, so a new leader knows how long a problem has lasted. Which
//! alerts are open is stored in Raft.

use std::collections::BTreeMap;

use base::{IdGenerator, Millis, Timestamp};
use types::{Alert, AlertFormat, AlertMessage, AlertProblem, limits};

use crate::{Problem, ProblemKind, Urgency};

/// How long a problem must be gone before the all-clear, unless the target's delay is shorter.
const CLEAR_DELAY: Millis = Millis::from_secs(10);
/// A new leader sends no all-clear until the nodes have had time to report to it.
const LEADER_SETTLE_TIME: Millis = Millis::from_secs(10);
/// An election and the time that a silent node has before it is down.
const DOWN_WAIT: Millis = Millis::from_secs(25);
const PROBLEMS_PER_MESSAGE_MAX: usize = 10;
const TEXT_BYTES_MAX: usize = 300;

/// When each problem was seen. Durations use the monotonic clock.
#[derive(Debug, Default)]
pub struct ProblemTimeline {
    /// By the problems' own cause. It includes those that have recently gone.
    sightings: BTreeMap<String, Sighting>,
    leads_since: Option<Millis>,
    monotonic: Millis,
    now: Timestamp,
}

#[derive(Debug)]
struct Sighting {
    first_seen: Millis,
    since: Timestamp,
    gone_since: Option<Millis>,
    problems: Vec<Problem>,
}

/// The problems that belong in one message, each with its sighting.
type Group<'a> = Vec<(&'a Problem, &'a Sighting)>;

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
        let mut before = std::mem::take(&mut self.sightings);
        // The alert comes when the node is down, and can then list everything that it took with it.
        for problem in problems.into_iter().filter(|it| !it.is_disconnection()) {
            let sighting = self.sightings.entry(problem.own_cause.clone()).or_insert_with(|| {
                let known = before.remove(&problem.own_cause).filter(|it| it.gone_since.is_none());
                let (first_seen, since) =
                    known.map_or((monotonic, now), |it| (it.first_seen, it.since));
                Sighting { first_seen, since, gone_since: None, problems: Vec::new() }
            });
            sighting.problems.push(problem);
        }
        before
            .retain(|_, it| monotonic.0 < it.gone_since.get_or_insert(monotonic).0 + CLEAR_DELAY.0);
        self.sightings.append(&mut before);
    }

    /// Returns the messages that the leader should queue for a target now.
    #[must_use]
    pub fn due_messages(&self, alert: &Alert, ids: &mut IdGenerator) -> Vec<AlertMessage> {
        let Some(leads_since) = self.leads_since else { return Vec::new() };
        if alert.target.format == AlertFormat::Heartbeat {
            return Vec::new();
        }
        let mut groups = self.groups(alert);
        let is_present = |cause: &str| {
            // A node that is down reports nothing, which doesn't mean that it has recovered.
            let node = cause.strip_prefix("node/").and_then(|rest| rest.split_once('/'));
            let down = node.map(|(id, _)| format!("node/{id}/{}", ProblemKind::NodeDown.name()));
            groups.contains_key(cause) || down.is_some_and(|it| self.sightings.contains_key(&it))
        };
        let mut messages = Vec::new();
        for (cause, open) in &alert.open {
            if !is_present(cause) && self.has_lasted(leads_since, LEADER_SETTLE_TIME) {
                let id = ids.generate();
                let created = self.now;
                messages.push(AlertMessage { id, is_resolved: true, created, ..(**open).clone() });
            }
        }
        // A target can't be told that it is unreachable.
        let own = format!("alert/{}/", alert.target.name);
        groups.retain(|cause, group| {
            group.retain(|(_, sighting)| sighting.gone_since.is_none());
            group.sort_by_key(|(problem, _)| *problem);
            !alert.open.contains_key(*cause)
                && !cause.starts_with(&own)
                && self.is_due(group, alert)
        });
        let room = limits::ALERTS_OPEN_MAX.saturating_sub(alert.open.len());
        messages.extend(groups.into_iter().take(room).map(|(cause, group)| AlertMessage {
            id: ids.generate(),
            cause: cause.to_owned(),
            is_resolved: false,
            created: self.now,
            since: group.iter().map(|(_, sighting)| sighting.since).min().unwrap_or(self.now),
            problems: group.iter().take(PROBLEMS_PER_MESSAGE_MAX).map(|it| record(it.0)).collect(),
            omitted: group.len().saturating_sub(PROBLEMS_PER_MESSAGE_MAX) as u64,
        }));
        messages.truncate(limits::ALERTS_QUEUED_MAX.saturating_sub(alert.queue.len()));
        messages
    }

    fn has_lasted(&self, since: Millis, time: Millis) -> bool {
        self.monotonic.0 >= since.0 + time.0
    }

    /// A manager is unreachable before it counts as down. Its message waits for that, so that it
    /// can list everything that the node took with it. A new leader always delays replacements for
    /// a few seconds, which needs no message.
    fn is_due(&self, group: &Group<'_>, alert: &Alert) -> bool {
        let delay = alert.target.period;
        group.iter().any(|(problem, sighting)| match problem.kind {
            _ if problem.urgency == Urgency::Expected => false,
            ProblemKind::QuorumAtRisk | ProblemKind::ReplacementDelayed => {
                self.has_lasted(sighting.first_seen, delay.max(DOWN_WAIT))
            }
            _ => self.has_lasted(sighting.first_seen, delay),
        })
    }

    /// Sorts the problems by the message of this target that covers them, or that should.
    ///
    /// A problem stays with the message that has announced it. One that appears after its node's
    /// message was sent gets a message of its own.
    fn groups<'a>(&'a self, alert: &'a Alert) -> BTreeMap<&'a str, Group<'a>> {
        let of_nodes = alert.open.values().filter(|open| open.cause.ends_with("/down"));
        let announced: BTreeMap<(&str, &str), &str> = of_nodes
            .flat_map(|open| {
                open.problems.iter().map(|it| ((&*it.kind, &*it.object), open.cause.as_str()))
            })
            .collect();
        let patience = alert.target.period.min(CLEAR_DELAY);
        let is_recent =
            |it: &&Sighting| it.gone_since.is_none_or(|at| !self.has_lasted(at, patience));
        let mut groups: BTreeMap<&str, Group<'_>> = BTreeMap::new();
        for sighting in self.sightings.values().filter(is_recent) {
            for problem in &sighting.problems {
                let is_apart = alert.open.contains_key(&problem.own_cause)
                    || alert.open.get(&problem.cause).is_some_and(|open| open.omitted == 0);
                let unannounced = if is_apart { &problem.own_cause } else { &problem.cause };
                // Two nodes can have the same name.
                let key = (problem.kind.name(), problem.subject.name.as_str());
                let known = announced.get(&key).filter(|cause| {
                    problem.kind != ProblemKind::NodeDown || **cause == problem.cause
                });
                groups
                    .entry(known.copied().unwrap_or(unannounced))
                    .or_default()
                    .push((problem, sighting));
            }
        }
        groups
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
