//! Checks that once the faults stop, exactly the desired tasks run and nothing else is left over.

use std::collections::BTreeSet;

use state::Snapshot;
use types::{Service, ServiceId, ServiceMode, TaskState};

/// Every update and rollback must finish, even if it fails.
pub(crate) fn check_updates(view: &Snapshot) -> Result<(), String> {
    let goes_on = |service: &&std::sync::Arc<Service>| {
        service.update.as_ref().is_some_and(|update| update.state.is_in_progress())
    };
    match view.services().find(goes_on) {
        Some(service) => Err(format!("the update of {} is still in progress", service.spec.name)),
        None => Ok(()),
    }
}

/// `running` and `left` describe the hosts' actual state.
pub(crate) fn check_converged(
    view: &Snapshot,
    known: &BTreeSet<ServiceId>,
    running: &[(usize, String)],
    left: &[String],
) -> Result<(), String> {
    check_updates(view)?;
    let mut wanted = BTreeSet::new();
    for service in known.iter().filter_map(|id| view.service(*id)) {
        let name = &service.spec.name;
        let replicas = replicas(view, service)?;
        let tasks: Vec<_> = view
            .tasks_of_service(service.id)
            .filter(|task| task.desired == TaskState::Running)
            .filter(|task| task.status.state == TaskState::Running)
            .collect();
        if tasks.len() as u64 != replicas {
            return Err(format!("service {name} runs {} of {replicas}", tasks.len()));
        }
        if service.rebalance.is_some_and(|balance| balance.moves > 0) {
            return Err(format!("service {name} is still being rebalanced"));
        }
        wanted.extend(tasks.iter().map(|task| task.id.to_string()));
    }
    let runs: BTreeSet<String> = running.iter().map(|(_, id)| id.clone()).collect();
    if let Some(id) = runs.symmetric_difference(&wanted).next() {
        return Err(format!(
            "container {id} is running but not desired, or desired but not running"
        ));
    }
    let gone = |id: &&String| id.parse().is_ok_and(|id| view.task(id).is_none());
    match left.iter().find(gone) {
        Some(id) => Err(format!("task {id} was deleted, but some of its resources remain")),
        None => Ok(()),
    }
}

/// Returns the number of tasks that should be running at the end. A finished job has none.
fn replicas(view: &Snapshot, service: &Service) -> Result<u64, String> {
    let nodes = view.nodes().filter(|node| node.is_schedulable()).count() as u64;
    let total = match service.spec.mode {
        ServiceMode::Replicated(replicas) => return Ok(replicas),
        ServiceMode::Global => return Ok(nodes),
        ServiceMode::ReplicatedJob(job) => job.total_completions,
        ServiceMode::GlobalJob => nodes,
    };
    match &service.run {
        Some(run) if run.has_ended() && run.completed == total => Ok(0),
        run => Err(format!("job {} is at {run:?}, not {total}", service.spec.name)),
    }
}
