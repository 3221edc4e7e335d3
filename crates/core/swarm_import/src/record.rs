//! Everything that the steps need to know about a group. It is stored when an import begins, and
//! never changes.

use std::time::Duration;

use serde::{Deserialize, Serialize};
use serde_json::Value as Json;
use types::{Labels, labels};

use crate::Side;
use crate::json::{container_of, is_live, is_running, text};

#[derive(Clone, Debug, Default, Serialize, Deserialize)]
#[serde(rename_all = "PascalCase")]
pub struct ImportRecord {
    pub nodes: Vec<NodePair>,
    pub services: Vec<ImportedService>,
    pub objects: Vec<ImportedObject>,
    pub images: Vec<ImportedImage>,
    pub volumes: Vec<ImportedVolume>,
    pub shoal_socket: String,
}

/// One host, which is a node of both clusters.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "PascalCase")]
pub struct NodePair {
    pub hostname: String,
    pub swarm: String,
    pub shoal: String,
    /// It is one of Shoal's managers.
    pub is_manager: bool,
    /// Swarm's labels that the node doesn't have in Shoal.
    pub new_labels: Labels,
}

#[derive(Clone, Debug, Default, Serialize, Deserialize)]
#[serde(rename_all = "PascalCase")]
pub struct ImportedService {
    pub name: String,
    pub swarm_id: String,
    /// Swarm's spec before the import.
    pub spec: Json,
    /// Its ports, including the numbers that Swarm chose.
    pub ports: Json,
    /// The number of tasks that were running.
    pub running: usize,
    /// A job or a completed one-off task. Starting it would run it again, so it stays stopped.
    pub is_finished: bool,
    /// It has a named volume or a writable bind mount.
    pub has_data: bool,
    /// It needs ports or addresses of the host, which only one cluster can have at a time.
    pub uses_host: bool,
    /// The nodes that have its data. If there are any, its tasks run only there.
    pub data_nodes: Vec<NodePair>,
    /// Each replica has its own volume, on the entry of `data_nodes` with the same number.
    pub is_placed_by_slot: bool,
    /// The name of its image in Shoal, if the one in its spec would not be found there.
    pub renamed_image: Option<String>,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub enum ObjectKind {
    Network,
    Secret,
    Config,
}

#[derive(Clone, Debug, Serialize, Deserialize)]
#[serde(rename_all = "PascalCase")]
pub struct ImportedObject {
    pub kind: ObjectKind,
    pub name: String,
    pub swarm_id: String,
    /// The import creates it, so moving back removes it.
    pub is_new: bool,
    /// The node that can read a secret.
    pub source: Option<NodePair>,
}

#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "PascalCase")]
pub struct ImportedImage {
    pub name: String,
    pub node: NodePair,
    #[serde(flatten)]
    pub source: ImageSource,
}

#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(from = "StoredImageSource", into = "StoredImageSource")]
pub enum ImageSource {
    Registry,
    /// The node's Docker daemon has it under the same name.
    DockerName,
    /// The node's Docker daemon has it under this ID.
    DockerId(String),
}

/// Older releases read and write these fields, and an import may span an upgrade.
#[derive(Serialize, Deserialize)]
#[serde(rename_all = "PascalCase")]
struct StoredImageSource {
    is_local: bool,
    docker_id: Option<String>,
}

#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "PascalCase")]
pub struct ImportedVolume {
    pub name: String,
    pub node: NodePair,
    pub bytes: u64,
    /// Its files are copied. Otherwise both clusters mount the same share or directory.
    pub is_copied: bool,
}

impl ImportRecord {
    /// The name of the group's first stack or service, for messages.
    #[must_use]
    pub fn name(&self) -> &str {
        self.services.first().map_or("", |first| first.stack().unwrap_or(first.name.as_str()))
    }

    /// `true` if the group contains the stack or service with this name.
    #[must_use]
    pub fn contains(&self, name: &str) -> bool {
        self.services.iter().any(|service| service.name == name || service.stack() == Some(name))
    }

    #[must_use]
    pub fn has_data(&self) -> bool {
        self.services.iter().any(|service| service.has_data)
    }

    /// `true` if Swarm can keep serving until the services are running in Shoal.
    #[must_use]
    pub fn may_overlap(&self) -> bool {
        !self.has_data() && !self.services.iter().any(|service| service.uses_host)
    }

    /// The services to stop and start. Those with data come first, to keep their downtime short.
    #[must_use]
    pub fn moving_services(&self) -> Vec<&ImportedService> {
        let mut services: Vec<_> = self.services.iter().filter(|it| !it.is_finished).collect();
        services.sort_by_key(|service| (!service.has_data, service.uses_host));
        services
    }
}

impl NodePair {
    #[must_use]
    pub fn id_in(&self, side: Side) -> &str {
        match side {
            Side::Swarm => &self.swarm,
            Side::Shoal => &self.shoal,
        }
    }
}

impl ImportedService {
    #[must_use]
    pub fn stack(&self) -> Option<&str> {
        self.spec["Labels"][labels::STACK].as_str()
    }

    /// `true` if no two of its replicas share a node's data, which the import has to preserve.
    #[must_use]
    pub fn has_one_replica_per_node(&self) -> bool {
        let nodes = self.data_nodes.len();
        nodes > 1 && self.running == nodes && self.spec["Mode"]["Replicated"]["Replicas"] == nodes
    }

    /// How long its tasks may take to stop before they are killed.
    #[must_use]
    pub fn stop_grace_period(&self) -> Duration {
        let nanos = container_of(&self.spec)["StopGracePeriod"].as_u64();
        nanos.map_or(STOP_GRACE_DEFAULT, Duration::from_nanos)
    }

    /// How long its new tasks must run before the move counts as a success, as in an update.
    #[must_use]
    pub fn monitor_period(&self) -> Duration {
        let nanos = self.spec["UpdateConfig"]["Monitor"].as_u64().unwrap_or(0);
        Duration::from_nanos(nanos).clamp(MONITOR_MIN, MONITOR_MAX)
    }

    /// Returns a task whose slot won't run however long one waits: it isn't restarted again, or
    /// its node keeps rejecting it. A crash alone doesn't count, since a database may be starting.
    #[must_use]
    pub fn find_final_failure<'a>(&self, tasks: &[&'a Json]) -> Option<&'a Json> {
        let policy = &self.spec["TaskTemplate"]["RestartPolicy"];
        let restarts_max = match policy["MaxAttempts"].as_u64() {
            _ if policy["Condition"] == "none" => 0,
            Some(attempts @ 1..) if policy["Window"].as_u64().unwrap_or(0) == 0 => attempts,
            _ => u64::MAX,
        };

        tasks.iter().copied().filter(|task| !is_live(task)).find(|task| {
            let slot = if task["Slot"].as_u64().unwrap_or(0) > 0 { "Slot" } else { "NodeID" };
            let attempts = || tasks.iter().filter(|other| other[slot] == task[slot]);
            let count =
                |state: &str| attempts().filter(|it| it["Status"]["State"] == state).count();
            let is_given_up = (count("failed") + count("rejected")) as u64 > restarts_max
                && !attempts().any(|other| is_live(other));
            is_given_up
                || count("rejected") >= REJECTIONS_MAX && !attempts().any(|it| is_running(it))
        })
    }

    /// `true` if the task is on a node whose data the import doesn't copy for it.
    #[must_use]
    pub fn is_misplaced(&self, side: Side, task: &Json) -> bool {
        let node = text(&task["NodeID"]);
        let has_its_data = |(slot, pair): (u64, &NodePair)| {
            pair.id_in(side) == node && (!self.is_placed_by_slot || task["Slot"] == slot)
        };
        let is_pinned = !self.data_nodes.is_empty() && !node.is_empty() && is_live(task);
        is_pinned && !(1_u64..).zip(&self.data_nodes).any(has_its_data)
    }
}

impl From<StoredImageSource> for ImageSource {
    fn from(stored: StoredImageSource) -> Self {
        match stored.docker_id {
            Some(id) => Self::DockerId(id),
            None if stored.is_local => Self::DockerName,
            None => Self::Registry,
        }
    }
}

impl From<ImageSource> for StoredImageSource {
    fn from(source: ImageSource) -> Self {
        match source {
            ImageSource::Registry => Self { is_local: false, docker_id: None },
            ImageSource::DockerName => Self { is_local: true, docker_id: None },
            ImageSource::DockerId(id) => Self { is_local: true, docker_id: Some(id) },
        }
    }
}

impl ObjectKind {
    #[must_use]
    pub const fn name(self) -> &'static str {
        match self {
            Self::Network => "network",
            Self::Secret => "secret",
            Self::Config => "config",
        }
    }
}

impl ImportedObject {
    /// `true` for the networks that both clusters always have.
    #[must_use]
    pub fn is_predefined(&self) -> bool {
        self.kind == ObjectKind::Network && ["host", "bridge", "none"].contains(&self.name.as_str())
    }
}

/// A node may reject a task once or twice because a share or a plugin isn't ready yet.
const REJECTIONS_MAX: usize = 3;
const STOP_GRACE_DEFAULT: Duration = Duration::from_secs(10);
const MONITOR_MIN: Duration = Duration::from_secs(5);
const MONITOR_MAX: Duration = Duration::from_secs(60);
