//! Decides which slots a service should have: the replica count, or the eligible nodes of a global
//! service.
//!
//! Scaling down removes tasks from the most crowded nodes first, and follows the service's
//! placement preferences.

use std::collections::BTreeMap;

use rollout::SlotView;
use types::{Availability, NodeId, NodeState, Revision, ServiceMode, SlotKey, Task, TaskState};

use crate::decision::{KeptSlots, ServiceDecision, TASKS_PER_PLAN_MAX};
use crate::dependencies::{is_resuming, may_start};
use crate::drain_and_rebalance::{is_eligible, outlasts_drain};
use crate::job::Slots;

/// Creates and removes slots. Returns those that stay.
pub(crate) fn decide_slots<'a>(
    decision: &mut ServiceDecision<'_>,
    slots: &'a BTreeMap<SlotKey, SlotView<'a>>,
) -> KeptSlots<'a> {
    let live: KeptSlots<'a> = slots.values().filter(|slot| slot.current().is_some()).collect();
    if decision.service.spec.is_stopped()
        || decision.service.is_asleep()
        || decision.yields_to_command
    {
        for task in live.iter().flat_map(|slot| &slot.tasks) {
            decision.desire(task, TaskState::Shutdown);
        }
        live.iter().for_each(|slot| decision.clear_restart_history(slot.key));
        return KeptSlots::new();
    }
    // Dependencies only delay the first start. A running service doesn't need them.
    if live.is_empty() && !is_resuming(decision.service) && !may_start(decision) {
        return live;
    }
    match decision.service.spec.mode {
        ServiceMode::Replicated(_) => {
            let replicas = decision.service.wanted_replicas().unwrap_or(0);
            decide_replicated(decision, slots, live, replicas)
        }
        ServiceMode::Global => decide_global(decision, slots, live),
        // They have rules of their own: see `job`.
        ServiceMode::ReplicatedJob(_) | ServiceMode::GlobalJob => live,
    }
}

fn decide_replicated<'a>(
    decision: &mut ServiceDecision<'_>,
    slots: &Slots<'_>,
    live: KeptSlots<'a>,
    replicas: u64,
) -> KeptSlots<'a> {
    let wanted = usize::try_from(replicas).unwrap_or(usize::MAX);
    if live.len() > wanted {
        return scale_down(decision, live, wanted);
    }
    let missing = wanted - live.len();
    if missing > 0 {
        let taken: std::collections::BTreeSet<SlotKey> = live.iter().map(|slot| slot.key).collect();
        let free = (1..=u32::MAX).map(SlotKey::Replica).filter(|key| !taken.contains(key));
        for key in free.take(missing.min(TASKS_PER_PLAN_MAX + 1)) {
            if !decision.fill(key, slots.get(&key)) {
                break;
            }
        }
        let name = &decision.service.spec.name;
        decision.note("scaled-up", format!("{name} {} -> {wanted}", live.len()));
    }
    live
}

/// Keeps `wanted` slots: those that do not run go first, then those on crowded nodes, then high
/// numbers. The slot on the node with the service's data goes last.
fn scale_down<'a>(
    decision: &mut ServiceDecision<'_>,
    live: KeptSlots<'a>,
    wanted: usize,
) -> KeptSlots<'a> {
    let had = live.len();
    let mut order = order_by_crowding(decision, live);
    // With `data-{{.Task.Slot}}`, going from one replica to two and back must keep `data-1`, even
    // if only the second replica is next to the service's other volumes.
    let is_numbered = decision.service.spec.has_data_named_after_slots();
    if is_numbered {
        order.sort_by_key(|slot| slot.key);
    }
    let has_data = node_with_first_data(decision).filter(|_| !is_numbered).and_then(|node| {
        // During an update, the slot's current task may have no node yet.
        let is_there = |task: &Task| task.desired <= TaskState::Running && task.node == Some(node);
        let has_task = |slot: &&SlotView<'_>| slot.tasks.iter().any(|task| is_there(task));
        let first = SlotKey::Replica(decision.view.first_replica(decision.service));
        let first = order.iter().position(|slot| slot.key == first);
        // The first slot stays even without a task there, because it is bound to that node.
        let is_bound = decision.view.first_anchor(decision.service).is_some();
        first.filter(|at| is_bound || has_task(&order[*at])).or(order.iter().position(has_task))
    });
    if let Some(at) = has_data {
        order[..=at].rotate_right(1);
    }
    let surplus = order.split_off(wanted);
    for slot in &surplus {
        for task in slot.tasks.iter().filter(|task| task.desired < TaskState::Remove) {
            decision.desire(task, TaskState::Remove);
        }
        decision.clear_restart_history(slot.key);
    }
    let name = &decision.service.spec.name;
    decision.note("scaled-down", format!("{name} {had} -> {wanted}"));
    order
}

/// The node with the data that the service has when it is down to one replica.
fn node_with_first_data(decision: &ServiceDecision<'_>) -> Option<NodeId> {
    let ServiceDecision { view, service, .. } = *decision;
    let mut names = service.spec.unslotted_volumes();
    let followed = || names.find_map(|name| view.volume_for(&service.spec, &name)?.primary);
    view.first_anchor(service).map(|anchor| anchor.node).or_else(followed)
}

/// Orders the slots so that they stay evenly spread, however many are removed from the end.
fn order_by_crowding<'a>(
    decision: &ServiceDecision<'_>,
    mut slots: KeptSlots<'a>,
) -> KeptSlots<'a> {
    slots.sort_by_key(|slot| !slot.is_running());
    interleave(&mut slots, |slot| slot.current().and_then(|task| task.node));

    // The first preference matters most, so it is applied last.
    let preferences = scheduler::spread_preferences(&decision.revision.spec.placement);
    for depth in (1..=preferences.len()).rev() {
        interleave(&mut slots, |slot| {
            let node = decision.view.node(slot.current()?.node?)?;
            Some(Vec::from_iter(scheduler::spread_path(node, &preferences[..depth])))
        });
    }
    slots
}

/// Takes one slot from each group in turn. Slots that don't run stay at the end.
fn interleave<G: Ord>(slots: &mut KeptSlots<'_>, group_of: impl Fn(&SlotView<'_>) -> G) {
    let mut sizes: BTreeMap<G, usize> = BTreeMap::new();
    let mut turns = BTreeMap::new();
    for slot in slots.iter() {
        let size = sizes.entry(group_of(slot)).or_default();
        *size += 1;
        turns.insert(slot.key, *size);
    }
    slots.sort_by_cached_key(|slot| (!slot.is_running(), turns[&slot.key], slot.key));
}

fn decide_global<'a>(
    decision: &mut ServiceDecision<'_>,
    slots: &Slots<'_>,
    live: KeptSlots<'a>,
) -> KeptSlots<'a> {
    let mut kept = KeptSlots::with_capacity(live.len());
    for slot in live {
        let SlotKey::Node(id) = slot.key else { continue };
        let stays = decision.view.node(id).is_some_and(|node| {
            node.spec.availability != Availability::Drain
                && decision.template(slot.key).allows(node)
        });
        if stays {
            kept.push(slot);
            continue;
        }
        let running = slot.current().filter(|task| task.status.state == TaskState::Running);
        if let Some(last) = running.filter(|_| outlasts_drain(decision, id)) {
            for task in slot.tasks.iter().filter(|task| task.id != last.id) {
                decision.desire(task, TaskState::Shutdown);
            }
            continue;
        }
        let to =
            if decision.view.node(id).is_some() { TaskState::Shutdown } else { TaskState::Remove };
        for task in &slot.tasks {
            decision.desire(task, to);
        }
        decision.clear_restart_history(slot.key);
    }
    let has: std::collections::BTreeSet<SlotKey> = kept.iter().map(|slot| slot.key).collect();
    let view = decision.view;
    for node in view.nodes() {
        let key = SlotKey::Node(node.id);
        let eligible = is_eligible(decision.template(key), node) && !has.contains(&key);
        if eligible && !decision.fill(key, slots.get(&key)) {
            break;
        }
    }
    kept
}

impl ServiceDecision<'_> {
    pub(crate) fn clear_restart_history(&mut self, slot: SlotKey) {
        if self.view.restart_history(self.service.id, slot).is_some() {
            self.set_restart_history(slot, None);
        }
    }
}

/// Why the current task of a replicated slot cannot stay where it is.
pub(crate) fn is_displaced(
    view: &state::Snapshot,
    node: Option<NodeId>,
    revision: &Revision,
) -> bool {
    let Some(id) = node else { return false };
    match view.node(id) {
        None => true,
        Some(node) if node.is_lost() => true,
        // The constraints of nodes that are not ready are judged when they are.
        Some(node) => node.status.state == NodeState::Ready && !revision.allows(node),
    }
}
