//! Handles containers that belong to no stored task, for example after the task database was lost.
//!
//! Such a container keeps running until an assignment claims it. If the managers don't know it
//! either, it is reported as an unknown task. It has no task loop meanwhile, so nothing renews its
//! leases, and its shim still enforces them.

use std::sync::Arc;

use base::Millis;
use interfaces::network::NodeNetworking;
use interfaces::runtime::ContainerBackend;
use interfaces::{Clock, SessionDialer};
use lifecycle::unlisted::{Omission, UnlistedStep, decide_unlisted, observe_unclaimed};
use lifecycle::{DesiredTask, TaskObservation};
use types::{ServiceId, TaskId, TaskState, TaskStatus, limits};
use wire::v1::{self, ManagerMessage, NodeMessage};

use super::Agent;
use crate::logs::LogUplink;
use crate::task::{RETRY, TaskContext, TaskUpdate, assigned};

/// A container without a stored task.
pub(super) struct Unclaimed {
    found: TaskObservation,
    /// Only for the list of unknown tasks. The container's task loop finds its real status.
    status: TaskStatus,
    stage: Stage,
}

#[derive(Clone, Copy, PartialEq, Eq)]
enum Stage {
    AwaitsAssignments,
    /// The managers don't know it either.
    Unknown,
    Removing,
}

impl<R, N, C, D> Agent<R, N, C, D>
where
    R: ContainerBackend,
    N: NodeNetworking,
    C: Clock,
    D: SessionDialer<NodeMessage, ManagerMessage> + LogUplink,
{
    pub(super) fn keep_unclaimed(&mut self, name: String, found: TaskObservation) {
        let node = Arc::clone(&self.node);
        let Ok(id) = name.parse::<TaskId>() else {
            // It was never a task, but a check that the last daemon did not finish.
            self.loops.spawn(async move { remove(&node, &name).await });
            return;
        };

        tracing::warn!(task.id = %id, "found a container without a stored task");
        let found = observe_unclaimed(found);
        let is_running = found != TaskObservation::Lost;
        let state = if is_running { TaskState::Running } else { TaskState::Failed };
        let status = TaskStatus { state, ..assigned(node.clock.now()) };
        self.unclaimed.insert(id, Unclaimed { found, status, stage: Stage::AwaitsAssignments });
        if is_running {
            self.loops.spawn(async move {
                let _ = node.runtime.wait(&name).await;
                let _ = node.updates.send(TaskUpdate::Exited(id)).await;
            });
        }
    }

    /// Returns the state of a newly assigned task's container, and leaves that to the task's loop.
    pub(super) fn claim(&mut self, task: TaskId) -> TaskObservation {
        self.unclaimed.remove(&task).map_or(TaskObservation::Absent, |it| it.found)
    }

    /// Adds the containers that were found running to a session's inventory, or the managers would
    /// fail their tasks as lost. They keep the status that they have, because this one is earlier.
    pub(super) fn queue_unclaimed(&mut self) {
        let status = assigned(self.node.clock.now());
        for (id, _) in self.unclaimed.iter().filter(|(_, it)| it.found != TaskObservation::Lost) {
            self.unreported.push(*id, status.clone(), Millis::ZERO);
        }
    }

    /// Decides on the containers that a full set of assignments has not claimed. Returns `true` if
    /// any of them stays as an unknown task.
    pub(super) fn settle_unclaimed(&mut self, omission: Omission) -> bool {
        let wanted = DesiredTask::Desired(TaskState::Running);
        let mut removed = Vec::new();
        for (id, it) in
            self.unclaimed.iter_mut().filter(|it| it.1.stage == Stage::AwaitsAssignments)
        {
            match decide_unlisted(omission, wanted, &it.status) {
                UnlistedStep::Keep => it.stage = Stage::Unknown,
                UnlistedStep::Remove => removed.push(*id),
            }
        }

        removed.into_iter().for_each(|id| self.remove_unclaimed(id));
        self.unclaimed.values().any(|it| it.stage == Stage::Unknown)
    }

    pub(super) fn remove_unclaimed(&mut self, id: TaskId) {
        let Some(it) = self.unclaimed.get_mut(&id) else { return };
        if std::mem::replace(&mut it.stage, Stage::Removing) == Stage::Removing {
            return;
        }

        let node = Arc::clone(&self.node);
        self.loops.spawn(async move {
            remove(&node, &id.to_string()).await;
            let _ = node.updates.send(TaskUpdate::Discarded(id)).await;
        });
    }

    /// Stops the containers, but keeps them for their logs and anonymous volumes.
    pub(super) fn stop_unclaimed(&mut self) {
        for (id, _) in self.unclaimed.iter().filter(|(_, it)| !it.status.state.is_terminal()) {
            let node = Arc::clone(&self.node);
            let id = id.to_string();
            self.loops.spawn(async move {
                if let Err(error) = node.runtime.stop(&id, stop_grace(&node.runtime, &id)).await {
                    tracing::warn!(task.id = id, %error, "cannot stop a container");
                }
            });
        }
    }

    pub(super) fn note_unclaimed_exit(&mut self, id: TaskId) {
        let Some(it) = self.unclaimed.get_mut(&id) else { return };
        it.status.state = TaskState::Shutdown;
        if it.stage == Stage::Unknown {
            self.report_survivors();
        }
    }

    pub(super) fn forget_unclaimed(&mut self, id: TaskId) {
        if self.unclaimed.remove(&id).is_some_and(|it| it.found != TaskObservation::Lost) {
            self.report_survivors();
        }
    }

    /// The containers that are reported as unknown tasks, until they are claimed or gone.
    pub(super) fn unknown_containers(&self) -> impl Iterator<Item = v1::Survivor> {
        let is_unknown = |it: &Unclaimed| {
            it.stage != Stage::AwaitsAssignments && it.found != TaskObservation::Lost
        };
        self.unclaimed.iter().filter(move |(_, it)| is_unknown(it)).map(|(id, it)| {
            let known = self.node.runtime.describe_task(&id.to_string());
            let service = known.as_ref().map_or(ServiceId::MAX, |known| known.service);
            v1::Survivor {
                assignment: Some(v1::TaskAssignment {
                    task: wire::id_bytes(id.0),
                    service: wire::id_bytes(service.0),
                    ..v1::TaskAssignment::default()
                }),
                status: Some((&it.status).into()),
                service_name: Some(known.map_or_else(|| id.to_string(), |it| it.service_name)),
            }
        })
    }
}

fn stop_grace(runtime: &impl ContainerBackend, id: &str) -> Millis {
    runtime.describe_task(id).and_then(|it| it.stop_grace).unwrap_or(limits::STOP_GRACE_DEFAULT)
}

/// Stops a container within its grace period and removes it. This is retried until it succeeds.
async fn remove<R: ContainerBackend, N: NodeNetworking, C: Clock>(
    node: &TaskContext<R, N, C>,
    id: &str,
) {
    for failures in 0.. {
        let attempt = async {
            match node.runtime.stop(id, stop_grace(&node.runtime, id)).await {
                Ok(()) | Err(interfaces::runtime::RuntimeError::NoContainer { .. }) => {}
                Err(error) => return Err(error),
            }
            node.runtime.remove(id).await?;
            node.network.detach(id).await
        };
        let Err(error) = attempt.await else { break };
        tracing::warn!(container.id = id, %error, "cannot remove a container; retrying");
        let at = Millis(node.clock.monotonic().0 + RETRY.millis_after(failures).0);
        node.clock.sleep_until(at).await;
    }
    tracing::info!(container.id = id, "removed a container without a task");
}
