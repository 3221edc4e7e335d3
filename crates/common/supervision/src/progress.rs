//! Tracks whether the loops of this process make progress, for the watchdog.
//!
//! Each check wakes every supervised task, which must then finish a poll. That finds deadlocks,
//! endless computations and blocked runtimes, and never mistakes waiting for a hang. A loop whose
//! waits are all bounded also marks its turns, so that an `await` that never ends is found too.
//!
//! Time is counted in checks, so a process that was suspended doesn't appear to hang.

use std::future::poll_fn;
use std::sync::atomic::AtomicU32;
use std::sync::atomic::Ordering::SeqCst;
use std::sync::{Arc, Weak};

use futures::task::AtomicWaker;
use parking_lot::Mutex;

use crate::faults;

/// A loop is stalled if it is still busy after this many checks.
const CHECKS_MAX: u32 = 2;
/// The count of a loop that is between two turns.
const IDLE: u32 = u32::MAX;

static LOOPS: Mutex<Vec<Weak<Probe>>> = Mutex::new(Vec::new());

#[derive(Debug)]
struct Probe {
    name: &'static str,
    /// The checks since the last poll ended, or since the turn began.
    checks: AtomicU32,
    waker: AtomicWaker,
}

/// Lets a loop mark the work that it must finish in a bounded time.
#[derive(Debug)]
pub struct LoopProgress(Arc<Probe>);

/// One turn of a loop, which ends when this is dropped.
#[derive(Debug)]
#[must_use]
pub struct Turn<'a>(&'a Probe);

impl LoopProgress {
    #[must_use]
    pub fn new(name: &'static str) -> Self {
        let probe = Arc::new(Probe { name, checks: IDLE.into(), waker: AtomicWaker::new() });
        let mut loops = LOOPS.lock();
        if loops.len() == loops.capacity() {
            loops.retain(|probe| probe.strong_count() > 0);
            // Leaving as much room again keeps these scans rare.
            let running = loops.len();
            loops.reserve(running);
        }
        loops.push(Arc::downgrade(&probe));
        Self(probe)
    }

    pub fn begin_turn(&self) -> Turn<'_> {
        self.0.checks.store(0, SeqCst);
        Turn(&self.0)
    }
}

impl Drop for Turn<'_> {
    fn drop(&mut self) {
        self.0.checks.store(IDLE, SeqCst);
    }
}

/// Makes `work` respond to the checks. The caller must poll it whenever it is woken.
pub(crate) fn watched<F: Future>(name: &'static str, work: F) -> impl Future<Output = F::Output> {
    let LoopProgress(probe) = LoopProgress::new(name);
    probe.checks.store(0, SeqCst);

    let mut work = Box::pin(work);
    poll_fn(move |cx| {
        probe.waker.register(cx.waker());
        faults::point(name);
        let polled = work.as_mut().poll(cx);
        probe.checks.store(0, SeqCst);
        polled
    })
}

/// Checks every loop, and returns the names of those that are stalled.
pub(crate) fn find_stalled() -> Vec<&'static str> {
    let count = |checks: u32| (checks != IDLE).then(|| checks.min(CHECKS_MAX) + 1);
    let mut stalled = Vec::new();
    for probe in running() {
        if probe.checks.try_update(SeqCst, SeqCst, count).is_ok_and(|it| it >= CHECKS_MAX) {
            stalled.push(probe.name);
        }
    }
    wake_all();

    stalled.sort_unstable();
    stalled.dedup();
    stalled
}

pub(crate) fn wake_all() {
    running().iter().for_each(|probe| probe.waker.wake());
}

fn running() -> Vec<Arc<Probe>> {
    LOOPS.lock().iter().filter_map(Weak::upgrade).collect()
}

#[cfg(test)]
mod tests {
    use futures::FutureExt as _;

    use super::*;

    #[test]
    fn only_an_endless_turn_and_a_task_that_cannot_run_are_stalled() {
        let [_idle, busy, endless] = ["idle", "busy", "endless"].map(LoopProgress::new);
        let mut waiting = Box::pin(watched("waiting", std::future::pending::<()>()));
        let blocked = watched("blocked", async {});
        let mut check = || {
            assert!(waiting.as_mut().now_or_never().is_none());
            let _turn = busy.begin_turn();
            // The tests of the task group may share this process.
            find_stalled().into_iter().filter(|name| *name != "grouped").collect::<Vec<_>>()
        };

        let turn = endless.begin_turn();
        (0..CHECKS_MAX).for_each(|_| assert!(check().is_empty()));
        assert_eq!(check(), ["blocked", "endless"]);
        assert_eq!(check(), ["blocked", "endless"]);

        drop((turn, blocked));
        assert!(check().is_empty());
    }
}
