//! Decides how soon a node reports a task's status.
//!
//! A task passes through four states on its way to running, often within milliseconds. Each report
//! costs every manager a write, so a state that nothing waits for is only reported if it lasts.

use base::Millis;
use types::{RestartCondition, TaskCause, TaskState, TaskStatus};

/// Short enough that a progress bar still shows a slow pull at once.
const PASSING_STATE_DELAY: Millis = Millis(250);

/// Returns how long this status may wait for a later one to replace it, before the node stores and
/// reports it.
#[must_use]
pub fn report_delay(status: &TaskStatus, desired: TaskState, restart: RestartCondition) -> Millis {
    let is_passing = status.state < TaskState::Running && desired == TaskState::Running;
    let has_news = status.error.is_some()
        || status.cause() != TaskCause::Other
        || status.missing_binds.is_some();
    // The managers should know that a task which runs only once has begun.
    if is_passing && !has_news && !crate::runs_once(restart) {
        PASSING_STATE_DELAY
    } else {
        Millis::ZERO
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_a_state_that_nothing_waits_for_is_delayed() {
        use RestartCondition::{Any, None};
        use TaskState::{Failed, Preparing, Ready, Running, Shutdown, Starting};

        for (state, desired, restart, is_delayed) in [
            (Preparing, Running, Any, true),
            (Starting, Running, Any, true),
            (Starting, Running, None, false),
            (Ready, Ready, Any, false),
            (Running, Running, Any, false),
            (Failed, Running, Any, false),
            (Starting, Shutdown, Any, false),
        ] {
            let status = TaskStatus { state, ..TaskStatus::default() };
            let delay = report_delay(&status, desired, restart);
            assert_eq!(delay > Millis::ZERO, is_delayed, "{state:?} {desired:?} {restart:?}");
        }

        let stated_cause = Some(TaskCause::AwaitsSecrets);
        let waiting = TaskStatus { state: Preparing, stated_cause, ..TaskStatus::default() };
        assert_eq!(report_delay(&waiting, Running, Any), Millis::ZERO);
    }
}
