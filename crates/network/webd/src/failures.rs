//! Notices when a service's requests keep failing, so that the node can report it.
//!
//! A run of failures starts with one failed request, and ends once most requests succeed again or
//! none has failed for a while. That while is longer if nothing suggests that the service has
//! recovered, because clients stop trying. It takes the same memory however many requests there
//! are.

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
    /// The duration and the end of the slowest recent success.
    slowest_success: Option<(Duration, Instant)>,
    backlog: Option<Backlog>,
    run: Option<FailureRun>,
}

/// The complete requests that have arrived since the last success, and are still waiting.
struct Backlog {
    /// At least one of them has been waiting ever since.
    since: Instant,
    count: usize,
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
    has_hung: bool,
    /// A request has recently succeeded, or a task has been replaced since the last failure.
    may_recover: bool,
}

impl FailureRun {
    fn has_expired(&self, now: Instant) -> bool {
        match self.is_confirmed && !self.may_recover {
            true => now >= self.last + OUTAGE_MEMORY,
            false => now >= self.expires,
        }
    }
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
    /// Returns the start of the backlog that the request has joined, which identifies it.
    fn join_backlog(&mut self, now: Instant) -> Instant {
        let backlog = self.backlog.get_or_insert(Backlog { since: now, count: 0 });
        backlog.count += 1;
        backlog.since
    }

    fn leave_backlog(&mut self, since: Instant) {
        if let Some(backlog) = self.backlog.as_mut().filter(|it| it.since == since) {
            backlog.count -= 1;
        }
        self.backlog.take_if(|it| it.count == 0);
    }

    /// Long polls keep this high, while a single stall is soon forgotten.
    fn usual_wait(&self, at: Instant) -> Duration {
        let recent = self.slowest_success.filter(|(_, end)| at < *end + SLOW_MEMORY);
        recent.map_or(Duration::ZERO, |(wait, _)| wait)
    }

    fn detect_hang(&mut self, now: Instant) {
        let Some(since) = self.backlog.as_ref().map(|it| it.since) else { return };
        if now - since >= HANG_TIME.max(self.usual_wait(since) + SLOW_MARGIN) {
            let run = self.extend_run(since, now);
            run.first = run.first.min(since);
            run.has_hung = true;
            run.is_confirmed = true;
        }
    }

    fn record_response(&mut self, status: StatusCode, started: Instant, now: Instant) {
        // These two blame the request, not the service.
        let excused = [StatusCode::NOT_IMPLEMENTED, StatusCode::HTTP_VERSION_NOT_SUPPORTED];
        if status.is_server_error() && !excused.contains(&status) {
            return self.record_failure(Some(status.as_u16()), started, now);
        }

        self.last_success = Some(now);
        if now - started + SLOW_MARGIN >= self.usual_wait(now) {
            self.slowest_success = Some((now - started, now));
        }
        self.backlog = None;
        self.run.take_if(|run| run.whole.failed == 0);
        if let Some(run) = &mut self.run {
            run.may_recover = true;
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

    /// A response has broken off, after it was recorded with this status.
    pub(crate) fn record_break(&mut self, status: StatusCode, now: Instant) {
        self.record_failure(Some(status.as_u16()), now, now);
    }

    pub(crate) fn record_replacement(&mut self) {
        if let Some(run) = &mut self.run {
            run.may_recover = true;
        }
    }

    fn record_failure(&mut self, status: Option<u16>, started: Instant, now: Instant) {
        self.extend_run(started, now).status = status;
        self.count(1, now);
    }

    fn extend_run(&mut self, started: Instant, now: Instant) -> &mut FailureRun {
        self.run.take_if(|run| run.has_expired(now));
        let run = self.run.get_or_insert_with(|| FailureRun {
            first: now,
            last: now,
            expires: now,
            status: None,
            whole: Tally::default(),
            period: Tally::default(),
            period_start: now,
            is_confirmed: false,
            has_hung: false,
            may_recover: false,
        });

        run.last = now;
        run.may_recover = self.last_success.is_some_and(|at| now - at < PERIOD);
        // The client's next attempt may take just as long to fail.
        run.expires = now + QUIET_TIME + (now - started).min(ATTEMPT_MAX);
        run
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
        self.detect_hang(now);

        let run = self.run.as_mut().filter(|run| !run.has_expired(now))?;
        let count = run.whole.failed + if run.has_hung { HANG_WEIGHT } else { 0 };
        let failed = FailedRequests {
            service,
            count: u32::try_from(count).unwrap_or(u32::MAX),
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
    /// When the request's body was complete. Until then, a delay isn't the service's fault.
    started: Option<Instant>,
    backlog: Option<Instant>,
    status: Option<StatusCode>,
}

impl<'a> PendingRequest<'a> {
    pub(crate) fn new(tracker: &'a Mutex<FailureTracker>) -> Self {
        Self { tracker, started: None, backlog: None, status: None }
    }

    pub(crate) fn start_waiting(&mut self) {
        let now = Instant::now();
        self.started = Some(now);
        self.backlog = Some(self.tracker.lock().join_backlog(now));
    }

    pub(crate) fn set_status(&mut self, status: StatusCode) {
        self.status = Some(status);
    }
}

impl Drop for PendingRequest<'_> {
    fn drop(&mut self) {
        let now = Instant::now();
        let started = self.started.unwrap_or(now);
        let mut tracker = self.tracker.lock();
        if let Some(since) = self.backlog {
            tracker.leave_backlog(since);
        }

        match self.status {
            Some(status) => tracker.record_response(status, started, now),
            None => tracker.record_cancellation(started, now),
        }
    }
}

/// Below half, because an application whose database is gone often still serves its other pages.
const FAILING_PERCENT: u64 = 40;
const RECOVERED_PERCENT: u64 = 20;
const SLOW_MEMORY: Duration = Duration::from_secs(120);
const PERIOD: Duration = Duration::from_secs(5);
const PERIOD_REQUESTS_MIN: u64 = 5;
/// A run ends after this long without a failure.
const QUIET_TIME: Duration = Duration::from_secs(15);
/// The clients may be using other nodes by now, so even an outage is forgotten in the end.
const OUTAGE_MEMORY: Duration = Duration::from_secs(15 * 60);
const ATTEMPT_MAX: Duration = Duration::from_secs(60);
/// A client that leaves sooner has lost interest, rather than run into its timeout.
const PATIENCE_MIN: Duration = Duration::from_millis(750);
/// A request that waits this long while others succeed is probably meant to wait.
const LONG_POLL: Duration = Duration::from_secs(15);
/// A service hangs if requests wait this long, and `SLOW_MARGIN` longer than any success took.
const HANG_TIME: Duration = Duration::from_secs(20);
const SLOW_MARGIN: Duration = Duration::from_secs(5);
/// A hang counts as enough failures to be persistent, since its only client may never try again.
const HANG_WEIGHT: u64 = 3;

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
    fn an_outage_outlasts_its_traffic() {
        assert_eq!(problem(1, |_| Ok(502)), Some((10, 149)));
    }

    #[test]
    fn responses_that_break_off_are_reported() {
        let start = Instant::now();
        let mut tracker = FailureTracker::default();
        let mut now = start;
        while now < start + Duration::from_secs(12) {
            now += Duration::from_secs(1);
            tracker.record_response(StatusCode::OK, now, now);
            tracker.record_break(StatusCode::OK, now);
        }
        let report = tracker.report(ServiceId::MAX, now).unwrap();
        assert!(report.is_persistent() && report.status == Some(200));
    }

    #[test]
    fn a_hang_is_reported_unless_the_service_is_known_to_be_slow() {
        let start = Instant::now();
        let at = |second: u64| start + Duration::from_secs(second);
        let fails = |tracker: &mut FailureTracker, second: u64| {
            tracker.report(ServiceId::MAX, at(second)).is_some_and(|it| it.is_persistent())
        };
        let mut tracker = FailureTracker::default();

        let first = tracker.join_backlog(at(0));
        assert!(!fails(&mut tracker, 19));
        assert!(fails(&mut tracker, 20));
        tracker.record_response(StatusCode::OK, at(0), at(30));
        assert!(!fails(&mut tracker, 30));

        let second = tracker.join_backlog(at(100));
        tracker.leave_backlog(first);
        assert!(!fails(&mut tracker, 131));
        assert!(fails(&mut tracker, 135));

        tracker.leave_backlog(second);
        tracker.record_cancellation(at(100), at(140));
        assert!(fails(&mut tracker, 150), "it lasts through the client's next attempt");
        tracker.record_replacement();
        assert!(!fails(&mut tracker, 200));

        tracker.join_backlog(at(300));
        assert!(fails(&mut tracker, 320), "the slow response is forgotten");
    }

    #[test]
    fn a_request_waits_only_once_its_body_is_complete() {
        let tracker = Mutex::new(FailureTracker::default());
        let later = Instant::now() + Duration::from_secs(60);
        let mut request = PendingRequest::new(&tracker);
        assert_eq!(tracker.lock().report(ServiceId::MAX, later), None);

        request.start_waiting();
        assert!(tracker.lock().report(ServiceId::MAX, later).is_some());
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
