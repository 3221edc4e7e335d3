//! Reports a task's status, and detaches the task from its networks once it has ended.

use interfaces::Clock;
use interfaces::network::NodeNetworking;
use interfaces::runtime::{ContainerBackend, RuntimeError};
use lifecycle::TaskObservation;
use tokio::sync::oneshot;
use types::{TaskCause, TaskState, TaskStatus};

use super::{StepOutcome, TaskLoop, TaskUpdate, is_wanted};

/// With the pauses between them, these outlast a passing disk error.
const RECORD_ATTEMPTS_MAX: u32 = 8;

impl<R: ContainerBackend, N: NodeNetworking, C: Clock> TaskLoop<R, N, C> {
    pub(super) async fn report(&mut self, status: TaskStatus) {
        let ports = self.network.ports.clone().or_else(|| status.ports.clone());
        let ports = ports.filter(|_| status.state == TaskState::Running);
        let missing_binds =
            status.missing_binds.clone().or_else(|| self.status.missing_binds.clone());
        let file_binds = status.file_binds.clone().or_else(|| self.status.file_binds.clone());
        let written = status.written.clone().or_else(|| self.status.written.clone());
        let written = written.filter(|it| !it.is_empty());
        let mut status = TaskStatus { ports, missing_binds, file_binds, written, ..status };

        let is_up = status.state == TaskState::Running && !status.is_unhealthy();
        let missed = self.listening.missed().filter(|_| is_up);
        status.silent_ports = missed.as_ref().map(|_| self.listening.silent_ports());
        let missed = missed.map(|message| (TaskCause::NotListening, message));
        let unhealthy = || Some((TaskCause::HealthCheckFailed, self.failed_check(&status)?));
        if let Some((cause, message)) = missed.or_else(unhealthy) {
            status.stated_cause = Some(cause);
            status.message = Some(message.into());
        }

        let is_over = status.state.is_terminal();
        if is_over {
            self.ensure_exited().await;
            self.add_last_writes(&mut status).await;
        }
        self.add_image_volumes(&mut status).await;

        tracing::debug!(task.id = %self.identity.id, state = status.state.name(), "task updated");
        status.has_closed_connections = self.has_closed_connections(status.state).await;
        self.fetched.take_if(|_| is_over);
        let publishes = !self.network.container.host_ports.is_empty() || self.unreadable.is_some();
        if is_over && publishes {
            // The task's successor may need the same port.
            self.leave().await;
        }
        self.status = status.clone();
        self.publish_holding();
        let _ = self.node.updates.send(TaskUpdate::Status(self.identity.id, status)).await;
        if is_over && !publishes {
            self.leave().await;
        }
        if self.status.is_unhealthy() {
            // The next daemon would otherwise take the exit for the task's own result.
            self.sync_status().await;
        }
    }

    /// Returns `true` once the last status is on disk, and `false` if it can't be written.
    async fn sync_status(&self) -> bool {
        let (reply, is_stored) = oneshot::channel();
        let _ = self.node.updates.send(TaskUpdate::Sync(reply)).await;
        is_stored.await == Ok(true)
    }

    /// Waits until the `starting` status of a task that may run only once is on disk. Without that
    /// record, the task would run again after a power cut.
    pub(super) async fn record_start(&mut self) -> StepOutcome {
        if !lifecycle::runs_once(self.spec.restart.condition) {
            return StepOutcome::Done;
        }

        let error = RuntimeError::Failed {
            step: "cannot record the start of a task that must not run twice",
            problem: "the node's data directory can't be written: check its disk".to_owned(),
        };
        for failures in 0..RECORD_ATTEMPTS_MAX {
            if failures > 0 {
                self.retry_later(&error, failures).await;
            }
            let is_stored = self.sync_status().await;
            if !is_wanted(*self.wanted.borrow()) {
                return StepOutcome::Cancelled;
            }
            if is_stored {
                return StepOutcome::Done;
            }
        }
        StepOutcome::Failed(error)
    }

    /// A terminal state promises that no process is left. A step that fails, such as a start that
    /// times out, may have left one that the loop hasn't seen.
    async fn ensure_exited(&mut self) {
        let may_run = match self.observed {
            TaskObservation::Absent | TaskObservation::Exited { .. } => false,
            TaskObservation::Created => self.status.state >= TaskState::Starting,
            TaskObservation::Running { .. } | TaskObservation::Lost => true,
        };
        if !may_run {
            return;
        }

        // It has never served, or it is already gone.
        self.network.drain = None;
        let mut failures = 0;
        while let StepOutcome::Failed(error) = self.stop_with_lease().await {
            failures += 1;
            self.retry_later(&error, failures).await;
        }
    }

    /// If this is `false`, the other nodes search for the task's connections and reset them.
    async fn has_closed_connections(&self, state: TaskState) -> bool {
        // A task that exits by itself isn't drained, so new connections are still sent to it.
        state == TaskState::Shutdown
            && matches!(self.observed, TaskObservation::Exited { .. })
            && self.network.needs_network_map()
            && !self.node.runtime.may_hide_sockets(&self.spec.container)
            && self.node.network.wait_until_closed(&self.id()).await
    }

    /// Describes the health check that made the task unhealthy, if one did.
    fn failed_check(&self, status: &TaskStatus) -> Option<String> {
        let (code, output) = self.node.runtime.last_health_check(&self.id())?;
        status.is_unhealthy().then(|| lifecycle::describe_check(code, &output))
    }

    /// Detaches a finished task from its networks. The container is kept for its logs.
    async fn leave(&self) {
        if let Err(error) = self.node.network.detach(&self.id()).await {
            // This is retried when the container is removed.
            tracing::warn!(task.id = %self.identity.id, %error, "cannot detach networks");
        }
    }
}
