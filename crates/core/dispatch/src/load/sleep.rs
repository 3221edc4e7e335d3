//! Puts an idle service to sleep, and wakes it when it is used.
//!
//! A service only falls asleep while every node reports it as idle. Any report of use is therefore
//! a reason to wake it, even one that was already on its way.

use std::collections::{BTreeMap, BTreeSet};

use base::Millis;
use types::delivery::{ScaleCause, ScaleState, ServiceUse};
use types::{NodeId, Service};

use super::Context;

#[derive(Debug, Default)]
pub(super) struct IdleTimer {
    since: Millis,
    /// The spec version and the revision that the timer is running for.
    deploy: Option<(u64, u64)>,
}

impl IdleTimer {
    pub(super) fn restart(&mut self, now: Millis) {
        self.since = now;
    }

    pub(super) fn decide(
        &mut self,
        context: Context<'_>,
        uses: &BTreeMap<NodeId, ServiceUse>,
        silent: &BTreeSet<NodeId>,
    ) -> Option<ScaleState> {
        let Context { view, service, now, wall } = context;
        let scale = service.delivery.scale.filter(|_| service.spec.sleep_after().is_some())?;
        if scale.is_asleep {
            self.deploy = None;
            let is_used = uses.values().any(|of_node| of_node.get(&service.id) == Some(&true));
            return is_used.then(|| service.woken(ScaleCause::Request, wall));
        }

        let deploy = (service.meta.spec_version, service.revision);
        let is_idle = view.nodes().filter(|node| !node.is_lost()).all(|node| {
            let report = uses.get(&node.id).filter(|_| !silent.contains(&node.id));
            report.is_some_and(|of_node| of_node.get(&service.id) == Some(&false))
        });
        if self.deploy.replace(deploy) != Some(deploy) || !is_idle || !is_settled(context) {
            self.restart(now);
        }
        if self.remaining(service, now)? > Millis::ZERO || view.backup_needs_task(service) {
            return None;
        }

        let previous = service.wanted_replicas()?;
        Some(ScaleState { is_asleep: true, previous, ..service.woken(ScaleCause::Idle, wall) })
    }

    pub(super) fn remaining(&self, service: &Service, now: Millis) -> Option<Millis> {
        let period = self.deploy.and(service.spec.sleep_after())?;
        Some(Millis((self.since.0 + period.0).saturating_sub(now.0)))
    }
}

/// Sleep must neither interrupt an update or a slow start, nor hide that no task can serve. After
/// a paused update, the service would wake up with the version that has failed.
fn is_settled(context: Context<'_>) -> bool {
    let Context { view, service, .. } = context;
    let mut tasks = view.tasks_of_service(service.id);
    service.hold().is_none()
        && !context.is_updating()
        && !service.update.as_ref().is_some_and(|update| update.state.is_paused())
        && tasks.any(|task| view.is_ready(task) && !view.serves_no_port(task))
}
