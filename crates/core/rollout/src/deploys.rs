//! Judges a stack's deploy from the verdicts on its services, like a command that waits for them.

use std::collections::BTreeMap;

use base::Millis;
use state::Snapshot;
use types::delivery::{Patience, ProgressState, VersionOutcome, WaitIntent, WaitResult};
use types::stack::{DeployRun, DeployState};
use types::{Service, ServiceId, ServiceVersion, VersionCause};

use crate::event::has_tasks_of;
use crate::{Progress, Wait};

#[derive(Clone, Debug, PartialEq, Eq)]
pub enum DeployVerdict {
    Underway,
    /// See [`DeployState::Held`].
    Held,
    Succeeded,
    /// This service has failed, or has been blocked for too long.
    Failed(ServiceId),
    /// This service has failed, and has rolled back by itself.
    Reverted(ServiceId),
    /// A command has rolled back, replaced or removed the service with this name.
    Superseded(String),
}

/// How long each service of a deploy has been blocked. A new leader starts to count again.
pub type DeployPatience = BTreeMap<ServiceId, Patience>;

/// The wait of a command that has made the deploy.
#[must_use]
pub fn deploy_wait(run: &DeployRun) -> Wait {
    Wait { intent: WaitIntent::Update, since: run.started, version: None }
}

/// `progress` returns the verdict on one service, for [`deploy_wait`].
pub fn judge_deploy(
    view: &Snapshot,
    run: &DeployRun,
    progress: impl Fn(&Service) -> Progress,
    (patience, monotonic): (&mut DeployPatience, Millis),
) -> DeployVerdict {
    let (services, superseded) = match remaining_services(view, run) {
        Ok(found) => found,
        Err(verdict) => return verdict,
    };

    let mut is_underway = false;
    let mut is_held = false;
    for service in services {
        let Progress { state, ready, .. } = progress(service);
        let patience = patience.entry(service.id).or_default();
        // It may be stuck behind an earlier service. The first one never is, so a cycle still ends.
        let may_be_waiting = is_underway && !service.spec.dependencies().is_empty();
        if may_be_waiting {
            patience.renew();
        }
        match patience.judge(state, ready, monotonic) {
            WaitResult::Failed if !may_be_waiting => return DeployVerdict::Failed(service.id),
            WaitResult::Failed | WaitResult::Wait => is_underway = true,
            WaitResult::Succeeded => {
                is_held |= state == ProgressState::AwaitingPromotion || service.hold().is_some();
            }
        }
    }

    match superseded {
        _ if is_underway => DeployVerdict::Underway,
        Some(name) => DeployVerdict::Superseded(name.clone()),
        None if is_held => DeployVerdict::Held,
        None => DeployVerdict::Succeeded,
    }
}

/// Returns the services that still run what the deploy has left them with, and the name of one that
/// a command has taken out of it. The others can still fail, and roll the stack back.
///
/// # Errors
/// The verdict, if a service has rolled back by itself.
fn remaining_services<'a, 'r>(
    view: &'a Snapshot,
    run: &'r DeployRun,
) -> Result<(Vec<&'a Service>, Option<&'r String>), DeployVerdict> {
    let entry = view.stack(&run.stack).and_then(|record| record.deploys().next()?.entry.as_ref());
    let left = entry.into_iter().flat_map(|entry| {
        entry.outcome().map(|(id, mark)| (entry.services[&id].name.as_str(), (id, mark.version)))
    });
    let left = BTreeMap::from_iter(left);

    let mut services = Vec::new();
    let mut superseded = None;
    for name in &run.services {
        let find = |(id, number): &(ServiceId, u64)| {
            Some((&**view.service(*id)?, view.version_of(*id, *number)?))
        };
        let Some((service, deployed)) = left.get(name.as_str()).and_then(find) else {
            superseded = Some(name);
            continue;
        };

        match successor(view, service, &deployed) {
            Some(VersionCause::AutomaticRollback) if !deployed.deploy.is_empty() => {
                return Err(DeployVerdict::Reverted(service.id));
            }
            Some(VersionCause::AutomaticRollback) => return Err(DeployVerdict::Failed(service.id)),
            // For example, a followed tag updates one service while the deploy waits for another.
            Some(VersionCause::Update) if has_served(view, service, deployed.number) => {}
            Some(_) => superseded = Some(name),
            // Scaling a service to zero ends its failure, but doesn't make the deploy a success.
            None if run.outcome.state == DeployState::Failed
                && service.meta.spec_version > run.committed =>
            {
                superseded = Some(name);
            }
            None => services.push(service),
        }
    }
    Ok((services, superseded))
}

/// How the version has ended, if it has. An edit that replaces no tasks doesn't end it.
fn successor(
    view: &Snapshot,
    service: &Service,
    deployed: &ServiceVersion,
) -> Option<VersionCause> {
    let history = view.history(service);
    let mut later = history.versions.iter().filter(|it| it.number > deployed.number);
    let ending = later.find(|it| {
        it.cause != VersionCause::Update || !has_tasks_of(&deployed.spec, &deployed.files, it)
    });
    ending.map(|version| version.cause)
}

fn has_served(view: &Snapshot, service: &Service, number: u64) -> bool {
    let outcome = view.version_outcome(service, number);
    matches!(outcome, VersionOutcome::OnTrial | VersionOutcome::Worked)
}
