//! Conversions of `ServiceSpec` and everything in it.

use base::Nanos;
use types::{
    FailureAction, Fault, LogDriver, OmittedFields, Placement, Platform, ReplicatedJob, Resources,
    RestartCondition, RestartPolicy, ServiceMode, ServiceSpec, TaskResources, TaskRuntime,
    TaskSpec, UpdateConfig, UpdateOrder,
};

use super::writable_data::{sharing_from_wire, sharing_to_wire};
use super::{required, unknown};
use crate::v1;

impl From<&ServiceSpec> for v1::ServiceSpec {
    fn from(spec: &ServiceSpec) -> Self {
        Self {
            name: spec.name.clone(),
            labels: spec.labels.clone(),
            task: Some((&spec.task).into()),
            mode: Some(spec.mode.into()),
            update: spec.update.as_ref().map(Into::into),
            rollback: spec.rollback.as_ref().map(Into::into),
            endpoint: spec.endpoint.as_ref().map(Into::into),
            data_sharing: sharing_to_wire(&spec.data_sharing),
        }
    }
}

impl TryFrom<v1::ServiceSpec> for ServiceSpec {
    type Error = Fault;

    fn try_from(spec: v1::ServiceSpec) -> Result<Self, Fault> {
        Ok(Self {
            name: spec.name,
            labels: spec.labels,
            task: required(spec.task, "spec.task")?.try_into()?,
            mode: required(spec.mode, "spec.mode")?.try_into()?,
            update: spec.update.map(TryInto::try_into).transpose()?,
            rollback: spec.rollback.map(TryInto::try_into).transpose()?,
            endpoint: spec.endpoint.map(TryInto::try_into).transpose()?,
            data_sharing: sharing_from_wire(spec.data_sharing)?,
        })
    }
}

impl From<ServiceMode> for v1::ServiceMode {
    fn from(mode: ServiceMode) -> Self {
        use v1::service_mode::Mode;
        let mode = match mode {
            ServiceMode::Replicated(replicas) => Mode::Replicated(replicas),
            ServiceMode::Global => Mode::Global(v1::Global {}),
            ServiceMode::ReplicatedJob(job) => Mode::ReplicatedJob(v1::ReplicatedJob {
                max_concurrent: job.max_concurrent,
                total_completions: job.total_completions,
            }),
            ServiceMode::GlobalJob => Mode::GlobalJob(v1::Global {}),
        };
        Self { mode: Some(mode) }
    }
}

impl TryFrom<v1::ServiceMode> for ServiceMode {
    type Error = Fault;

    fn try_from(mode: v1::ServiceMode) -> Result<Self, Fault> {
        use v1::service_mode::Mode;
        Ok(match required(mode.mode, "spec.mode")? {
            Mode::Replicated(replicas) => Self::Replicated(replicas),
            Mode::Global(_) => Self::Global,
            Mode::ReplicatedJob(job) => Self::ReplicatedJob(ReplicatedJob {
                max_concurrent: job.max_concurrent,
                total_completions: job.total_completions,
            }),
            Mode::GlobalJob(_) => Self::GlobalJob,
        })
    }
}

impl From<&TaskSpec> for v1::TaskSpec {
    fn from(spec: &TaskSpec) -> Self {
        Self {
            container: Some((&spec.container).into()),
            limits: Some((&spec.resources.limits).into()),
            reservations: Some((&spec.resources.reservations).into()),
            restart: Some((&spec.restart).into()),
            placement: Some((&spec.placement).into()),
            log_driver: spec.log_driver.as_ref().map(Into::into),
            networks: spec.networks.iter().map(Into::into).collect(),
            force_update: spec.force_update,
            memory_swap_bytes: spec.resources.swap_bytes,
            memory_swappiness: spec.resources.memory_swappiness,
            absent: spec.absent.0,
        }
    }
}

impl From<&LogDriver> for v1::LogDriver {
    fn from(driver: &LogDriver) -> Self {
        Self { name: driver.name.clone(), options: driver.options.clone() }
    }
}

impl From<v1::LogDriver> for LogDriver {
    fn from(driver: v1::LogDriver) -> Self {
        Self { name: driver.name, options: driver.options }
    }
}

impl TryFrom<v1::TaskSpec> for TaskSpec {
    type Error = Fault;

    fn try_from(spec: v1::TaskSpec) -> Result<Self, Fault> {
        Ok(Self {
            container: required(spec.container, "spec.task.container")?.try_into()?,
            resources: TaskResources {
                limits: spec.limits.map(Into::into).unwrap_or_default(),
                reservations: spec.reservations.map(Into::into).unwrap_or_default(),
                swap_bytes: spec.memory_swap_bytes,
                memory_swappiness: spec.memory_swappiness,
            },
            restart: spec.restart.map(TryInto::try_into).transpose()?.unwrap_or_default(),
            placement: spec.placement.map(Into::into).unwrap_or_default(),
            log_driver: spec.log_driver.map(Into::into),
            networks: spec.networks.into_iter().map(TryInto::try_into).collect::<Result<_, _>>()?,
            force_update: spec.force_update,
            runtime: TaskRuntime::Container,
            absent: OmittedFields(spec.absent),
        })
    }
}

same!(Resources: cpu_nanos, memory_bytes, pids, generic);
same!(Platform: architecture, os, variant);

impl From<&RestartPolicy> for v1::RestartPolicy {
    fn from(policy: &RestartPolicy) -> Self {
        Self {
            condition: policy.condition as i32,
            delay_ms: policy.delay.split().0,
            max_attempts: policy.max_attempts,
            window_ms: policy.window.split().0,
            delay_ns: policy.delay.split().1,
            window_ns: policy.window.split().1,
        }
    }
}

impl TryFrom<v1::RestartPolicy> for RestartPolicy {
    type Error = Fault;

    fn try_from(policy: v1::RestartPolicy) -> Result<Self, Fault> {
        Ok(Self {
            condition: match policy.condition {
                0 | 3 => RestartCondition::Any,
                1 => RestartCondition::None,
                2 => RestartCondition::OnFailure,
                other => return Err(unknown("spec.task.restart.condition", other)),
            },
            delay: Nanos::from_parts(policy.delay_ms, policy.delay_ns),
            max_attempts: policy.max_attempts,
            window: Nanos::from_parts(policy.window_ms, policy.window_ns),
        })
    }
}

impl From<&Placement> for v1::Placement {
    fn from(placement: &Placement) -> Self {
        Self {
            constraints: placement.constraints.clone(),
            spread: placement.spread.clone(),
            max_replicas: placement.max_replicas,
            platforms: placement.platforms.iter().map(Into::into).collect(),
        }
    }
}

impl From<v1::Placement> for Placement {
    fn from(placement: v1::Placement) -> Self {
        Self {
            constraints: placement.constraints,
            spread: placement.spread,
            max_replicas: placement.max_replicas,
            platforms: placement.platforms.into_iter().map(Into::into).collect(),
        }
    }
}

impl From<&UpdateConfig> for v1::UpdateConfig {
    fn from(config: &UpdateConfig) -> Self {
        let (order, order_given) = match config.order {
            UpdateOrder::Auto => (v1::UpdateOrder::StopFirst, Some(false)),
            UpdateOrder::StopFirst => (v1::UpdateOrder::StopFirst, config.stored_order_flag),
            UpdateOrder::StartFirst => (v1::UpdateOrder::StartFirst, config.stored_order_flag),
        };
        Self {
            parallelism: config.parallelism,
            delay_ms: config.delay.split().0,
            failure_action: config.failure_action as i32,
            monitor_ms: config.monitor.split().0,
            max_failure_ratio: config.max_failure_ratio,
            order: order as i32,
            delay_ns: config.delay.split().1,
            monitor_ns: config.monitor.split().1,
            order_given,
        }
    }
}

impl TryFrom<v1::UpdateConfig> for UpdateConfig {
    type Error = Fault;

    fn try_from(config: v1::UpdateConfig) -> Result<Self, Fault> {
        let (order, stored_order_flag) = match (config.order, config.order_given) {
            (0 | 1, Some(false)) => (UpdateOrder::Auto, None),
            (0 | 1, flag) => (UpdateOrder::StopFirst, flag),
            (2, flag) => (UpdateOrder::StartFirst, flag),
            (other, _) => return Err(unknown("spec.update.order", other)),
        };
        Ok(Self {
            parallelism: config.parallelism,
            delay: Nanos::from_parts(config.delay_ms, config.delay_ns),
            failure_action: match config.failure_action {
                0 | 1 => FailureAction::Pause,
                2 => FailureAction::Continue,
                3 => FailureAction::Rollback,
                other => return Err(unknown("spec.update.failure_action", other)),
            },
            monitor: Nanos::from_parts(config.monitor_ms, config.monitor_ns),
            max_failure_ratio: config.max_failure_ratio,
            order,
            stored_order_flag,
        })
    }
}
