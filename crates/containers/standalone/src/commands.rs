//! The commands for an existing container: start, stop, kill, remove, pause, attach and others.
//!
//! Each command checks that the container's state allows it, and returns only once its effect is in
//! place. Callers must not cancel a command.

use std::sync::Arc;
use std::time::Duration;

use base::Millis;
use docker_api::object::create::HostConfig;
use interfaces::runtime_faults::{FaultStyle, OrFault};
use lifecycle::standalone::{ContainerGoal, ExitPolicy};
use nix::libc::SIGKILL;
use runtime::{AttachOptions, InputWriter, OutputReader};
use tokio::sync::{MutexGuard, oneshot};
use tokio::time::{Instant, timeout_at};
use types::{Fault, container_id_for_name};

use crate::container::{ContainerSnapshot, PendingRequests, StandaloneContainer, StopRequest};
use crate::errors::{self, conflict, failed, invalid, not_running, with_step};
use crate::request::resources;
use crate::{ContainerSettings, ContainerStatus, Supervisor};

/// Overrides for one stop. `None` selects the container's own signal or grace period.
#[derive(Clone, Copy, Debug, Default)]
pub struct StopOptions {
    pub signal: Option<i32>,
    pub grace: Option<Millis>,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum WaitCondition {
    NotRunning,
    NextExit,
    Removed,
}

type ContainerGuard<'a> = MutexGuard<'a, PendingRequests>;

impl StopOptions {
    pub(crate) fn order(self, settings: &ContainerSettings) -> StopRequest {
        let grace = self.grace.unwrap_or_else(|| settings.stop_grace());
        let signal = self.signal.or(Some(settings.stop_signal()));
        StopRequest { signal, kill_at: Instant::now() + grace.as_duration(), is_orderly: true }
    }
}

impl StopRequest {
    fn kill() -> Self {
        Self { signal: Some(SIGKILL), kill_at: Instant::now(), is_orderly: false }
    }
}

impl PendingRequests {
    /// If two stops overlap, the shorter grace period applies. Returns the deadline for the stop.
    fn request_stop(&mut self, order: StopRequest) -> Instant {
        let kill_at =
            self.stop.as_ref().map_or(order.kill_at, |old| old.kill_at).min(order.kill_at);
        self.stop = Some(StopRequest { kill_at, ..order });
        kill_at.max(Instant::now()) + STEP_TIMEOUT
    }
}

impl Supervisor {
    /// Takes the container's lock, unless it is being removed.
    pub(crate) async fn lock_container<'a>(
        &self,
        container: &'a StandaloneContainer,
    ) -> Result<ContainerGuard<'a>, Fault> {
        let guard = self.catch_up(container).await;
        match container.snapshot() {
            ContainerSnapshot { removal: Some(Ok(())), .. } => {
                Err(errors::no_container(&container_id_for_name(&container.id)))
            }
            now if now.removal.is_some() || now.settings.record.goal.is_removal() => {
                Err(conflict("container is marked for removal"))
            }
            _ => Ok(guard),
        }
    }

    /// Returns `false` if the container is already running.
    pub async fn start(&self, container: &StandaloneContainer) -> Result<bool, Fault> {
        let guard = self.lock_container(container).await?;
        if !container.snapshot().running {
            let deadline = Instant::now() + STEP_TIMEOUT;
            return self.next_run(container, guard, deadline).await.map(|()| true);
        }
        match self.is_paused(container) {
            true => Err(conflict("cannot start a paused container, try unpause instead")),
            false => Ok(false),
        }
    }

    pub async fn restart(
        &self,
        container: &StandaloneContainer,
        options: StopOptions,
    ) -> Result<(), Fault> {
        let mut guard = self.lock_container(container).await?;
        let deadline = guard.request_stop(options.order(&container.settings()));
        self.next_run(container, guard, deadline).await?;
        self.emit(container, "restart", &[]);
        Ok(())
    }

    async fn next_run(
        &self,
        container: &StandaloneContainer,
        mut guard: ContainerGuard<'_>,
        deadline: Instant,
    ) -> Result<(), Fault> {
        let mut settings = container.draft();
        settings.record = settings.record.started();
        self.store(container, settings).await.inspect_err(|_| guard.stop = None)?;
        container.publish(|now| (now.halted, now.started_by_user) = (false, self.now()));
        let (starter, result) = oneshot::channel();
        guard.starters.push(starter);
        drop(guard);
        let result = with_deadline(deadline, result).await?;
        let result = result.map_err(|_| conflict("the container was stopped before it started"))?;
        if result.is_err() && container.settings().host.auto_remove {
            with_deadline(deadline, container.wait_until(|_| false)).await?;
        }
        result
    }

    /// Returns `false` if the container is already stopped.
    pub async fn stop(
        &self,
        container: &StandaloneContainer,
        options: StopOptions,
    ) -> Result<bool, Fault> {
        let guard = self.catch_up(container).await;
        self.stop_run(container, guard, options.order(&container.settings())).await
    }

    async fn stop_run(
        &self,
        container: &StandaloneContainer,
        mut guard: ContainerGuard<'_>,
        order: StopRequest,
    ) -> Result<bool, Fault> {
        let mut settings = container.draft();
        let run = settings.record.run;
        let policy = settings.policy();
        let goal = settings.record.goal;
        if !container.snapshot().running && goal != ContainerGoal::Running {
            return Ok(false);
        }
        settings.record.goal = if goal.is_removal() { goal } else { ContainerGoal::Stopped };
        match policy {
            ExitPolicy::No | ExitPolicy::Remove => {
                self.store_best_effort(container, settings).await
            }
            _ => self.store(container, settings).await?,
        }
        guard.starters.clear();
        let deadline = guard.request_stop(order);
        drop(guard);
        let is_done = |now: &ContainerSnapshot| {
            let record = &now.settings.record;
            let is_overtaken = record.run > run && record.ended >= run;
            is_overtaken || (!now.running && !now.attached && policy != ExitPolicy::Remove)
        };
        with_deadline(deadline, container.wait_until(is_done)).await.map(|_| true)
    }

    /// Stops the container for a host shutdown. Its restart policy applies at the next boot.
    pub(crate) async fn halt(&self, container: &StandaloneContainer) -> Result<(), Fault> {
        let mut guard = self.catch_up(container).await;
        guard.starters.clear();
        let deadline = guard.request_stop(StopOptions::default().order(&container.settings()));
        container.publish(|now| now.halted = true);
        container.wake.notify_one();
        drop(guard);
        with_deadline(deadline, container.wait_until(|now| !now.running || !now.halted))
            .await
            .map(drop)
    }

    /// Sends a signal. After SIGKILL or the stop signal, the restart policy no longer applies.
    pub async fn kill(&self, container: &StandaloneContainer, signal: i32) -> Result<(), Fault> {
        let guard = self.catch_up(container).await;
        let mut settings = container.draft();
        let status = container.snapshot().status();
        let is_stop = signal == settings.stop_signal();
        if !status.is_active() {
            return Err(not_running(&container.id));
        }
        if signal == SIGKILL || (is_stop && status == ContainerStatus::Restarting) {
            return self.stop_run(container, guard, StopRequest::kill()).await.map(drop);
        }
        if is_stop && settings.record.goal == ContainerGoal::Running && guard.starters.is_empty() {
            settings.record.goal = ContainerGoal::LastRun;
            self.store(container, settings).await?;
        }
        self.send_signal(container, signal).await
    }

    /// Removes a stopped container. `goal` says whether to remove its anonymous volumes too.
    pub async fn remove(
        &self,
        container: &StandaloneContainer,
        goal: ContainerGoal,
    ) -> Result<(), Fault> {
        let guard = self.catch_up(container).await;
        let reason = match container.snapshot().status() {
            ContainerStatus::Running if self.is_paused(container) => {
                "container is paused and must be unpaused first".to_owned()
            }
            status if status.is_active() => format!(
                "container is {}: stop the container before removing or force remove",
                status.name()
            ),
            _ => return self.remove_locked(container, guard, goal).await,
        };
        Err(conflict(format!(
            "cannot remove container \"{}\": {reason}",
            container.settings().name
        )))
    }

    /// Removes a container in any state.
    pub async fn kill_and_remove(
        &self,
        container: &StandaloneContainer,
        goal: ContainerGoal,
    ) -> Result<(), Fault> {
        self.remove_locked(container, self.catch_up(container).await, goal).await
    }

    async fn remove_locked(
        &self,
        container: &StandaloneContainer,
        mut guard: ContainerGuard<'_>,
        goal: ContainerGoal,
    ) -> Result<(), Fault> {
        if container.snapshot().removal == Some(Ok(())) {
            return Ok(());
        }
        let mut settings = container.draft();
        settings.record.goal = goal;
        container.publish(|now| now.removal = None);
        // Removal must work on a full disk, because it frees space.
        self.store_best_effort(container, settings).await;
        guard.starters.clear();
        let deadline = guard.request_stop(StopRequest::kill());
        drop(guard);
        with_deadline(deadline, container.wait_until(|_| false)).await?.removal.unwrap_or(Ok(()))
    }

    pub async fn pause(&self, container: &StandaloneContainer) -> Result<(), Fault> {
        let _guard = self.lock_container(container).await?;
        let id = container_id_for_name(&container.id);
        if !container.snapshot().running {
            return Err(not_running(&container.id));
        }
        if self.is_paused(container) {
            return Err(conflict(format!("container {id} is already paused")));
        }
        self.runtime().pause(&container.id).await.or_fault(FaultStyle::Container)?;
        self.emit(container, "pause", &[]);
        Ok(())
    }

    pub async fn unpause(&self, container: &StandaloneContainer) -> Result<(), Fault> {
        let _guard = self.lock_container(container).await?;
        let id = container_id_for_name(&container.id);
        if !self.is_paused(container) {
            return Err(failed(format!("Container {id} is not paused")));
        }
        self.runtime().unpause(&container.id).await.or_fault(FaultStyle::Container)?;
        self.emit(container, "unpause", &[]);
        Ok(())
    }

    /// Starts waiting at this call, not at the first poll, because the client starts the container
    /// next. Yields the exit code, and the error if a removal failed.
    pub fn wait(
        container: Arc<StandaloneContainer>,
        condition: WaitCondition,
    ) -> impl Future<Output = (i32, Option<Fault>)> {
        let before = container.settings().record.ended;
        let is_reached = move |now: &ContainerSnapshot| {
            let has_exited = now.settings.record.ended > before;
            match condition {
                WaitCondition::NotRunning => has_exited || !now.status().is_active(),
                WaitCondition::NextExit => has_exited,
                WaitCondition::Removed => false,
            }
        };
        async move {
            let end = container.wait_until(is_reached).await;
            (end.settings.record.exit.code, end.removal.and_then(Result::err))
        }
    }

    /// Returns at once while the container's process runs. Otherwise it waits until the exit has
    /// been recorded and the networks released. A client takes the end of the output for the exit,
    /// so streams wait for this before they end.
    pub async fn wait_for_recorded_exit(&self, id: &str) {
        if let Some(container) = self.get(id) {
            container.wait_until(|now| !now.running || self.has_process(id)).await;
        }
    }

    /// Attaches to the current run, or to the next one from its first byte. The channel closes if
    /// that start fails.
    pub async fn attach(
        &self,
        container: &StandaloneContainer,
        wanted: AttachOptions,
    ) -> Result<oneshot::Receiver<(OutputReader, InputWriter)>, Fault> {
        let mut guard = self.lock_container(container).await?;
        let (client, streams) = oneshot::channel();
        if container.snapshot().running {
            match self.runtime().attach(&container.id, wanted).await {
                Ok(attached) => drop(client.send(attached)),
                Err(_) if !self.has_process(&container.id) => {}
                Err(error) => return Err(FaultStyle::Container.fault(error)),
            }
        } else {
            // A disconnected client looks like one with no more input, so drop the oldest.
            if guard.clients.len() == WAITING_CLIENTS_MAX {
                guard.clients.remove(0);
            }
            guard.clients.push((wanted, client));
        }
        Ok(streams)
    }

    pub async fn rename(&self, container: &StandaloneContainer, name: &str) -> Result<(), Fault> {
        let _guard = self.lock_container(container).await?;
        let old = container.settings();
        let name = name.strip_prefix('/').unwrap_or(name);
        if name.is_empty() {
            return Err(invalid("Neither old nor new names may be empty"));
        }
        if name == old.name {
            return Err(invalid("Renaming a container with the same name as its current name"));
        }
        let reserved = self.reserve_name(&format!("/{name}"), &container.id);
        let name = reserved.map_err(with_step("Error when allocating new name"))?;
        let settings = ContainerSettings { name: name.clone(), ..container.draft() };
        let changed = self.change_network(container, settings).await;
        let renamed = match &changed {
            Ok(()) => self.runtime().rename(&container.id, &name).await,
            Err(_) => Ok(()),
        };
        self.0.names.lock().remove(if changed.is_ok() { &old.name } else { &name });
        changed.and(renamed.or_fault(FaultStyle::Container))?;
        self.emit(container, "rename", &[("oldName", &format!("/{}", old.name))]);
        Ok(())
    }

    /// Changes limits and the restart policy. Returns warnings.
    pub async fn update(
        &self,
        container: &StandaloneContainer,
        mut change: HostConfig,
    ) -> Result<Vec<String>, Fault> {
        let runtime = self.runtime();
        let _guard = self.lock_container(container).await?;
        let warnings = resources::check_update(&mut change, &runtime.host_features())?;
        let step = format!("Cannot update container {}", container_id_for_name(&container.id));
        let mut settings = container.draft();
        let before = resources::limits(&settings.host);
        resources::apply_update(&mut settings.host, change).map_err(with_step(&step))?;
        let after = resources::limits(&settings.host);
        let is_live = container.snapshot().running && before != after;
        if container.snapshot().status() == ContainerStatus::Restarting
            && settings.policy() == ExitPolicy::No
        {
            // A manual restart is not cancelled.
            if settings.record.restarts > 0 {
                settings.record.goal = ContainerGoal::Stopped;
            }
        }
        let updated = async {
            if is_live {
                runtime
                    .update_limits(&container.id, &after.replacing(&before))
                    .await
                    .or_fault(FaultStyle::Container)?;
            }
            self.store(container, settings).await
        };
        if let Err(fault) = updated.await {
            if is_live
                && let Err(error) =
                    runtime.update_limits(&container.id, &before.replacing(&after)).await
            {
                tracing::warn!(
                    container.id = container.id,
                    %error,
                    "cannot restore the container's previous limits"
                );
            }
            return Err(with_step(&step)(fault));
        }
        self.emit(container, "update", &[]);
        Ok(warnings)
    }
}

async fn with_deadline<T>(deadline: Instant, work: impl Future<Output = T>) -> Result<T, Fault> {
    timeout_at(deadline, work).await.map_err(|_| {
        let message = "the container is not responding; the daemon will keep trying";
        Fault::new(types::ErrorCode::TimedOut, message)
    })
}

/// Longer than the runtime and network timeouts combined.
const STEP_TIMEOUT: Duration = Duration::from_secs(180);
const WAITING_CLIENTS_MAX: usize = 16;
