//! Records on a service why it is waiting for an allocation.
//!
//! The reason is written at once when its code changes, and otherwise at most every five seconds.

use base::Timestamp;
use state::{Change, ChangeAuthor, ChangeSet, Plan};
use types::{ReasonCode, Service, ServiceReason};

pub(crate) fn set(
    plan: &mut Plan,
    now: Timestamp,
    service: &Service,
    count: usize,
    code: ReasonCode,
    message: &str,
) {
    let name = &service.spec.name;
    plan.note(code.static_name(), Some(service.id), format!("{name} {count} tasks: {message}"));
    let decider = ChangeAuthor::Allocator.name().to_owned();
    let message = message.to_owned();
    let count = count as u64;
    let reason = Some(ServiceReason { decider: decider.clone(), code, message, count, since: now });
    if plan.should_update_reason(now, current(service), reason.as_ref()) {
        let change = Change::SetReason { service: service.id, decider, reason };
        plan.change_sets.push(ChangeSet::one(ChangeAuthor::Allocator, change));
    }
}

/// Clears the reason once nothing is waiting.
pub(crate) fn clear(plan: &mut Plan, service: &Service) {
    if current(service).is_some() {
        let decider = ChangeAuthor::Allocator.name().to_owned();
        let change = Change::SetReason { service: service.id, decider, reason: None };
        plan.change_sets.push(ChangeSet::one(ChangeAuthor::Allocator, change));
    }
}

fn current(service: &Service) -> Option<&ServiceReason> {
    service.reasons.iter().find(|reason| reason.decider == ChangeAuthor::Allocator.name())
}
