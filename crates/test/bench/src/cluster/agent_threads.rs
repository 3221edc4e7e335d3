//! The threads that run the simulated agents.
//!
//! An agent has four sockets, so thousands of agents exceed a process's limit on open files, which
//! even root can't raise in a container. That limit applies to a table of file descriptors, and
//! each thread has its own. A socket must therefore stay on the thread that opened it.

use std::future::Future;
use std::num::NonZero;
use std::path::Path;
use std::thread::JoinHandle;

use anyhow::{Context, Result};
use integration::in_namespace;
use nix::sched::{CloneFlags, unshare};
use tokio::runtime::{Builder, Handle};
use tokio::sync::oneshot;

/// This fits a limit of 20,000 open files, also while the agents reconnect.
const AGENTS_PER_THREAD_MAX: usize = 4_000;

pub(super) struct AgentThreads(Vec<AgentThread>);

struct AgentThread {
    runtime: Handle,
    /// The thread ends when this is dropped.
    stop: oneshot::Sender<()>,
    thread: JoinHandle<()>,
}

impl AgentThreads {
    /// Starts enough threads for this many agents, in a network namespace. An agent can only wake
    /// the runtimes that exist by then.
    pub(super) fn start(namespace: &Path, agents: usize) -> Result<Self> {
        let cores = std::thread::available_parallelism().map_or(1, NonZero::get);
        let count = cores.max(agents.div_ceil(AGENTS_PER_THREAD_MAX));
        let threads = (0..count).map(|_| in_namespace(namespace, AgentThread::start));
        Ok(Self(threads.collect::<Result<_>>()?))
    }

    /// Runs `work` on the thread of the agent with this number.
    pub(super) fn spawn<T: Send + 'static>(
        &self,
        agent: usize,
        work: impl Future<Output = T> + Send + 'static,
    ) -> tokio::task::JoinHandle<T> {
        self.0[agent % self.0.len()].runtime.spawn(work)
    }
}

impl Drop for AgentThreads {
    fn drop(&mut self) {
        for AgentThread { stop, thread, .. } in self.0.drain(..) {
            drop(stop);
            let _ = thread.join();
        }
    }
}

impl AgentThread {
    fn start() -> Result<Self> {
        // The new table starts as a copy. The runtime is built first, so that its waker has the
        // same descriptor on both sides.
        let runtime = Builder::new_current_thread().max_blocking_threads(1).enable_all().build()?;
        let handle = runtime.handle().clone();
        let (stop, stopped) = oneshot::channel();
        let (report, reported) = oneshot::channel();

        let thread = std::thread::spawn(move || {
            let _ = report.send(unshare(CloneFlags::CLONE_FILES));
            let _ = runtime.block_on(stopped);
        });
        reported.blocking_recv()?.context("cannot give a thread its own file descriptors")?;
        Ok(Self { runtime: handle, stop, thread })
    }
}
