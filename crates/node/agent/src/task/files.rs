//! Gives a task's container its secrets and configs, and keeps the in-place ones up to date.

use interfaces::Clock;
use interfaces::network::NodeNetworking;
use interfaces::runtime::{ContainerBackend, RuntimeError};
use types::TaskStatus;

use super::{StepOutcome, TaskLoop, is_wanted};
use crate::secrets;

impl<R: ContainerBackend, N: NodeNetworking, C: Clock> TaskLoop<R, N, C> {
    /// Provides secrets and configs. They are kept only in memory, so after a restart a manager has
    /// to resend them.
    pub(super) async fn provide_files(&mut self) -> StepOutcome {
        let mut data_files = self.secrets.clone();
        let mut wanted = self.wanted.clone();
        let files = loop {
            let known = data_files.borrow_and_update().clone();
            match secrets::files(&self.spec.container, &self.scope, &known) {
                Ok(Some(files)) => break files,
                Ok(None) => self.report_waiting().await,
                Err(fault) => {
                    let step = "cannot expand templates";
                    let problem = fault.message;
                    return StepOutcome::Failed(RuntimeError::Failed { step, problem });
                }
            }
            tokio::select! {
                biased;
                _ = wanted.wait_for(|wanted| !is_wanted(*wanted)) => return StepOutcome::Cancelled,
                changed = data_files.changed() => {
                    if changed.is_err() { return StepOutcome::Cancelled }
                }
            }
        };
        self.given = files.iter().map(|(version, _)| *version).collect();
        let files = files.into_iter().map(|(_, file)| file).collect();
        match self.node.runtime.set_secrets_and_configs(&self.id(), files).await {
            Ok(()) => StepOutcome::Done,
            Err(error) => StepOutcome::Failed(error),
        }
    }

    async fn report_waiting(&mut self) {
        let message = "waiting for secrets and configs from a manager";
        if self.status.message.as_deref() != Some(message) {
            let status = TaskStatus { message: Some(message.into()), ..self.status.clone() };
            self.report(status).await;
        }
    }

    /// Updates the files whose content may change while the container runs.
    pub(super) async fn renew_files(&mut self) {
        let known = self.secrets.borrow_and_update().clone();
        let Ok(Some(files)) = secrets::files(&self.spec.container, &self.scope, &known) else {
            return;
        };
        let versions: Vec<u64> = files.iter().map(|(version, _)| *version).collect();
        let in_place: Vec<bool> = self.spec.container.files().map(|file| file.in_place).collect();
        let is_new =
            |number: usize| in_place[number] && self.given.get(number) != versions.get(number);
        let files = files.into_iter().enumerate().filter(|(number, _)| is_new(*number));
        let files: Vec<_> = files.map(|(_, (_, file))| file).collect();
        if !files.is_empty()
            && let Err(error) = self.node.runtime.set_secrets_and_configs(&self.id(), files).await
        {
            tracing::warn!(task.id = %self.identity.id, %error, "cannot refresh secrets");
            return;
        }
        self.given = versions;
    }
}
