//! Measures a service's requests for canaries, autoscaling and sleep.
//!
//! Reading the counters resets them, so a restart of webd or the daemon can lose a few seconds of
//! counts, but never repeats any.

use std::collections::BTreeMap;
use std::sync::Arc;
use std::time::Duration;

use parking_lot::Mutex;
use serde::{Deserialize, Serialize};
use tokio::time::Instant;
use types::delivery::RequestCounts;

/// A service counts as used for this long after a request, which limits the rate of reports.
pub(crate) const USE_LINGER: Duration = Duration::from_secs(1);

/// A client that leaves sooner has probably lost interest, rather than run into its timeout.
const ABANDONED_AFTER: Duration = Duration::from_secs(2);

/// One service's requests since the previous reading.
#[derive(Debug, Default, Serialize, Deserialize)]
pub(crate) struct Reading {
    /// The mean number of requests in progress, in thousandths.
    pub in_progress_milli: u64,
    pub tasks: BTreeMap<String, RequestCounts>,
}

pub(crate) struct Meter(Mutex<Totals>);

struct Totals {
    read_at: Instant,
    in_progress: u32,
    /// The time that all requests together have been in progress from `read_at` to `summed_at`.
    busy: Duration,
    summed_at: Instant,
    last_end: Option<Instant>,
    tasks: BTreeMap<String, RequestCounts>,
}

impl Totals {
    fn advance(&mut self) -> Instant {
        let now = Instant::now();
        self.busy += (now - self.summed_at) * self.in_progress;
        self.summed_at = now;
        now
    }

    fn is_used(&self) -> bool {
        self.in_progress > 0 || self.last_end.is_some_and(|end| end.elapsed() < USE_LINGER)
    }
}

impl Default for Meter {
    fn default() -> Self {
        let now = Instant::now();
        Self(Mutex::new(Totals {
            read_at: now,
            in_progress: 0,
            busy: Duration::ZERO,
            summed_at: now,
            last_end: None,
            tasks: BTreeMap::new(),
        }))
    }
}

impl Meter {
    pub(crate) fn begin(self: Arc<Self>, counts_errors: bool) -> MeteredRequest {
        let mut totals = self.0.lock();
        let was_idle = !totals.is_used();
        totals.advance();
        totals.in_progress += 1;
        drop(totals);

        MeteredRequest { meter: self, counts_errors, was_idle }
    }

    pub(crate) fn is_used(&self) -> bool {
        self.0.lock().is_used()
    }

    pub(crate) fn take(&self) -> Reading {
        let mut totals = self.0.lock();
        let now = totals.advance();
        let period = now - std::mem::replace(&mut totals.read_at, now);
        let busy = std::mem::take(&mut totals.busy);

        Reading {
            in_progress_milli: (busy.as_nanos() * 1_000 / period.as_nanos().max(1)) as u64,
            tasks: std::mem::take(&mut totals.tasks),
        }
    }
}

/// A request, which is in progress until this is dropped.
pub(crate) struct MeteredRequest {
    meter: Arc<Meter>,
    counts_errors: bool,
    /// The service wasn't in use before this request.
    pub was_idle: bool,
}

impl MeteredRequest {
    pub(crate) fn count_attempt(&self, task: &str, is_error: bool) {
        if self.counts_errors {
            let attempt = RequestCounts { attempts: 1, errors: is_error.into() };
            *self.meter.0.lock().tasks.entry(task.to_owned()).or_default() += attempt;
        }
    }

    /// Starts an attempt that counts as failed if the client gives up on it.
    pub(crate) fn await_response<'a>(&'a self, task: &'a str) -> AwaitedResponse<'a> {
        AwaitedResponse { request: self, task, since: self.counts_errors.then(Instant::now) }
    }

    /// For an attempt that has been counted as a success, and whose response may still break off.
    pub(crate) fn success_of(&self, task: &str) -> Option<CountedSuccess> {
        let success = || CountedSuccess { meter: Arc::clone(&self.meter), task: task.to_owned() };
        self.counts_errors.then(success)
    }
}

pub(crate) struct AwaitedResponse<'a> {
    request: &'a MeteredRequest,
    task: &'a str,
    since: Option<Instant>,
}

impl AwaitedResponse<'_> {
    /// The attempt has a result, which the caller counts.
    pub(crate) fn end(mut self) {
        self.since = None;
    }
}

impl Drop for AwaitedResponse<'_> {
    fn drop(&mut self) {
        if self.since.is_some_and(|since| since.elapsed() >= ABANDONED_AFTER) {
            self.request.count_attempt(self.task, true);
        }
    }
}

pub(crate) struct CountedSuccess {
    meter: Arc<Meter>,
    task: String,
}

impl CountedSuccess {
    pub(crate) fn turn_into_error(self) {
        let mut totals = self.meter.0.lock();
        let counts = totals.tasks.entry(self.task).or_default();
        counts.errors += 1;
        // The success may have been in an earlier reading.
        counts.attempts = counts.attempts.max(counts.errors);
    }
}

impl Drop for MeteredRequest {
    fn drop(&mut self) {
        let mut totals = self.meter.0.lock();
        totals.last_end = Some(totals.advance());
        totals.in_progress -= 1;
    }
}

#[cfg(test)]
mod tests {
    use tokio::time::advance;

    use super::*;

    #[tokio::test(start_paused = true)]
    async fn requests_in_progress_are_averaged_over_time() {
        let meter = Arc::new(Meter::default());
        let _long = Arc::clone(&meter).begin(false);
        let short = Arc::clone(&meter).begin(false);
        advance(Duration::from_secs(2)).await;
        drop(short);
        advance(Duration::from_secs(8)).await;
        assert_eq!(meter.take().in_progress_milli, 1_200);

        advance(Duration::from_secs(3)).await;
        assert_eq!(meter.take().in_progress_milli, 1_000);
    }

    #[tokio::test(start_paused = true)]
    async fn abandoned_requests_and_broken_responses_are_errors() {
        let meter = Arc::new(Meter::default());
        let request = Arc::clone(&meter).begin(true);
        let counts = || meter.take().tasks.get("a").map(|it| (it.attempts, it.errors));

        let [impatient, answered, abandoned] = [(); 3].map(|()| request.await_response("a"));
        advance(Duration::from_millis(1_999)).await;
        drop(impatient);
        advance(Duration::from_millis(1)).await;
        answered.end();
        assert_eq!(counts(), None);
        drop(abandoned);
        assert_eq!(counts(), Some((1, 1)));

        request.count_attempt("a", false);
        request.count_attempt("a", false);
        request.success_of("a").unwrap().turn_into_error();
        assert_eq!(counts(), Some((2, 1)));
        request.success_of("a").unwrap().turn_into_error();
        assert_eq!(counts(), Some((1, 1)));
    }

    #[tokio::test(start_paused = true)]
    async fn a_service_is_used_until_shortly_after_its_last_request() {
        let meter = Arc::new(Meter::default());
        let open = Arc::clone(&meter).begin(false);
        advance(Duration::from_secs(3_600)).await;
        assert!(open.was_idle && meter.is_used());

        drop(open);
        assert!(!Arc::clone(&meter).begin(false).was_idle);
        advance(USE_LINGER).await;
        assert!(!meter.is_used());
    }
}
