//! The dedicated, high-priority thread that Raft runs on.
//!
//! Nothing on it may block. File I/O and the state machine have their own threads, so heartbeats
//! are answered even when every core is busy.

use std::future::Future;
use std::thread::JoinHandle;

use parking_lot::Mutex;
use tokio::runtime::Handle;
use tokio::sync::{oneshot, watch};

use crate::limits::RAFT_THREAD_NICE;
use crate::tasks;

/// The running thread.
pub(crate) struct RaftThread {
    /// `None` in the simulation.
    handle: Option<Handle>,
    stop: watch::Sender<bool>,
    thread: Mutex<Option<JoinHandle<()>>>,
}

impl RaftThread {
    pub(crate) fn start() -> std::io::Result<Self> {
        let (stop, stopped) = watch::channel(false);
        if tasks::is_simulated() {
            return Ok(Self { handle: None, stop, thread: Mutex::default() });
        }

        let runtime = tokio::runtime::Builder::new_current_thread().enable_all().build()?;
        let handle = Some(runtime.handle().clone());
        let thread = std::thread::Builder::new().name("raft".to_owned()).spawn(move || {
            if let Err(error) = tasks::set_niceness(RAFT_THREAD_NICE) {
                tracing::info!(%error, "cannot raise the priority of the Raft thread");
            }
            supervision::essential_blocking("raft", || runtime.block_on(until(stopped)));
            // openraft has already shut down, so cancel whatever is still running.
            runtime.shutdown_background();
        })?;
        Ok(Self { handle, stop, thread: Mutex::new(Some(thread)) })
    }

    /// Runs `future` on the thread, at most until the thread is stopped.
    pub(crate) fn spawn<T: Send + 'static>(
        &self,
        name: &'static str,
        future: impl Future<Output = T> + Send + 'static,
    ) -> oneshot::Receiver<T> {
        let _entered = self.handle.as_ref().map(Handle::enter);
        tasks::spawn(name, future)
    }

    /// Ends the thread and waits for it. Calling it again does nothing.
    pub(crate) fn stop(&self) {
        self.stop.send_replace(true);
        let thread = self.thread.lock().take();
        if let Some(thread) = thread
            && thread.thread().id() != std::thread::current().id()
            && thread.join().is_err()
        {
            tracing::error!("raft thread panicked");
        }
    }
}

impl Drop for RaftThread {
    fn drop(&mut self) {
        self.stop();
    }
}

async fn until(mut stopped: watch::Receiver<bool>) {
    // An error means that the owner is gone, which is a stop as well.
    drop(stopped.wait_for(|stopped| *stopped).await);
}
