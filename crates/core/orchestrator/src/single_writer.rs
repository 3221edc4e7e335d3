//! Keeps a task from starting while another one may write to the same data.
//!
//! A task waits for a writer that is leaving, and for one that it wasn't declared to share with.
//! It waits until the writer's node reports the exit, or is down. If the writer must never run
//! twice, it then waits for its isolation timeout too.
//!
//! For example, a database on a share waits for its predecessor on a drained node, and for the task
//! of its old name. A replica doesn't wait for the other replicas, or for a cron job in its stack.
//!
//! Each node enforces the same rule for its own containers. Only the managers can enforce it
//! between nodes, and on a node of the previous release.

use std::cmp::Reverse;
use std::rc::Rc;

use base::Timestamp;
use rollout::{DataIntent, SlotOutcome, SlotRules, data_intent};
use state::Snapshot;
use types::writable_data::{DataName, WritableData};
use types::{Service, ServiceId, SlotKey, Task, TaskState};

use crate::decision::ServiceDecision;
use crate::fence;
use crate::start::Candidate;
use crate::wait::Wait;

/// What other services do with some data. A decision works it out once for all of its slots.
#[derive(Default)]
pub(crate) struct Rivals<'a> {
    writers: Vec<Writer<'a>>,
    /// A service that may not share the data could be starting a task at this moment.
    is_contested: bool,
}

/// A task that the candidate must not run beside.
#[derive(Clone, Copy)]
struct Writer<'a> {
    task: &'a Task,
    is_leaving: bool,
    may_span_nodes: bool,
}

pub(crate) fn other_services_wait<'a>(
    decision: &ServiceDecision<'a>,
    candidate: Candidate<'a, '_>,
) -> Option<Wait<'a>> {
    let mut waits = Vec::new();
    for data in data_of(decision.view, decision.service, candidate) {
        let rivals = rivals_for(decision, &data.name);
        let writers = rivals.writers.iter();
        waits.extend(writers.filter_map(|writer| wait_for(decision, candidate, &data, *writer)));
        // Services are decided side by side, so each has to see the other's task before one starts.
        if rivals.is_contested && data.may_span_nodes && candidate.task.is_none() {
            waits.push(Wait::NextPlan);
        }
    }
    most_lasting(waits)
}

/// A task waits for those that are leaving its slot. If it is the only replica, or the volume is
/// replicated or backed up, it waits for those of all slots. Such a volume allows no overlap.
pub(crate) fn own_tasks_wait<'a>(
    decision: &ServiceDecision<'a>,
    candidate: Candidate<'a, '_>,
) -> Option<Wait<'a>> {
    let view = decision.view;
    let service = decision.service;
    let mut waits = Vec::new();
    for data in data_of(decision.view, decision.service, candidate) {
        let mount = &candidate.template.spec.container.mounts[data.mount as usize];
        let is_protected =
            view.is_protected_mount(&service.spec, mount, slot_number(candidate.key));
        if candidate.may_overlap && !is_protected {
            continue;
        }

        let tasks = match is_protected || is_only_replica(decision, candidate) {
            true => Vec::from_iter(view.tasks_of_service(service.id)),
            false => {
                let of_slot = candidate.slot.into_iter().flat_map(|slot| &slot.tasks);
                of_slot.filter_map(|task| view.task(task.id)).collect()
            }
        };
        for task in tasks.into_iter().filter(|task| may_write(decision, task)) {
            let is_leaving =
                !task.is_active() || task.status.is_unhealthy() || decision.is_stopped_now(task.id);
            if is_leaving || is_protected && task.slot_key() == Some(candidate.key) {
                let writer = writer_of(decision, task, &data.name, true);
                waits.extend(writer.and_then(|it| wait_for(decision, candidate, &data, it)));
            }
        }
    }
    most_lasting(waits)
}

/// A global service may have one task too, for example if a constraint pins it to a node.
fn is_only_replica(decision: &ServiceDecision<'_>, candidate: Candidate<'_, '_>) -> bool {
    let service = decision.service;
    let stays_elsewhere = |task: &Task| {
        task.is_active()
            && task.slot_key() != Some(candidate.key)
            && decision.view.node_of(task).is_some_and(|node| candidate.template.allows(node))
            && !decision.is_stopped_now(task.id)
    };
    match service.spec.mode.is_global() {
        true => !decision.view.tasks_of_service(service.id).any(|task| stays_elsewhere(task)),
        false => service.wanted_replicas() == Some(1),
    }
}

/// `true` if the task has to stop before its replacement starts, whatever the update order.
pub(crate) fn must_stop_first(decision: &ServiceDecision<'_>, task: &Task) -> bool {
    let view = decision.view;
    if view.has_exclusive_csi_volume(task) {
        return true;
    }

    let spec = &decision.service.spec;
    let slot = task.slot.number();
    spec.task.container.writable_data(&spec.name, slot).any(|data| {
        let mount = &spec.task.container.mounts[data.mount as usize];
        let record = spec.volume_name(mount, slot).and_then(|name| view.volume_for(spec, &name));
        view.is_protected_mount(spec, mount, slot)
            && record.and_then(|it| it.primary).is_none_or(|primary| task.node == Some(primary))
            && view.writable_data(task).iter().any(|own| own.name == data.name)
    })
}

/// `true` if the task has writable data that no other replica has: it is the only replica, or the
/// data is named after its slot.
pub(crate) fn has_data_to_itself(decision: &ServiceDecision<'_>, task: &Task) -> bool {
    let view = decision.view;
    let Some(revision) = view.revision(task.service, task.revision) else { return false };
    let is_single = decision.service.wanted_replicas() == Some(1);

    let container = &revision.spec.container;
    let next_slot = || container.writable_data(&decision.service.spec.name, task.slot.number() + 1);
    view.writable_data(task)
        .iter()
        .any(|own| is_single || next_slot().all(|it| it.name != own.name))
}

pub(crate) fn data_of(
    view: &Snapshot,
    service: &Service,
    candidate: Candidate<'_, '_>,
) -> Vec<WritableData> {
    let container = &candidate.template.spec.container;
    let slot = slot_number(candidate.key);
    let mut all = match candidate.task {
        Some(task) => view.writable_data(task),
        None => container.writable_data(&service.spec.name, slot).collect(),
    };

    // A volume that has a primary is on that node's disk, and its lease covers the other nodes.
    for data in &mut all {
        let mount = &container.mounts[data.mount as usize];
        let name = service.spec.volume_name(mount, slot).filter(|_| mount.is_named_volume());
        let record = name.and_then(|name| view.followed_volume(service.id, &name));
        data.may_span_nodes &= record.is_none_or(|record| record.primary.is_none());
    }
    all
}

fn slot_number(key: SlotKey) -> u32 {
    match key {
        SlotKey::Replica(number) => number,
        SlotKey::Node(_) => 0,
    }
}

/// Returns the wait for a writer whose data has the same name, if it is the same data.
fn wait_for<'a>(
    decision: &ServiceDecision<'a>,
    candidate: Candidate<'a, '_>,
    data: &WritableData,
    Writer { task, is_leaving, may_span_nodes }: Writer<'a>,
) -> Option<Wait<'a>> {
    let is_live = decision.is_live(task);
    if !data.may_span_nodes || !may_span_nodes {
        let node = task.node.filter(|_| !task.status.state.is_terminal() || !is_leaving)?;
        match candidate.node() {
            Some(own) if own != node => return None,
            Some(_) if is_live || !is_leaving => {}
            None if is_live && is_leaving => {}
            // The writer's node may return, and get the candidate.
            _ => return Some(Wait::Placement),
        }
    }

    if !is_leaving {
        return Some(Wait::Holder { task, data: data.name.clone() });
    }
    let is_unplaced = task.is_active() && !task.holds_resources();
    if is_live || is_unplaced {
        return Some(Wait::Exit { task, data: Some(data.name.clone()) });
    }
    let until = fence::writes_until(decision, task).filter(|until| *until > decision.now)?;
    Some(Wait::Fence { task, until })
}

fn most_lasting(waits: Vec<Wait<'_>>) -> Option<Wait<'_>> {
    waits.into_iter().min_by_key(|wait| match wait {
        Wait::Holder { .. } => 0,
        Wait::Exit { .. } | Wait::Fence { .. } => 1,
        _ => 2,
    })
}

/// `true` if the task has been released, and may have a process or be about to get one.
fn may_write(decision: &ServiceDecision<'_>, task: &Task) -> bool {
    task.desired >= TaskState::Running
        && (task.is_active()
            || task.holds_resources()
            || fence::writes_until(decision, task).is_some())
}

/// `None` if the task's template doesn't have the data.
fn writer_of<'a>(
    decision: &ServiceDecision<'a>,
    task: &'a Task,
    name: &DataName,
    is_leaving: bool,
) -> Option<Writer<'a>> {
    let view = decision.view;
    let mut all = view.writable_data(task);
    // A removed service's name is gone, and may have been this service's.
    if view.service(task.service).is_none() {
        let container = &view.revision(task.service, task.revision)?.spec.container;
        let renamed = container.writable_data(&decision.service.spec.name, task.slot.number());
        all = renamed.filter(|data| all.iter().any(|it| it.mount == data.mount)).collect();
    }

    let data = all.into_iter().find(|data| data.name == *name)?;
    Some(Writer { task, is_leaving, may_span_nodes: data.may_span_nodes })
}

fn rivals_for<'a>(decision: &ServiceDecision<'a>, name: &DataName) -> Rc<Rivals<'a>> {
    let mut known = decision.rivals.borrow_mut();
    let find = || {
        let mut rivals = Rivals::default();
        let mut services = decision.view.services_mounting(name);
        services.remove(&decision.service.id);
        services.into_iter().for_each(|other| add_rival(decision, name, other, &mut rivals));
        Rc::new(rivals)
    };
    Rc::clone(known.entry(name.clone()).or_insert_with(find))
}

fn add_rival<'a>(
    decision: &ServiceDecision<'a>,
    name: &DataName,
    other: ServiceId,
    rivals: &mut Rivals<'a>,
) {
    let view = decision.view;
    let own = decision.service.id;
    let tasks = view.tasks_of_service(other);
    let tasks = tasks.filter(|task| may_write(decision, task) || is_next_in_slot(decision, task));
    let writers = Vec::from_iter(tasks.filter_map(|task| writer_of(decision, task, name, false)));
    let wants_data = view.service(other).is_some_and(|service| {
        service.wanted_replicas() != Some(0) && service.spec.mount_writing_to(name).is_some()
    });
    if writers.is_empty() && !wants_data {
        return;
    }

    let is_declared = view.is_sharing_declared(own, other, name);
    rivals.is_contested |= !is_declared && view.service(other).is_some();
    let own_rank = Precedence::of(decision, own, name);
    let goes_first = !is_declared && Precedence::of(decision, other, name) > own_rank;
    // A service that has run beside that task must be able to restart, however long it stays.
    let has_shared = is_declared && own_rank.last_start > Timestamp::ZERO;

    for writer in writers {
        let task = writer.task;
        let intent = data_intent(view, task, name);
        let is_wanted = task.desired <= TaskState::Running && !task.status.is_unhealthy();
        let counts = match intent {
            _ if !may_write(decision, task) => goes_first,
            DataIntent::Keeps => !is_declared,
            DataIntent::GivesUp | DataIntent::Stalled => !(has_shared && is_wanted),
        };
        if counts {
            let is_leaving = match intent {
                DataIntent::GivesUp => true,
                // Its exit frees nothing, because the next task of its service takes the data.
                DataIntent::Keeps if decision.is_live(task) => false,
                DataIntent::Keeps | DataIntent::Stalled => !is_wanted,
            };
            rivals.writers.push(Writer { is_leaving, ..writer });
        }
    }
}

/// `true` if the task waits to be released, or has exited and is about to be restarted.
fn is_next_in_slot(decision: &ServiceDecision<'_>, task: &Task) -> bool {
    let view = decision.view;
    let restarts = || {
        let rules = view.service(task.service).and_then(|it| SlotRules::of(view, it, decision.now));
        rules.is_some_and(|it| matches!(it.outcome_of(task), SlotOutcome::Restarting(_)))
    };
    task.is_active() || task.desired <= TaskState::Running && restarts()
}

/// Of two services that both wait for data that they may not share, the greater one starts. So the
/// holder keeps its data through a restart, and two new services can't both take it.
#[derive(PartialEq, Eq, PartialOrd, Ord)]
struct Precedence {
    is_writing: bool,
    last_start: Timestamp,
    age: Reverse<(Timestamp, ServiceId)>,
}

impl Precedence {
    fn of(decision: &ServiceDecision<'_>, service: ServiceId, name: &DataName) -> Self {
        let view = decision.view;
        let tasks = view.tasks_of_service(service);
        let tasks =
            Vec::from_iter(tasks.filter(|it| writer_of(decision, it, name, false).is_some()));
        let created = view.service(service).map_or(Timestamp::ZERO, |it| it.meta.created);
        Self {
            is_writing: tasks
                .iter()
                .any(|it| it.desired >= TaskState::Running && decision.is_live(it)),
            last_start: tasks.iter().map(|task| task.status.ran_since).max().unwrap_or_default(),
            age: Reverse((created, service)),
        }
    }
}
