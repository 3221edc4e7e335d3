//! Marks tasks as Orphaned when their node has been removed, or has been down for a day.
//!
//! The time at which a node went down is stored, so a new leader keeps counting from it. The
//! orchestrator replaces the tasks.

use std::collections::BTreeSet;
use std::sync::Arc;

use base::Timestamp;
use state::{
    Change, ChangeAuthor, ChangeSet, Decider, DecisionContext, Plan, Snapshot, StateEvent,
};
use types::limits::NODE_ORPHAN_PERIOD;
use types::{NodeId, NodeState, TaskState, TaskStatus};

/// Tasks marked by one plan.
const TASKS_PER_PLAN_MAX: usize = 5_000;
/// Swarm's message.
const REMOVED: &str = "Task belonged to a node that has been deleted";
const DOWN: &str = "Task belonged to a node that has been down for more than 24 hours";

/// Orphans the tasks of one node at a time.
#[derive(Debug)]
pub struct OrphanDecider;

impl Decider for OrphanDecider {
    type Key = NodeId;
    const NAME: &'static str = "orphans";

    fn mark_all(view: &Snapshot, dirty: &mut BTreeSet<NodeId>) {
        let mut next = view.next_node_with_tasks(None);
        while let Some(node) = next {
            if is_absent(view, node) {
                dirty.insert(node);
            }
            next = view.next_node_with_tasks(Some(node));
        }
    }

    fn mark(view: &Snapshot, event: &StateEvent, dirty: &mut BTreeSet<NodeId>) {
        let node = match event {
            StateEvent::Node(node) => Some(*node),
            StateEvent::Task { node, .. } => *node,
            StateEvent::Service(_)
            | StateEvent::Network(_)
            | StateEvent::SecretOrConfig(_)
            | StateEvent::ExternalEndpoint(_)
            | StateEvent::Records
            | StateEvent::Images
            | StateEvent::Volume(_)
            | StateEvent::Cluster => None,
        };
        dirty.extend(node.filter(|node| is_absent(view, *node)));
    }

    fn decide(ctx: &mut DecisionContext<'_>, key: NodeId) -> Plan {
        let mut plan = Plan::default();
        let error: Arc<str> = match absence(ctx.view, key) {
            NodeAbsence::None => return plan,
            NodeAbsence::Removed => REMOVED.into(),
            NodeAbsence::Down(since) => {
                let due = since + NODE_ORPHAN_PERIOD;
                if due > ctx.now {
                    if ctx.view.tasks_on_node(key).any(|task| !task.status.state.is_terminal()) {
                        plan.wake(due);
                    }
                    return plan;
                }
                DOWN.into()
            }
        };
        let status = TaskStatus {
            state: TaskState::Orphaned,
            at: ctx.now,
            error: Some(error),
            ..TaskStatus::default()
        };
        let left = ctx.view.tasks_on_node(key).filter(|task| !task.status.state.is_terminal());
        let mut reports: Vec<_> =
            left.take(TASKS_PER_PLAN_MAX + 1).map(|task| (task.id, status.clone())).collect();
        plan.more = reports.len() > TASKS_PER_PLAN_MAX;
        reports.truncate(TASKS_PER_PLAN_MAX);
        if !reports.is_empty() {
            plan.change_sets
                .push(ChangeSet::one(ChangeAuthor::Dispatch, Change::ReportTasks(reports)));
        }
        plan
    }
}

/// Why a node can't report on its tasks.
enum NodeAbsence {
    None,
    Down(Timestamp),
    Removed,
}

fn absence(view: &Snapshot, node: NodeId) -> NodeAbsence {
    match view.node(node).map(|node| &node.status) {
        None => NodeAbsence::Removed,
        Some(status) if status.state == NodeState::Down => NodeAbsence::Down(status.since),
        Some(_) => NodeAbsence::None,
    }
}

fn is_absent(view: &Snapshot, node: NodeId) -> bool {
    !matches!(absence(view, node), NodeAbsence::None)
}

#[cfg(test)]
mod tests {
    use base::IdGenerator;
    use testkit::{assert_text, fixture, print_plan};

    use super::*;

    fn check(text: &str, want: &str) {
        let fixture = fixture(text);
        let mut dirty = BTreeSet::new();
        let mut ids = IdGenerator::new(1);
        let mut out = String::new();
        OrphanDecider::mark_all(&fixture.view, &mut dirty);
        for key in dirty {
            let mut ctx = DecisionContext {
                view: &fixture.view,
                now: fixture.now,
                silent: &Default::default(),
                unheard: &Default::default(),
                disconnected: &Default::default(),
                ids: &mut ids,
            };
            out += &print_plan(&fixture.view, &OrphanDecider::decide(&mut ctx, key));
            out.push('\n');
        }
        assert_text(&out, want);
    }

    #[test]
    fn tasks_of_a_removed_node_are_orphaned() {
        check(
            "now 12:00:00
             node a ready
             service web replicas=3
             task web.1 @a running
             task web.2 @lost running
             task web.3 @lost failed",
            "report web.2=orphaned",
        );
    }

    #[test]
    fn tasks_of_a_node_that_is_down_are_orphaned_after_a_day() {
        for (since, want) in [("86399s", "wake 12:00:01"), ("86400s", "report web.1=orphaned")] {
            let text = format!(
                "now 12:00:00
                 node a down since={since}
                 service web replicas=2
                 task web.1 @a running desired=shutdown
                 task web.2 @a complete desired=shutdown"
            );
            check(&text, want);
        }
    }

    #[test]
    fn a_node_without_live_tasks_is_not_revisited() {
        check(
            "now 12:00:00
             node a down since=10s
             node b ready
             service web replicas=2
             task web.1 @a failed
             task web.2 @b running",
            "",
        );
    }
}
