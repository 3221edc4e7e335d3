//! Describes the progress of a drain, for `shoal node drain` and `shoal explain`.

use cluster::{CopyFacts, DrainProgress};
use docker_api::object::DrainStatus;
use interfaces::store::Store;
use state::{SetAsideReasons, Snapshot};
use types::{Node, Task};

use super::tasks::pending_reason;
use super::{ClusterRequest, find};

/// The length of each list. A node can hold thousands of tasks and images.
const ITEMS_SHOWN: usize = 5;

impl ClusterRequest {
    /// Returns what a node still holds, or `None` if it isn't drained.
    #[must_use]
    pub fn drain_status(&self, node: &Node) -> Option<DrainStatus> {
        if !node.is_drained() {
            return None;
        }

        let members = self.api.store.members();
        let mut progress = self.api.with_volumes(|input| {
            DrainProgress::of(&self.view, node, &members, |volume| CopyFacts {
                has_data: input.replica(volume, Some(node.id)).is_some(),
                has_other_standby: volumes::can_have_standby(input, volume),
            })
        });

        let set_aside = SetAsideReasons::blocking_moves(&self.view);
        let mut leaving = Vec::new();
        let staying = std::mem::take(&mut progress.staying);
        for &task in progress.tasks.iter().filter(|it| staying.iter().all(|(id, _)| *id != it.id)) {
            match set_aside.of(task.service).or_else(|| set_aside.of(node.id)) {
                Some(reason) => {
                    let name = find::task_name(&self.view, task);
                    progress.blocked.push(format!("{name} cannot leave: {reason}"));
                }
                None => leaving.push(task),
            }
        }

        let stuck = !staying.is_empty()
            && leaving.is_empty()
            && progress.waiting.is_empty()
            && progress.blocked.is_empty();
        progress.blocked.extend(staying.into_iter().map(|(_, reason)| reason));

        let tasks = leaving.into_iter().take(ITEMS_SHOWN).map(|it| task_status(&self.view, it));
        Some(DrainStatus {
            complete: progress.is_complete(),
            tasks_left: progress.tasks.len(),
            waiting: shortened(progress.waiting).into_iter().chain(tasks).collect(),
            blocked: shortened(progress.blocked),
            stuck,
            warnings: shortened(progress.warnings),
        })
    }

    pub(super) fn explain_drain(&self, node: &Node, status: &DrainStatus) -> Vec<String> {
        // Scripts wait for the first of these lines before they switch the host off.
        let due = node.available_since + node.spec.drain_deadline();
        let summary = match status.tasks_left {
            0 if status.complete => "it is drained: no tasks are left".to_owned(),
            0 => "it is still draining: don't switch it off yet".to_owned(),
            count if due > self.api.now() && !status.stuck => {
                format!("it is drained: {count} tasks are left; they will be stopped at {due}")
            }
            count => format!("it is drained: {count} tasks are left"),
        };
        [&[summary][..], &status.waiting, &status.blocked, &status.warnings].concat()
    }
}

fn shortened(mut items: Vec<String>) -> Vec<String> {
    if items.len() > ITEMS_SHOWN {
        let omitted = items.drain(ITEMS_SHOWN..).count();
        items.push(format!("and {omitted} more"));
    }
    items
}

/// Describes what a task on a drained node waits for before it leaves.
fn task_status(view: &Snapshot, task: &Task) -> String {
    let name = find::task_name(view, task);
    if !task.is_active() {
        return format!("{name} is stopping");
    }

    let successor = view.tasks_of_service(task.service).find(|other| {
        other.slot == task.slot
            && other.id != task.id
            && other.is_active()
            && other.node != task.node
    });
    match successor {
        Some(successor) => {
            let reason = pending_reason(view, successor);
            let cause = if reason.is_empty() { String::new() } else { format!(": {reason}") };
            format!(
                "{name} stays until its replacement is running; the replacement is {}{cause}",
                successor.status.state.name()
            )
        }
        None if view.volumes_of(task).next().is_some() => {
            format!("{name} will move with its volume")
        }
        None => format!("{name} will move after other tasks of its service"),
    }
}
