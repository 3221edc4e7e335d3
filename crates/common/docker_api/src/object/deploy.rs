//! The plan of a stack's deploy, which the client posts as a whole, and the managers' responses.

use std::collections::{BTreeMap, BTreeSet};

use serde::{Deserialize, Serialize};
use serde_json::Value;
use types::stack::DeployOutcome;
use types::{RedactedString, ServiceSpec};

use super::{Stack, StackDeployRequest};

/// The changes of a deploy, in their order.
#[derive(Default, Serialize, Deserialize)]
#[serde(default)]
pub struct DeploySteps {
    /// Depends on the resolved files, but not on what is running.
    pub digest: String,
    pub pruned: Vec<String>,
    /// `networks`, `secrets`, `configs` or `volumes`, each with the body of its request.
    pub resources: Vec<(String, Value)>,
    /// All services of the project, and whether the deploy creates or updates them.
    pub services: Vec<(ServiceSpec, bool)>,
    /// The unchanged services that are only sent to refresh their registry login or their status.
    pub refreshed: Vec<String>,
    /// The services to remove once the others have converged.
    pub pruned_last: Vec<String>,
    /// The new images that their registries say they don't have.
    pub missing_images: Vec<String>,
    /// The stack's services that the files no longer define, whether or not they are pruned.
    pub orphans: Vec<String>,
    /// The labels that the files set to `off`, by service. The specs don't have them any more.
    pub turned_off: BTreeMap<String, Vec<String>>,
    /// The services that only get the label with the project's rules, each with its value.
    pub relabelled: BTreeMap<String, String>,
    /// The result of the managers' check, which they keep with the plan.
    #[serde(skip)]
    pub warnings: Vec<String>,
}

/// The body of `POST /shoal/stacks/{stack}/deploy`.
#[derive(Default, Serialize, Deserialize)]
#[serde(rename_all = "PascalCase", default)]
pub struct DeployRequest {
    pub steps: DeploySteps,
    pub record: StackDeployRequest,
    /// The version of each of the stack's services that the steps were planned from.
    pub planned_from: BTreeMap<String, u64>,
    /// The services whose number of replicas the files set.
    pub scaled: BTreeSet<String>,
    /// The secrets and configs whose content the files set.
    pub secrets: BTreeSet<String>,
    pub configs: BTreeSet<String>,
    /// The value of `X-Registry-Auth` for each service that has one.
    pub logins: BTreeMap<String, RedactedString>,
    pub is_atomic: bool,
    pub is_detached: bool,
}

/// The response to a deploy whose changes are all stored.
#[derive(Clone, Debug, Default, Serialize, Deserialize)]
#[serde(rename_all = "PascalCase", default)]
pub struct AcceptedDeploy {
    pub stack: Stack,
    pub warnings: Vec<String>,
    /// `false` during an upgrade, when the client has to report its success.
    pub is_supervised: bool,
}

/// What has become of a stack's latest deploy.
#[derive(Clone, Debug, Default, Serialize, Deserialize)]
#[serde(rename_all = "PascalCase", default)]
pub struct DeployReport {
    /// Empty if a rollback or another client has changed the stack since.
    #[serde(rename = "ID")]
    pub id: String,
    #[serde(flatten)]
    pub outcome: DeployOutcome,
}
