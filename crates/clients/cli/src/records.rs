//! Converts API objects back into service and task records, for waiting and display. An unknown
//! state is an error.

use std::str::FromStr;
use std::sync::Arc;

use base::Timestamp;
use docker_api::object;
use types::delivery::{
    DeliveryState, Hold, HoldCause, HoldDecision, HoldPhase, RequestCounts, ScaleState,
    StableVersion, TrafficComparison, Verdict,
};
use types::{
    HostPort, JobRun, ObjectMeta, Service, ServiceEndpoint, ServiceReason, Slot, Task, TaskCause,
    TaskSpec, TaskState, TaskStatus, UpdateCause, UpdateDetail, UpdateState, UpdateStatus,
};

use crate::error::CliError;

fn id<T: FromStr>(text: &str) -> Result<T, CliError> {
    text.parse().map_err(|_| CliError::invalid_response(&format!("`{text}` is not an ID")))
}

fn state<T>(found: Option<T>, name: &str) -> Result<T, CliError> {
    found.ok_or_else(|| CliError::invalid_response(&format!("`{name}` is not a state")))
}

pub(crate) fn service(shown: object::Service) -> Result<Service, CliError> {
    let reason = |reason: object::Reason| ServiceReason {
        decider: reason.decider,
        code: reason.code.as_str().into(),
        message: reason.message,
        count: reason.count,
        since: reason.since,
    };
    let update = |status: object::UpdateStatus| {
        Ok::<_, CliError>(UpdateStatus {
            state: state(UpdateState::from_name(&status.state), &status.state)?,
            started: status.started_at,
            completed: status.completed_at,
            message: status.message,
            stated_detail: UpdateCause::from_name(&status.cause).map(|cause| UpdateDetail {
                cause,
                summary: status.summary,
                waits_for_disk: status.waits_for_disk,
            }),
        })
    };
    let ports = shown.endpoint.ports;
    Ok(Service {
        id: id(&shown.id)?,
        meta: ObjectMeta {
            created: shown.created_at,
            updated: shown.updated_at,
            version: shown.version.index,
            spec_version: shown.version.index,
        },
        spec: shown.spec,
        previous: shown.previous_spec,
        revision: shown.revision,
        update: shown.update_status.map(update).transpose()?,
        reasons: shown.reasons.into_iter().map(reason).collect(),
        endpoint: (!ports.is_empty())
            .then(|| Arc::new(ServiceEndpoint { ports, ..ServiceEndpoint::default() })),
        run: shown.job_status.map(|status| JobRun {
            revision: status.job_iteration.index,
            started: status.last_execution,
            ended: status.completed_at,
            ..JobRun::default()
        }),
        rebalance: None,
        bind_sources: types::BindSources::new(),
        delivery: delivery(shown.delivery)?,
    })
}

fn phase(name: &str) -> Result<HoldPhase, CliError> {
    state(HoldPhase::ALL.into_iter().find(|phase| phase.name() == name), name)
}

/// The API doesn't show a hold's revisions. Clients tell its tasks apart by their roles.
fn delivery(shown: object::Delivery) -> Result<DeliveryState, CliError> {
    let stable = |version| StableVersion { version, revision: 0, pinned: Vec::new() };
    let hold = |hold: object::HoldStatus| {
        phase(&hold.phase).map(|phase| Hold {
            phase,
            since: hold.since,
            index: 0,
            started: hold.started_at,
            first_revision: 0,
            stable: hold.stable_version.map(stable),
            command: None,
            is_prepared: phase.has_new_tasks(),
        })
    };
    Ok(DeliveryState {
        hold: shown.hold.map(hold).transpose()?,
        decisions: Vec::from_iter(shown.last_decision.map(decision).transpose()?),
        scale: shown.scale.map(|scale| ScaleState {
            replicas: scale.replicas,
            is_asleep: scale.asleep,
            ..ScaleState::default()
        }),
        ..DeliveryState::default()
    })
}

fn decision(shown: object::Decision) -> Result<HoldDecision, CliError> {
    let verdict = Verdict {
        cause: HoldCause::from_name(&shown.cause).unwrap_or_default(),
        detail: shown.detail,
        task: shown.task_id.parse().ok(),
        traffic: shown.traffic.map(|it| TrafficComparison {
            new: RequestCounts { attempts: it.new_requests, errors: it.new_errors },
            stable: RequestCounts { attempts: it.stable_requests, errors: it.stable_errors },
        }),
    };
    Ok(HoldDecision { version: shown.version, at: shown.at, phase: phase(&shown.phase)?, verdict })
}

/// Returns the task with the template it was created from.
pub(crate) fn task(shown: object::Task) -> Result<(Task, Arc<TaskSpec>), CliError> {
    let output = shown.status;
    let port = |port: types::PortSpec| HostPort {
        protocol: port.protocol,
        target: port.target,
        published: port.published,
        host: port.host,
    };
    let ports: Vec<HostPort> = output.port_status.ports.into_iter().map(port).collect();
    let text = |text: String| (!text.is_empty()).then(|| text.into());
    let container = output.container_status;
    let status = TaskStatus {
        state: state(TaskState::from_name(&output.state), &output.state)?,
        at: output.timestamp,
        message: text(output.message),
        error: text(output.err),
        stated_cause: TaskCause::from_name(&output.cause),
        pid: container.as_ref().map_or(0, |container| container.pid),
        exit_code: container.as_ref().map(|container| container.exit_code),
        oom: container.is_some_and(|container| container.oom_killed),
        ports: (!ports.is_empty()).then(|| Arc::new(ports)),
        ran_since: Timestamp::ZERO,
        missing_binds: None,
        file_binds: None,
        written: None,
        has_closed_connections: false,
        silent_ports: None,
    };
    let task = Task {
        id: id(&shown.id)?,
        meta: ObjectMeta {
            created: shown.created_at,
            updated: shown.updated_at,
            version: shown.version.index,
            spec_version: shown.version.index,
        },
        service: id(&shown.service_id)?,
        revision: shown.revision,
        slot: if shown.slot == 0 { Slot::Node } else { Slot::Replica(shown.slot) },
        node: if shown.node_id.is_empty() { None } else { Some(id(&shown.node_id)?) },
        desired: state(TaskState::from_name(&shown.desired_state), &shown.desired_state)?,
        status,
        network: None,
        claims: None,
    };
    Ok((task, shown.spec))
}
