//! Decides when a transfer has stalled. A transfer may take any time, as long as it keeps moving.

use std::future::{Future, poll_fn};
use std::io;
use std::pin::{Pin, pin};
use std::sync::Arc;
use std::task::{Context, Poll, ready};
use std::time::Duration;

use parking_lot::Mutex;
use tokio::time::{Instant, Sleep, sleep};

/// A transfer has made no progress within its limit.
#[derive(Clone, Copy, Debug, PartialEq, Eq, thiserror::Error)]
#[error("the transfer made no progress for {} s", limit.as_secs())]
pub struct Stalled {
    limit: Duration,
}

impl From<Stalled> for io::Error {
    fn from(stalled: Stalled) -> Self {
        Self::new(io::ErrorKind::TimedOut, stalled)
    }
}

/// When a transfer last moved. Clones share that time.
#[derive(Clone, Debug)]
pub struct Progress(Arc<Mutex<Instant>>);

impl Default for Progress {
    fn default() -> Self {
        Self(Arc::new(Mutex::new(Instant::now())))
    }
}

impl Progress {
    pub fn record(&self) {
        *self.0.lock() = Instant::now();
    }

    /// Runs `work` until it finishes, or until no progress has been recorded for `limit`.
    pub async fn timeout<F: Future>(&self, limit: Duration, work: F) -> Result<F::Output, Stalled> {
        let mut timer = StallTimer::new(self.clone(), limit);
        let mut work = pin!(work);
        poll_fn(|cx| match work.as_mut().poll(cx) {
            Poll::Ready(output) => Poll::Ready(Ok(output)),
            Poll::Pending => timer.poll_stalled(cx).map(Err),
        })
        .await
    }
}

/// Waits for a stall in two halves. The second half only starts once this process has seen the
/// first one end, so a process that was paused or starved doesn't blame its peer.
#[derive(Debug)]
pub(crate) struct StallTimer {
    pub(crate) progress: Progress,
    limit: Duration,
    sleep: Pin<Box<Sleep>>,
    /// The last progress at the time when the second half began.
    suspected_after: Option<Instant>,
}

impl StallTimer {
    pub(crate) fn new(progress: Progress, limit: Duration) -> Self {
        Self { progress, limit, sleep: Box::pin(sleep(limit / 2)), suspected_after: None }
    }

    pub(crate) fn poll_stalled(&mut self, cx: &mut Context<'_>) -> Poll<Stalled> {
        loop {
            ready!(self.sleep.as_mut().poll(cx));
            let last = *self.progress.0.lock();
            if self.suspected_after == Some(last) {
                return Poll::Ready(Stalled { limit: self.limit });
            }

            let now = Instant::now();
            let half = self.limit / 2;
            self.suspected_after = (last + half <= now).then_some(last);
            let start = if self.suspected_after.is_some() { now } else { last };
            self.sleep.as_mut().reset(start + half);
        }
    }
}

#[cfg(test)]
mod tests {
    use std::future::pending;

    use super::*;

    const LIMIT: Duration = Duration::from_secs(10);

    #[tokio::test(start_paused = true)]
    async fn the_limit_counts_from_the_last_progress() {
        let progress = Progress::default();
        let started = Instant::now();
        let work = async {
            for _ in 0..100 {
                sleep(Duration::from_secs(9)).await;
                progress.record();
            }
            pending::<()>().await;
        };

        assert_eq!(progress.timeout(LIMIT, work).await, Err(Stalled { limit: LIMIT }));
        assert_eq!(started.elapsed(), Duration::from_secs(900) + LIMIT);
    }

    #[tokio::test(start_paused = true)]
    async fn a_process_that_was_paused_gives_its_peer_time_to_respond() {
        let progress = Progress::default();
        let mut waiting = pin!(progress.timeout(LIMIT, pending::<()>()));
        assert!(futures::poll!(&mut waiting).is_pending());

        tokio::time::advance(LIMIT * 6).await;
        let resumed = Instant::now();
        assert!(waiting.await.is_err());
        assert_eq!(resumed.elapsed(), LIMIT / 2);
    }
}
