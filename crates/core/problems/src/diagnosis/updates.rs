//! Diagnoses an update that has paused or was rolled back.

use std::sync::Arc;

use types::delivery::{HoldCause, Verdict};
use types::{Revision, ServiceVersion, Task, UpdateState, UpdateStatus, VersionCause};

use super::obstacles::{dependency_remedy, port_setting};
use super::remedy::{Remedy, Setting};
use super::{Examiner, Finding, Symptom, Topic};
use crate::services::is_recently_rolled_back;

impl Examiner<'_> {
    pub(super) fn failed_update(&self, topic: Topic) -> Option<Finding> {
        let update = self.service.update.as_ref().filter(|update| match topic {
            Topic::PausedUpdate => update.state.is_paused(),
            _ => self.is_rolled_back(),
        })?;

        let verdict = rollout::hold_failure(self.service);
        if let Some(finding) = verdict.and_then(|verdict| self.blamed_dependency(verdict)) {
            return Some(Finding { topic, ..finding });
        }
        let symptom = match verdict {
            Some(verdict) => self.rejected_hold(verdict),
            None => self.failed_new_task(update),
        };
        let summary = || verdict.map_or_else(|| update.detail().summary, Verdict::to_string);
        Some(self.conclude(topic, symptom.unwrap_or_else(|| self.stalled_version(&summary()))))
    }

    /// Says where a failed update has left the service.
    pub(super) fn update_outcome(&self) -> Option<String> {
        let update = self.service.update.as_ref()?;
        let outcome = match update.state {
            UpdateState::Paused => "update paused",
            UpdateState::RollbackPaused => "rollback paused",
            UpdateState::RollbackStarted if update.is_automatic_rollback() => {
                "update being rolled back"
            }
            _ if self.is_rolled_back() => "update rolled back",
            _ => return None,
        };
        let (running, desired) = state::task_counts(self.view, self.service);
        Some(format!("{outcome}, with {running} of {desired} tasks running"))
    }

    /// The newest version that a user asked for. An automatic rollback may have undone it.
    pub(super) fn requested_version(&self) -> Option<Arc<ServiceVersion>> {
        let history = self.view.history(self.service);
        history.versions.iter().rfind(|it| it.cause != VersionCause::AutomaticRollback).cloned()
    }

    pub(super) fn is_rolled_back(&self) -> bool {
        is_recently_rolled_back(self.view, self.service, self.now)
    }

    fn blamed_dependency(&self, verdict: &Verdict) -> Option<Finding> {
        let effect = format!("{} was not updated", self.subject());
        match (verdict.cause, verdict.task) {
            (HoldCause::DependencyFailed, Some(id)) => {
                let task = self.view.task(id).filter(|task| task.status.is_failing())?;
                let other = self.of_dependency(self.view.service(task.service)?)?;
                let mut symptom = other.ended_task(task, "has failed")?;
                symptom.evidence.push(format!("{effect}: {} did not complete", other.subject()));
                Some(other.conclude(Topic::Tasks, symptom))
            }
            (HoldCause::DeadlineExceeded, None) => self.failing_dependency(
                &self.requested_version()?.spec,
                &format!("{effect}: {verdict}"),
            ),
            _ => None,
        }
    }

    fn rejected_hold(&self, verdict: &Verdict) -> Option<Symptom> {
        let name = self.service.spec.name.as_str();
        let task = verdict.task.and_then(|id| self.view.task(id));
        let task = task.filter(|task| task.service == self.service.id);
        if let Some(task) = task.filter(|task| task.status.ends_by_itself())
            && matches!(verdict.cause, HoldCause::CommandFailed | HoldCause::TaskFailed)
        {
            return self.ended_task(task, "has failed");
        }

        let is_command = task.is_some_and(|task| self.view.is_pre_deploy(task));
        let remedy = match verdict.cause {
            HoldCause::CommandLost if self.view.awaits_lost_command(self.service) => {
                Remedy::command(
                    "check whether the command has finished. If not, bring its node back or \
                 remove it, and deploy again; to continue without it",
                    &["service", "promote", name],
                )
            }
            HoldCause::CommandLost if self.service.is_command_lost() => Remedy::command(
                "check whether the command has finished. If not, deploy again; to continue \
                 without it",
                &["service", "promote", name],
            ),
            HoldCause::ErrorRate => Remedy::command(
                "fix the new version; to see its failed requests",
                &["web", "logs", "--errors", name],
            ),
            HoldCause::DependencyFailed => dependency_remedy(),
            HoldCause::DeadlineExceeded if task.is_none() => dependency_remedy(),
            _ if is_command => Remedy::edit(
                "make sure that the command can finish in time",
                vec![Setting::PRE_DEPLOY],
            ),
            _ => return None,
        };
        let log = task.and_then(|task| self.log_of(task, false));
        Some(Symptom { log, ..Symptom::new(format!("{}: {verdict}", self.subject()), remedy) })
    }

    fn failed_new_task(&self, update: &UpdateStatus) -> Option<Symptom> {
        let has_failed = |task: &&Task| task.status.ends_by_itself() && !task.was_interrupted();
        let newest = self.new_tasks().filter(has_failed).max_by_key(|task| task.status.at);
        match newest {
            Some(task) => self.ended_task(task, "has failed"),
            None if update.state.is_paused() => self.unplaced().or_else(|| self.silent_port()),
            None => None,
        }
    }

    /// The tasks that were created for the failed update.
    fn new_tasks(&self) -> impl Iterator<Item = &Task> {
        let since = self.requested_version().map(|version| version.created).unwrap_or_default();
        let is_undone = self.service.update.as_ref().is_some_and(|it| it.is_automatic_rollback());
        self.tasks().filter(|task| !self.view.is_pre_deploy(task)).filter(move |task| {
            let is_current = task.revision == self.service.revision;
            if is_undone { !is_current && task.meta.created >= since } else { is_current }
        })
    }

    /// Covers an update without a failed task: it missed its deadline, or failed too many requests.
    /// Its tasks may have been stopped since, so only `summary` still says what they were doing.
    fn stalled_version(&self, summary: &str) -> Symptom {
        // The evidence says what has become of the update.
        let mut outcomes = ["update rolled back: ", "update paused: "].into_iter();
        let summary = outcomes.find_map(|it| summary.strip_prefix(it)).unwrap_or(summary);
        let cause = format!("{}: {summary}", self.subject());
        let Some(version) = self.requested_version() else {
            return Symptom::new(cause, Remedy::edit("fix that", Vec::new()));
        };
        let spec = &version.spec;

        let placed = self.new_tasks().filter(|task| task.node.is_some());
        let Some(task) = placed.max_by_key(|task| task.meta.created) else {
            let failed = Revision::from_service_spec(self.service.id, self.service.revision, spec);
            let unknown = || Symptom::new(cause, Remedy::edit("fix that", Vec::new()));
            return self.misfit(&failed, summary).unwrap_or_else(unknown);
        };

        let mut settings = self.changed_settings(&spec.task);
        let has_run = task.status.ran_since > base::Timestamp::ZERO;
        let action = if has_run && !self.view.served_ports(spec).is_empty() {
            settings.push(port_setting(spec, &[]));
            "make sure that the new version answers on its port"
        } else {
            settings
                .extend(spec.task.container.healthcheck.as_ref().map(|_| Setting::HEALTH_CHECK));
            "make sure that the new version gets ready in time"
        };
        let symptom = Symptom::new(cause, Remedy::edit(action, settings));
        Symptom { log: self.log_of(task, false), ..symptom }
    }
}
