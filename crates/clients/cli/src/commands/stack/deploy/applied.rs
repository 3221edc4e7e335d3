//! Shows what an accepted deploy has changed, also in the error if its services fail.

use base::Timestamp;
use docker_api::object::Service;
use docker_api::percent_encode;
use types::UpdateState;
use types::delivery::WaitIntent;

use crate::client::Daemon;
use crate::commands::stack::plan::{DeployPlan, ServiceChange, name_of};
use crate::commands::stack::wait::AwaitedService;
use crate::error::CliError;
use crate::output::board::ProgressBoard;

/// The changes in their order.
#[derive(Default)]
pub(super) struct Applied(Vec<AppliedChange>);

struct AppliedChange {
    /// Such as `created network shop_default`.
    text: String,
    /// The name of the service, if the change is an update of one.
    updated: Option<String>,
}

impl Applied {
    /// Prints a line for each object, and also returns the services to wait for.
    pub(super) fn show(
        board: &ProgressBoard,
        plan: &DeployPlan,
        pruned: &[String],
        since: Timestamp,
    ) -> (Self, Vec<AwaitedService>) {
        let mut applied = Self::default();
        for name in pruned {
            applied.add(board, &format!("service {name}"), "Removed", None);
        }
        for change in &plan.resources {
            applied.add(
                board,
                &change.line(),
                if change.is_new { "Created" } else { "Updated" },
                None,
            );
        }

        let mut awaited = Vec::new();
        for change in &plan.services {
            let name = &change.spec.name;
            let result = applied.add_service(board, plan, change);
            awaited.push(AwaitedService::new(
                name.clone(),
                result.to_owned(),
                since,
                WaitIntent::Update,
            ));
        }
        (applied, awaited)
    }

    fn add(&mut self, board: &ProgressBoard, line: &str, result: &str, updated: Option<&str>) {
        board.done(line, result);
        let text = format!("{} {line}", result.to_lowercase());
        self.0.push(AppliedChange { text, updated: updated.map(str::to_owned) });
    }

    /// Returns the status to display.
    fn add_service(
        &mut self,
        board: &ProgressBoard,
        plan: &DeployPlan,
        change: &ServiceChange,
    ) -> &'static str {
        let spec = &change.spec;
        let line = format!("service {}", spec.name);
        let has_new_content = |file: &types::FileReference| {
            plan.resources.iter().any(|it| !it.is_new && name_of(&it.body) == file.name)
        };
        if !change.is_sent() {
            // The managers didn't get the spec, which may have labels that they ignore.
            for warning in docker_api::service_label_warnings(spec) {
                board.warn(&format!("{line}: {warning}"));
            }
        }

        if spec.is_stopped() && change.old.as_ref().is_some_and(|old| old.spec.is_stopped()) {
            let name = &spec.name;
            board.warn(&format!(
                "{line} stays stopped: to start it, run `shoal service start {name}`"
            ));
        }

        if change.old.is_none() {
            self.add(board, &line, "Created", None);
            "Created"
        } else if change.is_changed() || spec.task.container.files().any(has_new_content) {
            self.add(board, &line, "Updated", Some(&spec.name));
            "Updated"
        } else {
            let result = if change.is_sent() { "Updated" } else { "Unchanged" };
            board.done(&line, result);
            result
        }
    }

    /// Says what the deploy has changed, below the diagnosis of the service that has failed.
    pub(super) async fn explain_failure(&self, daemon: &mut Daemon, error: CliError) -> CliError {
        if self.0.is_empty() {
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
        with_line(error, &format!("The deploy has {}.", texts.join(", ")))
    }
}

/// Adds a line at the end of what the error prints.
pub(super) fn with_line(mut error: CliError, line: &str) -> CliError {
    let last = if error.hint.is_empty() { &mut error.message } else { &mut error.hint };
    *last += &format!("\n{line}");
    error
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
