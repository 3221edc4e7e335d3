//! Decides whether the leader's replies may renew a node's leases and isolation timeouts.

use state::Snapshot;
use types::{NodeId, Task, TaskState};

/// `false` while the store says that the node is down, or still has a replacement that was prepared
/// meanwhile for a task with an isolation timeout.
#[must_use]
pub fn may_renew_leases(view: &Snapshot, node: NodeId) -> bool {
    let Some(node) = view.node(node).filter(|node| !node.is_lost()) else { return false };
    let is_fenced = |task: &Task| {
        let revision = view.revision(task.service, task.revision);
        revision.is_some_and(|it| it.spec.container.isolation_stop().is_some())
    };
    let has_replacement = |task: &Task| {
        view.tasks_of_service(task.service).any(|other| {
            other.desired == TaskState::Ready
                && other.slot_key() == task.slot_key()
                && other.meta.created <= node.status.since
        })
    };

    let mut running = view.tasks_on_node(node.id).filter(|it| it.desired == TaskState::Running);
    !running.any(|task| task.is_active() && is_fenced(task) && has_replacement(task))
}

#[cfg(test)]
mod tests {
    use testkit::{fixture, node_id};

    use super::*;

    #[test]
    fn a_returning_node_is_renewed_only_after_the_replacement_is_cancelled() {
        let may_renew = |state: &str, replacement: &str| {
            let text = format!(
                "now 12:00:00
                 node a {state} since=1s
                 node b ready
                 service web replicas=1 isolation-stop=60s
                 task web.1 @a running age=3600s
                 task web.1 @b ready desired={replacement} age=20s"
            );
            may_renew_leases(&fixture(&text).view, node_id("a"))
        };
        assert!(!may_renew("down", "shutdown"));
        assert!(!may_renew("ready", "ready"));
        assert!(may_renew("ready", "shutdown"));
    }
}
