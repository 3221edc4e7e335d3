//! Returns a stack to an earlier release, for a user or after a deploy has failed.

use std::collections::BTreeSet;
use std::sync::Arc;

use docker_api::object::{self, RollbackEffect, ServiceChanges};
use orchestrator::release::{
    AutomaticRollback, ReleaseStep, RestoredService, last_good_deploy, plan_automatic_rollback,
    plan_release, releases_needing,
};
use orchestrator::{StackRollbackError, stack_history};
use state::Change;
use types::stack::{
    DeployEntry, DeployOutcome, DeployResult, DeployRun, DeployState, StackDeploy, StackRecord,
};
use types::{
    ErrorCode, Fault, Feature, Service, ServiceId, ServiceVersion, TaskSpec, VersionCause,
};
use volumes::ServiceEdit;

use super::stack_rollback::{RollbackPlan, StackRollbackRequest, already_at, job_warning, refusal};
use super::{ClusterRequest, running_work};

/// The caller of an automatic rollback, in the stack's history.
const LEADER: &str = "shoal";

/// Steps that have passed a dry run.
#[derive(Default)]
struct CheckedSteps {
    changes: Vec<Change>,
    outcome: Vec<object::StackRollback>,
    warnings: Vec<String>,
}

impl ClusterRequest {
    /// Returns `None` unless the rollback leads to a release.
    pub(super) async fn plan_release_rollback(
        &self,
        record: &StackRecord,
        request: StackRollbackRequest,
    ) -> Result<Option<RollbackPlan>, Fault> {
        if request.to.is_none() && self.was_rolled_back(record) {
            return Ok(Some(self.plan_without_changes(record)));
        }
        let Some((deploy, entry)) = self.wanted_release(record, request.to)? else {
            return Ok(None);
        };
        let stack = &record.name;
        let number = entry.number;
        let steps = plan_release(&self.view, stack, entry, |_| true).map_err(|fault| {
            fault.hint(format!("choose a deploy from `shoal stack history {stack}`"))
        })?;
        let CheckedSteps { changes, outcome, mut warnings } =
            self.check_steps(&steps).await.map_err(|mut fault| {
                fault.message += "; nothing was changed";
                if fault.hint.is_empty() {
                    fault.hint = "deploy that release's files again instead".to_owned();
                }
                fault
            })?;
        if changes.is_empty() && number + 1 == record.next_number() && record.pending.is_none() {
            return Err(already_at(stack, number));
        }

        let targets = || steps.iter().filter_map(ReleaseStep::target);
        warnings.extend(targets().filter_map(|target| job_warning(&target.spec)));
        let result = stack_history::result(&self.view, deploy, entry, self.api.now());
        if result == DeployResult::Unknown {
            warnings.push(format!("deploy {number} didn't finish, so it may never have worked"));
        }

        let has_its_files = record.deploys().next().is_some_and(|latest| {
            latest.is_finished && latest.source == deploy.source && latest.inputs == deploy.inputs
        });
        let is_modified = targets().any(|target| !target.kept_restrictions.is_empty());
        let record = (!changes.is_empty() || !has_its_files)
            .then(|| self.rolled_back(record.clone(), deploy, is_modified, entry.release.clone()));
        Ok(Some(RollbackPlan {
            to: Some(number),
            has_failed: result == DeployResult::Failed,
            services: steps.iter().filter_map(|step| self.describe_step(step)).collect(),
            record,
            changes,
            outcome,
            warnings,
            preview_warnings: Vec::new(),
        }))
    }

    /// Names the releases that can't be restored without an object that has been removed.
    pub fn lost_releases_warning(&self, uses: impl Fn(&TaskSpec) -> bool + Copy) -> Option<String> {
        let lost = releases_needing(&self.view, uses);
        let lost = lost.filter(|(stack, _)| {
            access::allows(&self.caller, types::Permission::View, Some(stack))
        });
        let lost = Vec::from_iter(lost.map(|(stack, numbers)| {
            let numbers = Vec::from_iter(numbers.iter().map(u64::to_string)).join(", ");
            format!("stack {stack} can no longer be rolled back to deploy {numbers}")
        }));
        (!lost.is_empty()).then(|| format!("WARNING: {}", lost.join("; ")))
    }

    /// `true` if the leader has already undone the last deploy. That has kept what commands had
    /// changed before it, which a return to the release would undo too.
    fn was_rolled_back(&self, record: &StackRecord) -> bool {
        let run = self.view.deploy_run(&record.name);
        let entry = record.current.as_ref().and_then(|current| current.entry.as_ref());
        run.is_some_and(|run| run.outcome.state == DeployState::RolledBack)
            && entry.is_some_and(|entry| self.changed_since(&record.name, entry).is_none())
    }

    fn plan_without_changes(&self, record: &StackRecord) -> RollbackPlan {
        let members = self.view.members_of_stack(&record.name).filter(|it| !it.spec.mode.is_job());
        let kept = members.map(|service| {
            let version = self.view.mark_of(service).version;
            outcome_of(&ReleaseStep::Keep { service: Arc::clone(service), version }, service.id)
        });
        RollbackPlan { outcome: kept.collect(), ..RollbackPlan::default() }
    }

    fn wanted_release<'a>(
        &self,
        record: &'a StackRecord,
        to: Option<u64>,
    ) -> Result<Option<(&'a StackDeploy, &'a DeployEntry)>, Fault> {
        let history = record.history();
        let is_release = |(_, entry): &(&StackDeploy, &DeployEntry)| {
            entry.release.is_some() && self.view.supports(Feature::Releases)
        };
        if let Some(number) = to {
            return Ok(history.into_iter().find(|(_, it)| it.number == number).filter(is_release));
        }

        let Some((_, current)) = history.last() else { return Ok(None) };
        let found = last_good_deploy(&self.view, record, current.number, self.api.now());
        let Some(found) = found.filter(is_release) else { return Ok(None) };
        match self.changed_since(&record.name, current) {
            Some(name) => Err(refusal(&record.name, StackRollbackError::ChangedSince(name))),
            None => Ok(Some(found)),
        }
    }

    /// Names a service that a command has created, updated or removed since the entry's deploy.
    fn changed_since(&self, stack: &str, entry: &DeployEntry) -> Option<String> {
        let is_changed = |service: &&Arc<Service>| {
            let left = entry.services.get(&service.id).and_then(|it| it.after);
            let is_later = |version: &Arc<ServiceVersion>| {
                version.cause != VersionCause::AutomaticRollback
                    && left.is_none_or(|left| version.number > left.version)
            };
            self.view.history(service).versions.iter().any(is_later)
        };
        let changed = self.view.members_of_stack(stack).find(is_changed);
        let removed = || entry.outcome().find(|(id, _)| self.view.service(*id).is_none());
        let changed = changed.map(|service| service.spec.name.clone());
        changed.or_else(|| Some(entry.services[&removed()?.0].name.clone()))
    }

    /// Tries the steps like a deploy of the earlier files.
    async fn check_steps(&self, steps: &[ReleaseStep]) -> Result<CheckedSteps, Fault> {
        let mut trial = self.continued_on(self.view.clone());
        let mut checked = CheckedSteps::default();
        let status = self.rollback_status();
        for step in steps {
            let new_id = ServiceId(self.api.new_id());
            checked.outcome.push(outcome_of(step, new_id));
            let Some(change) = step.change(new_id, &status) else { continue };

            let refused = |fault: Fault| {
                let message = format!("cannot roll {} back: {fault}", step.name());
                let is_denied = fault.code == ErrorCode::PermissionDenied;
                let code = if is_denied { fault.code } else { ErrorCode::FailedPrecondition };
                Fault::new(code, message).hint(fault.hint)
            };
            if let ReleaseStep::Remove(service) = step
                && let Some(reason) = running_work(&self.view, service)
            {
                let fault = Fault::new(ErrorCode::Conflict, reason);
                return Err(refused(fault.hint("try again when it has finished")));
            }

            let dry = trial.next_dry_step();
            let id = dry.view.service_by_name(step.name()).map(|service| service.id);
            checked
                .warnings
                .extend(step.target().and_then(|it| dry.taken_route_warning(id, &it.spec)));
            checked.warnings.extend(step.notes(&self.view));
            dry.write(vec![change.clone()]).await.map_err(refused)?;
            checked.changes.push(change);
        }

        let names = |is_removed: bool| {
            let steps =
                steps.iter().filter(|it| matches!(it, ReleaseStep::Remove(_)) == is_removed);
            Vec::from_iter(steps.map(|step| step.name().to_owned()))
        };
        let edit =
            ServiceEdit { before: &self.view, services: &names(false), orphans: &names(true) };
        checked.warnings.extend(self.api.check_data(&trial.next_dry_step().view, edit)?);
        Ok(checked)
    }

    fn describe_step(&self, step: &ReleaseStep) -> Option<ServiceChanges> {
        let changes = match step {
            ReleaseStep::Keep { .. } => return None,
            ReleaseStep::Create(_) => vec!["created".to_owned()],
            ReleaseStep::Remove(_) => vec!["removed, and its data stays".to_owned()],
            ReleaseStep::Restore { service, target } => self.describe_restore(service, target),
        };
        Some(ServiceChanges { name: step.name().to_owned(), changes })
    }

    fn describe_restore(&self, service: &Service, target: &RestoredService) -> Vec<String> {
        let present = (&*service.spec, &self.view.history(service).files());
        let mut changes = stack_history::describe_versions(present, (&target.spec, &target.files));
        if let (types::ServiceMode::Replicated(from), types::ServiceMode::Replicated(to)) =
            (service.spec.mode, target.spec.mode)
            && from != to
        {
            changes.push(format!("replicas {from} -> {to}"));
        }
        changes
    }

    /// Rolls back the rest of a deploy in which the service `failed` has failed.
    pub(super) async fn roll_back_deploy(
        &self,
        stored: &StackRecord,
        run: &DeployRun,
        failed: ServiceId,
    ) -> Result<(), Fault> {
        let mut outcome = self.failure(run, failed);
        let request =
            Self { deploy: self.api.new_id().to_string(), ..self.continued_on(self.view.clone()) };
        let mut record = self.stack_with_history(&stored.name)?;
        let Some(mut plan) = plan_automatic_rollback(&self.view, &record, failed, self.api.now())
        else {
            outcome.notes.push("the stack has nothing to roll back to".to_owned());
            return self.store_outcome(run, outcome).await;
        };

        let checked = request.check_automatic(&mut plan, &outcome.service).await;
        let is_whole = plan.obstacles.is_empty();
        let restored = checked.outcome.into_iter().filter(|it| it.changed && it.version.is_some());
        let returning = self.view.service(failed).filter(|it| is_rolling_back(it));
        let restored =
            restored.map(|service| service.name).chain(returning.map(|it| it.spec.name.clone()));
        let removed = plan.steps.iter().filter(|step| matches!(step, ReleaseStep::Remove(_)));
        let removed =
            removed.map(|step| format!("service {} was removed, and its data stays", step.name()));
        let is_modified = !is_whole || !plan.notes.is_empty() || record.is_modified;
        let outcome = DeployOutcome {
            state: if is_whole { DeployState::RolledBack } else { DeployState::Stopped },
            rolled_back: Vec::from_iter(BTreeSet::from_iter(restored)),
            notes: [plan.obstacles, removed.collect(), plan.notes, checked.warnings].concat(),
            ..outcome
        };
        tracing::warn!(stack = run.stack, cause = outcome.cause, is_whole, "rolling back a deploy");

        if let Some(current) = record.current.as_mut().filter(|current| current.id == self.deploy) {
            mark_as_failed(current);
        }
        let deploy = plan.deploy.unwrap_or_default();
        let release = deploy.entry.as_ref().and_then(|entry| entry.release.clone());
        let mut record = request.rolled_back(record, &deploy, is_modified, release);
        if let Some(rollback) = &mut record.current {
            rollback.entry.iter_mut().for_each(|it| Arc::make_mut(it).caller = LEADER.to_owned());
            // A later rollback must not take a mix of two releases for one that has worked.
            if !is_whole {
                mark_as_failed(rollback);
            }
        }

        let alias = request.deploy.clone();
        let done = DeployRun { outcome: outcome.clone(), expiry: None, alias, ..run.clone() };
        let records = vec![Change::set_stack(record), Change::set_deploy_run(done)];
        match request.write_checked([checked.changes, records].concat()).await {
            // Trying again wouldn't help, for example if the entry is too large.
            Err(fault)
                if matches!(fault.code, ErrorCode::Invalid | ErrorCode::PermissionDenied) =>
            {
                let notes = vec![format!("no service was rolled back: {fault}")];
                let state = DeployState::Stopped;
                self.store_outcome(
                    run,
                    DeployOutcome { state, rolled_back: Vec::new(), notes, ..outcome },
                )
                .await
            }
            result => result,
        }
    }

    /// If the whole rollback is refused, the service that has failed still returns by itself.
    async fn check_automatic(&self, plan: &mut AutomaticRollback, failed: &str) -> CheckedSteps {
        let fault = match self.check_steps(&plan.steps).await {
            Ok(checked) => return checked,
            Err(fault) => fault,
        };
        plan.obstacles.push(format!("the rollback was refused: {}", fault.message));
        plan.steps
            .retain(|step| matches!(step, ReleaseStep::Restore { .. }) && step.name() == failed);
        self.check_steps(&plan.steps).await.unwrap_or_default()
    }
}

pub(super) fn is_rolling_back(service: &Service) -> bool {
    service.update.as_ref().is_some_and(|update| update.is_automatic_rollback())
}

fn mark_as_failed(deploy: &mut StackDeploy) {
    deploy.is_finished = false;
    if let Some(entry) = deploy.entry.as_mut().map(Arc::make_mut) {
        entry.has_failed = true;
        entry.has_succeeded = false;
    }
}

fn outcome_of(step: &ReleaseStep, new_id: ServiceId) -> object::StackRollback {
    let (id, version, effect) = match step {
        ReleaseStep::Keep { service, version } => (service.id, Some(*version), None),
        ReleaseStep::Restore { service, target } => (service.id, Some(target.version), None),
        ReleaseStep::Create(target) => {
            (new_id, Some(target.version), Some(RollbackEffect::Created))
        }
        ReleaseStep::Remove(service) => (service.id, None, Some(RollbackEffect::Removed)),
    };
    let changed = !matches!(step, ReleaseStep::Keep { .. });
    object::StackRollback {
        id: id.to_string(),
        name: step.name().to_owned(),
        version,
        changed,
        effect,
    }
}
