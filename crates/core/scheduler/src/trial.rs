//! Runs the scheduler on a copy of the state, to find out whether a new service would get its
//! tasks.

use std::collections::BTreeMap;

use base::{IdGenerator, Timestamp};
use state::{ApplyError, Change, ChangeAuthor, ChangeSet, DecisionContext, EntryStamp, Snapshot};
use types::{Service, TaskState};

use crate::{PLACEMENTS_PER_PLAN_MAX, decide_queue, reason};

/// The reason why a service wouldn't get its tasks.
#[derive(Debug, thiserror::Error)]
pub enum PlacementError {
    /// The reason that the scheduler would record on the service.
    #[error("{0}")]
    Unplaced(String),
    #[error(transparent)]
    Rejected(#[from] ApplyError),
}

/// Creates and places the tasks of a service that has none yet. They stay in `copy`, so that the
/// next service only gets the resources that are left.
///
/// # Errors
/// Says why fewer than `count` tasks have found a node.
pub fn try_placement(
    copy: &mut Snapshot,
    service: &Service,
    count: u32,
    now: Timestamp,
    ids: &mut IdGenerator,
) -> Result<(), PlacementError> {
    let count = count.min(PLACEMENTS_PER_PLAN_MAX as u32);
    let (slots, nodes) = match service.spec.mode.is_global() {
        true => (Vec::new(), copy.nodes().map(|node| node.id).collect()),
        false => (vec![(1, count)], Vec::new()),
    };
    let create = Change::CreateTasks {
        service: service.id,
        revision: service.revision,
        seed: ids.generate().as_u128(),
        desired: TaskState::Running,
        slots,
        nodes,
    };
    apply(copy, now, &ChangeSet::one(ChangeAuthor::Orchestrator, create))?;
    let admit = Change::AdmitTasks(copy.new_tasks(service.id).collect());
    apply(copy, now, &ChangeSet::one(ChangeAuthor::Allocator, admit))?;

    let mut ctx = DecisionContext {
        view: copy,
        now,
        silent: &BTreeMap::new(),
        unheard: &Default::default(),
        disconnected: &Default::default(),
        ids,
    };
    for change_set in decide_queue(&mut ctx, usize::MAX).change_sets {
        apply(copy, now, &change_set)?;
    }

    let tasks = copy.tasks_of_service(service.id);
    let placed = tasks.filter(|task| task.status.state == TaskState::Assigned).count();
    match copy.service(service.id).and_then(|service| reason::current(service)) {
        Some(reason) if placed < count as usize => {
            Err(PlacementError::Unplaced(reason.message.clone()))
        }
        _ => Ok(()),
    }
}

fn apply(copy: &mut Snapshot, now: Timestamp, change_set: &ChangeSet) -> Result<(), ApplyError> {
    let stamp = EntryStamp { index: copy.index() + 1, time: now };
    copy.apply(stamp, change_set, &mut Vec::new())
}

#[cfg(test)]
mod tests {
    use testkit::fixture;

    use super::*;

    /// Tries the services in order, and returns the reason of each, or an empty string.
    fn reasons(text: &str, services: &[(&str, u32)]) -> Vec<String> {
        let mut fixture = fixture(text);
        let mut ids = IdGenerator::new(1);
        let try_one = |(name, count): &(&str, u32)| {
            let service = fixture.view.service_by_name(name).unwrap().clone();
            let tried = try_placement(&mut fixture.view, &service, *count, fixture.now, &mut ids);
            tried.err().map(|error| error.to_string()).unwrap_or_default()
        };
        services.iter().map(try_one).collect()
    }

    #[test]
    fn a_pinned_task_needs_its_reservations_on_its_own_node() {
        let reason = |node: &str| {
            let text = format!(
                "node a ready has.gpu=1
                 service db replicas=1 reserve.gpu=1 constraint=node.hostname==b
                 {node}"
            );
            reasons(&text, &[("db", 1)]).remove(0)
        };
        assert!(reason("node b ready").contains("insufficient resources on 1 node"));
        assert_eq!(reason("node b ready has.gpu=1"), "");
    }

    #[test]
    fn running_tasks_and_earlier_trials_use_up_resources() {
        let text = "node a ready has.gpu=4
             service old replicas=1 reserve.gpu=1
             task old.1 @a running
             service db replicas=2 reserve.gpu=1
             service web replicas=2 reserve.gpu=1";
        let full = "no suitable node (insufficient resources on 1 node)";
        assert_eq!(reasons(text, &[("db", 2), ("web", 1)]), ["", ""]);
        assert_eq!(reasons(text, &[("db", 2), ("web", 2)]), ["", full]);
    }

    #[test]
    fn a_global_service_needs_only_as_many_nodes_as_are_asked_for() {
        let text = "node a ready
             node b ready
             service agent global constraint=node.hostname==b";
        assert_eq!(reasons(text, &[("agent", 1)]), [""]);
        assert!(reasons(text, &[("agent", 2)])[0].contains("constraints not satisfied on 1 node"));
    }
}
