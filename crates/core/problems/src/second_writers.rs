//! The problem of a task that runs beside an undeclared writer on another node.
//!
//! Shoal starts neither beside the other. But one of them may have started while its node, or the
//! other's, couldn't reach the managers.

use std::collections::BTreeMap;

use state::Snapshot;
use types::labels::SHARED_DATA;

use crate::remedy::Command;
use crate::{Problem, ProblemKind, Subject};

pub(crate) fn find(view: &Snapshot) -> impl Iterator<Item = Problem> {
    let mut by_service = BTreeMap::new();
    for (node, writer) in view.live_unknown_writers().filter(|(_, it)| !it.is_leaving) {
        let Some(project) = writer.project() else { continue };
        let task = orchestrator::task_beside(view, node, writer);
        let Some(service) = task.and_then(|task| view.service(task.service)) else { continue };

        let name = &service.spec.name;
        let node = view.node_name(node);
        let message = format!(
            "service {name} writes to {}, which container {} on node {node} has too",
            writer.data, writer.container
        );
        let down = Command::new(&format!("compose -p {project} down")).on(&node);
        let hint = format!("run {down}; to run both, give {name} the label {SHARED_DATA}=true");
        let problem = Problem::new(ProblemKind::DataHeld, Subject::service(service), message, hint)
            .cleared_by(down);
        by_service.entry(service.id).or_insert(problem);
    }
    by_service.into_values()
}
