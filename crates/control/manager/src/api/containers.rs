//! Resolves container references to tasks, and connects to the task's node. An ambiguous reference
//! is an error.

use std::sync::Arc;

use state::{LastKnown, Snapshot, TaskPhase};
use types::{ErrorCode, Fault, Slot, Task, TaskState, container_id, task_of_container};

use super::node_calls::NodeConnection;
use super::{ClusterApi, find};

impl ClusterApi {
    /// Asks the task's node to open a connection for requests about its container. Fails if the
    /// task has no node yet, or the node doesn't connect.
    pub async fn connect_node(
        &self,
        view: &Snapshot,
        task: &Task,
    ) -> Result<NodeConnection, Fault> {
        let node = task.node.ok_or_else(|| {
            let name = find::task_name(view, task);
            Fault::new(ErrorCode::Conflict, format!("task {name} is not assigned to a node yet"))
        })?;
        self.call_node(node).await.map_err(|reason| {
            let name = view.node_name(node);
            let message = format!("cannot reach the container on node {name}: {reason}");
            Fault::new(ErrorCode::Unavailable, message)
        })
    }
}

/// Finds a task by container name or ID for `inspect`, which tries containers first. References
/// that name a service or task are skipped.
#[must_use]
pub fn for_inspect<'a>(view: &'a Snapshot, text: &str) -> Option<&'a Arc<Task>> {
    let slot = || by_slot_name(view, text).filter(|_| view.service_by_name(text).is_none());
    by_container(view, text).or_else(slot).or_else(|| by_short_id(view, text))
}

/// Docker's error for a missing container.
#[must_use]
pub fn no_container(text: &str) -> Fault {
    Fault::new(ErrorCode::NotFound, format!("No such container: {text}"))
}

/// Matches a container ID, or a name, which ends with the task ID.
fn by_container<'a>(view: &'a Snapshot, text: &str) -> Option<&'a Arc<Task>> {
    let text = text.trim_start_matches('/');
    if let Some(found) = task_of_container(text).and_then(|id| view.task(id)) {
        return Some(found);
    }
    if let Some((name, id)) = text.rsplit_once('.') {
        let task = id.parse().ok().and_then(|id| view.task(id))?;
        return (find::task_name(view, task) == name).then_some(task);
    }
    None
}

/// Matches an ID prefix, as shown in lists.
fn by_short_id<'a>(view: &'a Snapshot, text: &str) -> Option<&'a Arc<Task>> {
    if text.len() < SHORT_ID || !text.bytes().all(|byte| byte.is_ascii_hexdigit()) {
        return None;
    }
    let mut begin = view.tasks_by_service().filter(|task| container_id(task.id).starts_with(text));
    begin.next().filter(|_| begin.next().is_none())
}

/// Finds the task of an exec, whose ID shares a prefix with its container's.
///
/// # Errors
/// There is none.
pub fn by_exec<'a>(view: &'a Snapshot, id: &str) -> Result<&'a Arc<Task>, Fault> {
    let task = id.get(..32).and_then(task_of_container).and_then(|task| view.task(task));
    task.ok_or_else(|| Fault::new(ErrorCode::NotFound, format!("No such exec instance: {id}")))
}

/// Finds a task by its container, by itself, or by its service when that runs one task.
///
/// # Errors
/// There is none, or several.
pub fn by_any_name<'a>(view: &'a Snapshot, text: &str) -> Result<&'a Arc<Task>, Fault> {
    if let Some(found) = by_container(view, text) {
        return Ok(found);
    }
    if let Some(found) = text.parse().ok().and_then(|id| view.task(id)) {
        return Ok(found);
    }
    if let Some(service) = view.service_by_name(text) {
        if service.is_asleep() {
            return Err(Fault::new(ErrorCode::Conflict, format!("service {text} is asleep"))
                .hint("to wake it, send it a request through the HTTP proxy"));
        }

        let tasks = || view.tasks_of_service(service.id).filter(|it| view.is_replica(service, it));
        let best = tasks().filter_map(|task| Liveness::of(view, task)).max();
        let mut tasks = tasks().filter(|task| best.is_some() && Liveness::of(view, task) == best);
        return match (tasks.next(), tasks.next()) {
            (Some(task), None) => Ok(task),
            (None, _) => {
                let message = format!("service {text} has no running task");
                Err(Fault::new(ErrorCode::Conflict, message))
            }
            (Some(task), Some(_)) => {
                let message = format!("service {text} has several running tasks");
                let name = find::task_name(view, task);
                Err(Fault::invalid("container", message)
                    .hint(format!("specify one, such as {name}")))
            }
        };
    }
    let found = by_slot_name(view, text).or_else(|| by_short_id(view, text));
    found.map_or_else(|| find::task(view, text).map_err(|_| no_container(text)), Ok)
}

/// `web.3`, or the service and the node of a global one: the task that runs there, or else the
/// newest one that has run.
fn by_slot_name<'a>(view: &'a Snapshot, text: &str) -> Option<&'a Arc<Task>> {
    let (name, slot) = text.rsplit_once('.')?;
    let service = view.service_by_name(name)?;
    let number = slot.parse().ok().map(Slot::Replica);
    let node = find::node(view, slot).ok().map(|node| node.id);
    let is_meant = |task: &&Arc<Task>| match task.slot {
        Slot::Replica(_) => Some(task.slot) == number,
        Slot::Node => task.node.is_some() && task.node == node,
    };
    let tasks = view.tasks_of_service(service.id).filter(is_meant);
    tasks.max_by_key(|task| {
        let is_running = Liveness::of(view, task).is_some();
        (is_running, view.is_replica(service, task), task.meta.created)
    })
}

/// How well a task that was last reported as running stands for its service, from worst to best.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
enum Liveness {
    Unreachable,
    Stopping,
    Wanted,
}

impl Liveness {
    /// Returns `None` unless the task may be running. One that was replaced on a lost node doesn't
    /// count.
    fn of(view: &Snapshot, task: &Task) -> Option<Self> {
        match view.phase(task) {
            TaskPhase::Ready | TaskPhase::NotListening => Some(Self::Wanted),
            TaskPhase::Unhealthy | TaskPhase::Stopping
                if task.status.state == TaskState::Running =>
            {
                Some(Self::Stopping)
            }
            TaskPhase::Unreachable(LastKnown::Running) => Some(Self::Unreachable),
            TaskPhase::Unplaced
            | TaskPhase::Starting
            | TaskPhase::Unhealthy
            | TaskPhase::Stopping
            | TaskPhase::Unreachable(LastKnown::Starting | LastKnown::Stopping)
            | TaskPhase::Ended(_) => None,
        }
    }
}

/// Digits of an id as lists show it.
const SHORT_ID: usize = 12;

#[cfg(test)]
mod tests {
    use testkit::fixture;

    use super::*;

    #[test]
    fn tasks_are_found_by_every_name_of_their_container() {
        let view = fixture(
            "node a ready
             node b ready
             service web replicas=2
             service db replicas=1
             task web.1 @a running
             task web.2 @b running
             task db.1 @a running",
        )
        .view;
        let of = |service: &str, slot| {
            let service = view.service_by_name(service).unwrap().id;
            let mut tasks = view.tasks_of_service(service);
            tasks.find(|task| task.slot == Slot::Replica(slot)).unwrap().id
        };
        let web = of("web", 2);
        let db = of("db", 1);
        let found = |text: &str| by_any_name(&view, text).map(|task| task.id);
        let hex = container_id(web);
        for text in ["web.2", &hex, &hex[..40], &format!("/web.2.{web}"), &web.to_string()] {
            assert_eq!(found(text), Ok(web), "{text}");
        }
        assert_eq!(found("db"), Ok(db));
        let several = found("web").unwrap_err();
        assert!(several.message.contains("several") && several.hint.contains("web."), "{several}");
        assert_eq!(found("nope").unwrap_err().message, "No such container: nope");
        assert_eq!(found("web.9").unwrap_err().message, "No such container: web.9");
        for text in ["web", &web.to_string()] {
            let found = by_container(&view, text).or_else(|| by_slot_name(&view, text));
            assert!(found.is_none(), "`inspect {text}` means no container");
        }
        let exec = format!("{}{}", &hex[..32], "0".repeat(32));
        assert_eq!(by_exec(&view, &exec).unwrap().id, web);
        assert!(by_exec(&view, "ä").is_err());
    }

    #[test]
    fn a_service_stands_for_the_task_that_should_be_running() {
        let node_of = |tasks: &str| {
            let nodes = "node a down\nnode b ready\nnode c ready";
            let view = fixture(&format!("{nodes}\nservice db replicas=1\n{tasks}")).view;
            let found = by_any_name(&view, "db").map_err(|fault| fault.message)?;
            Ok::<_, String>(view.node_name(found.node.unwrap()).to_string())
        };
        let lost = "task db.1 @a running desired=shutdown";
        let stopping = "task db.1 @b running desired=shutdown";
        let new = "task db.1 @c running";

        assert_eq!(node_of(&format!("{lost}\n{new}")).unwrap(), "c");
        assert_eq!(node_of(&format!("{stopping}\n{new}")).unwrap(), "c");
        assert_eq!(node_of(stopping).unwrap(), "b");
        assert_eq!(node_of(lost).unwrap_err(), "service db has no running task");
    }
}
