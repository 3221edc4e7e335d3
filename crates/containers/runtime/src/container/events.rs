//! Applies changes to a container's phase and health, and publishes them as events.
//!
//! The order is fixed: the container's state changes first, then the event is published, and only
//! then do waiters wake up.

use std::sync::{Arc, Weak};

use shim::proto::HealthReport;

use super::{Container, Phase};
use crate::Inner;
use crate::events::{ContainerEvent, RuntimeEvent};
use crate::record::ContainerRecord;

impl Container {
    /// Creates the container of a build step, which publishes no events.
    pub(crate) fn unlisted(inner: &Arc<Inner>, record: ContainerRecord) -> Self {
        Self {
            runtime: Weak::new(),
            features: 1.into(),
            ..Self::new(inner, record, Phase::Created)
        }
    }

    pub(crate) fn emit(&self, event: ContainerEvent) {
        if let Some(inner) = self.runtime.upgrade().filter(|_| !self.record.is_plugin()) {
            inner.events.emit(|| RuntimeEvent::Container(Box::new(inner.inspect(self)), event));
        }
    }

    /// Wakes everyone who still waits for a container, or a run of it, that no longer exists.
    pub(crate) fn wake_waiters(&self) {
        self.announce(Phase::Lost);
    }

    /// Returns `true` if there will be no more output.
    pub(crate) fn is_over(&self) -> bool {
        self.announced.borrow().has_ended()
    }

    pub(super) fn advance(&self, next: Phase) {
        if let Phase::Running { started_at, .. } = next {
            self.started_at.get_or_init(|| started_at);
        }
        let before = {
            let mut phase = self.phase.lock();
            if phase.has_ended() || *phase == next {
                return;
            }
            std::mem::replace(&mut *phase, next.clone())
        };
        if let Some(runtime) = self.runtime.upgrade().filter(|_| self.exec_parent.is_none()) {
            runtime.holders.note_phase();
            // It may have filled a volume for a service that is about to be created.
            if next.has_ended() && !self.record.volumes.is_empty() {
                runtime.volumes.notify_subscribers();
            }
        }
        match (&self.exec_parent, &next) {
            (Some(container), Phase::Exited(exit)) => {
                let exec = self.record.id.clone();
                container.emit(ContainerEvent::ExecExited { exec, code: exit.code });
            }
            (None, Phase::Running { .. }) => self.emit(ContainerEvent::Started),
            (None, Phase::Exited(exit)) => {
                if exit.oom {
                    self.emit(ContainerEvent::Oom);
                }
                self.emit(ContainerEvent::Exited(exit.code));
            }
            (None, Phase::Lost) if matches!(before, Phase::Running { .. }) => {
                self.emit(ContainerEvent::Exited(LOST_EXIT_CODE));
            }
            _ => {}
        }
        self.announce(next);
    }

    pub(super) fn add_check(&self, report: HealthReport) {
        let health = || self.health().map(|counts| counts.health());
        let before = health();
        let is_news = report.ended_ms >= self.known_since_ms;
        self.checks.send_if_modified(|checks| {
            // The shim repeats the latest results on each new connection.
            if checks.last().is_none_or(|last| last.began_ms < report.began_ms) {
                checks.push(report);
            }
            if checks.len() > CHECKS_KEPT {
                checks.remove(0);
            }
            false
        });
        if let Some(health) = health().filter(|health| is_news && Some(*health) != before) {
            self.emit(ContainerEvent::Health(health));
        }
        self.checks.send_modify(|_| ());
    }

    fn announce(&self, next: Phase) {
        self.announced.send_modify(|phase| {
            if !phase.has_ended() {
                *phase = next;
            }
        });
    }
}

/// The number of health check results that Docker keeps.
const CHECKS_KEPT: usize = 5;

/// Docker's exit code for a container whose exit was not observed.
const LOST_EXIT_CODE: i32 = 255;
