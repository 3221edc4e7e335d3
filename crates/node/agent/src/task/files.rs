//! Gives a task's container its secrets and configs, and keeps the in-place ones up to date.
//!
//! A task stays `accepted` until it has all of them. That tells a stop-first update when the
//! previous task may be stopped.

use interfaces::Clock;
use interfaces::network::NodeNetworking;
use interfaces::runtime::{ContainerBackend, RuntimeError};
use types::{TaskCause, TaskState, TaskStatus};

use super::{StepOutcome, TaskLoop, is_wanted};
use crate::secrets::{self, TaskSources};

impl<R: ContainerBackend, N: NodeNetworking, C: Clock> TaskLoop<R, N, C> {
    /// Reports the next status. Before `preparing`, it waits for the task's secrets and configs.
    pub(super) async fn advance(&mut self, status: TaskStatus) -> StepOutcome {
        if status.state != TaskState::Preparing {
            self.report(status).await;
            return StepOutcome::Done;
        }

        let Some(sources) = self.wait_for_sources().await else { return StepOutcome::Cancelled };
        self.fetched = Some(sources).filter(TaskSources::has_driver_values);
        self.report(TaskStatus { at: self.node.clock.now(), ..status }).await;
        StepOutcome::Done
    }

    /// Provides secrets and configs. They are kept only in memory, so after a restart a manager has
    /// to resend them.
    pub(super) async fn provide_files(&mut self) -> StepOutcome {
        let Some(sources) = self.wait_for_sources().await else { return StepOutcome::Cancelled };
        if self.status.awaits_secrets() {
            let message = Some(self.status.state.name().into());
            let stated_cause = Some(TaskCause::Other);
            let status = TaskStatus { message, error: None, stated_cause, ..self.status.clone() };
            self.report(status).await;
        }

        let files = match secrets::files(&self.spec.container, &self.scope, &sources) {
            Ok(Some(files)) => files,
            Ok(None) => return StepOutcome::Cancelled,
            Err(fault) => {
                let step = "cannot expand templates";
                return StepOutcome::Failed(RuntimeError::Failed { step, problem: fault.message });
            }
        };
        self.given = files.iter().map(|(version, _)| *version).collect();
        let files = files.into_iter().map(|(_, file)| file).collect();
        match self.node.runtime.set_secrets_and_configs(&self.id(), files).await {
            Ok(()) => StepOutcome::Done,
            Err(error) => StepOutcome::Failed(error),
        }
    }

    /// Returns `None` if the task is no longer wanted.
    async fn wait_for_sources(&mut self) -> Option<TaskSources> {
        let fetched = self.fetched.take();
        let mut data_files = self.secrets.clone();
        let mut wanted = self.wanted.clone();
        loop {
            let known = data_files.borrow_and_update().clone();
            let mut sources = TaskSources::collect(self.identity.id, &self.spec.container, &known);
            if let Some(fetched) = &fetched {
                sources.fill_from(fetched);
            }
            if sources.is_complete(&self.spec.container) {
                return Some(sources);
            }

            self.report_waiting(&sources).await;
            tokio::select! {
                biased;
                _ = wanted.wait_for(|wanted| !is_wanted(*wanted)) => return None,
                changed = data_files.changed() => changed.ok()?,
            }
        }
    }

    /// This status makes the leader call the drivers of the task's secrets.
    async fn report_waiting(&mut self, sources: &TaskSources) {
        let status = TaskStatus {
            message: Some("waiting for secrets and configs from a manager".into()),
            error: sources.driver_error(),
            stated_cause: Some(TaskCause::AwaitsSecrets),
            ..self.status.clone()
        };
        if status != self.status {
            self.report(status).await;
        }
    }

    /// Updates the files whose content may change while the container runs. The values from drivers
    /// are gone by now, so each file is handled on its own.
    pub(super) async fn renew_files(&mut self) {
        let known = self.secrets.borrow_and_update().clone();
        let spec = &self.spec.container;
        let sources = TaskSources::collect(self.identity.id, spec, &known);
        let mut versions = self.given.clone();
        versions.resize(spec.files().count(), 0);

        let mut files = Vec::new();
        for (number, reference) in spec.files().enumerate().filter(|(_, file)| file.in_place) {
            match secrets::file(number, spec, &self.scope, &sources) {
                Ok(Some((version, file))) if versions[number] != version => {
                    versions[number] = version;
                    files.push(file);
                }
                Ok(_) => {}
                // The error may quote the template, which may be a secret.
                Err(_) => {
                    let name = &reference.name;
                    tracing::warn!(task.id = %self.identity.id, name, "cannot refresh a template");
                }
            }
        }

        if !files.is_empty()
            && let Err(error) = self.node.runtime.set_secrets_and_configs(&self.id(), files).await
        {
            tracing::warn!(task.id = %self.identity.id, %error, "cannot refresh secrets");
            return;
        }
        self.given = versions;
    }
}
