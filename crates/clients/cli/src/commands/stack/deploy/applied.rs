//! Keeps track of what a deploy has changed, so that its error can say where that leaves the stack.

use docker_api::object::Service;
use docker_api::percent_encode;
use types::UpdateState;

use crate::client::Daemon;
use crate::error::{CliError, ExitKind};

/// The changes in the order in which they were sent.
#[derive(Default)]
pub(super) struct Applied(Vec<AppliedChange>);

struct AppliedChange {
    /// Such as `created network shop_default`.
    text: String,
    /// The name of the service, if the change is an update of one.
    updated: Option<String>,
}

impl Applied {
    pub(super) fn add(&mut self, text: String) {
        self.0.push(AppliedChange { text, updated: None });
    }

    pub(super) fn add_update(&mut self, name: String) {
        self.0.push(AppliedChange { text: format!("updated service {name}"), updated: Some(name) });
    }

    /// Says how far the deploy had got when a request failed.
    pub(super) fn explain_incomplete(&self, mut error: CliError) -> CliError {
        if !self.0.is_empty() {
            let applied = Vec::from_iter(self.0.iter().map(|it| it.text.as_str())).join(", ");
            error.message += &format!(
                "\nThe deploy is incomplete: it has {applied}. Run it again to finish it."
            );
        }
        error
    }

    /// Says what the deploy has changed, below the diagnosis of the service that has failed.
    pub(super) async fn explain_failure(
        &self,
        daemon: &mut Daemon,
        mut error: CliError,
    ) -> CliError {
        if self.0.is_empty() || error.exit != ExitKind::Failed || error.is_disconnected {
            return error;
        }

        let mut texts = Vec::new();
        for AppliedChange { text, updated } in &self.0 {
            let note = match updated {
                // The failure matters more than this addition to its message.
                Some(name) => update_note(daemon, name).await.unwrap_or_default(),
                None => "",
            };
            texts.push(format!("{text}{note}"));
        }

        let last = if error.hint.is_empty() { &mut error.message } else { &mut error.hint };
        *last += &format!("\nThe deploy has {}.", texts.join(", "));
        error
    }
}

/// Says what has become of a service's update.
async fn update_note(daemon: &mut Daemon, name: &str) -> Result<&'static str, CliError> {
    let service: Service = daemon.get(&format!("/services/{}", percent_encode(name))).await?;
    Ok(match service.update_status.and_then(|it| UpdateState::from_name(&it.state)) {
        Some(UpdateState::RollbackStarted) => " (rolling back)",
        Some(UpdateState::RollbackCompleted) => " (rolled back)",
        Some(UpdateState::RollbackPaused) => " (its rollback failed)",
        Some(UpdateState::Paused) => " (failed)",
        Some(UpdateState::Updating) => " (still in progress)",
        _ => "",
    })
}
