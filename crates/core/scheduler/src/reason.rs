//! Records on a service why its tasks can't be placed.
//!
//! The reason is written at once when its code changes, and otherwise at most every five seconds.

use std::collections::BTreeSet;

use base::Timestamp;
use state::{Change, ChangeAuthor, ChangeSet, Plan, Snapshot};
use types::{ReasonCode, Service, ServiceId, ServiceReason};

use crate::filter::FilterMisses;

pub(crate) fn set_unplaced(
    plan: &mut Plan,
    now: Timestamp,
    service: &Service,
    count: usize,
    misses: &FilterMisses,
) {
    let message = misses.text();
    let name = &service.spec.name;
    plan.note("unplaced", Some(service.id), format!("{name} {count} tasks: {message}"));
    let decider = ChangeAuthor::Scheduler.name().to_owned();
    let code = ReasonCode::NoSuitableNode;
    let count = count as u64;
    let reason = Some(ServiceReason { decider: decider.clone(), code, message, count, since: now });
    if plan.should_update_reason(now, current(service), reason.as_ref()) {
        let change = Change::SetReason { service: service.id, decider, reason };
        plan.change_sets.push(ChangeSet::one(ChangeAuthor::Scheduler, change));
    }
}

/// Clears the reason of services that have no pending tasks left.
pub(crate) fn clear_settled(view: &Snapshot, waiting: &BTreeSet<ServiceId>, plan: &mut Plan) {
    let explained = view.services_in(state::ServiceClass::HasReasons);
    for service in explained.filter(|it| has_reason(it) && !waiting.contains(&it.id)) {
        let decider = ChangeAuthor::Scheduler.name().to_owned();
        let change = Change::SetReason { service: service.id, decider, reason: None };
        plan.change_sets.push(ChangeSet::one(ChangeAuthor::Scheduler, change));
    }
}

/// `true` if the service has a reason that the scheduler has set.
pub(crate) fn has_reason(service: &Service) -> bool {
    current(service).is_some()
}

pub(crate) fn current(service: &Service) -> Option<&ServiceReason> {
    service.reasons.iter().find(|reason| reason.decider == ChangeAuthor::Scheduler.name())
}
