//! Holds the requests for a service that may be asleep, until it has a task.
//!
//! webd isn't told whether the service is asleep right now. That news could arrive after its last
//! task has left, and the requests in between would fail.

use std::time::Duration;

use http::StatusCode;
use supervision::Backoff;
use tokio::sync::{Semaphore, SemaphorePermit, watch};
use tokio::time::{Instant, sleep, timeout_at};

use crate::request::Rejection;

pub(crate) const HOLD_TIME_MAX: Duration = Duration::from_secs(60);
const HELD_MAX: usize = 1_000;
const RETRY_MIN: Duration = Duration::from_millis(5);
const RETRY_MAX: Duration = Duration::from_millis(100);
const TOO_MANY: Rejection =
    (StatusCode::SERVICE_UNAVAILABLE, "too many requests are waiting for the service to start");
const TOO_SLOW: Rejection = (StatusCode::SERVICE_UNAVAILABLE, "the service did not start in time");

/// The held requests of one service.
pub(crate) struct WakeQueue {
    state: watch::Sender<State>,
    places: Semaphore,
}

#[derive(Default)]
struct State {
    is_enabled: bool,
    has_tasks: bool,
}

impl Default for WakeQueue {
    fn default() -> Self {
        Self { state: watch::Sender::default(), places: Semaphore::new(HELD_MAX) }
    }
}

impl WakeQueue {
    pub(crate) fn is_enabled(&self) -> bool {
        self.state.borrow().is_enabled
    }

    pub(crate) fn set_enabled(&self, is_enabled: bool) {
        self.state.send_modify(|state| state.is_enabled = is_enabled);
    }

    pub(crate) fn set_has_tasks(&self, has_tasks: bool) {
        self.state.send_modify(|state| state.has_tasks = has_tasks);
    }

    pub(crate) fn hold(&self) -> Result<HeldRequest<'_>, Rejection> {
        Ok(HeldRequest {
            _place: self.places.try_acquire().map_err(|_| TOO_MANY)?,
            state: self.state.subscribe(),
            deadline: Instant::now() + HOLD_TIME_MAX,
            pause: Backoff::new(RETRY_MIN, RETRY_MAX),
        })
    }
}

pub(crate) struct HeldRequest<'a> {
    _place: SemaphorePermit<'a>,
    state: watch::Receiver<State>,
    deadline: Instant,
    pause: Backoff,
}

impl HeldRequest<'_> {
    /// Waits until another attempt is worthwhile.
    pub(crate) async fn wait(&mut self) -> Result<(), Rejection> {
        let deadline = self.deadline;
        let ready = async {
            sleep(self.pause.delay()).await;
            self.pause.grow();
            drop(self.state.wait_for(|state| state.has_tasks || !state.is_enabled).await);
        };
        timeout_at(deadline, ready).await.map_err(|_| TOO_SLOW)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[tokio::test(start_paused = true)]
    async fn the_number_of_held_requests_and_their_time_are_bounded() {
        let queue = WakeQueue::default();
        queue.set_enabled(true);
        let started = Instant::now();
        let mut held: Vec<_> = (0..HELD_MAX).map(|_| queue.hold().unwrap()).collect();
        assert_eq!(queue.hold().err(), Some(TOO_MANY));

        assert_eq!(held[0].wait().await, Err(TOO_SLOW));
        assert_eq!(started.elapsed().as_secs(), HOLD_TIME_MAX.as_secs());
        queue.set_has_tasks(true);
        assert_eq!(held[1].wait().await, Err(TOO_SLOW), "a task that keeps refusing");

        held.pop();
        assert_eq!(queue.hold().unwrap().wait().await, Ok(()));
    }
}
