//! `Task`. As in Docker, tasks of global services have no `Slot`.

use std::sync::Arc;

use base::Timestamp;
use serde::{Deserialize, Serialize};
use types::{Labels, PortSpec, TaskSpec};

use super::{GenericResource, Network, ObjectVersion, is_default, time};

#[derive(Clone, Debug, Default, PartialEq, Serialize, Deserialize)]
#[serde(rename_all = "PascalCase", default)]
pub struct Task {
    #[serde(rename = "ID")]
    pub id: String,
    pub version: ObjectVersion,
    #[serde(with = "time")]
    pub created_at: Timestamp,
    #[serde(with = "time")]
    pub updated_at: Timestamp,
    pub labels: Labels,
    pub spec: Arc<TaskSpec>,
    #[serde(rename = "ServiceID")]
    pub service_id: String,
    #[serde(skip_serializing_if = "is_default")]
    pub slot: u32,
    #[serde(rename = "NodeID", skip_serializing_if = "is_default")]
    pub node_id: String,
    pub status: TaskStatus,
    pub desired_state: String,
    #[serde(skip_serializing_if = "is_default")]
    pub networks_attachments: Vec<Attachment>,
    /// The revision of the service's template that it runs.
    #[serde(skip_serializing_if = "is_default")]
    pub revision: u64,
    #[serde(skip_serializing_if = "is_default")]
    pub service_name: String,
    #[serde(skip_serializing_if = "is_default")]
    pub node_name: String,
    /// For a job's task, the run that it belongs to.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub job_iteration: Option<ObjectVersion>,
    /// The generic resources that it was assigned.
    #[serde(skip_serializing_if = "is_default")]
    pub generic_resources: Vec<GenericResource>,
    /// Its part in a held update, such as `canary`. It is empty for an ordinary replica.
    #[serde(skip_serializing_if = "is_default")]
    pub role: String,
}

#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "PascalCase", default)]
pub struct TaskStatus {
    #[serde(with = "time")]
    pub timestamp: Timestamp,
    pub state: String,
    #[serde(skip_serializing_if = "is_default")]
    pub message: String,
    #[serde(skip_serializing_if = "is_default")]
    pub err: String,
    /// Shoal's addition: the name of a [`types::TaskCause`], if something is wrong.
    #[serde(skip_serializing_if = "is_default")]
    pub cause: String,
    #[serde(skip_serializing_if = "Option::is_none")]
    pub container_status: Option<ContainerStatus>,
    pub port_status: PortStatus,
}

#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "PascalCase", default)]
pub struct ContainerStatus {
    #[serde(rename = "ContainerID")]
    pub container_id: String,
    #[serde(rename = "PID", skip_serializing_if = "is_default")]
    pub pid: u32,
    pub exit_code: i32,
    #[serde(rename = "OOMKilled", skip_serializing_if = "is_default")]
    pub oom_killed: bool,
}

#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "PascalCase", default)]
pub struct PortStatus {
    #[serde(skip_serializing_if = "is_default")]
    pub ports: Vec<PortSpec>,
}

/// A network that it is on, with its addresses there.
#[derive(Clone, Debug, Default, PartialEq, Serialize, Deserialize)]
#[serde(rename_all = "PascalCase", default)]
pub struct Attachment {
    pub network: AttachedNetwork,
    pub addresses: Vec<String>,
}

/// Summary of a network in a list of tasks.
#[derive(Clone, Debug, Default, PartialEq, Serialize, Deserialize)]
#[serde(rename_all = "PascalCase", default)]
pub struct AttachedNetwork {
    #[serde(rename = "ID")]
    pub id: String,
    pub spec: NetworkName,
    pub driver_state: DriverName,
}

#[derive(Clone, Debug, Default, PartialEq, Serialize, Deserialize)]
#[serde(rename_all = "PascalCase", default)]
pub struct NetworkName {
    pub name: String,
    pub labels: Labels,
    pub driver_configuration: DriverName,
    #[serde(skip_serializing_if = "is_default")]
    pub ingress: bool,
    pub scope: String,
}

#[derive(Clone, Debug, Default, PartialEq, Serialize, Deserialize)]
#[serde(rename_all = "PascalCase", default)]
pub struct DriverName {
    pub name: String,
}

impl AttachedNetwork {
    #[must_use]
    pub fn of(network: &Network) -> Self {
        let driver = || DriverName { name: network.driver.clone() };
        Self {
            id: network.id.clone(),
            spec: NetworkName {
                name: network.name.clone(),
                labels: network.labels.clone(),
                driver_configuration: driver(),
                ingress: network.ingress,
                scope: network.scope.clone(),
            },
            driver_state: driver(),
        }
    }
}
