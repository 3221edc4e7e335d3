//! Conversions of a stored service, with its update status and reasons.

use std::sync::Arc;

use base::Timestamp;
use types::delivery::DeliveryState;
use types::{
    BindSource, Fault, JobRun, Rebalance, Service, ServiceReason, UpdateCause, UpdateDetail,
    UpdateState, UpdateStatus,
};

use super::{id, required, unknown};
use crate::v1;

impl From<&Service> for v1::Service {
    fn from(service: &Service) -> Self {
        Self {
            id: service.id.to_bytes().to_vec().into(),
            meta: Some(service.meta.into()),
            spec: Some(service.spec.as_ref().into()),
            previous: service.previous.as_ref().map(|spec| spec.as_ref().into()),
            revision: service.revision,
            update_status: service.update.as_ref().map(Into::into),
            reasons: service.reasons.iter().map(Into::into).collect(),
            endpoint: service.endpoint.as_ref().map(|endpoint| endpoint.as_ref().into()),
            run: service.run.as_ref().map(Into::into),
            balance: service.rebalance.map(Into::into),
            // Older managers reject the field even if it is empty.
            delivery: (service.delivery != DeliveryState::default())
                .then(|| (&service.delivery).into()),
            bind_sources: service
                .bind_sources
                .iter()
                .map(|(path, it)| (path.clone(), (*it).into()))
                .collect(),
        }
    }
}

impl TryFrom<v1::Service> for Service {
    type Error = Fault;

    fn try_from(service: v1::Service) -> Result<Self, Fault> {
        let previous = service.previous.map(TryInto::try_into).transpose()?;
        let endpoint = service.endpoint.map(TryInto::try_into).transpose()?;
        Ok(Self {
            id: id(&service.id, "service.id")?,
            meta: required(service.meta, "service.meta")?.into(),
            spec: Arc::new(required(service.spec, "service.spec")?.try_into()?),
            previous: previous.map(Arc::new),
            revision: service.revision,
            update: service.update_status.map(TryInto::try_into).transpose()?,
            reasons: service.reasons.into_iter().map(Into::into).collect(),
            endpoint: endpoint.map(Arc::new),
            run: service.run.map(Into::into),
            rebalance: service.balance.map(Into::into),
            delivery: service.delivery.unwrap_or_default().try_into()?,
            bind_sources: service
                .bind_sources
                .into_iter()
                .map(|(path, it)| (path, it.into()))
                .collect(),
        })
    }
}

impl From<BindSource> for v1::BindSource {
    fn from(source: BindSource) -> Self {
        Self { existed: source.existed, since: source.since.0 }
    }
}

impl From<v1::BindSource> for BindSource {
    fn from(source: v1::BindSource) -> Self {
        Self { existed: source.existed, since: Timestamp(source.since) }
    }
}

impl From<&JobRun> for v1::JobRun {
    fn from(run: &JobRun) -> Self {
        Self {
            revision: run.revision,
            started_at: run.started.0,
            ended_at: run.ended.0,
            previous_ended_at: run.previous_ended.0,
            completed: run.completed,
        }
    }
}

impl From<v1::JobRun> for JobRun {
    fn from(run: v1::JobRun) -> Self {
        Self {
            revision: run.revision,
            started: Timestamp(run.started_at),
            ended: Timestamp(run.ended_at),
            previous_ended: Timestamp(run.previous_ended_at),
            completed: run.completed,
        }
    }
}

impl From<Rebalance> for v1::Balance {
    fn from(balance: Rebalance) -> Self {
        Self { moves: balance.moves, since: balance.since.0 }
    }
}

impl From<v1::Balance> for Rebalance {
    fn from(balance: v1::Balance) -> Self {
        Self { moves: balance.moves, since: Timestamp(balance.since) }
    }
}

impl From<&UpdateStatus> for v1::UpdateStatus {
    fn from(status: &UpdateStatus) -> Self {
        Self {
            state: status.state as i32,
            started_at: status.started.0,
            completed_at: status.completed.0,
            message: status.message.clone(),
            detail: status.stated_detail.as_ref().map(|detail| v1::UpdateDetail {
                cause: detail.cause as u32,
                summary: detail.summary.clone(),
                waits_for_disk: detail.waits_for_disk,
            }),
        }
    }
}

impl TryFrom<v1::UpdateStatus> for UpdateStatus {
    type Error = Fault;

    fn try_from(status: v1::UpdateStatus) -> Result<Self, Fault> {
        let state = match status.state {
            1 => UpdateState::Updating,
            2 => UpdateState::Paused,
            3 => UpdateState::Completed,
            4 => UpdateState::RollbackStarted,
            5 => UpdateState::RollbackPaused,
            6 => UpdateState::RollbackCompleted,
            other => return Err(unknown("service.update_status.state", other)),
        };
        Ok(Self {
            state,
            started: Timestamp(status.started_at),
            completed: Timestamp(status.completed_at),
            message: status.message,
            stated_detail: status.detail.map(|detail| UpdateDetail {
                cause: UpdateCause::from_number(detail.cause).unwrap_or_default(),
                summary: detail.summary,
                waits_for_disk: detail.waits_for_disk,
            }),
        })
    }
}

impl From<&ServiceReason> for v1::Reason {
    fn from(reason: &ServiceReason) -> Self {
        Self {
            decider: reason.decider.clone(),
            code: reason.code.to_string(),
            message: reason.message.clone(),
            count: reason.count,
            since: reason.since.0,
        }
    }
}

impl From<v1::Reason> for ServiceReason {
    fn from(reason: v1::Reason) -> Self {
        Self {
            decider: reason.decider,
            code: reason.code.as_str().into(),
            message: reason.message,
            count: reason.count,
            since: Timestamp(reason.since),
        }
    }
}
