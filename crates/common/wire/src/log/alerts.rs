//! The stored form of alert targets and their messages.

use std::sync::Arc;

use base::{Millis, Timestamp};
use state::AlertChange;
use types::{Alert, AlertFormat, AlertMessage, AlertProblem, AlertTarget, Fault, RedactedString};

use super::{needed, stored_fault};
use crate::store_v1 as form;
use crate::store_v1::change::Change as Form;
use crate::{id, id_bytes};

pub(super) fn change_to_wire(change: &AlertChange) -> Form {
    match change {
        AlertChange::Add(target) => Form::AddAlert(target.into()),
        AlertChange::Remove(name) => Form::RemoveAlert(name.clone()),
        AlertChange::Queue { target, message } => Form::QueueAlert(form::QueueAlert {
            target: target.clone(),
            message: Some(message.as_ref().into()),
        }),
        AlertChange::Dequeue { target, message } => Form::DequeueAlert(form::DequeueAlert {
            target: target.clone(),
            message: id_bytes(*message),
        }),
    }
}

impl From<&AlertTarget> for form::AlertTarget {
    fn from(target: &AlertTarget) -> Self {
        Self {
            name: target.name.clone(),
            url: target.url.0.clone(),
            format: target.format as u32,
            period_ms: target.period.0,
        }
    }
}

impl TryFrom<form::AlertTarget> for AlertTarget {
    type Error = Fault;

    fn try_from(target: form::AlertTarget) -> Result<Self, Fault> {
        let format = AlertFormat::ALL.into_iter().find(|format| *format as u32 == target.format);
        Ok(Self {
            name: target.name,
            url: RedactedString(target.url),
            format: format.ok_or_else(|| stored_fault("has an unknown alert format"))?,
            period: Millis(target.period_ms),
        })
    }
}

impl From<&AlertMessage> for form::AlertMessage {
    fn from(message: &AlertMessage) -> Self {
        let problem = |AlertProblem { kind, object, message, hint }| form::AlertProblem {
            kind,
            object,
            message,
            hint,
        };
        Self {
            id: id_bytes(message.id),
            cause: message.cause.clone(),
            resolved: message.is_resolved,
            created: message.created.0,
            since: message.since.0,
            problems: message.problems.iter().cloned().map(problem).collect(),
            omitted: message.omitted,
        }
    }
}

impl TryFrom<form::AlertMessage> for AlertMessage {
    type Error = Fault;

    fn try_from(message: form::AlertMessage) -> Result<Self, Fault> {
        let problem = |form::AlertProblem { kind, object, message, hint }| AlertProblem {
            kind,
            object,
            message,
            hint,
        };
        Ok(Self {
            id: id(&message.id, "alert.id")?,
            cause: message.cause,
            is_resolved: message.resolved,
            created: Timestamp(message.created),
            since: Timestamp(message.since),
            problems: message.problems.into_iter().map(problem).collect(),
            omitted: message.omitted,
        })
    }
}

impl From<&Alert> for form::AlertRecord {
    fn from(alert: &Alert) -> Self {
        Self {
            target: Some((&alert.target).into()),
            open: alert.open.values().map(|message| message.as_ref().into()).collect(),
            queue: alert.queue.iter().map(|message| message.as_ref().into()).collect(),
        }
    }
}

impl TryFrom<form::AlertRecord> for Alert {
    type Error = Fault;

    fn try_from(record: form::AlertRecord) -> Result<Self, Fault> {
        let messages = |list: Vec<form::AlertMessage>| -> Result<Vec<Arc<AlertMessage>>, Fault> {
            list.into_iter().map(|message| message.try_into().map(Arc::new)).collect()
        };
        let open = messages(record.open)?.into_iter();
        Ok(Self {
            target: needed(record.target, "target")?,
            open: open.map(|message| (message.cause.clone(), message)).collect(),
            queue: messages(record.queue)?,
        })
    }
}
