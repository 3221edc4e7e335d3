//! Finds the nodes where a service's tasks have failed, so that they are tried last.

use std::collections::{BTreeMap, BTreeSet};

use base::{Millis, Timestamp};
use state::Snapshot;
use types::{NodeId, Service, Task, TaskState, UpdateState};

use crate::TaskGroup;

pub(super) fn has_history(view: &Snapshot, group: &TaskGroup<'_>) -> bool {
    view.restart_histories_of(group.service.id).next().is_some()
}

/// Nodes where a task of this revision was rejected or failed. They are tried last, and so are
/// those in [`unfit_nodes`].
pub(super) fn failed_nodes(view: &Snapshot, group: &TaskGroup<'_>) -> BTreeSet<NodeId> {
    let has_history = has_history(view, group);
    let tasks = view.tasks_of_service(group.service.id).take_while(|_| has_history);
    let failed = tasks.filter(|it| it.revision == group.revision.number && has_ended_badly(it));
    failed.filter_map(|task| task.node).chain(unfit_nodes(view, group.service)).collect()
}

/// During an update, the nodes whose last task didn't start although its revision worked elsewhere.
/// For example, one node lacks a bind mount's source, and the update would pause there.
fn unfit_nodes(view: &Snapshot, service: &Service) -> Vec<NodeId> {
    let mut last = BTreeMap::<NodeId, &Task>::new();
    let mut working = BTreeSet::new();
    // A rollback follows a version that fails anywhere.
    let state = service.update.as_ref().map(|update| update.state);
    let is_updating = state == Some(UpdateState::Updating);
    for task in view.tasks_of_service(service.id).take_while(|_| is_updating) {
        let Some(node) = task.node else { continue };
        let has_run = task.status.ran_since > Timestamp::ZERO;
        if has_ended_badly(task) || has_run {
            let known = last.entry(node).or_insert(task);
            *known = std::cmp::max_by_key(*known, task, |it| it.meta.created);
        }
        working.extend((has_run && !task.status.has_failed()).then_some(task.revision));
    }

    let is_unfit = |task: &Task| {
        let status = &task.status;
        let is_early =
            status.ran_since == Timestamp::ZERO || status.at.since(status.ran_since) < START_PERIOD;
        has_ended_badly(task) && is_early && working.contains(&task.revision)
    };
    last.into_iter().filter(|(_, task)| is_unfit(task)).map(|(node, _)| node).collect()
}

fn has_ended_badly(task: &Task) -> bool {
    matches!(task.status.state, TaskState::Rejected | TaskState::Failed) && !task.was_interrupted()
}

/// A later crash says nothing about the node.
const START_PERIOD: Millis = Millis::from_secs(10);
