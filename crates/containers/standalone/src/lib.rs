//! Supervises standalone containers: those that `docker run` creates, outside any service.
//!
//! A command stores a goal and waits. Only the container's own loop starts, stops and removes it,
//! following the decisions of the `lifecycle` crate. If the daemon crashes, the next one finishes
//! the job.

mod commands;
mod container;
mod create;
mod dependencies;
mod errors;
mod networks;
mod port_access;
mod reconcile;
pub mod request;
mod run;
mod settings;
mod spec;

use std::collections::BTreeMap;
use std::sync::Arc;

use events::{Attributes, EventLog};
use interfaces::SharedIds;
use interfaces::runtime_faults::{FaultStyle, OrFault};
use node_network::{NetworkAttacher, PluginRelease};
use parking_lot::Mutex;
use runtime::ContainerRuntime;
use supervision::Restarts;
use tokio::task::JoinSet;
use types::Fault;

pub use commands::{StopOptions, WaitCondition};
pub use container::{ContainerSnapshot, ContainerStatus, StandaloneContainer};
pub use errors::{not_running, with_step};
pub use lifecycle::standalone::ContainerGoal;
pub use settings::{ContainerLink, ContainerSettings, MountPoint};

/// Supervises the standalone containers of this node. Clones share their state.
#[derive(Clone)]
pub struct Supervisor(Arc<Shared>);

struct Shared {
    runtime: ContainerRuntime,
    networks: Arc<NetworkAttacher>,
    events: EventLog,
    ids: SharedIds,
    containers: Mutex<BTreeMap<String, Arc<StandaloneContainer>>>,
    /// Container IDs by name, including containers that are still being created.
    names: Mutex<BTreeMap<String, String>>,
    exemptions: Mutex<port_access::Exemptions>,
    loops: Mutex<JoinSet<()>>,
}

impl Supervisor {
    /// Adopts the containers of an earlier daemon, and starts those that are due.
    ///
    /// # Errors
    /// The settings of the containers cannot be listed.
    pub async fn open(
        runtime: ContainerRuntime,
        networks: Arc<NetworkAttacher>,
        events: EventLog,
        ids: SharedIds,
    ) -> Result<Self, Fault> {
        let stored = runtime.standalone_settings().await.or_fault(FaultStyle::Container)?;
        let attached = networks.standalone_attachments();
        let supervisor = Self(Arc::new(Shared {
            runtime,
            networks,
            events,
            ids,
            containers: Mutex::default(),
            names: Mutex::default(),
            exemptions: Mutex::default(),
            loops: Mutex::default(),
        }));

        let release = PluginRelease::InBackground;
        for (id, bytes) in stored {
            supervisor.adopt(&id, &bytes, attached.contains(&id)).await;
        }
        supervisor.load_exemptions();
        for id in attached.iter().filter(|id| supervisor.runtime().inspect(id).is_none()) {
            if let Err(fault) = supervisor.networks().detach_standalone(id, release).await {
                tracing::warn!(
                    container.id = id,
                    %fault,
                    "cannot release the network of a removed container"
                );
            }
        }
        // Load all goals before the first start, which may have to wait for another container.
        let all = supervisor.all();
        futures::future::join_all(all.iter().map(|item| supervisor.catch_up_with(item, release)))
            .await;
        all.into_iter().for_each(|item| supervisor.spawn_loop(item));
        Ok(supervisor)
    }

    async fn adopt(&self, id: &str, bytes: &[u8], attached: bool) {
        let runtime = self.runtime();
        let Some(facts) = runtime.inspect(id) else { return };
        let settings = serde_json::from_slice(bytes).unwrap_or_else(|error| {
            tracing::error!(
                container.name = facts.name,
                %error,
                "a container's settings are damaged"
            );
            ContainerSettings::salvaged(&facts)
        });
        // A rename stores the settings first.
        if facts.name != settings.name
            && let Err(error) = runtime.rename(id, &settings.name).await
        {
            tracing::warn!(container.id = id, %error, "cannot finish renaming a container");
        }
        self.0.names.lock().insert(settings.name.clone(), id.to_owned());
        let running = self.has_process(id);
        self.insert(id, settings).publish(|now| (now.running, now.attached) = (running, attached));
    }

    /// Stops the supervision loops. Containers keep running.
    pub async fn close(&self) {
        let mut loops = std::mem::take(&mut *self.0.loops.lock());
        loops.shutdown().await;
    }

    fn runtime(&self) -> &ContainerRuntime {
        &self.0.runtime
    }

    fn networks(&self) -> &NetworkAttacher {
        &self.0.networks
    }

    fn events(&self) -> &EventLog {
        &self.0.events
    }

    fn now(&self) -> base::Timestamp {
        interfaces::Clock::now(&clock::SystemClock)
    }

    fn emit(&self, container: &StandaloneContainer, action: &str, more: Attributes<'_>) {
        let settings = container.settings();
        let own = [("image", settings.config.image.as_str()), ("name", &settings.name)];
        self.events().container_with_labels(
            &container.id,
            action,
            &settings.config.labels,
            &[&own, more].concat(),
        );
    }

    /// Looks up a container by runtime ID. Returns `None` for a task's container.
    #[must_use]
    pub fn get(&self, id: &str) -> Option<Arc<StandaloneContainer>> {
        self.0.containers.lock().get(id).cloned()
    }

    #[must_use]
    pub fn all(&self) -> Vec<Arc<StandaloneContainer>> {
        self.0.containers.lock().values().cloned().collect()
    }

    fn insert(&self, id: &str, settings: ContainerSettings) -> Arc<StandaloneContainer> {
        let container = Arc::new(StandaloneContainer::new(id, settings));
        self.0.containers.lock().insert(id.to_owned(), Arc::clone(&container));
        container
    }

    fn spawn_loop(&self, container: Arc<StandaloneContainer>) {
        let mut loops = self.0.loops.lock();
        while loops.try_join_next().is_some() {}

        let this = self.clone();
        let restarts = Restarts::new("container", &container.settings().name);
        loops.spawn(restarts.run(move || this.clone().reconcile(Arc::clone(&container))));
    }
}

/// Finds any container on this node by ID, name or ID prefix.
///
/// # Errors
/// There is none, or several ids begin so.
pub fn find(runtime: &ContainerRuntime, text: &str) -> Result<runtime::ContainerInfo, Fault> {
    let name = text.trim_start_matches('/');
    let id = types::task_of_container(text).map_or_else(|| name.to_owned(), |id| id.to_string());
    if let Some(found) = runtime.inspect(&id) {
        return Ok(found);
    }
    let mut all = runtime.containers();
    if let Some(at) = all.iter().position(|item| item.name == name) {
        return Ok(all.swap_remove(at));
    }
    // Users never see a standalone container's runtime ID, so a prefix must not match it.
    all.retain(|item| {
        let by_task = !item.standalone && item.id.starts_with(name);
        !name.is_empty() && (by_task || types::container_id_for_name(&item.id).starts_with(name))
    });
    match (all.pop(), all.is_empty()) {
        (Some(item), true) => Ok(item),
        (None, _) => Err(errors::no_container(text)),
        _ => Err(errors::invalid(format!("multiple IDs found with provided prefix: {text}"))),
    }
}
