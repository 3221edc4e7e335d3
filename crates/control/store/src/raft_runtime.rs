//! Supervises the tasks that openraft spawns: its core, timers, replication and state machine.
//!
//! Otherwise a manager would keep running after one of them had panicked, and might stay the leader
//! without replicating. Timers and channels are passed on to openraft's runtime for tokio.

use std::time::Duration;

use openraft::{AsyncRuntime, OptionalSend};
use openraft_rt_tokio::TokioRuntime;
use tokio::sync::oneshot;

use crate::tasks;

/// The runtime whose random numbers decide the election timeouts.
#[cfg(not(test))]
type RandomSource = TokioRuntime;
#[cfg(test)]
type RandomSource = openraft_rt::deterministic_rng::DeterministicRng<TokioRuntime>;

#[derive(Debug)]
pub(crate) struct SupervisedRuntime(TokioRuntime);

impl AsyncRuntime for SupervisedRuntime {
    type Instant = <TokioRuntime as AsyncRuntime>::Instant;
    type JoinError = oneshot::error::RecvError;
    type JoinHandle<T: OptionalSend + 'static> = oneshot::Receiver<T>;
    type Mpsc = <TokioRuntime as AsyncRuntime>::Mpsc;
    type Mutex<T: OptionalSend + 'static> = <TokioRuntime as AsyncRuntime>::Mutex<T>;
    type Oneshot = <TokioRuntime as AsyncRuntime>::Oneshot;
    type Sleep = <TokioRuntime as AsyncRuntime>::Sleep;
    type ThreadLocalRng = <RandomSource as AsyncRuntime>::ThreadLocalRng;
    type Timeout<R, F: Future<Output = R> + OptionalSend> =
        <TokioRuntime as AsyncRuntime>::Timeout<R, F>;
    type TimeoutError = <TokioRuntime as AsyncRuntime>::TimeoutError;
    type Watch = <TokioRuntime as AsyncRuntime>::Watch;

    fn spawn<F>(work: F) -> Self::JoinHandle<F::Output>
    where
        F: Future + OptionalSend + 'static,
        F::Output: OptionalSend + 'static,
    {
        tasks::spawn("raft-core", work)
    }

    fn new(threads: usize) -> Self {
        Self(TokioRuntime::new(threads))
    }

    fn block_on<F: Future<Output = T>, T>(&mut self, work: F) -> T {
        self.0.block_on(work)
    }

    fn sleep(time: Duration) -> Self::Sleep {
        TokioRuntime::sleep(time)
    }

    fn sleep_until(at: Self::Instant) -> Self::Sleep {
        TokioRuntime::sleep_until(at)
    }

    fn timeout<R, F: Future<Output = R> + OptionalSend>(
        time: Duration,
        work: F,
    ) -> Self::Timeout<R, F> {
        TokioRuntime::timeout(time, work)
    }

    fn timeout_at<R, F: Future<Output = R> + OptionalSend>(
        at: Self::Instant,
        work: F,
    ) -> Self::Timeout<R, F> {
        TokioRuntime::timeout_at(at, work)
    }

    /// A task is only cancelled together with its whole runtime, and then nobody is left to ask.
    fn is_panic(_: &Self::JoinError) -> bool {
        true
    }

    #[cfg(not(test))]
    fn thread_rng() -> Self::ThreadLocalRng {
        RandomSource::thread_rng()
    }

    #[cfg(test)]
    fn thread_rng() -> Self::ThreadLocalRng {
        let seed = u64::from_le_bytes(tasks::random_bytes().unwrap());
        let seeded = RandomSource::scope(seed, async { RandomSource::thread_rng() });
        futures::FutureExt::now_or_never(seeded).unwrap()
    }
}
