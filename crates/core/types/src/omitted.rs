//! Remembers which parts of a task template the user omitted, and omits them again in API
//! responses.
//!
//! Tools that compare the spec they sent with the one they read back would otherwise see a change
//! and restart the service. A part that has been changed since is always shown.

use base::Nanos;
use serde::{Deserialize, Serialize};

use crate::json::{is_default, nanos};
use crate::{
    ContainerSpec, LogDriver, NetworkAttachment, Placement, Resources, RestartCondition,
    RestartPolicy, TaskResources, TaskRuntime, TaskSpec,
};

/// One bit for each omitted part of a task template. The bits are stored.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct OmittedFields(pub u32);

impl OmittedFields {
    const RESOURCES: u32 = 1;
    const LIMITS: u32 = 1 << 1;
    const RESERVATIONS: u32 = 1 << 2;
    const RESTART: u32 = 1 << 3;
    const RESTART_DELAY: u32 = 1 << 4;
    const RESTART_WINDOW: u32 = 1 << 5;
    const PLACEMENT: u32 = 1 << 6;

    /// Keeps only the parts that are left out even when defaults are asked for: swarmkit has none
    /// for limits, reservations and the window of restarts (`api/defaults/service.go`).
    #[must_use]
    pub fn without_defaults(self) -> Self {
        Self(self.0 & (Self::LIMITS | Self::RESERVATIONS | Self::RESTART_WINDOW))
    }

    /// Returns the value of a part or its default, and records the part as absent if there is no
    /// value.
    fn take<T: Default>(&mut self, part: u32, value: Option<T>) -> T {
        if value.is_none() {
            self.0 |= part;
        }
        value.unwrap_or_default()
    }

    /// Returns `None` if the part was omitted and still has its default value.
    fn show<T: Default + PartialEq>(self, part: u32, value: T) -> Option<T> {
        let is_absent = self.0 & part != 0 && value == T::default();
        (!is_absent).then_some(value)
    }
}

impl TaskSpec {
    /// `None` leaves the delay to the default. A default window is omitted in any case.
    pub fn set_restart_delay(&mut self, delay: Option<Nanos>) {
        self.restart.delay = delay.unwrap_or(RestartPolicy::default().delay);
        self.absent.0 |= OmittedFields::RESTART_WINDOW;
        match delay {
            Some(_) => self.absent.0 &= !OmittedFields::RESTART_DELAY,
            None => self.absent.0 |= OmittedFields::RESTART_DELAY,
        }
    }

    /// A client that omits nothing has filled in the default itself, as the CLI of 0.5 did.
    pub(crate) fn has_explicit_restart_delay(&self) -> bool {
        self.restart.delay != RestartPolicy::default().delay
            || self.absent.0 != 0 && self.absent.0 & OmittedFields::RESTART_DELAY == 0
    }
}

/// `TaskTemplate` in Docker's JSON.
#[derive(Default, Serialize, Deserialize)]
#[serde(rename_all = "PascalCase", default)]
pub(crate) struct TaskTemplateJson {
    container_spec: ContainerSpec,
    #[serde(skip_serializing_if = "Option::is_none")]
    resources: Option<ResourcesJson>,
    #[serde(skip_serializing_if = "Option::is_none")]
    restart_policy: Option<RestartPolicyJson>,
    #[serde(skip_serializing_if = "Option::is_none")]
    placement: Option<Placement>,
    #[serde(skip_serializing_if = "is_default")]
    networks: Vec<NetworkAttachment>,
    #[serde(skip_serializing_if = "Option::is_none")]
    log_driver: Option<LogDriver>,
    force_update: u64,
    runtime: TaskRuntime,
}

#[derive(Default, PartialEq, Serialize, Deserialize)]
#[serde(rename_all = "PascalCase", default)]
struct ResourcesJson {
    #[serde(skip_serializing_if = "Option::is_none")]
    limits: Option<Resources>,
    #[serde(skip_serializing_if = "Option::is_none")]
    reservations: Option<Resources>,
    #[serde(skip_serializing_if = "Option::is_none")]
    swap_bytes: Option<i64>,
    #[serde(skip_serializing_if = "Option::is_none")]
    memory_swappiness: Option<i64>,
}

/// As in Docker, the condition and the number of attempts are always present.
#[derive(Default, PartialEq, Serialize, Deserialize)]
#[serde(rename_all = "PascalCase", default)]
struct RestartPolicyJson {
    condition: RestartCondition,
    #[serde(skip_serializing_if = "Option::is_none")]
    delay: Option<DurationJson>,
    max_attempts: u64,
    #[serde(skip_serializing_if = "Option::is_none")]
    window: Option<DurationJson>,
}

#[derive(PartialEq, Serialize, Deserialize)]
struct DurationJson(#[serde(with = "nanos")] Nanos);

impl From<TaskTemplateJson> for TaskSpec {
    fn from(given: TaskTemplateJson) -> Self {
        let mut absent = OmittedFields::default();
        let amounts = absent.take(OmittedFields::RESOURCES, given.resources);
        let resources = TaskResources {
            limits: absent.take(OmittedFields::LIMITS, amounts.limits),
            reservations: absent.take(OmittedFields::RESERVATIONS, amounts.reservations),
            swap_bytes: amounts.swap_bytes,
            memory_swappiness: amounts.memory_swappiness,
        };
        let policy = absent.take(OmittedFields::RESTART, given.restart_policy);
        let mut length = |part: u32, given: Option<DurationJson>, default: Nanos| {
            let given = given.map(|length| length.0);
            if given.is_none() {
                absent.0 |= part;
            }
            given.unwrap_or(default)
        };
        let defaults = RestartPolicy::default();
        let restart = RestartPolicy {
            condition: policy.condition,
            delay: length(OmittedFields::RESTART_DELAY, policy.delay, defaults.delay),
            max_attempts: policy.max_attempts,
            window: length(OmittedFields::RESTART_WINDOW, policy.window, defaults.window),
        };
        let placement = absent.take(OmittedFields::PLACEMENT, given.placement);
        Self {
            container: given.container_spec,
            resources,
            restart,
            placement,
            networks: given.networks,
            log_driver: given.log_driver,
            force_update: given.force_update,
            runtime: given.runtime,
            absent,
        }
    }
}

impl From<TaskSpec> for TaskTemplateJson {
    fn from(spec: TaskSpec) -> Self {
        let absent = spec.absent;
        let amounts = ResourcesJson {
            limits: absent.show(OmittedFields::LIMITS, spec.resources.limits),
            reservations: absent.show(OmittedFields::RESERVATIONS, spec.resources.reservations),
            swap_bytes: spec.resources.swap_bytes,
            memory_swappiness: spec.resources.memory_swappiness,
        };
        let defaults = RestartPolicy::default();
        let length = |part: u32, length: Nanos, default: Nanos| {
            (absent.0 & part == 0 || length != default).then_some(DurationJson(length))
        };
        let policy = RestartPolicyJson {
            condition: spec.restart.condition,
            delay: length(OmittedFields::RESTART_DELAY, spec.restart.delay, defaults.delay),
            max_attempts: spec.restart.max_attempts,
            window: length(OmittedFields::RESTART_WINDOW, spec.restart.window, defaults.window),
        };
        Self {
            container_spec: spec.container,
            resources: absent.show(OmittedFields::RESOURCES, amounts),
            restart_policy: absent.show(OmittedFields::RESTART, policy),
            placement: absent.show(OmittedFields::PLACEMENT, spec.placement),
            networks: spec.networks,
            log_driver: spec.log_driver,
            force_update: spec.force_update,
            runtime: spec.runtime,
        }
    }
}
