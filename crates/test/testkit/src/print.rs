//! Prints a plan as readable text, with one line for each change in the plan's order.

use std::fmt::Write as _;

use base::Timestamp;
use state::{Change, Plan, Snapshot};
use types::{NodeId, ServiceId, Slot, SlotKey, TaskId};

/// One line per change, the next wake-up, and the notes.
#[must_use]
pub fn print_plan(view: &Snapshot, plan: &Plan) -> String {
    let mut out = String::new();
    for change in plan.change_sets.iter().flat_map(|atom| &atom.changes) {
        print_change(&mut out, view, change);
    }
    if let Some(at) = plan.wake_at {
        let _ = writeln!(out, "wake {}", clock(at));
    }
    if plan.more {
        out.push_str("more\n");
    }
    for note in &plan.notes {
        let _ = writeln!(out, "note {} {}", note.code, note.text);
    }
    name_tasks(view, &out)
}

/// Replaces task IDs with task names.
fn name_tasks(view: &Snapshot, text: &str) -> String {
    let word = |word: &str| word.parse().map_or_else(|_| word.to_owned(), |id| task_name(view, id));
    let line = |line: &str| line.split(' ').map(word).collect::<Vec<_>>().join(" ");
    text.lines().map(line).collect::<Vec<_>>().join("\n")
}

fn print_change(out: &mut String, view: &Snapshot, change: &Change) {
    let line = match change {
        Change::CreateTasks { service, desired, slots, nodes, .. } => {
            let name = service_name(view, *service);
            let slots = slots.iter().map(|(a, b)| match a == b {
                true => format!("{name}.{a}"),
                false => format!("{name}.{a}..{b}"),
            });
            let nodes = nodes.iter().map(|n| format!("{name}.{}", node_name(view, *n)));
            let list: Vec<String> = slots.chain(nodes).collect();
            format!("create {} {}", list.join(" "), desired.name())
        }
        Change::AdmitTasks(ids) => format!("admit {}", tasks(view, ids)),
        Change::AssignTasks(list) => {
            let item = |(task, node): &(TaskId, NodeId)| {
                format!("{}@{}", task_name(view, *task), node_name(view, *node))
            };
            format!("assign {}", list.iter().map(item).collect::<Vec<_>>().join(" "))
        }
        Change::SetDesiredState { desired, tasks: ids } => {
            format!("{} {}", desired.name(), tasks(view, ids))
        }
        Change::RemoveTasks(ids) => format!("delete {}", tasks(view, ids)),
        Change::ReportTasks(list) => {
            let item = |(task, status): &(TaskId, types::TaskStatus)| {
                format!("{}={}", task_name(view, *task), status.state.name())
            };
            format!("report {}", list.iter().map(item).collect::<Vec<_>>().join(" "))
        }
        Change::SetNodeNumber { id, number } => format!("number {} {number}", node_name(view, *id)),
        Change::SetNodeStatus { id, status } => {
            format!("status {} {} {}", node_name(view, *id), status.state.name(), status.message)
        }
        Change::SetNodeRole { id, role } => {
            format!("role {} {}", node_name(view, *id), role.name())
        }
        other => print_service_change(view, other),
    };
    out.push_str(line.trim_end());
    out.push('\n');
}

/// Prints the changes that store state about a service.
fn print_service_change(view: &Snapshot, change: &Change) -> String {
    match change {
        Change::SetRestartHistory { service, slot, tally } => {
            let slot = match slot {
                SlotKey::Replica(number) => number.to_string(),
                SlotKey::Node(node) => node_name(view, *node),
            };
            let name = service_name(view, *service);
            match tally {
                Some(t) => {
                    format!(
                        "tally {name}.{slot} attempts={} resume={}",
                        t.attempts,
                        clock(t.resume_at)
                    )
                }
                None => format!("tally {name}.{slot} cleared"),
            }
        }
        Change::SetUpdateStatus { id, status, .. } => match status {
            Some(s) => {
                format!("update {} {} {}", service_name(view, *id), s.state.name(), s.message)
            }
            None => format!("update {} cleared", service_name(view, *id)),
        },
        Change::RollBack { id, status, .. } => {
            format!("roll back {} {}", service_name(view, *id), status.message)
        }
        Change::SetRollout(it) => {
            let verb = if it.revert.is_some() { "roll back" } else { "rollout" };
            let message = it.update.as_ref().map_or("", |status| &status.message);
            format!("{verb} {} {message}", service_name(view, it.service))
        }
        Change::RunJob(id) => format!("run {}", service_name(view, *id)),
        Change::SetJobRun { id, run } => {
            format!(
                "ran {} {} tasks at {}",
                service_name(view, *id),
                run.completed,
                clock(run.ended)
            )
        }
        Change::SetRebalance { id, balance } => {
            format!("balance {} {}", service_name(view, *id), balance.map_or(0, |b| b.moves))
        }
        Change::SetReason { service, reason, .. } => match reason {
            Some(r) => {
                format!(
                    "reason {} {} x{} {}",
                    service_name(view, *service),
                    r.code,
                    r.count,
                    r.message
                )
            }
            None => format!("reason {} cleared", service_name(view, *service)),
        },
        other => format!("{other:?}"),
    }
}

fn tasks(view: &Snapshot, ids: &[TaskId]) -> String {
    ids.iter().map(|id| task_name(view, *id)).collect::<Vec<_>>().join(" ")
}

fn task_name(view: &Snapshot, id: TaskId) -> String {
    let Some(task) = view.task(id) else { return format!("?{id}") };
    let service = service_name(view, task.service);
    match (task.slot, task.node) {
        (Slot::Replica(number), _) => format!("{service}.{number}"),
        (Slot::Node, Some(node)) => format!("{service}.{}", node_name(view, node)),
        (Slot::Node, None) => format!("{service}.?"),
    }
}

fn service_name(view: &Snapshot, id: ServiceId) -> String {
    view.service(id).map_or_else(|| decode(id.0.as_u128()), |s| s.spec.name.clone())
}

fn node_name(view: &Snapshot, id: NodeId) -> String {
    view.node(id).map_or_else(|| decode(id.0.as_u128()), |n| n.hostname().to_owned())
}

/// Returns the name that a fixture's ID was derived from.
fn decode(number: u128) -> String {
    let bytes = number.to_be_bytes();
    bytes[2..].iter().take_while(|b| **b != 0).map(|b| char::from(*b)).collect()
}

fn clock(at: Timestamp) -> String {
    let format = if at.0.is_multiple_of(1_000) { "%T" } else { "%T%.3f" };
    at.civil().strftime(format).to_string()
}
