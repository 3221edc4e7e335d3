//! Watches the plugin directories, so that the node reports a new plugin within a second.
//!
//! A node without unmanaged plugins does nothing here until a directory changes.

use std::collections::BTreeSet;
use std::io;
use std::os::fd::AsFd;
use std::path::{Path, PathBuf};
use std::time::Duration;

use futures::StreamExt;
use futures::future::BoxFuture;
use futures::stream::FuturesUnordered;
use nix::sys::inotify::{AddWatchFlags, InitFlags, Inotify};
use supervision::Backoff;
use tokio::net::unix::pipe;
use tokio::time::{Instant, sleep, sleep_until};

use crate::discovery::{entries_of, list_names};
use crate::{PluginError, PluginRegistry};

impl PluginRegistry {
    /// Keeps [`Self::available`] up to date. It runs until it is dropped.
    pub fn watch(self) -> BoxFuture<'static, ()> {
        Box::pin(async move {
            let watcher = DirWatcher::open()
                .inspect_err(|error| tracing::warn!(%error, "cannot watch the plugin directories"))
                .ok();
            let mut probes = FuturesUnordered::new();
            let mut probing = BTreeSet::new();
            let mut failing = BTreeSet::new();
            let mut period = Backoff::new(PERIOD_MIN, PERIOD_MAX);
            let mut next_scan = Some(Instant::now());
            loop {
                let scan_at = next_scan.unwrap_or_else(Instant::now);
                tokio::select! {
                    biased;
                    Some((name, result)) = probes.next() => {
                        probing.remove(&name);
                        self.note_probe(name, result, &mut failing);
                    }
                    () = sleep_until(scan_at), if next_scan.is_some() => {
                        watcher.iter().for_each(|watcher| watcher.add(&self.0.dirs));
                        let names = list_names(&self.0.dirs);
                        self.retain_activated(|name| names.iter().any(|known| known == name));
                        failing.retain(|name| names.contains(name));
                        // A plugin can start or stop listening without touching its file.
                        let needs_polling = !names.is_empty() || watcher.is_none();
                        next_scan = needs_polling.then(|| Instant::now() + period.delay());
                        period.grow();
                        let due = names.into_iter().filter(|name| probing.insert(name.clone()));
                        probes.extend(due.map(|name| self.probe(name)));
                    }
                    Some(()) = async { watcher.as_ref()?.changed().await.ok() } => {
                        period.reset();
                        next_scan = Some(Instant::now());
                    }
                }
            }
        })
    }

    async fn probe(&self, name: String) -> (String, Result<(), PluginError>) {
        let probed =
            async { self.activate(&name, Duration::ZERO).await?.0.check_listening().await };
        let result = probed.await;
        (name, result)
    }

    /// Logs each failure once, when it begins.
    fn note_probe(
        &self,
        name: String,
        result: Result<(), PluginError>,
        failing: &mut BTreeSet<String>,
    ) {
        let Err(error) = result else {
            failing.remove(&name);
            return;
        };
        self.retain_activated(|other| other != name);
        if failing.insert(name) {
            tracing::warn!(%error, "a plugin is not available");
        }
    }

    fn retain_activated(&self, keep: impl Fn(&str) -> bool) {
        let removed = self.0.activated.lock().extract_if(.., |name, _| !keep(name)).count();
        self.0.changed.send_if_modified(|()| removed > 0);
    }
}

struct DirWatcher {
    inotify: Inotify,
    /// The same descriptor, which reads like a pipe. The events themselves do not matter.
    events: pipe::Receiver,
}

impl DirWatcher {
    fn open() -> io::Result<Self> {
        let inotify = Inotify::init(InitFlags::IN_NONBLOCK | InitFlags::IN_CLOEXEC)?;
        let events =
            pipe::Receiver::from_owned_fd_unchecked(inotify.as_fd().try_clone_to_owned()?)?;
        Ok(Self { inotify, events })
    }

    /// Watches each directory with its subdirectories, or else its nearest ancestor that exists.
    fn add(&self, dirs: &[PathBuf]) {
        let appears = AddWatchFlags::IN_CREATE | AddWatchFlags::IN_MOVED_TO;
        let changes = appears
            | AddWatchFlags::IN_DELETE
            | AddWatchFlags::IN_MOVED_FROM
            | AddWatchFlags::IN_CLOSE_WRITE;
        let watch = |dir: &Path, events: AddWatchFlags| {
            self.inotify.add_watch(dir, events | AddWatchFlags::IN_ONLYDIR).is_ok()
        };
        for dir in dirs {
            if watch(dir, changes) {
                entries_of(dir).for_each(|entry| _ = watch(&entry, changes));
            } else {
                dir.ancestors().skip(1).any(|ancestor| watch(ancestor, appears));
            }
        }
    }

    async fn changed(&self) -> io::Result<()> {
        self.events.readable().await?;
        // A plugin creates its socket a moment before it listens on it.
        sleep(SETTLE_TIME).await;
        while self.events.try_read(&mut [0; 4096]).is_ok() {}
        Ok(())
    }
}

const SETTLE_TIME: Duration = Duration::from_millis(100);
const PERIOD_MIN: Duration = Duration::from_millis(500);
const PERIOD_MAX: Duration = Duration::from_secs(15);
