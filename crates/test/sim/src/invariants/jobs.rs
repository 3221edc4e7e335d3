//! Checks that a job exceeds neither its total number of completions nor its concurrency.

use state::Snapshot;
use types::{ServiceMode, TaskState};

pub(crate) fn check_jobs(view: &Snapshot) -> Result<(), String> {
    for service in view.services() {
        let (ServiceMode::ReplicatedJob(job), Some(run)) = (service.spec.mode, &service.run) else {
            continue;
        };
        // A task that was abandoned with its node may still have completed there.
        let tasks = || {
            let of_run = view.tasks_of_service(service.id).filter(|t| t.revision == run.revision);
            of_run.filter(|t| t.desired == TaskState::Running)
        };
        let done = tasks().filter(|t| t.status.state == TaskState::Complete).count() as u64;
        let active = tasks().filter(|t| !t.status.state.is_terminal()).count() as u64;
        let most = if job.max_concurrent == 0 { u64::MAX } else { job.max_concurrent };
        if done > job.total_completions || active > most {
            let name = &service.spec.name;
            return Err(format!("job {name}: {done} tasks completed, {active} at a time"));
        }
    }
    Ok(())
}
