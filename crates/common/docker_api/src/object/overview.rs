//! The responses of `/shoal/overview`, which summarize the cluster for the dashboard. Times are in
//! milliseconds since 1970.

use std::collections::{BTreeMap, BTreeSet};

use serde::{Deserialize, Serialize};
use types::Labels;
use types::delivery::ProgressState;

use super::Problem;

#[derive(Clone, Debug, Default, PartialEq, Serialize, Deserialize)]
#[serde(rename_all = "PascalCase", default)]
pub struct Overview {
    pub caller: OverviewCaller,
    pub now: u64,
    pub problems: Vec<Problem>,
    pub services: Vec<OverviewService>,
    pub nodes: Vec<OverviewNode>,
    pub networks: Vec<OverviewNetwork>,
    /// The secrets and configs.
    pub files: Vec<OverviewFile>,
    /// The health of each stack that has a service or a problem.
    #[serde(skip_serializing_if = "BTreeMap::is_empty")]
    pub stacks: BTreeMap<String, super::StackHealth>,
}

#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "PascalCase", default)]
pub struct OverviewCaller {
    pub name: String,
    pub role: String,
    /// `None` if the caller isn't limited to any stacks.
    pub stacks: Option<BTreeSet<String>>,
}

#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "PascalCase", default)]
pub struct OverviewService {
    #[serde(rename = "ID")]
    pub id: String,
    pub name: String,
    pub progress: ProgressState,
    pub stack: String,
    /// Without its digest.
    pub image: String,
    pub mode: String,
    /// `None` unless a user sets the number.
    pub replicas: Option<u64>,
    pub running: u64,
    pub desired: u64,
    /// Only for jobs.
    pub completed: Option<u64>,
    pub last_run: Option<u64>,
    pub next_run: Option<u64>,
    pub stopped: bool,
    /// The state of the last update, if there was one.
    pub update: String,
    /// The phase of a held update.
    pub phase: String,
    pub awaits_promotion: bool,
    pub asleep: bool,
    pub has_delivery: bool,
    pub has_previous: bool,
    /// The service has a problem, and a rollback would lead to a version that didn't work either.
    #[serde(skip_serializing_if = "super::is_default")]
    pub previous_failed: bool,
    /// A rollback would replace the tasks.
    pub template_changed: bool,
    pub has_failed_run: bool,
    pub reasons: Vec<OverviewReason>,
    pub ports: Vec<u32>,
    /// Who may connect to the ports that have a list, in a few words.
    #[serde(default)]
    pub port_lists: std::collections::BTreeMap<u16, String>,
    pub volumes: Vec<String>,
    /// The IDs of its secrets and configs, for the previous release's dashboard.
    pub files: Vec<String>,
}

/// Why some tasks of a service aren't running.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "PascalCase", default)]
pub struct OverviewReason {
    pub code: String,
    pub message: String,
    pub count: u64,
}

#[derive(Clone, Debug, Default, PartialEq, Serialize, Deserialize)]
#[serde(rename_all = "PascalCase", default)]
pub struct OverviewNode {
    #[serde(rename = "ID")]
    pub id: String,
    pub name: String,
    /// `leader`, `manager` or `worker`.
    pub role: String,
    /// Only for managers.
    pub reachable: Option<bool>,
    pub state: String,
    pub message: String,
    pub since: u64,
    pub availability: String,
    pub address: String,
    pub version: String,
    pub cores: f64,
    /// In bytes.
    pub memory: u64,
    pub labels: Labels,
    pub tasks: usize,
    /// For a node that is down, the volumes that exist nowhere else.
    pub only_copies: Vec<String>,
    pub site: String,
    pub certificate: String,
    pub conditions: Vec<OverviewCondition>,
}

#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "PascalCase", default)]
pub struct OverviewCondition {
    pub code: i32,
    pub message: String,
}

#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "PascalCase", default)]
pub struct OverviewNetwork {
    #[serde(rename = "ID")]
    pub id: String,
    pub name: String,
    pub driver: String,
    pub ingress: bool,
    pub encrypted: bool,
    pub subnets: Vec<String>,
    pub services: Vec<String>,
    /// Such as a deploy that may roll back.
    #[serde(skip_serializing_if = "super::is_default")]
    pub other_users: std::collections::BTreeSet<String>,
}

#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "PascalCase", default)]
pub struct OverviewFile {
    #[serde(rename = "ID")]
    pub id: String,
    pub name: String,
    /// `secret` or `config`.
    pub kind: String,
    pub updated: u64,
    pub driver: Option<String>,
    /// The services that use it, also for a route or a backup.
    #[serde(skip_serializing_if = "super::is_default")]
    pub services: std::collections::BTreeSet<String>,
    /// Those of them that a rollback has returned to an earlier content.
    #[serde(skip_serializing_if = "super::is_default")]
    pub outdated: std::collections::BTreeSet<String>,
    /// Such as `the cluster's backups`.
    #[serde(skip_serializing_if = "super::is_default")]
    pub other_users: std::collections::BTreeSet<String>,
}

#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "PascalCase", default)]
pub struct OverviewTask {
    #[serde(rename = "ID")]
    pub id: String,
    pub name: String,
    /// The node's ID.
    pub node: Option<String>,
    /// `unknown` while its node is down.
    pub state: String,
    pub active: bool,
    pub awaits_node: bool,
    pub since: u64,
    pub why: String,
}
