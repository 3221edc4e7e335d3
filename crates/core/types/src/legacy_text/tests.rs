//! Pins the released texts, and checks that a stated cause overrides each of them.

use base::Timestamp;

use super::*;
use crate::UpdateStatus;

#[test]
fn released_task_texts_count_only_without_a_stated_cause() {
    let silent = "started, but it did not listen on all of its published ports (80) within 30 s";
    let check = "the last health check exited with 1: No space left on device";
    for (message, error, cause) in [
        ("failed", "the node restarted", TaskCause::NodeRestarted),
        ("failed", "the container was lost: its exit status is unknown", TaskCause::ContainerLost),
        ("", "the node no longer has this task: its record of it is gone", TaskCause::TaskLost),
        ("rejected", "node a: no space left in /var/lib/shoal", TaskCause::DiskFull),
        ("failed", "I/O error: No space left on device (os error 28)", TaskCause::DiskFull),
        (silent, "", TaskCause::NotListening),
        (check, "task: non-zero exit (137)", TaskCause::HealthCheckFailed),
        ("", "no such image: a: access denied or it does not exist", TaskCause::RegistryDenied),
        ("", "pull a/b: Not authorized: url https://r/v2/", TaskCause::RegistryDenied),
        ("", "requested access to the resource is denied: UNAUTHORIZED", TaskCause::RegistryDenied),
        ("failed", "exec /app: permission denied", TaskCause::Other),
        ("failed", "task: non-zero exit (1)", TaskCause::Other),
    ] {
        let released = TaskStatus {
            message: Some(message.into()),
            error: Some(error.into()),
            ..TaskStatus::default()
        };
        assert_eq!(released.cause(), cause, "{released:?}");

        let imitation = TaskStatus { stated_cause: Some(TaskCause::Other), ..released };
        assert_eq!(imitation.cause(), TaskCause::Other);

        let reworded = TaskStatus {
            stated_cause: Some(cause),
            message: None,
            error: Some("reworded".into()),
            ..imitation
        };
        assert_eq!(reworded.cause(), cause);
    }
}

#[test]
fn released_update_texts_count_only_without_a_stated_cause() {
    let failure = "update rolled back due to failure or early termination of task x";
    let manual = "manually requested rollback";
    let note = "; waiting for free disk space on node a";
    for (state, prefix, summary, suffix) in [
        (UpdateState::Updating, "", "update in progress", note),
        (UpdateState::RollbackStarted, "", manual, ""),
        (UpdateState::RollbackStarted, "", failure, note),
        (UpdateState::RollbackCompleted, "rollback completed; ", failure, ""),
        (UpdateState::RollbackCompleted, "", "rollback completed", ""),
    ] {
        let text = format!("{prefix}{summary}{suffix}");
        let imitation = UpdateStatus::new(state, Timestamp(1), UpdateCause::Other, text);
        assert!(!imitation.is_automatic_rollback() && !imitation.detail().waits_for_disk);

        let released = UpdateStatus { stated_detail: None, ..imitation };
        assert_eq!(released.is_automatic_rollback(), summary == failure);
        assert_eq!(released.detail().summary, summary);
        assert_eq!(released.detail().waits_for_disk, suffix == note);
    }
}

#[test]
fn released_volume_texts_are_recognized() {
    let reason =
        "was the copy before the primary's data was replaced or rolled back, and is damaged";
    assert_eq!(retain_cause(reason), RetainCause::RolledBack);
    assert_eq!(retain_cause("was replaced by its backup"), RetainCause::Other);
}
