//! Says what has become of the last deploy of a stack that follows Git.
//!
//! The record only has the result of the deploy command. A service may be promoted, recover or be
//! rolled back after that.

use std::sync::Arc;

use base::Timestamp;
use state::Snapshot;
use types::delivery::{HoldCause, ProgressState};
use types::git_follow::GitFollow;
use types::stack::DeployState;
use types::{Service, ServiceVersion, VersionCause};

use crate::event::has_tasks_of;
use crate::progress::is_switch_pending;
use crate::{Progress, Wait, progress};

/// Says why the deployed commit is no longer serving, although its deploy has succeeded.
#[must_use]
pub fn late_failure(view: &Snapshot, follow: &GitFollow) -> Option<String> {
    services(view, follow).find_map(|service| {
        let history = view.history(service);
        // A deploy that leaves the service unchanged takes over the version of an earlier one.
        let is_from_git = |it: &&Arc<ServiceVersion>| {
            it.deploy == follow.deploy.id || it.caller.starts_with(GitFollow::CALLER_PREFIX)
        };
        let deployed = history.versions.iter().rfind(is_from_git)?;
        let mut later = history.versions.iter().filter(|it| it.number > deployed.number);
        let is_other = |it: &ServiceVersion| !has_tasks_of(&deployed.spec, &deployed.files, it);
        let ended = later.find(|it| it.cause != VersionCause::Update || is_other(it));
        // What happens to a version that was deployed by hand says nothing about the commit.
        // Neither does a version that had already ended before this deploy.
        if ended.is_some_and(|it| {
            it.cause == VersionCause::Update || it.created < follow.deploy.started
        }) {
            return None;
        }

        let mut decisions = service.delivery.decisions.iter();
        let decision = decisions.find(|it| {
            it.version >= deployed.number
                && (it.verdict.cause.is_failure() || it.verdict.cause == HoldCause::Cancelled)
                && ended.is_some_and(|ended| it.version < ended.number)
        });
        let paused = service.update.as_ref().filter(|update| update.state.is_paused());
        let reason = match (decision, ended.map(|version| version.cause), paused) {
            (Some(decision), ..) => format!("update rolled back: {}", decision.verdict),
            (_, Some(VersionCause::AutomaticRollback), _) => "update rolled back".to_owned(),
            (_, None, Some(update)) => update.message.clone(),
            _ => return None,
        };
        Some(format!("service {}: {reason}", service.spec.name))
    })
}

/// Says what the deployed commit still waits for, with one line for each service.
#[must_use]
pub fn pending_steps(view: &Snapshot, follow: &GitFollow, now: Timestamp) -> Vec<String> {
    let step = |service: &Arc<Service>| {
        let Progress { state, note, summary, message, .. } = verdict(view, service, now);
        match state {
            ProgressState::AwaitingPromotion => note,
            ProgressState::Working | ProgressState::Blocked => {
                Some(format!("service {} is {}: {message}", service.spec.name, summary?))
            }
            ProgressState::Done | ProgressState::Failed => None,
        }
    };
    let is_updating = |service: &&Arc<Service>| {
        service.update.as_ref().is_some_and(|update| update.state.is_in_progress())
    };
    let mut steps = Vec::from_iter(services(view, follow).filter(is_updating).filter_map(step));

    let run = view.deploy_run(&follow.name).filter(|run| run.outcome.state.is_open());
    let held = run.filter(|run| run.outcome.state == DeployState::Held);
    steps.extend(held.into_iter().flat_map(|run| run.outcome.notes.clone()));
    if services(view, follow).any(|service| is_updating(&service)) {
        let unpruned = run.into_iter().flat_map(|run| &run.pruned_last);
        let names = unpruned.filter_map(|id| view.service(*id)).map(|service| &service.spec.name);
        steps.extend(
            names.map(|name| format!("service {name} is pruned once all updates have succeeded")),
        );
    }
    steps
}

/// `true` if a version has taken all traffic, but a deploy would still discard it as unproven.
#[must_use]
pub fn has_unconfirmed_switch(view: &Snapshot, stack: &str, now: Timestamp) -> bool {
    view.services_of_stack(stack).any(|service| is_switch_pending(service, now))
}

fn verdict(view: &Snapshot, service: &Service, now: Timestamp) -> Progress {
    progress(view, service, &[], Wait::default(), now)
}

/// The services of the last deploy that has ended.
fn services<'a>(
    view: &'a Snapshot,
    follow: &'a GitFollow,
) -> impl Iterator<Item = &'a Arc<Service>> {
    let names = follow.services.keys().filter(|_| !follow.deploy.is_running);
    names.filter_map(|name| view.service_by_name(name))
}
