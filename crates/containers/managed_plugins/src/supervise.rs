//! Starts and stops a plugin's container, and restarts it whenever it exits.

use std::time::Duration;

use base::Millis;
use futures::StreamExt;
use futures::future::{BoxFuture, join_all};
use interfaces::runtime::{
    BoxStream, ContainerBackend as _, ContainerState, LogLine, LogOptions, RuntimeError,
};
use interfaces::runtime_faults::{FaultStyle, OrFault};
use supervision::{Backoff, Restarts};
use tokio::time::{Instant, sleep};
use types::{ErrorCode, Fault};

use crate::ManagedPlugins;
use crate::container::container_config;
use crate::errors::blocking;
use crate::store::PluginRecord;

/// Why a plugin is not ready.
#[derive(Clone, Debug)]
pub(crate) enum PluginProblem {
    Starting,
    Stopped,
    Failed(String),
}

impl std::fmt::Display for PluginProblem {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.write_str(match self {
            Self::Starting => "it is starting",
            Self::Stopped => "it is stopped",
            Self::Failed(message) => message,
        })
    }
}

impl ManagedPlugins {
    /// Streams what a plugin has written to its standard output and standard error.
    pub fn logs(
        &self,
        reference: &str,
        options: LogOptions,
    ) -> Result<BoxStream<Result<LogLine, RuntimeError>>, Fault> {
        let id = self.find(reference)?.plugin.id;
        Ok(match self.0.runtime.inspect_plugin(&id) {
            Some(_) => self.0.runtime.logs(&id, options),
            None => Box::pin(futures::stream::empty()),
        })
    }

    /// Stops all plugins for a shutdown of the host. The next daemon starts the enabled ones again.
    pub async fn halt(&self) -> Result<(), Fault> {
        self.0.is_halted.store(true, std::sync::atomic::Ordering::Relaxed);
        let halt = |record: PluginRecord| async move {
            let _turn = self.lock_name(&record.plugin.name).await;
            self.stop(&record.plugin.id).await
        };
        join_all(self.records().into_iter().map(halt)).await.into_iter().collect()
    }

    /// Stops watching the plugins. They keep running.
    pub fn close(&self) {
        self.0
            .plugins
            .lock()
            .values_mut()
            .filter_map(|it| it.supervisor.take())
            .for_each(|task| task.abort());
    }

    pub(crate) fn is_running(&self, id: &str) -> bool {
        let container = self.0.runtime.inspect_plugin(id);
        container.is_some_and(|it| matches!(it.state, ContainerState::Running { .. }))
    }

    /// Starts the plugin unless it is running, and waits until its socket accepts connections. The
    /// caller must hold the plugin's lock.
    pub(crate) fn start<'a>(
        &'a self,
        record: &'a PluginRecord,
        limit: Duration,
    ) -> BoxFuture<'a, Result<(), Fault>> {
        Box::pin(async move {
            let id = &record.plugin.id;
            let since = base::Timestamp(clock::now_ms());
            if !self.is_running(id) {
                self.launch(record).await?;
            }
            let plugin = self.endpoint(record).plugin();
            let deadline = Instant::now() + limit;
            while plugin.check_listening().await.is_err() {
                let problem = match self.0.runtime.inspect_plugin(id).map(|it| it.state) {
                    Some(ContainerState::Exited(exit)) => {
                        format!("it exited with code {}", exit.code)
                    }
                    _ if Instant::now() >= deadline => {
                        let socket = &record.plugin.config.interface.socket;
                        format!("it did not open its socket {socket} within {} s", limit.as_secs())
                    }
                    _ => {
                        sleep(SOCKET_POLL_PERIOD).await;
                        continue;
                    }
                };
                let _ = self.0.runtime.stop(id, Millis::ZERO).await;
                return Err(Fault::new(
                    ErrorCode::Internal,
                    problem + &self.last_output(id, since).await,
                ));
            }
            self.set_problem(id, None);
            Ok(())
        })
    }

    /// Stops the plugin and its supervisor. The caller must hold the plugin's lock.
    pub(crate) async fn stop(&self, id: &str) -> Result<(), Fault> {
        let supervisor = self.0.plugins.lock().get_mut(id).and_then(|it| it.supervisor.take());
        supervisor.inspect(|task| task.abort());
        self.stop_container(id).await
    }

    pub(crate) fn spawn_supervisor(&self, id: &str) {
        let this = self.clone();
        let plugin = id.to_owned();
        let supervise = move || this.clone().supervise(plugin.clone());
        let task = tokio::spawn(Restarts::new("plugin", id).run(supervise));
        if let Some(installed) = self.0.plugins.lock().get_mut(id) {
            installed.supervisor.replace(task.abort_handle()).inspect(|earlier| earlier.abort());
        }
    }

    async fn stop_container(&self, id: &str) -> Result<(), Fault> {
        self.set_problem(id, Some(PluginProblem::Stopped));
        if self.0.runtime.inspect_plugin(id).is_some() {
            self.0.runtime.stop(id, STOP_GRACE).await.or_fault(FaultStyle::Plugin)?;
        }
        let store = self.0.store.clone();
        let id = id.to_owned();
        blocking(move || store.unshare_mounts(&id)).await
    }

    async fn launch(&self, record: &PluginRecord) -> Result<(), Fault> {
        let runtime = &self.0.runtime;
        let id = &record.plugin.id;
        let config = container_config(record, &self.0.store, runtime.options())?;
        let store = self.0.store.clone();
        let plugin = record.plugin.clone();
        blocking(move || store.prepare_start(&plugin)).await?;
        let last_run = match runtime.inspect_plugin(id) {
            Some(container) => container.run,
            None => runtime
                .create_standalone(&config, Vec::new())
                .await
                .map(|()| 0)
                .or_fault(FaultStyle::Plugin)?,
        };
        runtime.prepare_run(&config, last_run + 1).await.or_fault(FaultStyle::Plugin)?;
        runtime.start(id).await.or_fault(FaultStyle::Plugin)
    }

    /// Keeps an enabled plugin running. A disabled one is stopped, in case a crash interrupted
    /// `plugin disable`.
    fn supervise(self, id: String) -> BoxFuture<'static, ()> {
        Box::pin(async move {
            let mut backoff = Backoff::new(RESTART_DELAY_MIN, RESTART_DELAY_MAX);
            while let Ok((record, turn)) = self.lock(&id).await {
                let name = &record.plugin.name;
                if !record.plugin.enabled {
                    if let Err(error) = self.stop_container(&id).await {
                        tracing::warn!(plugin = name, %error, "cannot stop a disabled plugin");
                    }
                    return;
                }
                let started = self.start(&record, START_TIMEOUT).await;
                drop(turn);
                let since = Instant::now();
                let problem = match started {
                    Ok(()) => match self.0.runtime.wait(&id).await {
                        Ok(ContainerState::Exited(exit)) => {
                            format!("it exited with code {}", exit.code)
                        }
                        _ => "its process was lost".to_owned(),
                    },
                    Err(fault) => fault.to_string(),
                };
                tracing::warn!(plugin = name, problem, "a plugin is not running; restarting it");
                self.set_problem(&id, Some(PluginProblem::Failed(problem)));
                if since.elapsed() > RESTART_DELAY_MAX {
                    backoff.reset();
                }
                sleep(backoff.next_delay()).await;
            }
        })
    }

    /// Returns the plugin's last lines since a time, as the end of an error message.
    async fn last_output(&self, id: &str, since: base::Timestamp) -> String {
        let options =
            LogOptions { tail: Some(LINES_SHOWN), since: Some(since), ..LogOptions::default() };
        let lines: Vec<_> = self.0.runtime.logs(id, options).collect().await;
        let shown = lines.into_iter().flatten().map(|line| {
            let text = String::from_utf8_lossy(&line.data).replace(char::is_control, " ");
            format!("\n  {:.LINE_CHARS_MAX$}", text.trim_end())
        });
        match shown.collect::<String>() {
            text if text.is_empty() => text,
            text => format!("; its last output was:{text}"),
        }
    }
}

/// How long a plugin may take to open its socket, unless the user allows more.
pub(crate) const START_TIMEOUT: Duration = Duration::from_secs(30);
const SOCKET_POLL_PERIOD: Duration = Duration::from_millis(50);
const STOP_GRACE: Millis = Millis::from_secs(10);
const RESTART_DELAY_MIN: Duration = Duration::from_millis(250);
const RESTART_DELAY_MAX: Duration = Duration::from_secs(30);
const LINES_SHOWN: u64 = 10;
const LINE_CHARS_MAX: usize = 300;
