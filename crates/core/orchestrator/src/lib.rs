//! Decides which tasks a service should have: creates, replaces, stops and deletes them for
//! scaling, restarts, updates, drained and lost nodes, and the history limit. The scheduler places
//! them.
//!
//! A slot never has two live tasks, except during a start-first replacement or while a task on a
//! lost node is being replaced. A held update has two sets of slots.
//!
//! It runs again at `Plan::wake_at`, and when the service, one of its tasks or one of their nodes
//! changes. A service that waits for another one's task runs again when any task or node changes.

mod decision;
mod dependencies;
mod drain_and_rebalance;
mod fence;
mod hold;
mod job;
mod judgement;
mod lost_nodes;
mod parallelism;
mod paused;
mod preparation;
mod reap;
mod reason;
pub mod release;
mod remote_holders;
mod respread;
mod restart;
mod scaling;
mod single_writer;
pub mod stack_history;
mod stack_rollback;
mod start;
mod unknown_writers;
mod update;
mod volumes;
mod wait;
mod writer_warnings;

#[cfg(test)]
mod tests;

use std::collections::BTreeSet;

use state::{Decider, DecisionContext, Plan, ServiceClass, Snapshot, StateEvent};
use types::ServiceId;

pub use drain_and_rebalance::rebalance_moves;
pub use remote_holders::{RemoteHolder, remote_holder, task_beside};
pub use stack_rollback::{
    StackRollbackError, StackRollbackPlan, StackRollbackStep, VersionForgotten,
    left_by_unfinished_deploys, plan_stack_restore, plan_stack_rollback,
};
pub use unknown_writers::{StartHold, has_unreported_writers, start_hold};
pub use writer_warnings::writer_warnings;

/// The decider for the tasks of each service.
#[derive(Debug)]
pub struct Orchestrator;

impl Decider for Orchestrator {
    type Key = ServiceId;
    const NAME: &'static str = "orchestrator";

    fn mark_all(view: &Snapshot, dirty: &mut BTreeSet<ServiceId>) {
        dirty.extend(view.services().map(|service| service.id));
        // Tasks outlive their service until they are stopped.
        let mut next = view.next_service_with_tasks(None);
        while let Some(service) = next {
            dirty.insert(service);
            next = view.next_service_with_tasks(Some(service));
        }
    }

    fn mark(view: &Snapshot, event: &StateEvent, dirty: &mut BTreeSet<ServiceId>) {
        use StateEvent::{Node, Service, Task, Volume};
        if matches!(event, Service(_) | Task { .. } | Node(_) | Volume(_)) {
            dirty.extend(view.services_in(ServiceClass::AwaitsOtherTask).map(|it| it.id));
        }

        match event {
            StateEvent::Service(service) => _ = dirty.insert(*service),
            StateEvent::Task { service, node, .. } => {
                dirty.insert(*service);
                // Global tasks are the last to leave.
                if node.and_then(|id| view.node(id)).is_some_and(|node| node.is_drained()) {
                    dirty.extend(view.services_in(ServiceClass::WatchesNodes).map(|it| it.id));
                }
            }
            StateEvent::Node(node) => {
                dirty.extend(view.tasks_on_node(*node).map(|task| task.service));
                // The services that may want a task on this node.
                dirty.extend(view.services_in(ServiceClass::WatchesNodes).map(|it| it.id));
            }
            StateEvent::Volume(service) => dirty.extend(*service),
            StateEvent::Cluster => Self::mark_all(view, dirty),
            StateEvent::Network(_)
            | StateEvent::SecretOrConfig(_)
            | StateEvent::ExternalEndpoint(_)
            | StateEvent::Records
            | StateEvent::Images => {}
        }
    }

    fn decide(ctx: &mut DecisionContext<'_>, key: ServiceId) -> Plan {
        match ctx.view.service(key).cloned() {
            None => reap::decide_removed_service(ctx.view, key),
            Some(service) => {
                let plan = decision::decide_service(ctx, &service);
                with_transitions(ctx, plan)
            }
        }
    }
}

/// Turns the steps of holds, and rollbacks, into the transitions that they lead to.
fn with_transitions(ctx: &DecisionContext<'_>, mut plan: Plan) -> Plan {
    for change_set in std::mem::take(&mut plan.change_sets) {
        match rollout::decide(ctx.view, ctx.now, "", change_set) {
            Ok(decided) => plan.change_sets.push(decided.change_set),
            Err(error) => plan.note("step-rejected", None, error.to_string()),
        }
    }
    plan
}
