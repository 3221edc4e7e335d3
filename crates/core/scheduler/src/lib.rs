//! Assigns pending tasks to nodes, and records why a task can't be placed.
//!
//! A plan never overcommits a node, counting its own placements too. The scheduler runs again at
//! once if a plan was cut short, and otherwise when a task or node changes.

mod csi;
mod filter;
mod fit;
mod generic_resources;
mod nodes;
mod place;
mod ports;
mod prefetch;
mod reason;
mod replacements;
mod succession;
mod trial;
mod volumes;

#[cfg(test)]
mod tests;

use std::collections::BTreeSet;

use state::{
    Change, ChangeAuthor, ChangeSet, Decider, DecisionContext, Plan, Snapshot, StateEvent,
};
use types::{NodeId, Revision, Service, ServiceId, TaskId};

use filter::{AllowedNodes, FilterCache, FilterMisses};
pub use fit::{FailedFilter, check_fit, why_no_node_fits};
use generic_resources::GenericResourceUsage;
use nodes::NodeTable;
pub use place::crowding::crowded_task;
pub use place::{PREFERENCES_MAX, spread_path, spread_preferences};
use ports::HostPorts;
use prefetch::Prefetcher;
pub use succession::{Succession, deadlocked_tasks, places_after_exit};
pub use trial::{PlacementError, try_placement};

/// Tasks that one plan places at most: a log entry of some 600 KB.
pub const PLACEMENTS_PER_PLAN_MAX: usize = 20_000;

/// The decider that places tasks. Its only key is the whole queue.
#[derive(Debug)]
pub struct Scheduler;

impl Decider for Scheduler {
    type Key = ();
    const NAME: &'static str = "scheduler";

    fn mark_all(_: &Snapshot, dirty: &mut BTreeSet<()>) {
        dirty.insert(());
    }

    fn mark(view: &Snapshot, event: &StateEvent, dirty: &mut BTreeSet<()>) {
        let concerns = match event {
            StateEvent::Node(_) | StateEvent::Service(_) | StateEvent::Volume(_) => true,
            // The last pending task may be gone, in which case its service's reason is cleared.
            StateEvent::Task { service, .. } => {
                view.pending_count() > 0
                    || view.service(*service).is_some_and(|service| reason::has_reason(service))
            }
            StateEvent::Cluster
            | StateEvent::Network(_)
            | StateEvent::SecretOrConfig(_)
            | StateEvent::ExternalEndpoint(_)
            | StateEvent::Records
            | StateEvent::Images => false,
        };
        if concerns {
            dirty.insert(());
        }
    }

    fn decide(ctx: &mut DecisionContext<'_>, (): ()) -> Plan {
        decide_queue(ctx, PLACEMENTS_PER_PLAN_MAX)
    }
}

/// The host ports and generic resources that are in use. Few services ask for them.
type ScarceResources<'a> = (&'a mut HostPorts, &'a mut GenericResourceUsage);

/// The pending tasks of one service and revision.
pub(crate) struct TaskGroup<'a> {
    pub service: &'a Service,
    pub revision: &'a Revision,
    pub tasks: &'a [TaskId],
}

/// Works through the queue, making at most `limit` placements.
#[must_use]
pub fn decide_queue(ctx: &mut DecisionContext<'_>, limit: usize) -> Plan {
    let mut plan = Plan::default();
    let view = ctx.view;
    let mut queue = view.pending_tasks().peekable();
    if queue.peek().is_none() {
        reason::clear_settled(view, &BTreeSet::new(), &mut plan);
        return plan;
    }
    let mut ahead = Prefetcher::new(view, view.pending_tasks());
    let mut nodes = NodeTable::new(view);
    nodes.avoid(ctx.disconnected);
    let mut filters = FilterCache::default();
    let mut ports = HostPorts::default();
    let mut claims = GenericResourceUsage::default();
    // Allocate both once at full size, since growing them would cost more than the placement.
    let most = limit.min(view.pending_count());
    let mut pairs: Vec<(TaskId, NodeId)> = Vec::with_capacity(most);
    let mut tasks: Vec<TaskId> = Vec::with_capacity(most);
    let mut waiting: BTreeSet<ServiceId> = BTreeSet::new();
    while let Some(&(service, revision, _)) = queue.peek() {
        if pairs.len() >= limit {
            plan.more = true;
            break;
        }
        let mut of_group =
            || queue.next_if(|(s, r, _)| (*s, *r) == (service, revision)).map(|(_, _, task)| task);
        let Some((service, revision)) = ahead.get((service, revision)) else {
            while of_group().is_some() {}
            continue; // the service is gone: the orchestrator deletes its tasks
        };
        // Global tasks are decided one by one: those that have to wait must not hide the others.
        let global = service.spec.mode.is_global();
        let room = if global { usize::MAX } else { limit - pairs.len() };
        tasks.clear();
        tasks.extend(std::iter::from_fn(&mut of_group).take(room));
        let group = TaskGroup { service, revision, tasks: &tasks };

        let placed = pairs.len();
        let decided = view.isolate("scheduler", service.id, || {
            let scarce = (&mut ports, &mut claims);
            decide_group(view, &group, &mut nodes, &mut filters, scarce, &mut pairs)
        });
        let Some(unplaced) = decided else {
            // Its reservations stay in this plan's tables, which can't overcommit a node.
            pairs.truncate(placed);
            filters = FilterCache::default();
            while of_group().is_some() {}
            continue;
        };
        if let Some((count, misses)) = unplaced {
            // If one replica can't be placed, neither can the others.
            let others = std::iter::from_fn(of_group).count();
            // Two versions with different reasons would overwrite each other's for ever.
            if waiting.insert(service.id) {
                reason::set_unplaced(&mut plan, ctx.now, service, count + others, &misses);
            }
        }
    }
    if !plan.more {
        reason::clear_settled(view, &waiting, &mut plan);
    }
    if !pairs.is_empty() {
        plan.change_sets
            .insert(0, ChangeSet::one(ChangeAuthor::Scheduler, Change::AssignTasks(pairs)));
    }
    plan
}

/// Places as many tasks as possible, and counts the rest with their reasons.
fn decide_group(
    view: &Snapshot,
    group: &TaskGroup<'_>,
    nodes: &mut NodeTable<'_>,
    filters: &mut FilterCache,
    taken: ScarceResources<'_>,
    pairs: &mut Vec<(TaskId, NodeId)>,
) -> Option<(usize, FilterMisses)> {
    let allowed = filters.allowed_nodes(view, nodes, group.revision, pairs);
    if group.revision.spec.container.has_csi_mounts() {
        return csi::place(view, group, nodes, filters, &allowed, taken, pairs);
    }
    place_group(view, group, nodes, filters, &allowed, taken, pairs)
}

/// Like [`decide_group`], among these nodes.
fn place_group(
    view: &Snapshot,
    group: &TaskGroup<'_>,
    nodes: &mut NodeTable<'_>,
    filters: &mut FilterCache,
    allowed: &AllowedNodes,
    taken: ScarceResources<'_>,
    pairs: &mut Vec<(TaskId, NodeId)>,
) -> Option<(usize, FilterMisses)> {
    // The pre-deploy command of a global service runs on any one node.
    if group.service.spec.mode.is_global() && !group.revision.spec.is_pre_deploy() {
        return place::confirm_global(view, group, nodes, allowed, taken, pairs);
    }
    if view.is_kept_volume_moving(group.service) {
        return None;
    }

    let narrowed = volumes::without_namesakes(view, group, nodes, allowed);
    let allowed = narrowed.as_ref().unwrap_or(allowed);
    if group.service.spec.follows_volumes() || volumes::has_anchored_task(view, group) {
        return volumes::place(view, group, nodes, filters, allowed, taken, pairs);
    }
    let free = volumes::without_reserved(view, group, nodes, allowed);
    place::spread(view, group, nodes, filters, free.as_ref().unwrap_or(allowed), taken, pairs)
}
