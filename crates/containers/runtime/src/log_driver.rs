//! Connects containers to the `logs` crate, which reads their logs and runs their log drivers.

use std::path::Path;
use std::sync::Arc;

use futures::future::BoxFuture;
use logs::{ContainerMetadata, LogSource};

use crate::ContainerRuntime;
use crate::container::{Container, Phase};
use crate::record::ContainerRecord;

impl ContainerRuntime {
    /// Fills the container's names into `template`, the value of the log option `tag`.
    #[must_use]
    pub fn log_tag(&self, id: &str, template: &str) -> Option<String> {
        Some(logs::expand_tag(template, &metadata(&self.inner.container(id)?.record)))
    }
}

/// Starts forwarding the container's log, unless its log driver keeps the log on this node.
pub(crate) fn start_forwarding(container: &Arc<Container>) {
    let Some(driver) = container.record.log_driver.clone() else { return };
    let Ok(Some(address)) = driver.address() else { return };
    let container = Arc::clone(container);
    tokio::spawn(async move {
        // The previous run may still be sending. All runs share one log file, so they take turns.
        let shared = Arc::clone(&container.shared);
        let _forwarding = shared.forwarding.lock().await;
        let metadata = metadata(&container.record);
        logs::forward(container, metadata, driver, address).await;
    });
}

fn metadata(record: &ContainerRecord) -> ContainerMetadata {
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
