//! The reasons for which a task, or a whole service, may not start yet, and how each of them ends.

use base::Timestamp;
use state::{AwaitedData, Snapshot};
use types::writable_data::{DataName, UnknownWriter};
use types::{NodeId, ReasonCode, ServiceId, Slot, Task, labels};

#[derive(Clone, Debug, PartialEq, Eq)]
pub(crate) enum Wait<'a> {
    /// The plan changes something that the answer depends on, so the next plan decides.
    NextPlan,
    /// Whether another task has the same data depends on the node that this one gets.
    Placement,
    /// A predecessor keeps running, or may return, until the task is prepared.
    Preparation,
    RestartDelay(Timestamp),
    /// A predecessor is exiting. They share no data, so the task starts at `until` regardless.
    Predecessor {
        until: Timestamp,
    },
    /// A task that must never run twice may still run on a node that is down, or a writer on one
    /// that was just removed.
    Fence {
        task: &'a Task,
        until: Timestamp,
    },
    /// A task that must not overlap with this one is leaving. No timeout ends this wait.
    Exit {
        task: &'a Task,
        data: Option<DataName>,
    },
    /// Another service keeps the data.
    Holder {
        task: &'a Task,
        data: DataName,
    },
    /// A new service would start without the data of the one that it may replace.
    Data(AwaitedData<'a>),
    /// A container that is no task in the store writes to the data.
    UnknownWriter {
        node: NodeId,
        writer: &'a UnknownWriter,
    },
    /// The only manager has started, and some nodes have yet to report their writers. The node is
    /// named if it is the last one. The wait also ends when they are marked down.
    Unheard(Option<NodeId>),
    /// The node has seen changes that the managers have lost, so it may run any task.
    NodeAhead(NodeId),
    /// A pre-deploy command needs the replicas to stop first.
    Replicas,
    /// A job may be replacing the removed service of this task.
    RemovedService(&'a Task),
    /// Another service, or an earlier run, has to get further first. The text says which.
    Prerequisite(String),
}

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum WaitEnd {
    /// By then the wait is over, or has turned into one for the user.
    At(Timestamp),
    /// It ends with another step of the managers, which has a deadline or a reason of its own.
    WithStep,
    /// Only the user can end it, and its reason says how.
    ByUser,
}

impl Wait<'_> {
    pub(crate) fn end(&self, view: &Snapshot, now: Timestamp) -> WaitEnd {
        match *self {
            Self::RestartDelay(until) | Self::Predecessor { until } | Self::Fence { until, .. } => {
                WaitEnd::At(until)
            }
            // It has yet to be told to stop.
            Self::Exit { task, ref data } if is_wanted(task) => {
                match data.as_ref().and_then(|data| handover_deadline(view, task, data)) {
                    Some(due) if due > now => WaitEnd::At(due),
                    Some(_) => WaitEnd::ByUser,
                    None => WaitEnd::WithStep,
                }
            }
            Self::Exit { task, .. } => match rollout::exit_deadline(view, task) {
                due if due > now && !is_on_old_node(view, task) => WaitEnd::At(due),
                _ => WaitEnd::ByUser,
            },
            Self::UnknownWriter { writer, .. } if writer.is_leaving => WaitEnd::WithStep,
            Self::Holder { .. }
            | Self::Data(_)
            | Self::UnknownWriter { .. }
            | Self::NodeAhead(_) => WaitEnd::ByUser,
            Self::NextPlan
            | Self::Unheard(_)
            | Self::Placement
            | Self::Preparation
            | Self::Replicas
            | Self::RemovedService(_)
            | Self::Prerequisite(_) => WaitEnd::WithStep,
        }
    }

    /// `true` if no change to the service itself ends the wait. Only its stored reason gets the
    /// service decided again, so that reason must not be displaced.
    pub(crate) fn is_for_other_service(&self, own: ServiceId) -> bool {
        match self {
            Self::Fence { task, .. }
            | Self::Exit { task, .. }
            | Self::Holder { task, .. }
            | Self::RemovedService(task) => task.service != own,
            Self::Data(_) | Self::UnknownWriter { .. } | Self::Unheard(_) | Self::NodeAhead(_) => {
                true
            }
            _ => false,
        }
    }

    /// The reason to store. `None` for the usual steps, which the tasks' states show.
    pub(crate) fn reason(&self, view: &Snapshot, now: Timestamp) -> Option<(ReasonCode, String)> {
        Some(match self {
            Self::NextPlan
            | Self::Placement
            | Self::Preparation
            | Self::RestartDelay(_)
            | Self::Predecessor { .. }
            | Self::Replicas => return None,
            Self::Fence { task, .. } if !has_isolation_timeout(view, task) => (
                ReasonCode::WaitsForExit,
                format!("waiting for the grace period of {}", describe(view, task)),
            ),
            Self::Fence { task, .. } => (
                ReasonCode::WaitsForExit,
                format!("waiting for the isolation timeout of {}", describe(view, task)),
            ),
            Self::Exit { task, data } => {
                exit_reason(view, task, data.as_ref(), self.end(view, now))
            }
            Self::Holder { task, data } => (
                ReasonCode::DataHeld,
                format!(
                    "{data} is held by {}: stop or remove that service, or share the data with the \
                     label {}=true",
                    describe(view, task),
                    labels::SHARED_DATA
                ),
            ),
            Self::Data(awaited) => (ReasonCode::DataHeld, awaited.describe(view)),
            Self::UnknownWriter { node, writer } => unknown_reason(writer, &view.node_name(*node)),
            Self::Unheard(node) => {
                let name = |id| format!("node {}", view.node_name(id));
                let nodes = node.map_or_else(|| "the nodes".to_owned(), name);
                let text = format!("waiting for {nodes} to reconnect, in case its data is in use");
                (ReasonCode::WaitsForWriter, text)
            }
            Self::NodeAhead(node) => (
                ReasonCode::DataHeld,
                format!(
                    "its data may be in use on node {}, which has seen changes that the managers \
                     have lost: run `shoal swarm init --force-new-cluster`, unless you can start \
                     a manager that has them",
                    view.node_name(*node)
                ),
            ),
            Self::RemovedService(_) => (
                ReasonCode::WaitsForExit,
                "waiting for a task of a removed service to finish".to_owned(),
            ),
            Self::Prerequisite(text) => (ReasonCode::WaitsForService, text.clone()),
        })
    }
}

fn unknown_reason(unknown: &UnknownWriter, node: &str) -> (ReasonCode, String) {
    let UnknownWriter { container, data, writer, .. } = unknown;
    if unknown.is_leaving {
        let text = format!(
            "waiting for container {container} on node {node}, which still writes to {data}"
        );
        return (ReasonCode::WaitsForWriter, text);
    }

    let text = match unknown.project() {
        Some(project) => format!(
            "{data} is held by container {container} on node {node}: run `shoal compose -p \
             {project} down` there, or share the data with the label {}=true",
            labels::SHARED_DATA
        ),
        None => format!(
            "{data} is held by an unknown task of {} on node {node}: run `shoal swarm unknown` to \
             adopt or remove it",
            writer.name
        ),
    };
    (ReasonCode::DataHeld, text)
}

fn exit_reason(
    view: &Snapshot,
    task: &Task,
    data: Option<&DataName>,
    end: WaitEnd,
) -> (ReasonCode, String) {
    let name = describe(view, task);
    let (code, waiting) = match data {
        Some(data) => (
            ReasonCode::WaitsForWriter,
            format!("waiting for {name}, which still writes to {data}"),
        ),
        None => (ReasonCode::WaitsForExit, format!("waiting for {name} to exit")),
    };
    let remedy = match end {
        WaitEnd::At(_) | WaitEnd::WithStep => return (code, waiting),
        WaitEnd::ByUser if is_wanted(task) => {
            let remedy = "its update hasn't replaced it, so roll that back or make it stop-first";
            return (ReasonCode::DataHeld, format!("{waiting}: {remedy}"));
        }
        WaitEnd::ByUser if is_on_old_node(view, task) => "upgrade that node, which takes no orders",
        WaitEnd::ByUser => "its grace period is over, so reboot that node or switch it off",
    };
    (ReasonCode::ExitOverdue, format!("{waiting}: {remedy}"))
}

fn is_wanted(task: &Task) -> bool {
    task.is_active() && !task.status.is_unhealthy()
}

/// When an update that gives up the data should have replaced its writer. Two start-first services
/// that swap their volumes would otherwise wait for each other for ever.
fn handover_deadline(view: &Snapshot, writer: &Task, data: &DataName) -> Option<Timestamp> {
    let service = view.service(writer.service)?;
    let update = service.update.as_ref().filter(|update| update.state.is_in_progress())?;
    let gives_up = rollout::data_intent(view, writer, data) == rollout::DataIntent::GivesUp;
    Some(update.started + service.spec.update_deadline().filter(|_| gives_up)?)
}

fn has_isolation_timeout(view: &Snapshot, task: &Task) -> bool {
    let revision = view.revision(task.service, task.revision);
    revision.is_some_and(|it| it.spec.container.isolation_stop().is_some())
}

fn is_on_old_node(view: &Snapshot, task: &Task) -> bool {
    view.node_of(task).is_some_and(|node| node.is_too_old())
}

/// Such as `task db.1 on node a`.
fn describe(view: &Snapshot, task: &Task) -> String {
    let name = match (view.service(task.service), task.slot) {
        (Some(service), Slot::Replica(number)) => format!("task {}.{number}", service.spec.name),
        (Some(service), Slot::Node) => format!("the task of {}", service.spec.name),
        (None, _) => format!("task {} of a removed service", task.id),
    };
    match task.node {
        Some(node) if view.node(node).is_none() => format!("{name} on a removed node"),
        Some(node) => format!("{name} on node {}", view.node_name(node)),
        None => name,
    }
}
