//! Derives causes from the messages of nodes, daemons and stored records that state none.
//!
//! These are the texts of format 4 and earlier, so they never change, and no code that writes a
//! message shares them. A stated cause always wins. Below [`crate::Feature::Causes`], the
//! store holds no causes, so the statuses of current nodes are read here too.

use crate::{
    ErrorCode, Fault, FaultCause, RetainCause, TaskCause, TaskStatus, UpdateCause, UpdateDetail,
    UpdateState, foreign_text,
};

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

/// `true` if a network check blames a path's problem on a peer that is down.
#[must_use]
pub fn is_peer_down(problem: &str) -> bool {
    problem.starts_with("node ") && problem.ends_with(" is down")
}

/// Gives a received fault the cause that its sender has stated, or else the one in its message.
#[must_use]
pub fn complete_fault(fault: Fault, stated: Option<FaultCause>) -> Fault {
    if let Some(cause) = stated {
        return fault.cause(cause);
    }

    if (fault.code, fault.field.as_str()) == (ErrorCode::NotFound, "--network")
        && let Some(rest) = fault.message.strip_prefix("network ")
        && let Some(name) = rest.strip_suffix(" not found")
    {
        let subject = name.into();
        return Fault { subject, ..fault }.cause(FaultCause::ServiceNetworkMissing);
    }
    Fault { cause: fault_cause(&fault), ..fault }
}

fn fault_cause(fault: &Fault) -> FaultCause {
    let says = |text| fault.message.contains(text);
    let file_error = foreign_text::file_error(&fault.message);
    let is_missing = file_error == FaultCause::FileNotFound;
    let is_denied = file_error == FaultCause::FileNotAccessible;

    match fault.code {
        ErrorCode::Unavailable if fault.field == "leader" => FaultCause::NotLeader,
        ErrorCode::PermissionDenied if says("was removed from swarm") => FaultCause::NodeRemoved,
        ErrorCode::Internal if says("transport error") => FaultCause::ConnectionLost,
        ErrorCode::NotFound if says("image") => FaultCause::ImageMissing,
        _ if says("could not choose an IP address") => FaultCause::AmbiguousAddress,
        _ if says("cannot be a manager") => FaultCause::ManagerUnreachable,
        _ if is_missing && says("OCI runtime") => FaultCause::CommandNotFound,
        _ if is_denied && says("OCI runtime") => FaultCause::CommandNotExecutable,
        _ => file_error,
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
