//! Collects the steps that loops keep retrying without success, so that a node can report them.
//!
//! A loop holds a [`Repair`] for each step that it retries, and records the result of every try.
//! That also logs the failure, once and not for every try.

use std::collections::BTreeMap;
use std::fmt::Display;
use std::sync::Arc;
use std::time::Duration;

use parking_lot::Mutex;
use tokio::time::Instant;

/// A repair can collide with a change that is still under way, and then succeeds at the next try.
const REPORT_AFTER: Duration = Duration::from_secs(8);
/// Each change of a report is written to the Raft log, and a cause may differ with every try.
const REWORD_PERIOD: Duration = Duration::from_secs(60);

/// The failures of a group of repairs. Clones share them.
#[derive(Clone, Debug, Default)]
pub struct FailingRepairs(Arc<Mutex<Failures>>);

#[derive(Debug, Default)]
struct Failures {
    last_id: u64,
    by_id: BTreeMap<u64, Failure>,
}

#[derive(Debug)]
struct Failure {
    since: Instant,
    message: String,
    /// When the message was set, once the failure has lasted long enough to be reported.
    reported_at: Option<Instant>,
}

/// One step that is retried until it works. Dropping it withdraws its failure.
#[derive(Debug)]
pub struct Repair {
    all: FailingRepairs,
    id: u64,
    action: String,
}

impl FailingRepairs {
    /// `action` completes the sentence "cannot ...".
    #[must_use]
    pub fn add(&self, action: impl Into<String>) -> Repair {
        let mut failures = self.0.lock();
        failures.last_id += 1;
        Repair { all: self.clone(), id: failures.last_id, action: action.into() }
    }

    /// Describes the repairs whose tries have all failed for a while, in a stable order.
    #[must_use]
    pub fn lasting(&self) -> Vec<String> {
        let failures = self.0.lock();
        let lasting = failures.by_id.values().filter(|failure| failure.reported_at.is_some());
        let mut messages = Vec::from_iter(lasting.map(|failure| failure.message.clone()));
        messages.sort();
        messages.dedup();
        messages
    }
}

impl Repair {
    /// Records the result of one try, and returns its value if it has succeeded.
    pub fn record<T>(&self, result: Result<T, impl Display>) -> Option<T> {
        match &result {
            Ok(_) => self.succeed(),
            Err(cause) => self.fail(cause),
        }
        result.ok()
    }

    pub fn succeed(&self) {
        self.all.0.lock().by_id.remove(&self.id);
    }

    pub fn fail(&self, cause: impl Display) {
        let message = format!("cannot {}: {cause:#}", self.action);
        let now = Instant::now();
        let mut failures = self.all.0.lock();
        let new = Failure { since: now, message: String::new(), reported_at: None };
        let failure = failures.by_id.entry(self.id).or_insert(new);
        if failure.reported_at.is_some_and(|at| now - at < REWORD_PERIOD) {
            return;
        }

        failure.reported_at = (now - failure.since >= REPORT_AFTER).then_some(now);
        let is_new = std::mem::replace(&mut failure.message, message.clone()) != message;
        drop(failures);
        if is_new {
            tracing::warn!("{message}");
        }
    }

    /// Returns `true` if the last try has failed.
    #[must_use]
    pub fn is_failing(&self) -> bool {
        self.all.0.lock().by_id.contains_key(&self.id)
    }
}

impl Drop for Repair {
    fn drop(&mut self) {
        self.succeed();
    }
}

#[cfg(test)]
mod tests {
    use tokio::time::advance;

    use super::*;

    #[tokio::test(start_paused = true)]
    async fn only_a_failure_that_is_seen_again_later_is_reported() {
        let all = FailingRepairs::default();
        let repair = all.add("write the key");
        repair.fail("disk full");
        advance(REPORT_AFTER).await;
        assert_eq!(all.lasting(), [""; 0], "one try proves nothing");

        repair.fail("disk full");
        assert_eq!(all.lasting(), ["cannot write the key: disk full"]);

        repair.succeed();
        repair.fail("disk full");
        assert_eq!(all.lasting(), [""; 0], "a success starts the wait again");
    }

    #[tokio::test(start_paused = true)]
    async fn a_report_keeps_its_wording_for_a_while_and_ends_with_its_loop() {
        let all = FailingRepairs::default();
        let repair = all.add("write the key");
        repair.fail("file 1");
        advance(REPORT_AFTER).await;
        repair.fail("file 2");
        repair.fail("file 3");
        assert_eq!(all.lasting(), ["cannot write the key: file 2"]);

        advance(REWORD_PERIOD).await;
        repair.fail("file 4");
        assert_eq!(all.lasting(), ["cannot write the key: file 4"]);

        drop(repair);
        assert_eq!(all.lasting(), [""; 0]);
    }
}
