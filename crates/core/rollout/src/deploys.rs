//! Judges a stack's deploy from the verdicts on its services, like a command that waits for them.

use std::collections::BTreeMap;

use base::Millis;
use state::Snapshot;
use types::delivery::{Patience, ProgressState, WaitIntent, WaitResult};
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
    let services = match remaining_services(view, run) {
        Ok(services) => services,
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

    match (is_underway, is_held) {
        (true, _) => DeployVerdict::Underway,
        (false, true) => DeployVerdict::Held,
        (false, false) => DeployVerdict::Succeeded,
    }
}

/// Returns the services that still run what the deploy has left them with, or else the verdict that
/// follows from a later version.
fn remaining_services<'a>(
    view: &'a Snapshot,
    run: &DeployRun,
) -> Result<Vec<&'a Service>, DeployVerdict> {
    let entry = view.stack(&run.stack).and_then(|record| record.deploys().next()?.entry.as_ref());
    let left = entry.into_iter().flat_map(|entry| {
        entry.outcome().map(|(id, mark)| (entry.services[&id].name.as_str(), (id, mark.version)))
    });
    let left = BTreeMap::from_iter(left);

    let mut services = Vec::new();
    for name in &run.services {
        let superseded = || DeployVerdict::Superseded(name.clone());
        let (id, number) = left.get(name.as_str()).copied().ok_or_else(superseded)?;
        let service = &**view.service(id).ok_or_else(superseded)?;
        let deployed = view.version_of(id, number).ok_or_else(superseded)?;

        match successor(view, service, &deployed) {
            Some(VersionCause::AutomaticRollback) if !deployed.deploy.is_empty() => {
                return Err(DeployVerdict::Reverted(id));
            }
            Some(VersionCause::AutomaticRollback) => return Err(DeployVerdict::Failed(id)),
            // For example, a followed tag updates one service while the deploy waits for another.
            Some(VersionCause::Update) if has_served(view, service, number) => {}
            Some(_) => return Err(superseded()),
            // Scaling a service to zero ends its failure, but doesn't make the deploy a success.
            None if run.outcome.state == DeployState::Failed
                && service.meta.spec_version > run.committed =>
            {
                return Err(superseded());
            }
            None => services.push(service),
        }
    }
    Ok(services)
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
    service.delivery.went_live(number)
        && !service.delivery.unproven_versions.contains(&number)
        && !view.is_recorded_as_failed(service, number)
}
