//! Works out which versions undo the last deploy of a stack, or restore an earlier one.
//!
//! An automatic rollback is not a deploy, so a service that has already returned is left alone.
//! Every other service returns to its last good version, as it would in an automatic rollback.

use std::sync::Arc;

use base::Millis;
use state::Snapshot;
use types::stack::DeployEntry;
use types::{Service, ServiceVersion, VersionCause};

/// Docker's CLI doesn't mark its requests as one deploy. Changes by one caller that are this close
/// to the last one count as part of it.
const UNMARKED_DEPLOY_SPAN: Millis = Millis::from_secs(5);

/// What a stack's rollback does to one service.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum StackRollbackStep {
    Restore {
        version: u64,
    },
    /// The service is at that version again already.
    AlreadyAt {
        version: u64,
    },
    /// An undone deploy created the service. It is not removed, because that could lose data.
    Created,
}

/// Why a stack's last deploy can't be undone.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum StackRollbackError {
    /// The deploy only created, scaled or removed services.
    NoVersions,
    /// This service was updated or rolled back after the deploy.
    ChangedSince(String),
    /// This service could only return to a version that failed.
    OnlyFailed(String),
}

/// The history of this service no longer has the version that a deploy left it with.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct VersionForgotten(pub String);

/// The services of a stack that a rollback concerns, each with its step.
pub type StackRollbackPlan<'a> = Vec<(&'a Arc<Service>, StackRollbackStep)>;

/// Returns a step for each of the stack's services, which gives it the version that `entry` left.
///
/// # Errors
/// Fails if any of those versions is no longer kept.
pub fn plan_stack_restore<'a>(
    view: &'a Snapshot,
    stack: &str,
    entry: &DeployEntry,
) -> Result<StackRollbackPlan<'a>, VersionForgotten> {
    let step = |service: &'a Arc<Service>| {
        let Some(mark) = entry.services.get(&service.id).and_then(|it| it.after) else {
            return Ok((service, StackRollbackStep::Created));
        };
        let history = view.history(service);
        let version = history.version(mark.version);
        let version = version.ok_or_else(|| VersionForgotten(service.spec.name.clone()))?;
        Ok((service, step_to(view, service, version)))
    };
    view.members_of_stack(stack).map(step).collect()
}

/// Returns a step for each service that the stack's last deploy changed.
///
/// # Errors
/// Fails if there is nothing to undo, or if undoing it would also undo something else.
pub fn plan_stack_rollback<'a>(
    view: &'a Snapshot,
    stack: &str,
) -> Result<StackRollbackPlan<'a>, StackRollbackError> {
    let members = || view.members_of_stack(stack);
    let deployed: Vec<(&Arc<Service>, Arc<ServiceVersion>)> =
        members().filter_map(|service| Some((service, last_requested(view, service)?))).collect();
    let newest = deployed.iter().max_by_key(|(_, version)| version.created);
    let (service, last) = newest.ok_or(StackRollbackError::NoVersions)?;
    let histories: Vec<_> = members().map(|service| view.history(service)).collect();
    let mut marks = histories.iter().filter_map(|history| history.unversioned_deploy.as_ref());
    // Trying a failed deploy again creates no versions, and must not keep it from being undone.
    let is_still_failing = deployed.iter().any(|(service, version)| {
        is_same_deploy(version, last) && rollout::has_failed(view, service, view.time())
    });
    if !is_still_failing && marks.any(|mark| mark.id != last.deploy && mark.time >= last.created) {
        return Err(StackRollbackError::NoVersions);
    }
    let mut versions = histories.iter().flat_map(|history| &history.versions);
    if last.deploy.is_empty() && versions.any(|version| !version.deploy.is_empty()) {
        return Err(StackRollbackError::ChangedSince(service.spec.name.clone()));
    }
    let mut changed = deployed.iter().filter(|(_, version)| is_same_deploy(version, last));
    let mut steps = Vec::new();
    for (service, version) in changed.clone() {
        steps.push((*service, step(view, service, version)?));
    }

    // Undoing a rollback for only some services would leave the stack on two versions.
    let restores = steps.iter().any(|(_, step)| matches!(step, StackRollbackStep::Restore { .. }));
    if let Some((service, _)) = changed.find(|(it, version)| undoes_failure(view, it, version))
        && (!restores || last.cause == VersionCause::Rollback)
    {
        return Err(StackRollbackError::OnlyFailed(service.spec.name.clone()));
    }
    match steps.iter().all(|(_, step)| *step == StackRollbackStep::Created) {
        true => Err(StackRollbackError::NoVersions),
        false => Ok(steps),
    }
}

/// Returns the services that a rollback leaves alone, although they were changed after the last
/// successful deploy, by one that failed or was interrupted.
#[must_use]
pub fn left_by_unfinished_deploys<'a>(view: &'a Snapshot, stack: &str) -> Vec<&'a Arc<Service>> {
    let record = view.stack(stack);
    let Some((current, previous)) =
        record.and_then(|it| it.current.as_ref().zip(it.previous.as_ref()))
    else {
        return Vec::new();
    };
    let histories = Vec::from_iter(view.services_of_stack(stack).map(|it| view.history(it)));
    let versions = histories.iter().flat_map(|history| &history.versions);
    let succeeded = versions.filter(|it| it.deploy == previous.id).map(|it| it.created).max();

    let is_left = |service: &&Arc<Service>| {
        view.history(service).current().is_some_and(|version| {
            version.cause == VersionCause::Update
                && succeeded.is_some_and(|at| version.created > at)
                && !["", current.id.as_str()].contains(&version.deploy.as_str())
        })
    };
    view.services_of_stack(stack).filter(is_left).collect()
}

fn last_requested(view: &Snapshot, service: &Service) -> Option<Arc<ServiceVersion>> {
    let history = view.history(service);
    let is_requested = |version: &&Arc<ServiceVersion>| {
        version.cause != VersionCause::AutomaticRollback && version.created > base::Timestamp::ZERO
    };
    history.versions.iter().rfind(is_requested).cloned()
}

fn is_same_deploy(version: &ServiceVersion, last: &ServiceVersion) -> bool {
    version.deploy == last.deploy
        && (!last.deploy.is_empty()
            || version.caller == last.caller
                && last.created.since(version.created) <= UNMARKED_DEPLOY_SPAN)
}

fn step(
    view: &Snapshot,
    service: &Service,
    deployed: &ServiceVersion,
) -> Result<StackRollbackStep, StackRollbackError> {
    if view.live_version_before(service, deployed.number).is_none() {
        return Ok(StackRollbackStep::Created);
    }

    let good = view.last_good_version(service, deployed.number);
    let good = good.ok_or_else(|| StackRollbackError::OnlyFailed(service.spec.name.clone()))?;
    Ok(step_to(view, service, &good))
}

fn step_to(view: &Snapshot, service: &Service, target: &ServiceVersion) -> StackRollbackStep {
    match target.matches(&service.spec, &view.history(service).files()) {
        true => StackRollbackStep::AlreadyAt { version: target.number },
        false => StackRollbackStep::Restore { version: target.number },
    }
}

/// `true` if `deployed` has only returned from a failed version to the last good one.
fn undoes_failure(view: &Snapshot, service: &Service, deployed: &ServiceVersion) -> bool {
    view.last_good_version(service, deployed.number).is_some_and(|good| {
        good.matches(&deployed.spec, &deployed.files)
            && (good.number..deployed.number).any(|it| view.is_recorded_as_failed(service, it))
    })
}
