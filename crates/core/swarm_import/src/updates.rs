//! Keeps a user's update from separating an imported service from its data.
//!
//! A deploy replaces the whole spec, and the stack file has none of the import's settings.

use types::labels::{IMPORT, STOPPED};
use types::volume_policy::FOLLOW;
use types::{ErrorCode, Fault, ServiceMode, ServiceSpec};

use crate::Phase;
use crate::specs::{ADDED_FOLLOW, COMPLETED, PIN_SUFFIX, SAVED_PORTS};

/// Copies the import's settings from `old` to `new`, or rejects an update that would start the
/// service in the middle of a move. `phase` is that of the service's import, if it has one.
pub fn keep_import_settings(
    old: &ServiceSpec,
    new: &mut ServiceSpec,
    phase: Option<Phase>,
) -> Result<(), Fault> {
    // `--label-rm` removes only one of the two labels, so it still works.
    let labels = [FOLLOW, ADDED_FOLLOW];
    if labels.iter().all(|it| old.labels.contains_key(*it) && !new.labels.contains_key(*it)) {
        for label in labels {
            new.labels.insert(label.to_owned(), old.labels[label].clone());
        }
    }

    let starts_next_run = start_next_run(old, new);
    let is_open = phase.is_some_and(|phase| phase != Phase::Finishing);
    let Some(mark) = old.labels.get(IMPORT).filter(|_| is_open) else { return Ok(()) };
    let is_replaced = !new.labels.contains_key(IMPORT);
    let is_started_by_user = new.labels.contains_key(SAVED_PORTS) && !new.is_stopped();
    if is_moving(old, phase) && (is_replaced || is_started_by_user || starts_next_run) {
        return Err(being_moved(&old.name));
    }

    if is_replaced {
        new.labels.insert(IMPORT.to_owned(), mark.clone());
        let before = &old.task.placement;
        let after = &mut new.task.placement;
        if let Some(pin) = before.constraints.iter().find(|it| it.ends_with(PIN_SUFFIX)) {
            after.constraints.retain(|constraint| constraint != pin);
            after.constraints.push(pin.clone());
            after.max_replicas = before.max_replicas;
        }
    }
    Ok(())
}

/// `true` if a stop may be an import's: the service is being imported, or had completed in Swarm.
#[must_use]
pub fn is_stopped_by_import(spec: &ServiceSpec) -> bool {
    spec.labels.contains_key(IMPORT) || spec.labels.contains_key(COMPLETED)
}

/// Starts a service that had completed in Swarm, if the update would have run it again there.
/// Outside schedulers such as swarm-cronjob do that with a forced update.
fn start_next_run(old: &ServiceSpec, new: &mut ServiceSpec) -> bool {
    let is_requested =
        !new.is_stopped() || new.task.force_update != old.task.force_update || new.mode != old.mode;
    if !old.labels.contains_key(COMPLETED)
        || !is_requested
        || new.labels.remove(COMPLETED).is_none()
    {
        return false;
    }
    new.labels.remove(STOPPED);
    true
}

/// Starts a service that had completed in Swarm, if a user scales it to the count that it already
/// has. Such a request changes nothing, so call this only if it may come from `service scale`.
pub fn start_if_scaled_again(old: &ServiceSpec, new: &mut ServiceSpec) {
    if !old.labels.contains_key(COMPLETED) || !matches!(old.mode, ServiceMode::Replicated(_)) {
        return;
    }
    // A client never sees the stored credentials.
    let mut repeated = new.clone();
    repeated.task.container.registry_auth = old.task.container.registry_auth.clone();
    if repeated == *old {
        new.labels.remove(STOPPED);
    }
}

/// Rejects a rollback in the middle of a move, because it could start the service.
pub fn check_rollback(current: &ServiceSpec, phase: Option<Phase>) -> Result<(), Fault> {
    if is_moving(current, phase) {
        return Err(being_moved(&current.name));
    }
    Ok(())
}

fn is_moving(spec: &ServiceSpec, phase: Option<Phase>) -> bool {
    match phase {
        None | Some(Phase::Finishing) => false,
        Some(Phase::Moved) => spec.labels.contains_key(SAVED_PORTS),
        Some(_) => true,
    }
}

fn being_moved(name: &str) -> Fault {
    let message = format!("service {name} is being moved between Swarm and Shoal");
    let hint = format!("run `shoal swarm import --apply {name}` first");
    Fault::new(ErrorCode::FailedPrecondition, message).hint(hint)
}
