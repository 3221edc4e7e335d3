//! Rolls a stack back, in all of its services or in none.
//!
//! A preview and the rollback itself come from the same [`StackRollback`], so they can't disagree.
//! This file plans the rollbacks to an entry of release 0.5, and of stacks from Docker's CLI. They
//! only restore versions. `release_rollback.rs` plans all others.

use std::sync::Arc;

use docker_api::object::{self, ServiceChanges, StackRollbackPreview};
use orchestrator::{
    StackRollbackError, StackRollbackPlan, StackRollbackStep, VersionForgotten, plan_stack_restore,
    plan_stack_rollback, stack_history,
};
use state::{Change, RollbackTarget};
use types::delivery::HoldPhase;
use types::stack::{DeployEntry, DeployResult, Release, ServiceMark, StackDeploy, StackRecord};
use types::{ErrorCode, Fault, RecordKind, Service, ServiceSpec};

use super::ClusterRequest;
use super::stack_history::nothing_found;
use super::stacks::check_stack_version;

#[derive(Clone, Copy, Debug, Default)]
pub struct StackRollbackRequest {
    /// An entry in the stack's history. Without one, the rollback undoes the last deploy.
    pub to: Option<u64>,
    /// The version of the stack that the caller has seen.
    pub if_version: Option<u64>,
    /// The caller accepts a return to something that has failed.
    pub is_forced: bool,
}

/// A rollback that has been checked, and hasn't changed anything yet.
pub struct StackRollback<'a> {
    cluster: &'a ClusterRequest,
    request: StackRollbackRequest,
    stack: String,
    /// The stack's present version.
    version: u64,
    plan: RollbackPlan,
}

#[derive(Default)]
pub(super) struct RollbackPlan {
    /// The entry of the history that it leads to, or that has the same effect.
    pub to: Option<u64>,
    pub has_failed: bool,
    pub changes: Vec<Change>,
    /// The stack's record afterwards, if the rollback gets an entry in its history.
    pub record: Option<StackRecord>,
    pub services: Vec<ServiceChanges>,
    pub outcome: Vec<object::StackRollback>,
    pub warnings: Vec<String>,
    /// After the rollback itself, clients learn this from its outcome.
    pub preview_warnings: Vec<String>,
}

/// A rollback's steps, and what it does to the stack's record.
#[derive(Default)]
struct Target<'a> {
    plan: StackRollbackPlan<'a>,
    /// The deploy whose files describe the stack afterwards. `None` if the rollback only undoes
    /// changes that the record doesn't have.
    restored: Option<StackDeploy>,
    /// The stack will differ from those files.
    is_modified: bool,
    has_failed: bool,
    warnings: Vec<String>,
}

impl ClusterRequest {
    /// The request needs its own deploy ID, so that a further rollback undoes exactly this one.
    pub async fn prepare_stack_rollback(
        &self,
        stack: &str,
        request: StackRollbackRequest,
    ) -> Result<StackRollback<'_>, Fault> {
        debug_assert!(!self.deploy.is_empty());
        self.view.services_of_stack(stack).next().ok_or_else(|| nothing_found(stack))?;
        let mut record = self.stack_with_history(stack)?;
        // Docker's CLI stores no record, so its stacks are at the version of their last change.
        let has_record = self.view.stack(stack).is_some();
        if !has_record {
            let versions = self.view.services_of_stack(stack).map(|it| it.meta.spec_version);
            record.version = versions.max().unwrap_or_default();
        }
        check_stack_version(&record, request.if_version)?;
        let mut plan = match self.plan_release_rollback(&record, request).await? {
            Some(plan) => plan,
            None => self.plan_version_rollback(&record, request).await?,
        };
        plan.services.sort_by(|a, b| a.name.cmp(&b.name));

        // Writing the record makes the rollback fail if the stack has changed meanwhile.
        let version = record.version;
        let is_pinned = has_record && request.if_version.is_some() && !plan.changes.is_empty();
        let record = plan.record.take().or(is_pinned.then_some(record));
        plan.changes.extend(record.map(Change::set_stack));
        if self.view.deploy_run(stack).is_some() {
            plan.changes.push(Change::RemoveRecord((RecordKind::DeployRun, stack.to_owned())));
        }
        access::authorize_changes(&self.view, &self.caller, &plan.changes)?;

        Ok(StackRollback { cluster: self, request, stack: stack.to_owned(), version, plan })
    }

    async fn plan_version_rollback(
        &self,
        record: &StackRecord,
        request: StackRollbackRequest,
    ) -> Result<RollbackPlan, Fault> {
        let mut target = match request.to {
            Some(number) => self.target_entry(record, number)?,
            None => self.target_before_last_deploy(record)?,
        };
        let mut plan = RollbackPlan {
            to: request.to.or_else(|| self.equivalent_entry(record, &target)),
            has_failed: target.has_failed,
            outcome: target.plan.iter().map(|(service, step)| outcome_of(service, step)).collect(),
            warnings: self.check_stack_rollback(&target.plan).await?,
            ..RollbackPlan::default()
        };
        plan.warnings.append(&mut target.warnings);
        if request.to.is_none() {
            plan.preview_warnings = created_warnings(&target.plan, "by the last deploy");
        }

        for (service, step) in &target.plan {
            let StackRollbackStep::Restore { version } = *step else { continue };
            plan.changes.push(self.restoring_change(service, version)?);

            let present = self.view.mark_of(service);
            let restored = ServiceMark { version, ..present };
            let changes = stack_history::describe_step(&self.view, service.id, present, restored);
            plan.services.push(ServiceChanges { name: service.spec.name.clone(), changes });
            plan.has_failed |= self.view.is_recorded_as_failed(service, version);
            plan.warnings.extend(self.rollback_warnings(service, RollbackTarget::Version(version)));
            plan.warnings.extend(job_warning(&service.spec));
        }

        let rolled_back =
            |deploy| self.rolled_back(record.clone(), deploy, target.is_modified, None);
        plan.record = target.restored.as_ref().map(rolled_back);
        Ok(plan)
    }

    fn target_entry(&self, record: &StackRecord, number: u64) -> Result<Target<'_>, Fault> {
        let stack = &record.name;
        let refuse = |message: String| {
            let hint = format!("choose a deploy from `shoal stack history {stack}`");
            Fault::new(ErrorCode::FailedPrecondition, message).hint(hint)
        };
        let found = record.history().into_iter().find(|(_, entry)| entry.number == number);
        let (deploy, entry) = found.ok_or_else(|| {
            refuse(format!("the history of stack {stack} has no deploy {number}"))
        })?;
        let plan =
            plan_stack_restore(&self.view, stack, entry).map_err(|VersionForgotten(name)| {
                refuse(format!("service {name} no longer has its version from deploy {number}"))
            })?;

        let restores = plan.iter().any(|(_, it)| matches!(it, StackRollbackStep::Restore { .. }));
        if !restores && number + 1 == record.next_number() && record.pending.is_none() {
            return Err(already_at(stack, number));
        }

        let mut warnings = self.lasting_differences(&plan, entry);
        let is_modified = !warnings.is_empty();
        let result = stack_history::result(&self.view, deploy, entry, self.api.now());
        if result == DeployResult::Unknown {
            warnings.push(format!("deploy {number} didn't finish, so it may never have worked"));
        }
        let has_failed = result == DeployResult::Failed;
        Ok(Target { plan, restored: Some(deploy.clone()), is_modified, has_failed, warnings })
    }

    /// A rollback doesn't create, remove or scale services.
    fn lasting_differences(
        &self,
        plan: &StackRollbackPlan<'_>,
        entry: &DeployEntry,
    ) -> Vec<String> {
        let number = entry.number;
        let mut warnings = Vec::new();
        for (id, mark) in entry.outcome() {
            let name = &entry.services[&id].name;
            match self.view.service(id).map(|service| self.view.mark_of(service).replicas) {
                None => warnings.push(format!(
                    "service {name} was removed after deploy {number}, and isn't restored"
                )),
                Some(replicas) if replicas != mark.replicas => warnings.push(format!(
                    "service {name} keeps its scale: to undo that too, run `shoal service scale \
                     {name}={}`",
                    mark.replicas
                )),
                Some(_) => {}
            }
        }
        warnings.extend(created_warnings(plan, &format!("after deploy {number}")));
        warnings
    }

    fn target_before_last_deploy(&self, record: &StackRecord) -> Result<Target<'_>, Fault> {
        let stack = &record.name;
        let plan = plan_stack_rollback(&self.view, stack).map_err(|it| refusal(stack, it))?;
        let warnings = Vec::from_iter(self.unfinished_deploy_warning(stack));
        let mut target = Target { plan, warnings, ..Target::default() };
        let Some(StackDeploy { id, is_finished, .. }) = &record.current else { return Ok(target) };

        let histories = self.view.services_of_stack(stack).map(|it| self.view.history(it));
        let (undone, others): (Vec<_>, Vec<_>) =
            histories.partition(|history| history.versions.iter().any(|it| it.deploy == *id));
        let is_marked = |history: &Arc<types::ServiceHistory>| {
            history.unversioned_deploy.as_ref().is_some_and(|mark| mark.id == *id)
        };
        // A deploy that only tried a failed one again has no versions of its own.
        let is_retry = !is_finished && others.iter().any(is_marked);
        if undone.is_empty() && !is_retry {
            return Ok(target);
        }

        if let Some(number) = self.release_before_failure(record) {
            return self.target_entry(record, number);
        }

        // Removed services don't come back, so the stack won't match the earlier files.
        target.is_modified = record.is_modified || undone.iter().any(is_marked);
        let found =
            stack_history::deploy_restored_by(&self.view, record, &target.plan, self.api.now());
        target.is_modified |= found.is_some_and(|deploy| !deploy.is_finished);
        target.restored = Some(found.or(record.previous.as_ref()).cloned().unwrap_or_default());
        Ok(target)
    }

    /// After a failed deploy, the services' last good versions may be of different releases. So if
    /// deploy 2 has failed, undoing deploy 3 returns every service to deploy 1.
    fn release_before_failure(&self, record: &StackRecord) -> Option<u64> {
        let earlier = record.history().into_iter().rev().skip(1);
        let mut has_failure = false;
        for (deploy, entry) in earlier {
            match stack_history::result(&self.view, deploy, entry, self.api.now()) {
                DeployResult::Failed => has_failure = true,
                _ => return has_failure.then_some(entry.number),
            }
        }
        None
    }

    /// The entry that `--to` could name to change the same services in the same way.
    fn equivalent_entry(&self, record: &StackRecord, target: &Target<'_>) -> Option<u64> {
        let entry = target.restored.as_ref()?.entry.as_ref()?;
        let restored_specs = |plan: &StackRollbackPlan<'_>| {
            let resolve = |(service, step): &(&Arc<Service>, StackRollbackStep)| {
                let StackRollbackStep::Restore { version } = *step else { return None };
                self.view.resolve_rollback(service, RollbackTarget::Version(version)).ok()
            };
            Vec::from_iter(plan.iter().filter_map(resolve))
        };
        let other = self.target_entry(record, entry.number).ok().filter(|it| !it.has_failed)?;
        (restored_specs(&other.plan) == restored_specs(&target.plan)).then_some(entry.number)
    }

    fn restoring_change(&self, service: &Service, number: u64) -> Result<Change, Fault> {
        self.view.resolve_rollback(service, RollbackTarget::Version(number)).map_err(|error| {
            let fault = error.to_fault();
            let name = &service.spec.name;
            let message = format!("cannot roll {name} back, so nothing was changed: {fault}");
            Fault::new(ErrorCode::FailedPrecondition, message)
        })?;

        let expect = service.meta.spec_version;
        Ok(Change::RestoreVersion {
            id: service.id,
            expect,
            number,
            status: self.rollback_status(),
        })
    }

    /// Adds this request's rollback to the record. It has the files of the deploy `restored`.
    pub(super) fn rolled_back(
        &self,
        mut record: StackRecord,
        restored: &StackDeploy,
        is_modified: bool,
        release: Option<Release>,
    ) -> StackRecord {
        let now = self.api.now();
        let entry = stack_history::next_entry(&self.view, &record, &self.caller.name, now);
        let entry = Some(DeployEntry { restored: restored.number().or(Some(0)), release, ..entry });

        record.is_modified = is_modified;
        record.roll_back_expiry(now);
        let id = self.deploy.clone();
        record.roll_back(StackDeploy { id, entry: entry.map(Arc::new), ..restored.clone() });
        stack_history::trim(&self.view, &mut record);
        record
    }

    /// Warns if the rollback of a stack leaves it with a mix of versions.
    fn unfinished_deploy_warning(&self, stack: &str) -> Option<String> {
        let left = orchestrator::left_by_unfinished_deploys(&self.view, stack);
        let has_bad_previous = left.iter().any(|service| self.view.is_previous_bad(service));
        let option = if has_bad_previous { " --to VERSION" } else { "" };
        let names = Vec::from_iter(left.iter().map(|service| service.spec.name.as_str()));
        (!names.is_empty()).then(|| {
            format!(
                "this doesn't undo an earlier deploy that didn't finish: to do that, run `shoal \
                 service rollback{option}` for {}",
                names.join(", ")
            )
        })
    }
}

impl StackRollback<'_> {
    #[must_use]
    pub fn warnings(&self) -> &[String] {
        &self.plan.warnings
    }

    #[must_use]
    pub fn into_preview(self) -> StackRollbackPreview {
        let RollbackPlan { to, has_failed, services, warnings, preview_warnings, .. } = self.plan;
        let warnings = [warnings, preview_warnings].concat();
        StackRollbackPreview { version: self.version, to, has_failed, services, warnings }
    }

    /// Returns what has happened to each service that the rollback concerns.
    pub async fn perform(self) -> Result<Vec<object::StackRollback>, Fault> {
        let Self { cluster, request, stack, plan, .. } = self;
        if let Some(number) = request.to.filter(|_| plan.has_failed && !request.is_forced) {
            let message =
                format!("deploy {number} of stack {stack} failed, so nothing was changed");
            let hint = format!(
                "choose another deploy from `shoal stack history {stack}`, or add --force to \
                 return to this one anyway"
            );
            return Err(Fault::new(ErrorCode::FailedPrecondition, message).hint(hint));
        }

        if !plan.changes.is_empty() {
            cluster.write(plan.changes).await?;
        }
        for id in plan.outcome.iter().filter_map(|service| service.id.parse().ok()) {
            cluster.confirm_switch(id, HoldPhase::Switched).await?;
        }
        Ok(plan.outcome)
    }
}

fn outcome_of(service: &Service, step: &StackRollbackStep) -> object::StackRollback {
    let (version, changed) = match *step {
        StackRollbackStep::Restore { version } => (Some(version), true),
        StackRollbackStep::AlreadyAt { version } => (Some(version), false),
        StackRollbackStep::Created => (None, false),
    };
    let name = service.spec.name.clone();
    object::StackRollback { id: service.id.to_string(), name, version, changed, effect: None }
}

/// An old migration, for example, would run against newer data.
pub(super) fn job_warning(spec: &ServiceSpec) -> Option<String> {
    (spec.mode.is_job() && !spec.is_scheduled())
        .then(|| format!("job {} will run again, with its earlier settings", spec.name))
}

pub(super) fn already_at(stack: &str, number: u64) -> Fault {
    let message = format!("stack {stack} is already at deploy {number}");
    let hint = format!("choose a deploy from `shoal stack history {stack}`");
    Fault::new(ErrorCode::FailedPrecondition, message).hint(hint)
}

fn created_warnings(plan: &StackRollbackPlan<'_>, when: &str) -> Vec<String> {
    let created = plan.iter().filter(|(_, step)| *step == StackRollbackStep::Created);
    let names = created.map(|(service, _)| &service.spec.name);
    names.map(|name| format!("service {name} was created {when}, and keeps running")).collect()
}

pub(super) fn refusal(stack: &str, error: StackRollbackError) -> Fault {
    let reason = match error {
        StackRollbackError::NoVersions => "it only created, scaled or removed services".to_owned(),
        StackRollbackError::ChangedSince(name) => format!("{name} has changed since"),
        StackRollbackError::OnlyFailed(name) => {
            format!("{name} would return to a version that failed, so nothing was changed")
        }
    };
    let message = format!("cannot undo the last deploy of stack {stack}: {reason}");
    let hint = format!(
        "deploy the earlier files, or choose a deploy from `shoal stack history {stack}` and run \
         `shoal stack rollback --to NUMBER {stack}`"
    );
    Fault::new(ErrorCode::FailedPrecondition, message).hint(hint)
}
