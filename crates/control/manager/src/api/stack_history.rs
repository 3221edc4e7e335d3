//! Lists the deploys and rollbacks of a stack.

use docker_api::object::{StackAction, StackHistoryEntry};
use orchestrator::stack_history;
use types::stack::StackRecord;
use types::{ErrorCode, Fault};

use super::ClusterRequest;

impl ClusterRequest {
    /// Oldest first. The list is empty if only Docker's clients have deployed the stack.
    pub fn stack_history(&self, name: &str) -> Result<Vec<StackHistoryEntry>, Fault> {
        let record = self.stack_with_history(name)?;
        let history = record.history();

        let entries = history.iter().map(|(deploy, entry)| StackHistoryEntry {
            number: entry.number,
            created_at: entry.created,
            caller: entry.caller.clone(),
            action: entry.restored.map_or(StackAction::Deploy, |_| StackAction::Rollback),
            restored_from: entry.restored.filter(|number| *number > 0),
            result: stack_history::result(&self.view, deploy, entry, self.api.now()),
            changes: stack_history::changes(&self.view, entry),
            is_current: entry.number + 1 == record.next_number(),
        });
        Ok(entries.collect())
    }

    /// A stack that has only services gets an empty record with version 0.
    pub(super) fn stack_with_history(&self, name: &str) -> Result<StackRecord, Fault> {
        match self.view.stack(name) {
            Some(stored) => Ok(stack_history::updated(&self.view, stored, self.api.now())),
            None if self.view.services_of_stack(name).next().is_some() => {
                Ok(StackRecord { name: name.to_owned(), ..StackRecord::default() })
            }
            None => Err(nothing_found(name)),
        }
    }
}

pub(super) fn nothing_found(stack: &str) -> Fault {
    Fault::new(ErrorCode::NotFound, format!("nothing found in stack: {stack}"))
}
