//! The loop of one container, which observes it, decides the next step and performs it.
//!
//! The loop never holds the container's lock while it waits for the process, so `kill` can overtake
//! a slow `stop`.

use std::future::pending;
use std::sync::Arc;
use std::time::Duration;

use base::Millis;
use interfaces::runtime::{ContainerBackend as _, ContainerState};
use interfaces::runtime_faults::{FaultStyle, OrFault};
use lifecycle::standalone::{
    ContainerGoal, HostContext, RunExit, RunObservation, StandaloneStep, decide_standalone,
};
use nix::libc::SIGKILL;
use node_network::PluginRelease;
use runtime::Volume;
use tokio::time::{Instant, sleep_until};
use types::Fault;
use types::last_copy::DeletionPermit;

use crate::container::{PendingRequests, StandaloneContainer};
use crate::{ContainerSettings, StopOptions, Supervisor};

impl Supervisor {
    pub(crate) async fn reconcile(self, container: Arc<StandaloneContainer>) {
        if container.settings().network_in_flux {
            let _guard = self.catch_up(&container).await;
            self.repair_network(&container).await;
        }
        loop {
            let deadline = self.perform_steps(&container).await;
            let now = container.snapshot();
            if now.removal == Some(Ok(())) {
                return;
            }
            let is_wanted = now.settings.record.goal == ContainerGoal::Running;
            self.runtime().set_wanted(&container.id, is_wanted);

            let timer = async {
                match deadline {
                    Some(deadline) => sleep_until(deadline).await,
                    None => pending().await,
                }
            };
            tokio::select! {
                biased;
                () = container.wake.notified() => {}
                Ok(_) = self.runtime().wait(&container.id), if now.running => {}
                () = timer => {}
            }
        }
    }

    /// Performs steps until it has to wait. Returns the time of the next check.
    async fn perform_steps(&self, container: &StandaloneContainer) -> Option<Instant> {
        loop {
            let mut guard = self.catch_up(container).await;
            let may_start = container.settings().record.goal == ContainerGoal::Running
                && !container.snapshot().running;
            // A manual start does not wait for dependencies.
            let is_blocked = may_start && guard.starters.is_empty() && self.is_blocked(container);
            let since = guard.blocked_since.unwrap_or_else(|| self.now());
            guard.blocked_since = is_blocked.then_some(since);
            match self.decide(container, &guard) {
                StandaloneStep::Wait if self.has_process(&container.id) => {
                    // A start that the previous daemon issued may have completed only now.
                    container.publish(|now| now.running = true);
                    return None;
                }
                StandaloneStep::Wait if container.snapshot().running => return None,
                StandaloneStep::Wait => {
                    self.release_network(container, PluginRelease::Wait).await;
                    return None;
                }
                StandaloneStep::Sleep(length) => {
                    return Some(Instant::now() + length.as_duration());
                }
                StandaloneStep::Start => self.perform_start(container, &mut guard).await,
                StandaloneStep::Stop => {
                    return Some(self.perform_stop(container, &mut guard).await);
                }
                StandaloneStep::Remove => {
                    guard.clients.clear();
                    let result = self.perform_removal(container).await;
                    container.publish(|now| now.removal = Some(result));
                    return Some(Instant::now() + RETRY_PERIOD);
                }
                StandaloneStep::Finish(_) | StandaloneStep::Store(_) => {}
            }
        }
    }

    /// Takes the container's lock, and records any state change since the last check.
    pub(crate) async fn catch_up<'a>(
        &self,
        container: &'a StandaloneContainer,
    ) -> tokio::sync::MutexGuard<'a, PendingRequests> {
        // Until then, the container would count as not started, although it may be running.
        self.runtime().finish_adopted_start(&container.id).await;
        self.catch_up_with(container, PluginRelease::Wait).await
    }

    /// Like [`Self::catch_up`], but it doesn't wait for a start that may hang. `release` applies to
    /// the network of a container that has exited.
    pub(crate) async fn catch_up_with<'a>(
        &self,
        container: &'a StandaloneContainer,
        release: PluginRelease,
    ) -> tokio::sync::MutexGuard<'a, PendingRequests> {
        let mut guard = container.pending.lock().await;
        loop {
            match self.decide(container, &guard) {
                StandaloneStep::Finish(record) => {
                    self.finish_run(container, &mut guard, record, release).await
                }
                StandaloneStep::Store(record) => {
                    self.store_best_effort(
                        container,
                        ContainerSettings { record, ..container.draft() },
                    )
                    .await;
                }
                _ => return guard,
            }
            container.wake.notify_one();
        }
    }

    fn decide(&self, container: &StandaloneContainer, guard: &PendingRequests) -> StandaloneStep {
        let now = container.snapshot();
        let around = HostContext {
            now: self.now(),
            boot: self.runtime().boot_id(),
            halted: now.halted,
            blocked_since: guard.blocked_since,
        };
        let seen = self.observe(&container.id);
        decide_standalone(&now.settings.record, now.settings.policy(), &seen, around)
    }

    fn observe(&self, id: &str) -> RunObservation {
        let Some(facts) = self.runtime().inspect(id) else { return RunObservation::NotBegun };
        let (code, oom, at) = match facts.state {
            ContainerState::Created => return RunObservation::NotBegun,
            ContainerState::Running { .. } => return RunObservation::Running(facts.run),
            ContainerState::Exited(exit) => (exit.code, exit.oom, exit.at),
            ContainerState::Lost => (LOST_CODE, false, self.now()),
        };
        // The start time of a lost run may not have survived a host crash.
        let started = facts.started_at.or((code == LOST_CODE).then_some(at));
        let span = started.map(|started| (started, at));
        RunObservation::Ended(facts.run, RunExit { code, oom, error: String::new(), span, at })
    }

    pub(crate) fn has_process(&self, id: &str) -> bool {
        matches!(self.observe(id), RunObservation::Running(_))
    }

    /// Sends the signal that is due. Returns when the next one is due.
    async fn perform_stop(
        &self,
        container: &StandaloneContainer,
        guard: &mut PendingRequests,
    ) -> Instant {
        let runtime = self.runtime();
        let id = &container.id;
        let order =
            guard.stop.get_or_insert_with(|| StopOptions::default().order(&container.settings()));
        runtime.mark_leaving(id);
        let was_paused = self.is_paused(container);
        let first = order.signal.take();
        let is_over = first == Some(SIGKILL) || Instant::now() >= order.kill_at;
        let stopped = async {
            let first = first.filter(|signal| *signal != SIGKILL);
            for signal in first.into_iter().chain(is_over.then_some(SIGKILL)) {
                self.send_signal(container, signal).await?;
            }
            if is_over {
                runtime.stop(id, Millis::ZERO).await.or_fault(FaultStyle::Container)?;
            } else if was_paused {
                runtime.unpause(id).await.or_fault(FaultStyle::Container)?;
            }
            Ok::<(), Fault>(())
        };
        if let Err(fault) = stopped.await {
            tracing::warn!(container.id = id, %fault, "the container has not stopped yet");
        }
        if was_paused && order.is_orderly {
            self.emit(container, "unpause", &[]);
        }
        if is_over { Instant::now() + RETRY_PERIOD } else { order.kill_at }
    }

    pub(crate) async fn send_signal(
        &self,
        container: &StandaloneContainer,
        signal: i32,
    ) -> Result<(), Fault> {
        self.runtime().signal(&container.id, signal).await.or_fault(FaultStyle::Container)?;
        self.emit(container, "kill", &[("signal", &signal.to_string())]);
        Ok(())
    }

    pub(crate) fn is_paused(&self, container: &StandaloneContainer) -> bool {
        self.runtime().inspect(&container.id).is_some_and(|facts| facts.paused)
    }

    async fn perform_removal(&self, container: &StandaloneContainer) -> Result<(), Fault> {
        let settings = container.settings();
        self.release_network(container, PluginRelease::Wait).await;
        self.runtime().remove(&container.id).await.or_fault(FaultStyle::Container)?;
        if settings.host.auto_remove || settings.record.goal == ContainerGoal::RemovedWithVolumes {
            self.remove_anonymous_volumes(&settings).await;
        }
        self.0.containers.lock().remove(&container.id);
        self.0.names.lock().remove(&settings.name);
        self.emit(container, "destroy", &[]);
        Ok(())
    }

    pub(crate) async fn remove_anonymous_volumes(&self, settings: &ContainerSettings) {
        let runtime = self.runtime();
        for point in settings.volumes().filter(|point| point.anonymous) {
            let volume = &point.mount.source;
            if volume.is_empty() || runtime.is_volume_used(volume) {
                continue;
            }

            // A volume whose record is damaged is removed as a local one.
            let record = runtime.volumes().find(volume).ok().flatten();
            let record =
                record.unwrap_or_else(|| Volume { name: volume.clone(), ..Volume::default() });
            let permit = DeletionPermit::named_by_user();
            if let Err(error) = runtime.remove_volume(&record, false, permit).await {
                tracing::warn!(volume, %error, "cannot remove an anonymous volume");
            }
        }
    }

    /// Stores the effect of a command and wakes the supervision loop.
    pub(crate) async fn store(
        &self,
        container: &StandaloneContainer,
        mut settings: ContainerSettings,
    ) -> Result<(), Fault> {
        let runtime = self.runtime();
        runtime.boot_id().clone_into(&mut settings.record.boot);
        let saved = runtime.save_settings(&container.id, settings.to_bytes()).await;
        saved.or_fault(FaultStyle::Container)?;
        container.publish(|now| now.settings = Arc::new(settings));
        container.wake.notify_one();
        Ok(())
    }

    /// Continues if the disk is full. Use it for changes that the next daemon can do without.
    pub(crate) async fn store_best_effort(
        &self,
        container: &StandaloneContainer,
        settings: ContainerSettings,
    ) {
        self.try_save(container, &settings).await;
        container.publish(|now| now.settings = Arc::new(settings));
        container.wake.notify_one();
    }

    pub(crate) async fn try_save(
        &self,
        container: &StandaloneContainer,
        settings: &ContainerSettings,
    ) {
        let saved = self.runtime().save_settings(&container.id, settings.to_bytes()).await;
        if let Err(error) = saved {
            tracing::warn!(
                container.id = container.id,
                %error,
                "cannot save a container's settings"
            );
        }
    }
}

/// Exit code that Docker reports when the real one is unknown.
const LOST_CODE: i32 = 255;
/// Delay before retrying a failed kill or removal.
const RETRY_PERIOD: Duration = Duration::from_secs(5);
