//! Connects containers to the `logs` crate, which reads their logs and runs their log drivers.

use std::path::Path;
use std::sync::Arc;
use std::time::Duration;

use futures::future::BoxFuture;
use interfaces::runtime::RuntimeError;
use interfaces::runtime_errors::refused;
use logs::{ContainerMetadata, LogSource, PluginForwarder};
use plugin_client::PluginError;
use supervision::Restarts;
use tokio::sync::oneshot;

use crate::container::{Container, Phase};
use crate::record::ContainerRecord;
use crate::{ContainerRuntime, Inner};

impl ContainerRuntime {
    /// Fills the container's names into `template`, the value of the log option `tag`.
    #[must_use]
    pub fn log_tag(&self, id: &str, template: &str) -> Option<String> {
        Some(logs::expand_tag(template, &metadata(&self.inner.container(id)?.record)))
    }

    /// Returns the name of a running container that logs to the plugin.
    #[must_use]
    pub fn user_of_log_plugin(&self, plugin: &str) -> Option<String> {
        let is_user = |container: &&Arc<Container>| {
            let name = container.record.log_driver.as_ref().and_then(|driver| driver.plugin());
            container.phase().is_alive()
                && name.is_some_and(|name| types::is_same_plugin(name, plugin))
        };
        self.inner.all_containers().iter().find(is_user).map(|container| container.name())
    }
}

/// A forwarder that waits for its container to be launched.
#[derive(Default)]
pub(crate) struct PendingForwarder(Option<oneshot::Sender<()>>);

impl PendingForwarder {
    pub(crate) fn start(self) {
        if let Some(launched) = self.0 {
            let _ = launched.send(());
        }
    }
}

/// Prepares to forward the log of a container that is about to start. Fails if its log plugin
/// promptly rejects it, for example because an option is missing. A slow plugin is not waited for.
pub(crate) async fn prepare_forwarding(
    inner: &Inner,
    container: &Arc<Container>,
) -> Result<PendingForwarder, RuntimeError> {
    if container.phase() != Phase::Created {
        return Ok(PendingForwarder::default());
    }
    let (pending, rejection) = spawn_forwarder(inner, container);
    match tokio::time::timeout(VERDICT_TIMEOUT, rejection).await {
        Ok(Ok(error)) => Err(refused(
            "cannot start the container",
            format!("failed to initialize logging driver: {error}"),
        )),
        _ => Ok(pending),
    }
}

/// Continues to forward the log of a container that an earlier daemon started.
pub(crate) fn resume_forwarding(inner: &Inner, container: &Arc<Container>) {
    spawn_forwarder(inner, container).0.start();
}

/// Does nothing if the container's log driver keeps the log on this node.
fn spawn_forwarder(
    inner: &Inner,
    container: &Arc<Container>,
) -> (PendingForwarder, oneshot::Receiver<PluginError>) {
    let (reject, rejection) = oneshot::channel();
    let Some(driver) = container.record.log_driver.clone() else {
        return (PendingForwarder::default(), rejection);
    };
    let (launch, launched) = oneshot::channel();
    // The previous run may still be sending. All runs share one log file, so they take turns.
    let shared = Arc::clone(&container.shared);
    let metadata = metadata(&container.record);
    let restarts = Restarts::new("log-forwarder", &metadata.id);
    let container: Arc<dyn LogSource> = container.clone();
    if driver.plugin().is_some() {
        let registry = inner.options.plugins.clone();
        let fifo_dir = inner.options.run_dir.join(FIFO_DIR);
        let forwarder = PluginForwarder { container, metadata, driver, registry, fifo_dir };
        tokio::spawn(async move {
            let _forwarding = shared.forwarding.lock().await;
            // Only the first attempt takes part in the container's start.
            let mut start = Some((reject, launched));
            let forward = move || {
                let closed = || (oneshot::channel().0, oneshot::channel().1);
                let (reject, launched) = start.take().unwrap_or_else(closed);
                forwarder.clone().run(reject, launched)
            };
            restarts.run(forward).await;
        });
    } else if let Ok(Some(address)) = driver.address() {
        tokio::spawn(async move {
            if launched.await.is_ok() {
                let _forwarding = shared.forwarding.lock().await;
                let forward = move || {
                    logs::forward(
                        container.clone(),
                        metadata.clone(),
                        driver.clone(),
                        address.clone(),
                    )
                };
                restarts.run(forward).await;
            }
        });
    }
    (PendingForwarder(Some(launch)), rejection)
}

pub(crate) fn metadata(record: &ContainerRecord) -> ContainerMetadata {
    ContainerMetadata {
        id: record.id.clone(),
        name: record.name.clone(),
        image: record.shown.image.clone(),
        image_id: record.image_id.clone(),
        command: record.shown.command.clone(),
        labels: record.shown.labels.clone(),
        created_at_ms: record.created_at_ms,
    }
}

impl LogSource for Container {
    fn dir(&self) -> &Path {
        &self.dir
    }

    fn run(&self) -> u64 {
        self.record.run()
    }

    fn has_started(&self) -> bool {
        self.started_at.get().is_some()
    }

    fn is_finished(&self) -> bool {
        // A task's container is about to start, but a standalone one may never be started.
        let is_idle = self.record.standalone().is_some() && self.phase() == Phase::Created;
        self.is_over() || is_idle
    }

    fn is_replaced(&self) -> bool {
        Container::is_replaced(self)
    }

    fn ended(&self) -> BoxFuture<'_, ()> {
        Box::pin(async {
            self.wait_for(Phase::has_ended).await;
        })
    }
}

/// The subdirectory of the run directory with the FIFOs of log plugins that are not managed.
const FIFO_DIR: &str = "logging";
/// How long a start waits to hear whether the log plugin accepts the container.
const VERDICT_TIMEOUT: Duration = Duration::from_secs(1);
