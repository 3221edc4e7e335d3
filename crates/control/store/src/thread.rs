//! The dedicated, high-priority thread that Raft runs on.
//!
//! Nothing on it may block. File I/O and the state machine have their own threads, so heartbeats
//! are answered even when every core is busy.

use std::future::Future;
use std::thread::JoinHandle;

use parking_lot::Mutex;
use tokio::runtime::Handle;
use tokio::sync::watch;

use crate::limits::RAFT_THREAD_NICE;

/// The running thread.
pub(crate) struct RaftThread {
    handle: Handle,
    stop: watch::Sender<bool>,
    thread: Mutex<Option<JoinHandle<()>>>,
}

impl RaftThread {
    pub(crate) fn start() -> std::io::Result<Self> {
        let (stop, stopped) = watch::channel(false);
        let runtime = tokio::runtime::Builder::new_current_thread().enable_all().build()?;
        let handle = runtime.handle().clone();
        let thread = std::thread::Builder::new().name("raft".to_owned()).spawn(move || {
            raise_priority();
            supervision::essential_blocking("raft", || runtime.block_on(until(stopped)));
            // openraft has already shut down, so cancel whatever is still running.
            runtime.shutdown_background();
        })?;
        Ok(Self { handle, stop, thread: Mutex::new(Some(thread)) })
    }

    /// Runs `future` on the thread and waits for it, from any other runtime.
    pub(crate) async fn run<T: Send + 'static>(
        &self,
        future: impl Future<Output = T> + Send + 'static,
    ) -> Option<T> {
        self.handle.spawn(future).await.ok()
    }

    /// Runs `future` on the thread, at most until the thread is stopped.
    pub(crate) fn spawn(&self, future: impl Future<Output = ()> + Send + 'static) {
        self.handle.spawn(future);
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

fn raise_priority() {
    let own = rustix::thread::gettid();
    if let Err(error) = rustix::process::setpriority_process(Some(own), RAFT_THREAD_NICE) {
        tracing::info!(%error, "cannot raise the priority of the Raft thread");
    }
}
