//! The verdict on a job whose current run isn't the one that a command is waiting for.

use std::collections::BTreeSet;

use base::Timestamp;
use state::{TaskEnd, TaskPhase};
use types::delivery::{ProgressState, WaitIntent};
use types::{ServiceMode, Task};

use super::{Judge, Progress, ProgressCause, describe_failure};

impl Judge<'_> {
    /// Returns the result of the command's run, if a stop or the schedule has ended it.
    pub(super) fn ended_run(&self, is_unfinished_run: bool) -> Option<Progress> {
        let spec = &self.service.spec;
        let is_interrupted = self.is_run_superseded() && !spec.is_scheduled();
        let has_no_slots =
            matches!(spec.mode, ServiceMode::ReplicatedJob(job) if job.total_completions == 0);
        if is_unfinished_run && spec.is_stopped()
            || is_interrupted && (spec.is_stopped() || has_no_slots)
        {
            let message = "the job was stopped before it completed".to_owned();
            return Some(self.failed(ProgressCause::Stopped, message));
        }

        // If runs follow each other without a gap, the current one is never finished.
        let has_next_begun = spec.is_scheduled() && self.is_run_superseded();
        (is_unfinished_run && has_next_begun)
            .then(|| self.previous_run().or_else(|| self.recorded_success()))?
    }

    /// The job's limit on finished tasks may have deleted those of the command's run.
    fn recorded_success(&self) -> Option<Progress> {
        self.service.run.as_ref().filter(|run| run.previous_ended >= self.wait.since)?;
        let message = "the run has completed".to_owned();
        let verdict = self.verdict(ProgressState::Done, ProgressCause::None, message);
        Some(Progress { ready: verdict.wanted, ..verdict })
    }

    /// Returns `None` if the previous run was cut short, or its tasks have been deleted.
    fn previous_run(&self) -> Option<Progress> {
        let current = self.service.run.as_ref()?.revision;
        // A run that ended just before the command isn't the command's own.
        let recent = self
            .tasks()
            .filter(|task| task.meta.created >= self.since() && task.status.at >= self.wait.since);
        let revision = recent.map(|task| task.revision).filter(|it| *it < current).max()?;
        let tasks = Vec::from_iter(self.tasks().filter(|task| task.revision == revision));

        // Without its deleted tasks, a global job's run could look like a success.
        let (kept, age) = self.service.spec.kept_finished();
        let finished = self.tasks().filter(|task| task.revision < current).count();
        let has_older = self.tasks().any(|task| task.revision < revision);
        let may_lack_tasks = !has_older && (finished >= kept || age.is_some());
        if self.service.spec.mode.is_global() && may_lack_tasks {
            return None;
        }

        let has_ended = |task: &Task, end| self.view.phase(task) == TaskPhase::Ended(end);
        let succeeded = tasks.iter().filter(|task| has_ended(task, TaskEnd::Succeeded));
        let succeeded: BTreeSet<_> = succeeded.map(|task| task.slot_key()).collect();
        let mut others = tasks.iter().filter(|task| !succeeded.contains(&task.slot_key()));
        let wanted = match self.service.spec.mode {
            ServiceMode::ReplicatedJob(job) => job.total_completions,
            _ => (succeeded.len() + others.clone().count()) as u64,
        };

        if succeeded.len() as u64 >= wanted {
            let message = format!("{wanted} of {wanted} tasks completed");
            let verdict = self.verdict(ProgressState::Done, ProgressCause::None, message);
            return Some(Progress { ready: wanted, wanted, ..verdict });
        }
        let failed = others.rfind(|task| task.status.has_failed())?;
        let message = format!("task {}: {}", self.name(failed), describe_failure(failed));
        Some(self.failed(ProgressCause::TasksFailing, message))
    }

    /// `true` if the job's run began after the command. Without a schedule, every change begins a
    /// new run, even a stop.
    pub(super) fn is_run_superseded(&self) -> bool {
        let is_later = self.service.run.as_ref().is_some_and(|run| run.started > self.wait.since);
        is_later && self.wait.since > Timestamp::ZERO
    }

    /// `true` if a command has changed a scheduled job, and has not started its last run.
    pub(super) fn predates_command(&self) -> bool {
        let is_earlier = self.service.run.as_ref().is_some_and(|run| run.started < self.wait.since);
        self.service.spec.is_scheduled() && self.wait.intent != WaitIntent::Run && is_earlier
    }
}
