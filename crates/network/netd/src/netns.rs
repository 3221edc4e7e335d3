//! Runs work inside other network namespaces.
//!
//! Quick work runs on the calling thread, and work that may block on a helper thread. Work never
//! runs in the wrong namespace: if a thread cannot return to its own, the process exits and is
//! restarted.

use std::fs::File;
use std::io;
use std::os::unix::fs::MetadataExt;
use std::path::{Path, PathBuf};
use std::sync::mpsc::{Receiver, SyncSender, TrySendError, sync_channel};

use nix::sched::{CloneFlags, setns};
use process_setup::log_line;
use tokio::sync::oneshot;

/// A handle to the helper thread.
#[derive(Debug)]
pub(crate) struct NamespaceRunner {
    jobs: SyncSender<Job>,
    host_netns: File,
}

/// Identifies a namespace, whichever path leads to it.
pub(crate) type NamespaceId = (u64, u64);

struct Job {
    netns: PathBuf,
    work: Box<dyn FnOnce(io::Result<()>) + Send>,
}

impl NamespaceRunner {
    pub(crate) fn start() -> io::Result<Self> {
        let (jobs, receiver) = sync_channel(JOBS_MAX);
        let host_netns = File::open(OWN_NAMESPACE)?;
        let there = host_netns.try_clone()?;
        // The thread exits when the last sender is dropped, which is when the process exits.
        std::thread::Builder::new().name("netns".into()).stack_size(STACK_BYTES).spawn(
            move || supervision::essential_blocking("namespaces", || serve(&receiver, &there)),
        )?;
        Ok(Self { jobs, host_netns })
    }

    /// Runs `work` in the namespace at `netns` on the calling thread. It must be as quick as
    /// opening a socket.
    pub(crate) fn run_inline<T>(
        &self,
        netns: &Path,
        work: impl FnOnce() -> io::Result<T>,
    ) -> io::Result<T> {
        let _way_back = NamespaceGuard(&self.host_netns);
        enter(netns).and_then(|()| work())
    }

    /// Runs `work` in the namespace at `netns` on the helper thread.
    pub(crate) async fn run<T: Send + 'static>(
        &self,
        netns: &Path,
        work: impl FnOnce() -> io::Result<T> + Send + 'static,
    ) -> io::Result<T> {
        let (done, result) = oneshot::channel();
        let work = Box::new(move |entered: io::Result<()>| {
            // The receiver is gone if the requesting task was aborted.
            let _ = done.send(entered.and_then(|()| work()));
        });
        match self.jobs.try_send(Job { netns: netns.to_owned(), work }) {
            Ok(()) => {}
            Err(TrySendError::Full(_)) => return Err(io::ErrorKind::ResourceBusy.into()),
            Err(TrySendError::Disconnected(_)) => return Err(io::ErrorKind::BrokenPipe.into()),
        }
        result.await.map_err(|_| io::Error::from(io::ErrorKind::BrokenPipe))?
    }
}

fn serve(jobs: &Receiver<Job>, host_netns: &File) {
    while let Ok(Job { netns, work }) = jobs.recv() {
        let _way_back = NamespaceGuard(host_netns);
        work(enter(&netns));
    }
}

fn enter(netns: &Path) -> io::Result<()> {
    Ok(setns(&File::open(netns)?, CloneFlags::CLONE_NEWNET)?)
}

/// Returns to the original namespace on drop, even after a panic.
struct NamespaceGuard<'a>(&'a File);

impl Drop for NamespaceGuard<'_> {
    fn drop(&mut self) {
        if let Err(error) = setns(self.0, CloneFlags::CLONE_NEWNET) {
            log_line!("shoal netd: cannot leave a container's network namespace: {error}");
            std::process::exit(1);
        }
    }
}

/// Identifies the namespace that a path leads to.
pub(crate) fn namespace_id(netns: &Path) -> io::Result<NamespaceId> {
    let metadata = std::fs::metadata(netns)?;
    Ok((metadata.dev(), metadata.ino()))
}

/// The calling thread's namespace, not the process's.
const OWN_NAMESPACE: &str = "/proc/thread-self/ns/net";
/// Only tunnels queue jobs. There are few, and each waits for its previous job.
const JOBS_MAX: usize = 64;
const STACK_BYTES: usize = 128 * 1024;
