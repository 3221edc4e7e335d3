//! Derives causes from the messages of stored records that state none.
//!
//! These are the texts of format 4 and earlier, so they never change, and no code that writes a
//! message shares them. A stated cause always wins.

use crate::{RetainCause, TaskCause, TaskStatus, UpdateCause, UpdateDetail, UpdateState};

#[must_use]
pub fn task_cause(status: &TaskStatus) -> TaskCause {
    let message = status.message.as_deref().unwrap_or_default();
    match status.error.as_deref().unwrap_or_default() {
        "the node restarted" => TaskCause::NodeRestarted,
        "the container was lost: its exit status is unknown" => TaskCause::ContainerLost,
        "the node no longer has this task: its record of it is gone" => TaskCause::TaskLost,
        _ if message.starts_with(NOT_LISTENING) => TaskCause::NotListening,
        _ if message.starts_with("the last health check") => TaskCause::HealthCheckFailed,
        "" => TaskCause::Other,
        error if contains_any(error, &DISK_FULL) => TaskCause::DiskFull,
        error if contains_any(&error.to_lowercase(), &DENIED) => TaskCause::RegistryDenied,
        _ => TaskCause::Other,
    }
}

#[must_use]
pub fn update_detail(state: UpdateState, message: &str) -> UpdateDetail {
    let waiting = message.split_once("; waiting for free disk space on node ");
    let summary = waiting.map_or(message, |(summary, _)| summary);
    let summary = summary.strip_prefix("rollback completed; ").unwrap_or(summary);

    let has_failed = state.is_paused() || summary.starts_with("update rolled back");
    let cause = if has_failed { UpdateCause::TasksFailed } else { UpdateCause::Other };
    UpdateDetail { cause, summary: summary.to_owned(), waits_for_disk: waiting.is_some() }
}

#[must_use]
pub fn retain_cause(reason: &str) -> RetainCause {
    match reason.starts_with("was the copy before the primary's data was replaced or rolled back") {
        true => RetainCause::RolledBack,
        false => RetainCause::Other,
    }
}

fn contains_any(text: &str, parts: &[&str]) -> bool {
    parts.iter().any(|part| text.contains(part))
}

const NOT_LISTENING: &str = "started, but it did not listen on all of its published ports";
const DISK_FULL: [&str; 2] = ["no space left in ", "No space left on device"];
const DENIED: [&str; 5] =
    ["unauthorized", "not authorized", "authentication", "access denied", "access is denied"];

#[cfg(test)]
mod tests;
