//! The table of alert targets, with their open alerts and their queues of messages.
//!
//! A message is only accepted if it changes whether its cause is open, so two leaders can't both
//! queue the same alert.

use std::sync::Arc;

use base::Id;
use types::{Alert, AlertMessage, AlertTarget, ErrorCode, Fault, limits};

use crate::apply::missing;
use crate::{ApplyError, Snapshot};

/// A change to the table of alert targets.
#[derive(Clone, Debug, PartialEq)]
pub enum AlertChange {
    Add(AlertTarget),
    Remove(String),
    Queue {
        target: String,
        message: Arc<AlertMessage>,
    },
    /// Takes a message off the queue, because it was delivered or has expired.
    Dequeue {
        target: String,
        message: Id,
    },
}

impl Snapshot {
    pub fn alerts(&self) -> impl Iterator<Item = &Arc<Alert>> {
        self.alerts.values()
    }

    #[must_use]
    pub fn alert(&self, name: &str) -> Option<&Arc<Alert>> {
        self.alerts.get(name)
    }

    pub(crate) fn apply_alert_change(&mut self, change: &AlertChange) -> Result<(), ApplyError> {
        match change {
            AlertChange::Add(target) => self.add_alert(target),
            AlertChange::Remove(name) => {
                self.alerts.remove(name).map(drop).ok_or_else(|| missing("alert", name))
            }
            AlertChange::Queue { target, message } => queue(self.alert_mut(target)?, message),
            AlertChange::Dequeue { target, message } => {
                self.alert_mut(target)?.queue.retain(|queued| queued.id != *message);
                Ok(())
            }
        }
    }

    fn alert_mut(&mut self, name: &str) -> Result<&mut Alert, ApplyError> {
        self.alerts.get_mut(name).map(Arc::make_mut).ok_or_else(|| missing("alert", &name))
    }

    fn add_alert(&mut self, target: &AlertTarget) -> Result<(), ApplyError> {
        target.validate().map_err(ApplyError::Invalid)?;
        let name = &target.name;
        if self.alerts.contains_key(name) {
            let fault = Fault::new(ErrorCode::Conflict, format!("alert {name} already exists"));
            let hint = format!("to replace it, first run `shoal alert rm {name}`");
            return Err(ApplyError::Invalid(fault.hint(hint)));
        }
        if self.alerts.len() >= limits::ALERT_TARGETS_MAX {
            return Err(ApplyError::Full { what: "alerts", max: limits::ALERT_TARGETS_MAX });
        }
        self.alerts.insert(name.clone(), Arc::new(Alert::new(target.clone())));
        Ok(())
    }
}

fn queue(alert: &mut Alert, message: &Arc<AlertMessage>) -> Result<(), ApplyError> {
    if alert.open.contains_key(&message.cause) != message.is_resolved {
        return Err(ApplyError::OutOfDate { what: format!("alert {}", alert.target.name) });
    }
    if alert.queue.len() >= limits::ALERTS_QUEUED_MAX {
        return Err(ApplyError::Full { what: "queued alerts", max: limits::ALERTS_QUEUED_MAX });
    }
    if message.is_resolved {
        alert.open.remove(&message.cause);
    } else if alert.open.len() < limits::ALERTS_OPEN_MAX {
        alert.open.insert(message.cause.clone(), Arc::clone(message));
    } else {
        return Err(ApplyError::Full { what: "open alerts", max: limits::ALERTS_OPEN_MAX });
    }
    alert.queue.push(Arc::clone(message));
    Ok(())
}
