//! Forwards a container's log to a log plugin.
//!
//! Like the built-in drivers, this follows the node's own log file, so a plugin that is slow or
//! down never blocks the container. A line counts as delivered once the plugin has read it.

use std::io;
use std::path::PathBuf;
use std::sync::Arc;
use std::time::Duration;

use futures::future::BoxFuture;
use futures::{FutureExt, StreamExt};
use plugin_client::{PluginError, PluginRegistry};
use serde_json::{Value, json};
use supervision::Backoff;
use tokio::sync::oneshot;
use tokio::time::{Instant, sleep, timeout};
use types::{LogDriver, PluginKind};

use super::plugin_session::{self, PluginSession};
use super::position::{ForwardPosition, LogLines};
use super::{ACK_POLL_PERIOD, BACKOFF_MAX, BACKOFF_MIN, SAVE_PERIOD, environment};
use crate::{ContainerMetadata, LogSource};

/// Sends the log of one run to a plugin. Only one may be active for each container.
#[derive(Clone)]
pub struct PluginForwarder {
    pub container: Arc<dyn LogSource>,
    pub metadata: ContainerMetadata,
    pub driver: LogDriver,
    pub registry: PluginRegistry,
    /// Where FIFOs are created for plugins that are not managed.
    pub fifo_dir: PathBuf,
}

impl PluginForwarder {
    /// Runs until the container has ended and the plugin has read all lines.
    ///
    /// If the plugin rejects the container's options, the error goes to `rejection`, and the
    /// forwarder ends provided that somebody was still waiting there. No line is read before
    /// `launched` is sent or dropped.
    pub fn run(
        self,
        rejection: oneshot::Sender<PluginError>,
        launched: oneshot::Receiver<()>,
    ) -> BoxFuture<'static, ()> {
        Box::pin(async move {
            let mut position = ForwardPosition::load(&*self.container);
            if !position.resume(&*self.container) {
                return self.stop_last_session(&mut position).await;
            }
            let start = position.clone();
            let opening = async {
                match self.open(&mut position).await {
                    Err(error) if error.is_rejection() => rejection.send(error).err().map(Err),
                    opened => {
                        drop(rejection);
                        Some(opened)
                    }
                }
            };
            // Open the files at once: they stay readable even if the container is removed.
            let reading = launched.map(|_| start.follow(&self.container));
            let (Some(opened), lines) = tokio::join!(opening, reading) else { return };
            self.forward(opened, lines, &mut position).await;
            self.stop_last_session(&mut position).await;
        })
    }

    async fn forward(
        &self,
        mut opened: Result<PluginSession, PluginError>,
        mut lines: LogLines,
        position: &mut ForwardPosition,
    ) {
        let mut backoff = Backoff::new(BACKOFF_MIN, BACKOFF_MAX);
        let mut plugins = self.registry.subscribe();
        let mut last_session = Instant::now();
        loop {
            let error = match opened {
                Ok(mut session) => {
                    let started = Instant::now();
                    let Err(error) = self.copy(&mut session, &mut lines, position).await else {
                        position.finish(&*self.container);
                        // Docker keeps the FIFO open during this call too.
                        return self.stop_last_session(position).await;
                    };
                    position.save(&*self.container);
                    if self.is_removed() {
                        return self.log_failure(&error);
                    }
                    if started.elapsed() > BACKOFF_MAX {
                        backoff.reset();
                    }
                    last_session = Instant::now();
                    lines = position.follow(&self.container);
                    error
                }
                Err(error) => io::Error::other(error),
            };
            self.log_failure(&error);
            if self.is_abandoned(last_session) || self.container.is_replaced() {
                return;
            }
            sleep(BACKOFF_MIN).await;
            let _ = timeout(backoff.next_delay(), plugins.changed()).await;
            opened = self.open(position).await;
        }
    }

    /// Returns once the container has exited and the plugin has read every line.
    async fn copy(
        &self,
        session: &mut PluginSession,
        lines: &mut LogLines,
        position: &mut ForwardPosition,
    ) -> io::Result<()> {
        let resumed_at = position.at_ns;
        let mut is_over = false;
        let mut saved_at = Instant::now();
        let mut is_saved = true;
        let mut progress_at = Instant::now();
        while !(is_over && session.is_idle()) {
            let is_waiting = !session.is_idle() || !is_saved;
            let poll_period = if is_over { DRAIN_POLL_PERIOD } else { ACK_POLL_PERIOD };
            tokio::select! {
                biased;
                written = session.write(), if session.has_unwritten() => written?,
                line = lines.next(), if !is_over && !session.has_unwritten() => {
                    if session.is_idle() {
                        progress_at = Instant::now();
                    }
                    match line.transpose().map_err(io::Error::other)? {
                        Some(line) if line.at_ns < resumed_at => {}
                        Some(line) => session.push(&line),
                        None => is_over = true,
                    }
                }
                () = sleep(poll_period), if is_waiting => {}
            }
            if let Some(at_ns) = session.poll_delivered()? {
                position.at_ns = at_ns;
                progress_at = Instant::now();
                is_saved = false;
            } else if !session.is_idle() && self.is_abandoned(progress_at) {
                return Err(io::Error::new(io::ErrorKind::TimedOut, "the plugin is not reading"));
            }
            if !is_saved && saved_at.elapsed() > SAVE_PERIOD {
                position.save(&*self.container);
                saved_at = Instant::now();
                is_saved = true;
            }
        }
        Ok(())
    }

    /// Ends the previous session, if there was one, and starts a new one.
    async fn open(&self, position: &mut ForwardPosition) -> Result<PluginSession, PluginError> {
        let plugin = self.registry.find_now(&self.driver.name, PluginKind::Log).await?;
        if let Some(fifo) = &position.fifo {
            plugin_session::stop(&plugin, &self.fifo_dir, fifo).await?;
        }
        let fifo = random::random_name();
        position.fifo = Some(fifo.clone());
        position.save(&*self.container);
        let started = PluginSession::start(&plugin, &self.fifo_dir, &fifo, self.info()).await;
        if started.as_ref().is_err_and(|error| !error.is_in_doubt()) {
            position.fifo = None;
            position.save(&*self.container);
        }
        started
    }

    /// If the plugin is down, the next run or the next daemon tries again.
    async fn stop_last_session(&self, position: &mut ForwardPosition) {
        let Some(fifo) = position.fifo.clone() else { return };
        position.save(&*self.container);
        let Ok(plugin) = self.registry.find_now(&self.driver.name, PluginKind::Log).await else {
            return;
        };
        if plugin_session::stop(&plugin, &self.fifo_dir, &fifo).await.is_ok() {
            position.fifo = None;
            position.save(&*self.container);
        }
    }

    fn is_removed(&self) -> bool {
        !self.container.dir().exists()
    }

    /// Returns `true` if this run is history, and the plugin has long made no progress with it.
    fn is_abandoned(&self, progress_at: Instant) -> bool {
        progress_at.elapsed() > STALL_TIMEOUT && (self.is_removed() || self.container.is_replaced())
    }

    /// Describes the container with the fields of Docker's `logger.Info`.
    fn info(&self) -> Value {
        let metadata = &self.metadata;
        json!({
            "Config": self.driver.options,
            "ContainerID": types::container_id_for_name(&metadata.id),
            "ContainerName": format!("/{}", metadata.name),
            "ContainerEntrypoint": metadata.command.first(),
            "ContainerArgs": metadata.command.get(1..),
            "ContainerImageID": metadata.image_id,
            "ContainerImageName": metadata.image,
            "ContainerCreated": base::time::format_rfc3339_ns(metadata.created_at_ms * 1_000_000),
            "ContainerEnv": environment(&*self.container),
            "ContainerLabels": metadata.labels,
            "LogPath": "",
            "DaemonName": "docker",
        })
    }

    fn log_failure(&self, error: &io::Error) {
        let id = &self.metadata.id;
        let driver = &self.driver.name;
        tracing::warn!(task.id = %id, driver, %error, "cannot send log lines to a plugin");
    }
}

/// How long the lines of a removed container wait for a plugin that is not reading.
const STALL_TIMEOUT: Duration = Duration::from_secs(300);
/// How often the FIFO is checked once the container has exited, since `rm` waits for it briefly.
const DRAIN_POLL_PERIOD: Duration = Duration::from_millis(20);
