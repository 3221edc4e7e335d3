//! `Service`, and the defaults that Docker fills into its spec.
//!
//! `Version.Index` is that of the last change by a user, so a node's report never makes an update
//! stale.

use std::borrow::Cow;
use std::sync::Arc;

use base::Timestamp;
use serde::{Deserialize, Serialize, Serializer};
use types::{
    DnsConfig, EndpointSpec, NetworkAttachment, PortSpec, ServiceSpec, UpdateConfig, UpdateOrder,
    limits,
};

use super::{Delivery, ObjectVersion, is_default, time};

#[derive(Clone, Debug, Default, PartialEq, Serialize, Deserialize)]
#[serde(rename_all = "PascalCase", default)]
pub struct Service {
    #[serde(rename = "ID")]
    pub id: String,
    pub version: ObjectVersion,
    #[serde(with = "time")]
    pub created_at: Timestamp,
    #[serde(with = "time")]
    pub updated_at: Timestamp,
    #[serde(serialize_with = "with_networks")]
    pub spec: Arc<ServiceSpec>,
    #[serde(serialize_with = "shown_previous", skip_serializing_if = "Option::is_none")]
    pub previous_spec: Option<Arc<ServiceSpec>>,
    pub endpoint: Endpoint,
    #[serde(skip_serializing_if = "Option::is_none")]
    pub update_status: Option<UpdateStatus>,
    /// Only where it was asked for.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub service_status: Option<ServiceStatus>,
    /// Why it is not as wanted.
    #[serde(skip_serializing_if = "is_default")]
    pub reasons: Vec<Reason>,
    /// The revision of its task template, which its up-to-date tasks share.
    #[serde(skip_serializing_if = "is_default")]
    pub revision: u64,
    /// Only for jobs.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub job_status: Option<JobStatus>,
    /// The bind sources that were missing where a stack's service first ran, and were created.
    #[serde(skip_serializing_if = "is_default")]
    pub created_bind_sources: Vec<String>,
    /// The published TCP ports that admit only private networks, like the service's sites.
    #[serde(skip_serializing_if = "is_default")]
    pub private_ports: Vec<u16>,
    #[serde(skip_serializing_if = "is_default")]
    pub delivery: Delivery,
}

/// The last run of a job.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "PascalCase", default)]
pub struct JobStatus {
    /// The run's tasks have the same value.
    pub job_iteration: ObjectVersion,
    #[serde(with = "time", skip_serializing_if = "is_default")]
    pub last_execution: Timestamp,
    #[serde(with = "time", skip_serializing_if = "is_default")]
    pub completed_at: Timestamp,
}

/// A spec as users see it. Unlike a request, it spells out the update order `auto`.
#[derive(Serialize)]
pub struct ShownSpec<'a> {
    #[serde(flatten)]
    spec: Cow<'a, ServiceSpec>,
    #[serde(rename = "UpdateConfig", skip_serializing_if = "Option::is_none")]
    auto_update: Option<AutoUpdate<'a>>,
}

#[derive(Serialize)]
struct AutoUpdate<'a> {
    #[serde(flatten)]
    config: &'a UpdateConfig,
    #[serde(rename = "Order")]
    order: UpdateOrder,
}

impl<'a> ShownSpec<'a> {
    #[must_use]
    pub fn new(spec: &'a ServiceSpec) -> Self {
        match spec.update.as_ref().filter(|config| config.order == UpdateOrder::Auto) {
            None => Self { spec: Cow::Borrowed(spec), auto_update: None },
            Some(config) => Self {
                spec: Cow::Owned(ServiceSpec { update: None, ..spec.clone() }),
                auto_update: Some(AutoUpdate { config, order: config.order }),
            },
        }
    }
}

fn shown_previous<S: Serializer>(
    spec: &Option<Arc<ServiceSpec>>,
    serializer: S,
) -> Result<S::Ok, S::Error> {
    spec.as_deref().map(ShownSpec::new).serialize(serializer)
}

/// Also writes the networks next to the template, where older clients look for them.
fn with_networks<S: Serializer>(spec: &ServiceSpec, serializer: S) -> Result<S::Ok, S::Error> {
    #[derive(Serialize)]
    struct SpecWithNetworks<'a> {
        #[serde(flatten)]
        spec: ShownSpec<'a>,
        #[serde(rename = "Networks", skip_serializing_if = "<[_]>::is_empty")]
        networks: &'a [NetworkAttachment],
    }
    SpecWithNetworks { spec: ShownSpec::new(spec), networks: &spec.task.networks }
        .serialize(serializer)
}

/// Endpoint settings that a service asked for, and the ports and virtual addresses that it was
/// given.
#[derive(Clone, Debug, Default, PartialEq, Serialize, Deserialize)]
#[serde(rename_all = "PascalCase", default)]
pub struct Endpoint {
    pub spec: EndpointSpec,
    #[serde(skip_serializing_if = "is_default")]
    pub ports: Vec<PortSpec>,
    #[serde(rename = "VirtualIPs", skip_serializing_if = "is_default")]
    pub virtual_ips: Vec<VirtualIp>,
}

#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "PascalCase", default)]
pub struct VirtualIp {
    #[serde(rename = "NetworkID")]
    pub network_id: String,
    /// With the prefix length of its subnet.
    pub addr: String,
}

#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "PascalCase", default)]
pub struct UpdateStatus {
    pub state: String,
    #[serde(with = "time")]
    pub started_at: Timestamp,
    #[serde(with = "time", skip_serializing_if = "is_default")]
    pub completed_at: Timestamp,
    pub message: String,
    /// Shoal's addition, like the next two fields. See [`types::UpdateDetail`].
    #[serde(skip_serializing_if = "is_default")]
    pub cause: String,
    #[serde(skip_serializing_if = "is_default")]
    pub summary: String,
    #[serde(skip_serializing_if = "is_default")]
    pub waits_for_disk: bool,
}

#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "PascalCase", default)]
pub struct ServiceStatus {
    pub running_tasks: u64,
    pub desired_tasks: u64,
    pub completed_tasks: u64,
}

#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "PascalCase", default)]
pub struct Reason {
    pub decider: String,
    pub code: String,
    pub message: String,
    pub count: u64,
    #[serde(with = "time", skip_serializing_if = "is_default")]
    pub since: Timestamp,
}

/// The spec with what Docker's `insertDefaults` fills in.
#[must_use]
pub fn with_defaults(spec: &ServiceSpec) -> ServiceSpec {
    let mut spec = spec.clone();
    spec.task.absent = spec.task.absent.without_defaults();
    let container = &mut spec.task.container;
    container.stop_grace.get_or_insert(limits::STOP_GRACE_DEFAULT);
    container.dns.get_or_insert_with(DnsConfig::default);
    spec.update.get_or_insert_with(UpdateConfig::default);
    spec.rollback.get_or_insert_with(|| UpdateConfig::default().without_auto());
    spec.endpoint.get_or_insert_with(EndpointSpec::default);
    spec
}

#[cfg(test)]
mod tests {
    use base::Nanos;
    use serde_json::{Value, json};
    use types::{ContainerSpec, ServiceMode, TaskSpec};

    use super::*;

    fn spec() -> ServiceSpec {
        let container = ContainerSpec {
            image: "nginx:1".into(),
            registry_auth: types::RedactedString("hidden".into()),
            ..ContainerSpec::default()
        };
        let mut task = TaskSpec { container, ..TaskSpec::default() };
        task.resources.limits.memory_bytes = 64;
        task.placement.spread = vec!["node.labels.zone".into()];
        ServiceSpec {
            name: "web".into(),
            task,
            mode: ServiceMode::Replicated(3),
            ..ServiceSpec::default()
        }
    }

    #[test]
    fn a_service_has_dockers_shape() {
        let service = Service {
            id: "x".into(),
            version: ObjectVersion { index: 7 },
            spec: Arc::new(spec()),
            service_status: Some(ServiceStatus { desired_tasks: 3, ..ServiceStatus::default() }),
            ..Service::default()
        };
        let shown = serde_json::to_value(&service).unwrap();
        let expected = json!({
            "ID": "x",
            "Version": { "Index": 7 },
            "CreatedAt": "1970-01-01T00:00:00.000Z",
            "UpdatedAt": "1970-01-01T00:00:00.000Z",
            "Spec": {
                "Name": "web",
                "Labels": {},
                "TaskTemplate": {
                    "ContainerSpec": { "Image": "nginx:1" },
                    "Resources": { "Limits": { "MemoryBytes": 64 }, "Reservations": {} },
                    "RestartPolicy": {
                        "Condition": "any", "Delay": 5_000_000_000_u64, "MaxAttempts": 0,
                        "Window": 0,
                    },
                    "Placement": {
                        "Preferences": [{ "Spread": { "SpreadDescriptor": "node.labels.zone" } }],
                    },
                    "ForceUpdate": 0,
                    "Runtime": "container",
                },
                "Mode": { "Replicated": { "Replicas": 3 } },
            },
            "Endpoint": { "Spec": { "Mode": "vip" } },
            "ServiceStatus": { "RunningTasks": 0, "DesiredTasks": 3, "CompletedTasks": 0 },
        });
        assert_eq!(shown, expected);
        let text = shown.to_string();
        let read: Service = crate::decode_json(text.as_bytes()).unwrap();
        assert_eq!(read.spec.task.placement, service.spec.task.placement);
        assert!(!text.contains("hidden"));
    }

    #[test]
    fn defaults_fill_empty_fields() {
        let mut given = spec();
        given.task.container.stop_grace = Some(base::Millis(0));
        let shown = json!(ShownSpec::new(&with_defaults(&given)));
        assert_eq!(shown["TaskTemplate"]["ContainerSpec"]["StopGracePeriod"], 0);
        assert_eq!(shown["EndpointSpec"]["Mode"], "vip");
        assert_eq!(
            shown["UpdateConfig"],
            json!({
                "Parallelism": 1, "FailureAction": "pause", "Monitor": 5_000_000_000_u64,
                "MaxFailureRatio": 0.0, "Order": "auto",
            })
        );
    }

    fn shown(given: &Value) -> Value {
        let spec: TaskSpec = serde_json::from_value(given.clone()).unwrap();
        let mut shown = serde_json::to_value(spec).unwrap();
        let fields = shown.as_object_mut().unwrap();
        for always in ["ContainerSpec", "ForceUpdate", "Runtime"] {
            fields.remove(always).unwrap();
        }
        shown
    }

    /// Tools compare the spec they sent with the one they read back.
    #[test]
    fn only_omitted_fields_are_omitted_again() {
        for given in [
            json!({}),
            json!({ "Resources": {}, "Placement": {} }),
            json!({ "Resources": { "Limits": {}, "Reservations": {} } }),
            json!({ "Resources": { "Limits": { "Pids": 5 } } }),
            json!({ "RestartPolicy": { "Condition": "any", "MaxAttempts": 0 } }),
            json!({ "RestartPolicy": { "Condition": "none", "MaxAttempts": 0, "Window": 0 } }),
            json!({ "RestartPolicy": { "Condition": "any", "MaxAttempts": 3, "Delay": 0 } }),
            json!({ "Placement": { "Constraints": ["node.role==manager"] } }),
        ] {
            assert_eq!(shown(&given), given);
        }
    }

    #[test]
    fn defaults_are_those_that_docker_has() {
        let given = r#"{ "Name": "a", "TaskTemplate": { "ContainerSpec": { "Image": "b" } } }"#;
        let shown = with_defaults(&crate::decode_json(given.as_bytes()).unwrap());
        let task = serde_json::to_value(shown.task).unwrap();
        assert_eq!((&task["Resources"], &task["Placement"]), (&json!({}), &json!({})));
        let restart = json!({ "Condition": "any", "Delay": 5_000_000_000_u64, "MaxAttempts": 0 });
        assert_eq!(task["RestartPolicy"], restart);
    }

    #[test]
    fn a_part_that_is_changed_later_is_shown() {
        let mut spec: TaskSpec = serde_json::from_value(json!({})).unwrap();
        spec.resources.limits.pids = 9;
        spec.restart.window = Nanos(7);
        let shown = serde_json::to_value(spec).unwrap();
        assert_eq!(shown["Resources"], json!({ "Limits": { "Pids": 9 } }));
        assert_eq!(shown["RestartPolicy"]["Window"], json!(7));
        assert_eq!(shown["RestartPolicy"].get("Delay"), None);
    }
}
