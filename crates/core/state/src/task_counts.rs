//! Counts a service's running, desired and completed tasks.

use std::collections::BTreeSet;
use std::sync::Arc;

use types::{NodeId, Service, ServiceMode, Task, TaskState};

use crate::Snapshot;

/// The number of running tasks, and the desired number.
#[must_use]
pub fn task_counts(view: &Snapshot, service: &Service) -> (u64, u64) {
    let mut running = 0;
    let mut active = 0;
    for task in view.tasks_of_service(service.id).filter(|task| view.is_replica(service, task)) {
        active += u64::from(task.desired <= TaskState::Running && !task.status.state.is_terminal());
        running += u64::from(view.is_ready(task));
    }
    let desired = match service.spec.mode {
        ServiceMode::Replicated(_) => service.wanted_replicas().unwrap_or(0),
        ServiceMode::ReplicatedJob(job) => job.max_concurrent.min(job.total_completions),
        ServiceMode::GlobalJob => active.max(completed(view, service)),
        ServiceMode::Global if service.spec.is_stopped() => active,
        ServiceMode::Global => nodes_wanted(view, service),
    };
    (running, desired)
}

/// Nodes that a global service is to run on, and those where it still does.
fn nodes_wanted(view: &Snapshot, service: &Service) -> u64 {
    let Some(revision) = view.revision(service.id, service.revision) else { return 0 };
    let active = view.tasks_of_service(service.id).filter(|task| task.is_active());
    let has: BTreeSet<NodeId> = active.filter_map(|task| task.node).collect();
    let is_wanted = |node: &&Arc<types::Node>| {
        has.contains(&node.id) || node.is_available() && revision.allows(node)
    };
    view.nodes().filter(is_wanted).count() as u64
}

/// The number of slots that have succeeded in the last run of a job.
#[must_use]
pub fn completed(view: &Snapshot, service: &Service) -> u64 {
    let Some(run) = &service.run else { return 0 };
    let is_done = |task: &&Arc<Task>| {
        task.revision == run.revision && task.status.state == TaskState::Complete
    };
    // A slot succeeds twice if its first task was only cut off.
    let done = view.tasks_of_service(service.id).filter(is_done);
    let slots: BTreeSet<_> = done.map(|task| task.slot_key()).collect();
    // Some may have been removed since it ended.
    (slots.len() as u64).max(run.completed)
}
