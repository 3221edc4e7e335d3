//! Starts the store's tasks and threads, and provides its randomness.
//!
//! Everything that could make two runs differ goes through this module, [`crate::disk`] or
//! [`crate::transport`]. The simulation can therefore run a whole store on one thread.

use std::io;
use std::pin::Pin;
use std::task::{Context, Poll};
use std::thread::JoinHandle;

use futures::FutureExt;
use futures::future::BoxFuture;
use ring::rand::{SecureRandom, SystemRandom};
use tokio::sync::oneshot;

use crate::limits::BACKGROUND_NICE;
#[cfg(test)]
use crate::simulation::Process;

/// Runs a task on the current runtime. The process exits if it panics.
pub(crate) fn spawn<T: Send + 'static>(
    name: &'static str,
    work: impl Future<Output = T> + Send + 'static,
) -> oneshot::Receiver<T> {
    let (done, result) = oneshot::channel();
    let task = async move {
        let value = work.await;
        drop(done.send(value));
    };
    spawn_boxed(name, task.boxed());
    result
}

fn spawn_boxed(name: &'static str, task: BoxFuture<'static, ()>) {
    #[cfg(test)]
    if let Some(process) = Process::current() {
        return process.spawn(task);
    }
    tokio::spawn(supervision::essential(name, task));
}

/// Work on another thread. It runs to its end even if this is dropped.
#[must_use]
pub(crate) struct Job<T>(oneshot::Receiver<io::Result<T>>);

type Work = Box<dyn FnOnce() + Send>;

impl<T: Send + 'static> Job<T> {
    fn start(work: impl FnOnce() -> io::Result<T> + Send + 'static, run: fn(Work)) -> Self {
        let (done, result) = oneshot::channel();
        let work: Work = Box::new(move || drop(done.send(work())));

        #[cfg(test)]
        if let Some(process) = Process::current() {
            process.spawn(process.job_delay().map(|()| work()).boxed());
            return Self(result);
        }
        run(work);
        Self(result)
    }

    pub(crate) fn is_finished(&self) -> bool {
        !self.0.is_empty()
    }
}

impl<T> Future for Job<T> {
    type Output = io::Result<T>;

    fn poll(mut self: Pin<&mut Self>, context: &mut Context<'_>) -> Poll<io::Result<T>> {
        let lost = |_| Err(io::Error::other("a thread of the store could not start, or panicked"));
        self.0.poll_unpin(context).map(|result| result.unwrap_or_else(lost))
    }
}

/// Runs file operations, which must not block Raft's thread.
pub(crate) fn blocking<T: Send + 'static>(
    work: impl FnOnce() -> io::Result<T> + Send + 'static,
) -> Job<T> {
    Job::start(work, |work| drop(tokio::task::spawn_blocking(work)))
}

/// Runs a long computation at a low priority. The blocking pool wouldn't do, because its threads
/// inherit the high priority of Raft's thread.
pub(crate) fn background<T: Send + 'static>(
    work: impl FnOnce() -> io::Result<T> + Send + 'static,
) -> Job<T> {
    Job::start(work, |work| {
        let lowered = move || {
            drop(set_niceness(BACKGROUND_NICE));
            work();
        };
        drop(std::thread::Builder::new().name("raft-check".to_owned()).spawn(lowered));
    })
}

pub(crate) fn set_niceness(niceness: i32) -> io::Result<()> {
    Ok(rustix::process::setpriority_process(Some(rustix::thread::gettid()), niceness)?)
}

/// A loop that may block, on a thread of its own. Dropping this waits until the loop has ended.
pub(crate) struct LoopThread(Option<JoinHandle<()>>);

impl LoopThread {
    pub(crate) fn start(name: &'static str, work: BoxFuture<'static, ()>) -> io::Result<Self> {
        #[cfg(test)]
        if let Some(process) = Process::current() {
            process.spawn(work);
            return Ok(Self(None));
        }

        let runtime = tokio::runtime::Builder::new_current_thread().enable_time().build()?;
        let run = move || supervision::essential_blocking(name, || runtime.block_on(work));
        let thread_name = name.trim_start_matches("raft-").to_owned();
        Ok(Self(Some(std::thread::Builder::new().name(thread_name).spawn(run)?)))
    }
}

impl Drop for LoopThread {
    fn drop(&mut self) {
        if self.0.take().is_some_and(|thread| thread.join().is_err()) {
            tracing::error!("a thread of the store panicked");
        }
    }
}

/// `true` if the caller runs in the simulation, which has no threads.
pub(crate) fn is_simulated() -> bool {
    cfg_select! {
        test => Process::current().is_some(),
        _ => false,
    }
}

/// Takes the time that a simulated disk needs. A real disk blocks instead.
pub(crate) async fn disk_delay() {
    #[cfg(test)]
    if let Some(process) = Process::current() {
        process.disk_delay().await;
    }
}

/// Returns `None` if the system has no entropy.
pub(crate) fn random_bytes<const N: usize>() -> Option<[u8; N]> {
    #[cfg(test)]
    if let Some(process) = Process::current() {
        return Some(std::array::from_fn(|_| process.random_below(256) as u8));
    }

    let mut bytes = [0; N];
    SystemRandom::new().fill(&mut bytes).ok()?;
    Some(bytes)
}

/// Marks a rare path. The simulation fails unless its seeds reach each one that it lists.
#[cfg_attr(not(test), expect(unused_variables))]
pub(crate) fn reached(path: &'static str) {
    #[cfg(test)]
    crate::simulation::count(path);
}
