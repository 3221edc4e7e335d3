//! Moves healthy tasks: off drained nodes, and onto nodes that have joined or returned.
//!
//! Both always finish. A drain has a deadline, and a rebalance has a fixed number of moves. Neither
//! moves a task away from data that can't follow it.

use std::collections::BTreeMap;

use base::{Millis, Timestamp};
use rollout::SlotView;
use state::Snapshot;
use types::{
    Node, NodeId, Rebalance, Revision, Service, ServiceMode, Task, UpdateConfig, UpdateOrder,
};

use crate::decision::{KeptSlots, ServiceDecision};
use crate::parallelism::{ReplacementBudget, active_config};
use crate::single_writer;
use crate::start::Start;
use crate::volumes::stays_with_anchor;

/// A node that has just returned may fail again, so wait before moving tasks to it.
const NODE_SETTLE_TIME: Millis = Millis::from_secs(30);

pub(crate) fn decide_drains(decision: &mut ServiceDecision<'_>, kept: &KeptSlots<'_>) {
    let mut leaving: Vec<&&SlotView<'_>> = Vec::new();
    for slot in kept {
        let due = slot.current().and_then(|task| drain_deadline(decision.view, task.node?));
        let is_anchored = || slot.current().is_some_and(|it| stays_with_anchor(decision.view, it));
        let Some(due) = due.filter(|_| !is_anchored()) else { continue };
        match (slot.current(), due > decision.now) {
            (Some(_), true) => {
                decision.plan.wake(due);
                leaving.push(slot);
            }
            (Some(current), false)
                if !decision.is_decided(current.id) && !decision.is_created(slot.key) =>
            {
                decision.replace(slot, current, Start::Later);
            }
            _ => {}
        }
    }
    if leaving.is_empty() {
        return;
    }
    let config = drain_config(decision, &leaving);
    let mut pace = ReplacementBudget::new(decision, kept, &config);
    let moved = leaving.iter().filter(|slot| pace.replace(decision, slot)).count();
    if moved > 0 {
        let name = &decision.service.spec.name;
        decision.note("drained", format!("{name} {moved} of {} tasks leave", leaving.len()));
    }
}

/// A global service's task is the last to leave a drained node, so that a log shipper still gets
/// the last lines of the replicas there. Tasks that stay with their data don't hold it up.
pub(crate) fn outlasts_drain(decision: &mut ServiceDecision<'_>, id: NodeId) -> bool {
    let view = decision.view;
    let is_allowed = view.node(id).is_some_and(|node| decision.revision.allows(node));
    let Some(due) = drain_deadline(view, id).filter(|due| is_allowed && *due > decision.now) else {
        return false;
    };

    let is_leaving = |task: &Task| {
        (task.is_active() || task.holds_resources())
            && view.service(task.service).is_some_and(|it| it.spec.mode != ServiceMode::Global)
            && !stays_with_anchor(view, task)
    };
    let has_others = view.tasks_on_node(id).any(|task| is_leaving(task));
    if has_others {
        decision.plan.wake(due);
    }
    has_others
}

/// When the last task must have left a drained node.
pub(crate) fn drain_deadline(view: &Snapshot, node: NodeId) -> Option<Timestamp> {
    let node = view.node(node).filter(|node| node.is_drained() && !node.is_lost())?;
    Some(node.available_since + node.spec.drain_deadline())
}

/// The number of tasks that a requested rebalance has to move.
#[must_use]
pub fn rebalance_moves(view: &Snapshot, service: &Service) -> u32 {
    let Some(revision) = view.revision(service.id, service.revision) else { return 0 };
    let nodes = view.nodes().filter(|node| is_eligible(revision, node));
    let mut counts: BTreeMap<NodeId, usize> = nodes.map(|node| (node.id, 0)).collect();
    for (node, count) in view.placed(service.id) {
        counts.entry(node).and_modify(|known| *known = count as usize);
    }
    moves_needed(counts.into_values())
}

/// With the order `auto`, a replacement starts first unless the old task has writable data to
/// itself. So a web server stays up during a drain, and a database on a share keeps one writer.
pub(crate) fn drain_stops_first(decision: &ServiceDecision<'_>, old: &Task) -> bool {
    let order = decision.service.spec.update.as_ref().map(|config| config.order);
    // A fixed address or a run-once task can't be taken over until the old task has stopped.
    decision.has_fixed_addresses()
        || decision.is_fenced()
        || match order.unwrap_or_default() {
            UpdateOrder::Auto => single_writer::has_data_to_itself(decision, old),
            UpdateOrder::StopFirst => true,
            UpdateOrder::StartFirst => false,
        }
}

/// If the replacements start first, all tasks can safely move at once.
fn drain_config(decision: &ServiceDecision<'_>, leaving: &[&&SlotView<'_>]) -> UpdateConfig {
    let mut tasks = leaving.iter().filter_map(|slot| slot.current());
    let settings = active_config(&decision.service.spec, None);
    match tasks.any(|task| drain_stops_first(decision, task)) {
        true => UpdateConfig { order: UpdateOrder::StopFirst, ..settings },
        false => UpdateConfig {
            order: UpdateOrder::StartFirst,
            parallelism: 0,
            ..UpdateConfig::default()
        },
    }
}

pub(crate) fn decide_rebalance(decision: &mut ServiceDecision<'_>, kept: &KeptSlots<'_>) {
    let known = decision.service.rebalance;
    let moves = known.map_or(0, |balance| balance.moves);
    if moves == 0 {
        if awaits_drained_nodes(decision, kept) {
            let moves = u32::try_from(kept.len()).unwrap_or(u32::MAX);
            decision.set_rebalance(Some(Rebalance { moves, since: decision.now }));
        } else if decision.service.spec.rebalances() && has_joined(decision) {
            let moves = moves_needed(slots_per_node(decision, kept).values().map(Vec::len));
            decision.set_rebalance(Some(Rebalance { moves, since: decision.now }));
        }
        return;
    }
    let config = active_config(&decision.service.spec, None);
    let mut pace = ReplacementBudget::new(decision, kept, &config);
    let mut crowds = slots_per_node(decision, kept);
    let mut left = moves;
    while left > 0 && moves_needed(crowds.values().map(Vec::len)) > 0 {
        let Some((&node, _)) = crowds.iter().max_by_key(|(id, slots)| (slots.len(), **id)) else {
            break;
        };
        let Some(crowd) = crowds.get_mut(&node) else { break };
        let is_free =
            |slot: &&SlotView<'_>| slot.current().is_none_or(|it| !decision.view.is_anchored(it));
        let Some(slot) = crowd.iter().rposition(is_free).map(|at| crowd.remove(at)) else {
            // No later turn could move them either.
            left = 0;
            break;
        };
        // Rebalancing moves its volume, which takes the task along.
        let follows =
            slot.current().is_some_and(|task| decision.view.volumes_of(task).next().is_some());
        if follows || !pace.replace(decision, slot) {
            // The task stays for now, so it still counts on its node.
            crowds.entry(node).or_default().push(slot);
            break;
        }
        left -= 1;
    }
    // Even by now, or by something else that happened.
    if moves_needed(crowds.values().map(Vec::len)) == 0 && is_spread_final(decision, kept) {
        left = 0;
    }
    if left != moves {
        let since = known.map_or(decision.now, |balance| balance.since);
        decision.set_rebalance(Some(Rebalance { moves: left, since }));
    }
}

/// If all of a service's nodes are drained, the first one to return gets all replicas. So they are
/// rebalanced once, over the nodes that follow it: 2/2/2 doesn't become 6/0/0.
fn awaits_drained_nodes(decision: &ServiceDecision<'_>, kept: &KeptSlots<'_>) -> bool {
    let is_unplaced = |slot: &&SlotView<'_>| slot.current().is_some_and(|it| it.node.is_none());
    let allowed = || decision.view.nodes().filter(|node| decision.revision.allows(node));
    kept.len() > 1
        && !decision.service.spec.mode.is_global()
        && !decision.service.spec.has_data_named_after_slots()
        && kept.iter().all(is_unplaced)
        && !allowed().any(|node| node.is_schedulable())
        && allowed().filter(|node| node.is_drained()).nth(1).is_some()
}

/// If nodes have arrived during the rebalance, it waits a moment for those that are still missing.
/// Otherwise it waits until all tasks run.
fn is_spread_final(decision: &mut ServiceDecision<'_>, kept: &KeptSlots<'_>) -> bool {
    let began = decision.service.rebalance.map_or(decision.now, |balance| balance.since);
    let ServiceDecision { view, revision, .. } = *decision;
    let allowed = || view.nodes().filter(|node| revision.allows(node));
    let arrivals = allowed().filter(|node| node.is_schedulable()).map(|node| usable_since(node));
    let Some(last) = arrivals.max().filter(|at| *at > began) else {
        return kept.iter().all(|slot| slot.is_running());
    };
    allowed().all(|node| node.is_schedulable()) && kept.iter().all(|slot| slot.is_running())
        || decision.has_come(last + NODE_SETTLE_TIME)
}

fn usable_since(node: &Node) -> Timestamp {
    node.status.since.max(node.available_since)
}

/// `true` if an eligible node has joined since the last rebalance.
fn has_joined(decision: &mut ServiceDecision<'_>) -> bool {
    let last =
        decision.service.rebalance.map_or(decision.service.meta.created, |balance| balance.since);
    let mut joined = false;
    let mut settles = None;
    for node in decision.view.nodes().filter(|node| is_eligible(decision.revision, node)) {
        let since = usable_since(node);
        if since <= last {
            continue;
        }
        match since + NODE_SETTLE_TIME {
            due if due <= decision.now => joined = true,
            due => settles = Some(settles.map_or(due, |other: Timestamp| other.min(due))),
        }
    }
    settles.into_iter().for_each(|due| decision.plan.wake(due));
    joined
}

/// `true` if tasks of this revision may be placed on the node.
pub(crate) fn is_eligible(revision: &Revision, node: &Node) -> bool {
    node.is_schedulable() && revision.allows(node)
}

/// The slots on each eligible node.
fn slots_per_node<'a>(
    decision: &ServiceDecision<'_>,
    kept: &KeptSlots<'a>,
) -> BTreeMap<NodeId, Vec<&'a SlotView<'a>>> {
    let nodes = decision.view.nodes().filter(|node| is_eligible(decision.revision, node));
    let nodes = nodes.filter(|node| !node.status.has(types::ConditionCode::DiskFull));
    let mut crowds: BTreeMap<NodeId, Vec<&SlotView<'_>>> =
        nodes.map(|node| (node.id, Vec::new())).collect();
    for slot in kept {
        let node = slot.current().and_then(|task| task.node);
        if let Some(slots) = node.and_then(|id| crowds.get_mut(&id)) {
            slots.push(slot);
        }
    }
    crowds
}

/// The number of moves after which no node has two tasks more than another.
fn moves_needed(counts: impl Iterator<Item = usize>) -> u32 {
    let counts: Vec<usize> = counts.collect();
    let total = counts.iter().sum::<usize>();
    let nodes = counts.len().max(1);
    let even =
        counts.iter().max().copied().unwrap_or(0) <= counts.iter().min().copied().unwrap_or(0) + 1;
    let above: usize = counts.iter().map(|count| count.saturating_sub(total.div_ceil(nodes))).sum();
    // Some may have the higher of two shares that are even, and others still too few.
    let below: usize = counts.iter().map(|count| (total / nodes).saturating_sub(*count)).sum();
    if even { 0 } else { u32::try_from(above.max(below)).unwrap_or(u32::MAX) }
}
