//! The loop of one task: asks the `lifecycle` crate for the next step, and performs it.
//!
//! A slow step is cancelled when the task is no longer wanted. Stopping and removing are retried
//! until they succeed.

mod bind_sources;
mod connections;
mod csi;
mod directories;
mod files;
mod holders;
mod image_volumes;
mod predecessors;
mod report;
mod volumes;

use std::sync::Arc;

use base::{Millis, Timestamp, chain};
use interfaces::Clock;
use interfaces::images::{self, ImageLinks};
use interfaces::network::{NetworkSandbox, NodeNetworking};
use interfaces::runtime::{
    ContainerBackend, ContainerState, HealthCounts, RegistryAuth, RuntimeError, StepCause,
};
use lifecycle::{DesiredTask, Health, TaskObservation, TaskStep, decide_failure, decide_step};
use supervision::{Backoff, Restarts};
use template::TemplateContext;
use tokio::sync::{mpsc, oneshot, watch};
use types::{
    Attachment, Fault, ResourceClaims, TaskCause, TaskId, TaskSpec, TaskState, TaskStatus,
};

pub(crate) use self::bind_sources::BindRules;
pub(crate) use self::directories::WriteSearch;
use self::predecessors::Occupants;
use crate::container::{TaskIdentity, TaskNetworking, container_config};
use crate::heartbeats::Acknowledgement;
use crate::readiness::PortReadiness;
use crate::secrets::{self, SecretsAndConfigs};

/// Initial and maximum retry delay for steps that must eventually succeed (stop and remove).
pub(crate) const RETRY: Backoff = Backoff::from_millis(Millis(200), Millis::from_secs(30));
/// How long a task waits for its networks to appear in the network map.
const MAP_WAIT_MAX: Millis = Millis::from_secs(60);

/// Message from a task loop to the agent's loop.
#[derive(Debug)]
pub(crate) enum TaskUpdate {
    Status(TaskId, TaskStatus),
    /// Asks whether all earlier updates are on disk.
    Sync(oneshot::Sender<bool>),
    /// Nothing of the task is left on this node.
    Forgotten(TaskId),
    /// A container that was found without its task has exited.
    Exited(TaskId),
    /// Such a container has been removed.
    Discarded(TaskId),
    /// The network map has been applied up to this index.
    Programmed {
        epoch: u64,
        index: u64,
    },
}

/// Runtime, network, clock and update channel that all task loops share.
pub(crate) struct TaskContext<R, N, C> {
    pub runtime: R,
    pub network: N,
    pub clock: C,
    pub updates: mpsc::Sender<TaskUpdate>,
    pub images: Option<ImageLinks>,
    pub csi: Option<Arc<dyn interfaces::csi::CsiMounter>>,
    pub occupants: Occupants,
}

impl<R: ContainerBackend, N, C> TaskContext<R, N, C> {
    /// Fetches the image unless this node has it, and returns its reference on this node.
    pub(crate) async fn provide_image(
        &self,
        reference: String,
        login: Option<RegistryAuth>,
    ) -> Result<String, RuntimeError> {
        match &self.images {
            Some(links) => (links.provider)(reference, login).await,
            None if self.runtime.find_image(&reference).await?.is_some() => Ok(reference),
            None => images::pull(&self.runtime, &reference, login).await.map(|()| reference),
        }
    }
}

/// State of the loop that drives one task.
pub(crate) struct TaskLoop<R, N, C> {
    pub node: Arc<TaskContext<R, N, C>>,
    pub identity: TaskIdentity,
    pub spec: Arc<TaskSpec>,
    pub status: TaskStatus,
    pub observed: TaskObservation,
    pub network: TaskNetworking,
    pub listening: PortReadiness,
    /// Network map update that the task has to wait for, and the last one applied.
    pub network_map: (u64, watch::Receiver<u64>),
    pub wanted: watch::Receiver<DesiredTask>,
    pub connected: watch::Receiver<ConnectionUpdate>,
    /// Consecutive failures to apply `connected`. `None` once it is applied.
    pub unconnected: Option<u32>,
    pub port_access: watch::Receiver<types::port_access::PortAccess>,
    /// Values for the placeholders in the task's templates. `refused` holds any template error.
    pub scope: TemplateContext,
    pub refused: Option<Fault>,
    /// Why the task's record can't be read. `spec` and `network` are then incomplete, so they must
    /// not be used to start or connect a container.
    pub unreadable: Option<String>,
    pub secrets: watch::Receiver<SecretsAndConfigs>,
    /// Versions of the secrets and configs that the container has.
    pub given: Vec<u64>,
    /// Holds the values from secret drivers until the container starts.
    pub fetched: Option<secrets::TaskSources>,
    pub last_acknowledged: watch::Receiver<Option<Acknowledgement>>,
    /// Named resources reserved for the task.
    pub claims: ResourceClaims,
    pub bind_rules: watch::Receiver<BindRules>,
    pub search: WriteSearch,
    pub start_hold: watch::Receiver<Option<wire::v1::StartHold>>,
    pub volumes: crate::volumes::TaskVolumes,
}

/// Network map update that a running task needs, and the attachments that were added to it.
pub(crate) type ConnectionUpdate = (u64, Vec<Attachment>);

/// Result of one step of a task loop.
enum StepOutcome {
    Done,
    /// The step is no longer wanted. Decide on the next one.
    Cancelled,
    Failed(RuntimeError),
}

impl<R: ContainerBackend, N: NodeNetworking, C: Clock> TaskLoop<R, N, C> {
    /// Runs until the task is forgotten or the agent stops.
    pub(crate) async fn run(mut self) {
        let mut restarts = Restarts::new("task", self.identity.id);
        while let Err(panic) = restarts.attempt(self.perform_steps()).await {
            // A running task is left alone. A task that can't start fails, so that the user
            // sees the error and the restart policy applies.
            if self.is_starting() && self.status.state < TaskState::Running {
                let now = self.node.clock.now();
                self.report(decide_failure(&self.status, &panic.summary(), None, now)).await;
            }
        }
    }

    async fn perform_steps(&mut self) {
        let mut failures = 0;
        if self.status.state == TaskState::Assigned
            && matches!(self.observed, TaskObservation::Running { .. })
        {
            // The container has waited for its assignment since it was observed.
            self.observe().await;
        }
        self.recover_connections().await;
        self.recover_ports().await;
        self.recover_file_binds().await;
        loop {
            self.publish_holding();
            let wanted = *self.wanted.borrow_and_update();
            let step =
                decide_step(wanted, &self.status, &self.observation(), self.node.clock.now());
            let outcome = match step {
                TaskStep::Wait if self.listening.contradicts(&self.status) => {
                    let message = Some("started".into());
                    let stated_cause = Some(TaskCause::Other);
                    self.report(TaskStatus { message, stated_cause, ..self.status.clone() }).await;
                    StepOutcome::Done
                }
                TaskStep::Report(status) => self.advance(status).await,
                TaskStep::Prepare | TaskStep::Start if self.unreadable.is_some() => {
                    let step = "cannot read the task";
                    let problem = self.unreadable.clone().unwrap_or_default();
                    StepOutcome::Failed(RuntimeError::Failed { step, problem })
                }
                TaskStep::Prepare | TaskStep::Start if self.start_hold.borrow().is_some() => {
                    self.wait_for_release().await
                }
                TaskStep::Prepare => self.prepare().await,
                TaskStep::Start => self.start().await,
                TaskStep::Stop => self.stop_with_lease().await,
                TaskStep::Remove => self.remove().await,
                // A failed or cancelled preparation may have left something behind.
                TaskStep::Forget => match self.remove().await {
                    StepOutcome::Failed(error) => StepOutcome::Failed(error),
                    StepOutcome::Done | StepOutcome::Cancelled => {
                        let _ =
                            self.node.updates.send(TaskUpdate::Forgotten(self.identity.id)).await;
                        return;
                    }
                },
                TaskStep::Wait => {
                    if !self.wait_with_lease().await {
                        return;
                    }
                    StepOutcome::Done
                }
            };
            match outcome {
                StepOutcome::Done | StepOutcome::Cancelled => failures = 0,
                StepOutcome::Failed(error) if self.is_starting() => self.fail_start(&error).await,
                StepOutcome::Failed(error) => {
                    failures += 1;
                    self.retry_later(&error, failures).await;
                }
            }
        }
    }

    /// Returns the observed state; a program that does not listen yet counts as starting.
    fn observation(&self) -> TaskObservation {
        match self.observed {
            TaskObservation::Running { pid, health: Health::Healthy }
                if self.awaits_listening() =>
            {
                TaskObservation::Running { pid, health: Health::Starting }
            }
            _ => self.observed.clone(),
        }
    }

    fn awaits_listening(&self) -> bool {
        self.status.state < TaskState::Running && self.listening.is_awaited()
    }

    /// Finds the ports that an earlier daemon chose but did not get to report.
    async fn recover_ports(&mut self) {
        let is_made =
            matches!(self.observed, TaskObservation::Created | TaskObservation::Running { .. });
        let publishes = !self.network.container.host_ports.is_empty();
        if self.status.state >= TaskState::Running || !is_made || !publishes {
            return;
        }
        let mut wanted = self.wanted.clone();
        tokio::select! {
            biased;
            _ = wanted.wait_for(|wanted| !is_wanted(*wanted)) => {}
            attached = self.attach() => match attached {
                Ok(attached) => self.network.learn_ports(&attached.host_ports),
                Err(error) => {
                    tracing::warn!(task.id = %self.identity.id, %error, "task ports are unknown");
                }
            },
        }
    }

    fn id(&self) -> String {
        self.identity.id.to_string()
    }

    /// Returns `true` if the task is meant to start or keep running. A failure then ends it.
    fn is_starting(&self) -> bool {
        let is_ending = self.status.state.is_terminal() || self.status.is_unhealthy();
        !is_ending && is_wanted(*self.wanted.borrow())
    }

    async fn fail(&mut self, error: &RuntimeError) {
        let code = match error {
            RuntimeError::NotExecutable { code, .. } => Some(*code),
            _ => None,
        };
        // A rejected task may work on another node, so the message names this one.
        let text = match self.status.state < TaskState::Starting {
            true => format!("node {}: {}", self.identity.node_name, chain(error)),
            false => chain(error).to_string(),
        };
        tracing::warn!(task.id = %self.identity.id, error = text, "task failed");
        let now = self.node.clock.now();
        let status = decide_failure(&self.status, &text, code, now);
        self.report(TaskStatus { stated_cause: Some(error.task_cause()), ..status }).await;
    }

    /// Waits before a retry. Stopping and removing must eventually succeed.
    async fn retry_later(&mut self, error: &RuntimeError, failures: u32) {
        tracing::warn!(task.id = %self.identity.id, %error, failures, "task step failed; retrying");
        let wait = RETRY.millis_after(failures);
        let at = Millis(self.node.clock.monotonic().0 + wait.0);
        tokio::select! {
            biased;
            _ = self.wanted.changed() => {}
            () = self.node.clock.sleep_until(at) => {}
        }
    }

    async fn prepare(&mut self) -> StepOutcome {
        let mut wanted = self.wanted.clone();
        let prepared = tokio::select! {
            biased;
            _ = wanted.wait_for(|wanted| !is_wanted(*wanted)) => return StepOutcome::Cancelled,
            prepared = self.prepare_all() => prepared,
        };
        match prepared {
            Ok(attached) => {
                self.network.learn_ports(&attached.host_ports);
                self.observed = TaskObservation::Created;
                StepOutcome::Done
            }
            Err(error) => StepOutcome::Failed(error),
        }
    }

    /// Prepares the image and the network concurrently, then creates the container.
    async fn prepare_all(&mut self) -> Result<NetworkSandbox, RuntimeError> {
        if let Some(Fault { message, .. }) = &self.refused {
            return Err(RuntimeError::Failed {
                step: "cannot expand templates",
                problem: message.clone(),
            });
        }
        self.check_directories().await?;
        self.report_bind_sources().await;
        self.wait_for_ports().await?;
        let (image, attached) = tokio::join!(self.image(), self.attach());
        let image = image?;
        let attached = attached?;
        self.wait_for_volumes().await;
        let mounted = self.mount_csi_volumes().await?;
        let hostname = &self.network.container.hostname;
        let task = &self.identity;
        let spec = &self.spec;
        let mut config = container_config(task, spec, hostname, &self.claims, attached.clone());
        config.spec.image = image;
        config.data_targets =
            self.bind_rules.borrow().bindings.iter().map(|it| it.target.clone().into()).collect();
        for mount in config.spec.mounts.iter_mut().filter(|it| it.kind == types::MountKind::Image) {
            mount.source = self.fetch_image(mount.source.clone()).await?;
        }
        self.check_bind_sources(&mut config.spec.mounts).await?;
        csi::substitute(&mut config.spec, &mounted);
        self.check_image_volumes()?;
        self.node.runtime.create(&config).await?;

        // An update stops the old task once this one is prepared.
        let is_waiting = *self.wanted.borrow() == DesiredTask::Desired(TaskState::Ready);
        if is_waiting && (!config.spec.mounts.is_empty() || !config.spec.user.is_empty()) {
            self.node.runtime.check(&config.id).await?;
        }
        Ok(attached)
    }

    async fn image(&self) -> Result<String, RuntimeError> {
        self.fetch_image(self.spec.container.image.clone()).await
    }

    /// The service's login is only sent to the registry of its own image.
    async fn fetch_image(&self, reference: String) -> Result<String, RuntimeError> {
        let [own, wanted] = [&self.spec.container.image, &reference]
            .map(|image| types::ImageName::parse(image).ok().map(|name| name.registry));
        let login = secrets::login(self.identity.id, self.identity.service, &self.secrets.borrow());
        let login = login.filter(|_| own == wanted);
        self.node.provide_image(reference, login).await.map_err(|error| match error {
            RuntimeError::Failed { step, problem } => {
                RuntimeError::Classified { step, problem, cause: StepCause::PullFailed }
            }
            other => other,
        })
    }

    async fn start(&mut self) -> StepOutcome {
        match self.record_start().await {
            StepOutcome::Done => {}
            other => return other,
        }
        // Mounting can take long, so it comes before the check of the lease.
        let _mounted = match self.hold_csi_volumes().await {
            Ok(mounted) => mounted,
            Err(outcome) => return outcome,
        };
        if self.spec.container.files().next().is_some() {
            match self.provide_files().await {
                StepOutcome::Done => {}
                other => return other,
            }
        }
        if let Some(isolated) = self.spec.container.isolation_stop() {
            if !self.wait_for_lease(isolated).await {
                return StepOutcome::Cancelled;
            }
            self.extend_lease(isolated).await;
        }
        if !self.take_volumes().await {
            return StepOutcome::Cancelled;
        }
        // The waits above may have outlasted the volumes' attachments.
        let _still_mounted = match self.hold_csi_volumes().await {
            Ok(mounted) => mounted,
            Err(outcome) => return outcome,
        };
        // A directory may have been replaced since the task was prepared.
        if let Err(error) = self.check_directories().await {
            return StepOutcome::Failed(error);
        }
        match self.node.runtime.start(&self.id()).await {
            Ok(()) => {
                self.report_accepted_directories().await;
                self.observe().await
            }
            Err(RuntimeError::DataHeld(holder)) => self.wait_for_holder(&holder).await,
            Err(error) => StepOutcome::Failed(error),
        }
    }

    /// Waits until a task that must never run twice may start. A manager must have replied within
    /// half of the time after which others may assume that the task has stopped. Returns `false` if
    /// the task is no longer wanted.
    async fn wait_for_lease(&mut self, isolated: Millis) -> bool {
        let mut responded = self.last_acknowledged.clone();
        let mut wanted = self.wanted.clone();
        let clock = self.node.clock.clone();
        let is_fresh = |ack: &Option<Acknowledgement>| {
            let ack = ack.filter(|it| it.follows_assignments);
            ack.is_some_and(|it| clock.monotonic().0 <= it.sent_at.0 + isolated.0 / 2)
        };
        tokio::select! {
            biased;
            _ = wanted.wait_for(|wanted| !is_wanted(*wanted)) => false,
            received = responded.wait_for(is_fresh) => received.is_ok(),
        }
    }

    /// Extends the lease, counted from the last heartbeat that a manager has acknowledged.
    async fn extend_lease(&self, isolated: Millis) {
        let Some(at) = self.last_acknowledged.borrow().map(|it| it.sent_at) else { return };
        self.node.runtime.extend_isolation_deadline(&self.id(), Millis(at.0 + isolated.0)).await;
    }

    async fn stop(&mut self) -> StepOutcome {
        // An unhealthy task may never finish its requests, and its successor may wait for its data.
        if let Some(limit) = self.network.drain.filter(|_| !self.status.is_unhealthy()) {
            // The load balancers have dropped the task. Let open connections finish.
            let id = self.id();
            tokio::select! {
                biased;
                _ = self.node.runtime.wait(&id) => return self.observe().await,
                () = self.node.network.drain(&id, limit) => {}
            }
        }
        let grace = self.spec.container.stop_grace();
        match self.node.runtime.stop(&self.id(), grace).await {
            Ok(()) | Err(RuntimeError::NoContainer { .. }) => self.observe().await,
            Err(error) => StepOutcome::Failed(error),
        }
    }

    async fn remove(&mut self) -> StepOutcome {
        let id = self.id();
        let removed = self.node.runtime.remove(&id).await;
        let detached = self.node.network.detach(&id).await;
        match removed.and(detached) {
            Ok(()) => {
                self.observed = TaskObservation::Absent;
                StepOutcome::Done
            }
            Err(error) => StepOutcome::Failed(error),
        }
    }

    /// Reads the container's current state.
    async fn observe(&mut self) -> StepOutcome {
        let id = self.id();
        match self.node.runtime.observe().await {
            Ok(all) => {
                let found = all.into_iter().find(|item| item.id == id);
                self.observed = found.map_or(TaskObservation::Absent, |item| observed(&item.state));
                StepOutcome::Done
            }
            Err(error) => StepOutcome::Failed(error),
        }
    }

    /// Waits for a new desired state or the container's exit. Returns `false` if the agent is gone.
    async fn wait(&mut self) -> bool {
        let id = self.id();
        let running = matches!(self.observed, TaskObservation::Running { .. });
        if let Some(failures) = self.unconnected.filter(|_| running && self.unreadable.is_none()) {
            return self.follow_connections(failures).await;
        }
        let health = match &self.observed {
            TaskObservation::Running { health, .. } => Some(*health),
            _ => None,
        };
        let renews = running && self.spec.container.files().any(|file| file.in_place);
        let isolated = self.spec.container.isolation_stop().filter(|_| running);
        let search = self.next_search();
        let image_volumes = self.image_volumes_changed();
        tokio::select! {
            biased;
            changed = self.wanted.changed() => changed.is_ok(),
            changed = self.secrets.changed(), if renews => {
                self.renew_files().await;
                changed.is_ok()
            }
            changed = self.last_acknowledged.changed(), if isolated.is_some() => {
                self.extend_lease(isolated.unwrap_or_default()).await;
                changed.is_ok()
            }
            () = health_changed(&self.node.runtime, &id, health), if running => {
                self.observe().await;
                true
            }
            () = self.listening.wait(&*self.node, &id), if running => true,
            changed = self.connected.changed(), if running => {
                self.unconnected = Some(0);
                changed.is_ok()
            }
            changed = self.port_access.changed() => {
                self.follow_port_access().await;
                changed.is_ok()
            }
            changed = self.bind_rules.changed(), if running => {
                self.repeat_image_volumes().await;
                changed.is_ok()
            }
            found = image_volumes, if running => {
                self.report_image_volumes(found).await;
                true
            }
            findings = search, if running => {
                self.report_findings(findings).await;
                true
            }
            ended = self.node.runtime.wait(&id), if running => {
                match ended {
                    Ok(state) => self.observed = observed(&state),
                    Err(error) => {
                        let task = self.identity.id;
                        tracing::warn!(task.id = %task, %error, "lost track of the container");
                        self.observed = TaskObservation::Lost;
                    }
                }
                true
            }
        }
    }
}

/// Converts the runtime's health counts to the lifecycle's `Health`.
fn health(counts: Option<HealthCounts>) -> Health {
    counts.map_or(Health::Healthy, |counts| counts.health())
}

/// Waits until the health status changes.
async fn health_changed<R: ContainerBackend>(runtime: &R, id: &str, known: Option<Health>) {
    let mut seen = None;
    loop {
        let counts = runtime.wait_for_health_change(id, seen).await;
        if Some(health(Some(counts))) != known {
            return;
        }
        seen = Some(counts);
    }
}

pub(crate) fn is_wanted(wanted: DesiredTask) -> bool {
    matches!(wanted, DesiredTask::Desired(desired) if desired <= TaskState::Running)
}

/// Converts the runtime's container state to the lifecycle's `TaskObservation`.
pub(crate) fn observed(state: &ContainerState) -> TaskObservation {
    match state {
        ContainerState::Created => TaskObservation::Created,
        ContainerState::Running { pid, health: counts, .. } => {
            TaskObservation::Running { pid: *pid, health: health(*counts) }
        }
        // The kernel may have OOM-killed only a child, while the program itself finished normally.
        ContainerState::Exited(exit) => {
            TaskObservation::Exited { code: exit.code, oom: exit.oom && exit.code != 0 }
        }
        ContainerState::Lost => TaskObservation::Lost,
    }
}

/// Returns the initial status of a task.
pub(crate) fn assigned(at: Timestamp) -> TaskStatus {
    TaskStatus { state: TaskState::Assigned, at, ..TaskStatus::default() }
}

#[cfg(test)]
mod tests {
    use interfaces::runtime::ContainerExit;

    use super::*;

    #[test]
    fn a_process_that_survives_an_oom_killed_child_can_succeed() {
        let seen = |code, oom| {
            observed(&ContainerState::Exited(ContainerExit { code, oom, at: Timestamp::ZERO }))
        };
        assert_eq!(seen(0, true), TaskObservation::Exited { code: 0, oom: false });
        assert_eq!(seen(137, true), TaskObservation::Exited { code: 137, oom: true });
    }
}
