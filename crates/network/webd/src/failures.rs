//! Notices when a service's requests keep failing, so that the node can report it.
//!
//! A run of failures starts with one failed request, and ends once most requests succeed again or
//! none has failed for a while. It takes the same memory however many requests there are.

use std::time::{Duration, Instant};

use base::Millis;
use http::StatusCode;
use parking_lot::Mutex;
use types::ServiceId;
use types::web::FailedRequests;

/// The recent outcomes of one service's requests.
#[derive(Default)]
pub(crate) struct FailureTracker {
    last_success: Option<Instant>,
    run: Option<FailureRun>,
}

struct FailureRun {
    first: Instant,
    last: Instant,
    expires: Instant,
    status: Option<u16>,
    whole: Tally,
    /// The requests since `period_start`, which show whether the service has recovered.
    period: Tally,
    period_start: Instant,
    /// Once it is reported, a run stays so until it ends, so that the problem doesn't flap.
    is_confirmed: bool,
}

#[derive(Default)]
struct Tally {
    failed: u64,
    total: u64,
}

impl Tally {
    fn has_failed(&self, percent: u64) -> bool {
        self.failed * 100 >= self.total * percent
    }
}

impl FailureTracker {
    fn record_response(&mut self, status: StatusCode, started: Instant, now: Instant) {
        // These two blame the request, not the service.
        let excused = [StatusCode::NOT_IMPLEMENTED, StatusCode::HTTP_VERSION_NOT_SUPPORTED];
        if status.is_server_error() && !excused.contains(&status) {
            return self.record_failure(Some(status.as_u16()), started, now);
        }

        self.last_success = Some(now);
        if let Some(run) = &mut self.run {
            run.expires = run.last + QUIET_TIME;
        }
        self.count(0, now);
    }

    fn record_cancellation(&mut self, started: Instant, now: Instant) {
        let waited = now - started;
        let is_long_poll = waited >= LONG_POLL && self.last_success > Some(started);
        if waited >= PATIENCE_MIN && !is_long_poll {
            self.record_failure(None, started, now);
        }
    }

    fn record_failure(&mut self, status: Option<u16>, started: Instant, now: Instant) {
        self.run.take_if(|run| run.expires <= now);
        let run = self.run.get_or_insert_with(|| FailureRun {
            first: now,
            last: now,
            expires: now,
            status,
            whole: Tally::default(),
            period: Tally::default(),
            period_start: now,
            is_confirmed: false,
        });

        run.last = now;
        run.status = status;
        // The client's next attempt may take just as long to fail.
        run.expires = now + QUIET_TIME + (now - started).min(ATTEMPT_MAX);
        self.count(1, now);
    }

    fn count(&mut self, failed: u64, now: Instant) {
        let Some(run) = &mut self.run else { return };
        for tally in [&mut run.whole, &mut run.period] {
            tally.failed += failed;
            tally.total += 1;
        }

        if now - run.period_start >= PERIOD && run.period.total >= PERIOD_REQUESTS_MIN {
            let percent = if run.is_confirmed { RECOVERED_PERCENT } else { FAILING_PERCENT };
            run.period_start = now;
            if !std::mem::take(&mut run.period).has_failed(percent) {
                self.run = None;
            }
        }
    }

    /// Without any recent success, even a short run is reported. A client that spreads its
    /// requests over the nodes leaves only a few on each, and the leader adds them up.
    pub(crate) fn report(&mut self, service: ServiceId, now: Instant) -> Option<FailedRequests> {
        let run = self.run.as_mut().filter(|run| now < run.expires)?;
        let failed = FailedRequests {
            service,
            count: u32::try_from(run.whole.failed).unwrap_or(u32::MAX),
            first_age: Millis::from_duration(now - run.first),
            last_age: Millis::from_duration(now - run.last),
            status: run.status,
        };

        run.is_confirmed |= failed.is_persistent() && run.whole.has_failed(FAILING_PERCENT);
        let only_fails =
            self.last_success.is_none_or(|at| at < run.first && now - at >= QUIET_TIME);
        (run.is_confirmed || only_fails).then_some(failed)
    }
}

/// A request that is waiting for its response. It is dropped early if the client gives up.
pub(crate) struct PendingRequest<'a> {
    tracker: &'a Mutex<FailureTracker>,
    started: Instant,
    status: Option<StatusCode>,
}

impl<'a> PendingRequest<'a> {
    pub(crate) fn new(tracker: &'a Mutex<FailureTracker>) -> Self {
        Self { tracker, started: Instant::now(), status: None }
    }

    pub(crate) fn set_status(&mut self, status: StatusCode) {
        self.status = Some(status);
    }
}

impl Drop for PendingRequest<'_> {
    fn drop(&mut self) {
        let now = Instant::now();
        match self.status {
            Some(status) => self.tracker.lock().record_response(status, self.started, now),
            None => self.tracker.lock().record_cancellation(self.started, now),
        }
    }
}

/// Below half, because an application whose database is gone often still serves its other pages.
const FAILING_PERCENT: u64 = 40;
const RECOVERED_PERCENT: u64 = 20;
const PERIOD: Duration = Duration::from_secs(5);
const PERIOD_REQUESTS_MIN: u64 = 5;
/// A run ends after this long without a failure.
const QUIET_TIME: Duration = Duration::from_secs(15);
const ATTEMPT_MAX: Duration = Duration::from_secs(60);
/// A client that leaves sooner has lost interest, rather than run into its timeout.
const PATIENCE_MIN: Duration = Duration::from_millis(750);
/// A request that waits this long while others succeed is probably meant to wait.
const LONG_POLL: Duration = Duration::from_secs(15);

#[cfg(test)]
mod tests {
    use super::*;

    /// Ends a request every `step` seconds, with a status or after the client has waited for some
    /// seconds. Returns the first and the last second in which that is a problem.
    fn problem(step: u64, outcome: impl Fn(u64) -> Result<u16, u64>) -> Option<(u64, u64)> {
        let start = Instant::now() + Duration::from_secs(100);
        let mut tracker = FailureTracker::default();
        let mut found = Vec::new();
        for second in 0..150 {
            let now = start + Duration::from_secs(second);
            match outcome(second) {
                _ if second % step != 0 || second > 100 => {}
                Ok(status) => tracker.record_response(status.try_into().unwrap(), now, now),
                Err(waited) => tracker.record_cancellation(now - Duration::from_secs(waited), now),
            }
            let report = tracker.report(ServiceId::MAX, now);
            found.extend(report.filter(FailedRequests::is_persistent).map(|_| second));
        }
        found.first().copied().zip(found.last().copied())
    }

    #[test]
    fn lasting_failures_are_reported_until_they_end() {
        assert_eq!(problem(1, |at| Ok(if at <= 40 { 500 } else { 200 })), Some((10, 44)));
        assert_eq!(problem(1, |at| Ok(if at % 2 == 0 { 502 } else { 200 })), Some((10, 114)));
        assert_eq!(problem(5, |at| if at <= 40 { Err(5) } else { Ok(200) }), Some((10, 54)));
    }

    #[test]
    fn stray_errors_restarts_and_long_polls_are_no_problem() {
        assert_eq!(problem(1, |at| Ok(if at % 5 == 0 { 500 } else { 200 })), None);
        assert_eq!(problem(1, |at| Ok(if at < 9 { 503 } else { 404 })), None);
        assert_eq!(problem(20, |_| Ok(500)), None);
        assert_eq!(problem(1, |at| if at % 10 == 0 { Ok(200) } else { Err(30) }), None);
        assert_eq!(problem(1, |_| Err(0)), None);
    }
}
