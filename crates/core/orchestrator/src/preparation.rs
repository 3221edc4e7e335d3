//! Makes a stop-first update prepare the new task before it stops the old one, so that a missing
//! image, an invalid mount or a secret provider that is down can't take the service down.
//!
//! The replacement is created with the desired state `Ready`, so it can't start too early. If it
//! needs the old task's host port, reservation or place under the limit per node, it is assigned to
//! the old task's node anyway, since the two never run at the same time.

use std::collections::{BTreeMap, BTreeSet};

use rollout::SlotView;
use scheduler::Succession;
use state::{Change, ChangeAuthor, ChangeSet, TaskPhase};
use types::{
    Mount, ReasonCode, Revision, Task, TaskCause, TaskState, UpdateOrder, UpdateState,
    volume_plugin,
};

use crate::decision::{KeptSlots, ServiceDecision};
use crate::parallelism::active_config;
use crate::single_writer;
use crate::start::{Candidate, resume_at};
use crate::update::is_up_to_date;
use crate::wait::Wait;

/// `true` if the task is working, and only an update wants to replace it. It must then keep running
/// until its replacement is prepared.
pub(crate) fn awaits_update(decision: &ServiceDecision<'_>, old: &Task) -> bool {
    matches!(decision.view.phase(old), TaskPhase::Ready | TaskPhase::NotListening)
        && !is_up_to_date(decision, old)
        && (decision.view.node_of(old).is_some_and(|node| !node.is_drained())
            || crate::volumes::stays_with_anchor(decision.view, old))
}

/// `true` if `old` has to stop before `current` starts, although it was not stopped when `current`
/// was created.
pub(crate) fn stops_first(decision: &ServiceDecision<'_>, old: &Task, current: &Task) -> bool {
    // A replacement keeps waiting after its rollback has paused.
    let state = decision.service.update.as_ref().map(|update| match update.state {
        UpdateState::RollbackPaused => UpdateState::RollbackStarted,
        state => state,
    });
    current.desired == TaskState::Ready
        && !is_up_to_date(decision, old)
        && (active_config(&decision.service.spec, state).order == UpdateOrder::StopFirst
            || single_writer::must_stop_first(decision, old)
            || competes_for_node(decision, old, current))
}

/// How many of the service's tasks can run on one node, if its host ports or its spec limit that.
pub(crate) fn tasks_per_node(decision: &ServiceDecision<'_>) -> Option<u64> {
    let revision = decision.revision;
    let limit = revision.spec.placement.max_replicas;
    match revision.host_ports.iter().any(|port| port.published != 0) {
        true => Some(1),
        false => (limit > 0 && !decision.service.spec.mode.is_global()).then_some(limit),
    }
}

/// `true` if `current` has no node yet, or has been given the place of `old`.
fn competes_for_node(decision: &ServiceDecision<'_>, old: &Task, current: &Task) -> bool {
    let Some(limit) = tasks_per_node(decision) else { return false };
    let Some(node) = current.node.filter(|_| current.holds_resources()) else {
        return current.is_active();
    };

    let tasks = decision.view.tasks_on_node(node);
    let own = tasks.filter(|task| task.service == current.service && task.holds_resources());
    old.node == Some(node) && own.count() as u64 > limit
}

/// `true` if `old` is being kept, because `current` could not start yet.
pub(crate) fn keeps_running(decision: &ServiceDecision<'_>, old: &Task, current: &Task) -> bool {
    let could_start = || {
        let candidate = Candidate::waiting(decision, None, current);
        let writer = || single_writer::other_services_wait(decision, candidate);
        is_up_to_date(decision, current)
            && is_prepared(decision, current)
            && resume_at(decision, candidate.key, current.revision) <= decision.now
            && !matches!(writer(), Some(Wait::Holder { .. }))
    };
    awaits_update(decision, old) && stops_first(decision, old, current) && !could_start()
}

/// `true` if the task has got as far as it can while its predecessor runs.
pub(crate) fn is_prepared(decision: &ServiceDecision<'_>, task: &Task) -> bool {
    let status = &task.status;
    match decision.view.phase(task) {
        TaskPhase::Unplaced => decision.needs_old_place.contains(&task.id),
        // A plugin's volume may only be mountable once the old task has released it.
        TaskPhase::Starting if mounts_plugin_volume(decision) => {
            status.state >= TaskState::Preparing
        }
        TaskPhase::Starting => {
            status.state >= TaskState::Ready || status.cause() == TaskCause::AwaitsPorts
        }
        _ => false,
    }
}

fn mounts_plugin_volume(decision: &ServiceDecision<'_>) -> bool {
    let has_plugin = |mount: &Mount| {
        let driver = mount.volume.as_ref().and_then(|options| options.driver.as_ref());
        driver.is_some_and(|driver| volume_plugin(&driver.name).is_some())
    };
    decision.revision.spec.container.mounts.iter().any(has_plugin)
}

pub(crate) fn decide_places(decision: &mut ServiceDecision<'_>, kept: &KeptSlots<'_>) {
    let successions = kept.iter().filter_map(|slot| unplaced_succession(decision, slot)).collect();
    place_successors(decision, successions);
}

/// Gives the new tasks that need their predecessors' places the same nodes. Where that isn't
/// possible, it records that the predecessor has to exit first. A pre-deploy command has all
/// replicas as its predecessors.
pub(crate) fn place_successors(
    decision: &mut ServiceDecision<'_>,
    successions: Vec<Succession<'_>>,
) {
    let view = decision.view;
    let mut pending: BTreeMap<u64, Vec<Succession<'_>>> = BTreeMap::new();
    for succession in successions {
        let Succession { old, new } = succession;
        if new.status.state == TaskState::Pending && !view.has_exclusive_csi_volume(old) {
            pending.entry(new.revision).or_default().push(succession);
        } else if new.status.state == TaskState::Pending || needs_address_of(decision, old, new) {
            decision.needs_old_place.insert(new.id);
        }
    }

    // A task that is already exiting may free a node, on which a replacement can be prepared.
    let service = decision.service.id;
    let may_free_node =
        || view.tasks_of_service(service).any(|task| view.phase(task) == TaskPhase::Stopping);
    let mut pairs = Vec::new();
    for (number, successions) in pending {
        let Some(revision) = view.revision(decision.service.id, number) else { continue };
        let places = scheduler::places_after_exit(view, revision, &successions);
        if places.is_empty() {
            let deadlocked = scheduler::deadlocked_tasks(view, revision, &successions);
            decision.needs_old_place.extend(deadlocked);
        }

        let origins = BTreeSet::from_iter(successions.iter().map(|it| (it.new.id, it.old.node)));
        for (task, node) in places {
            let stays = origins.contains(&(task, Some(node)));
            if stays && can_share_place(revision) {
                pairs.push((task, node));
            } else if stays || !may_free_node() {
                decision.needs_old_place.insert(task);
            }
        }
    }

    if !pairs.is_empty() {
        let assignments = ChangeSet::one(ChangeAuthor::Scheduler, Change::AssignTasks(pairs));
        decision.plan.change_sets.push(assignments);
    }
}

/// Named resources and CSI volumes are claimed with the assignment.
fn can_share_place(revision: &Revision) -> bool {
    revision.spec.resources.reservations.generic.is_empty()
        && !revision.spec.container.has_csi_mounts()
}

/// A replacement whose secrets come from drivers only counts once the leader's trial has succeeded.
fn unplaced_succession<'a>(
    decision: &ServiceDecision<'_>,
    slot: &SlotView<'a>,
) -> Option<Succession<'a>> {
    let view = decision.view;
    let new = slot.current().filter(|task| task.desired == TaskState::Ready)?;
    let old = slot
        .surplus()
        .find(|old| awaits_update(decision, old) && stops_first(decision, old, new))?;

    let has_secrets = new.status.cause() == TaskCause::SecretsAvailable
        || !view.uses_secret_drivers(&view.revision(new.service, new.revision)?.spec);
    (view.phase(new) == TaskPhase::Unplaced && has_secrets).then_some(Succession { old, new })
}

/// `true` if the old task has the fixed address that the new one needs, or the last of a subnet.
fn needs_address_of(decision: &ServiceDecision<'_>, old: &Task, new: &Task) -> bool {
    let Some(revision) = decision.view.revision(new.service, new.revision) else { return false };
    let networks = || revision.spec.networks.iter();

    let mut held = old.held_network().flat_map(|it| it.addresses());
    let has_fixed = held.any(|address| networks().any(|it| it.addresses.contains(&address)));

    let is_full =
        decision.service.reasons.iter().any(|reason| reason.code == ReasonCode::NetworkFull);
    let is_on_all =
        networks().all(|wanted| old.held_network().any(|it| wanted.network() == Some(it.network)));
    has_fixed || is_full && is_on_all
}
