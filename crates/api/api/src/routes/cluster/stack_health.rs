//! The one definition of a stack's health, for `stack status`, `explain` and the dashboard.

use std::collections::{BTreeMap, BTreeSet};

use docker_api::object::{Problem, StackHealth, StackStatus};
use docker_api::{ApiRequest, ApiResult};
use manager::ClusterRequest;
use rollout::Wait;
use state::Snapshot;
use types::delivery::ProgressState;
use types::{ErrorCode, Fault};

use super::{alerts, progress};

pub(crate) async fn status(cluster: ClusterRequest, request: ApiRequest) -> ApiResult {
    let view = &cluster.view;
    let stack = request.parameter.as_str();
    let mut services = Vec::new();
    for service in view.members_of_stack(stack) {
        services.push(progress::diagnosed(&cluster, service, Wait::default(), true).await);
    }
    if services.is_empty() && view.git_follow(stack).is_none() {
        return Err(Fault::new(ErrorCode::NotFound, format!("nothing found in stack: {stack}")));
    }
    services.sort_by(|a, b| a.name.cmp(&b.name));

    let mut problems = alerts::diagnosed_problems(&cluster).await;
    problems.retain(|problem| stacks_of(view, problem).contains(stack));
    let states = services.iter().map(|service| (stack, service.state));
    let health = health_of_stacks(view, states, &problems).remove(stack).unwrap_or_default();
    Ok(docker_api::json(&StackStatus { health, services, problems }))
}

/// A stack is as unwell as the worst of its services, and unhealthy with any problem. `states` has
/// the stack and the state of each service.
pub(super) fn health_of_stacks<'a>(
    view: &Snapshot,
    states: impl Iterator<Item = (&'a str, ProgressState)>,
    problems: &[Problem],
) -> BTreeMap<String, StackHealth> {
    let mut all = BTreeMap::<String, StackHealth>::new();
    for (stack, state) in states {
        let health = all.entry(stack.to_owned()).or_insert(StackHealth::Healthy);
        *health = match (*health, state) {
            (StackHealth::Unhealthy, _) | (_, ProgressState::Failed | ProgressState::Blocked) => {
                StackHealth::Unhealthy
            }
            (_, ProgressState::Working | ProgressState::AwaitingPromotion) => StackHealth::Updating,
            (health, ProgressState::Done) => health,
        };
    }
    let troubled = problems.iter().flat_map(|problem| stacks_of(view, problem));
    all.extend(troubled.map(|stack| (stack.to_owned(), StackHealth::Unhealthy)));
    all
}

/// The stacks that a problem concerns: itself, one of its services, or a volume that they use.
pub(super) fn stacks_of<'a>(view: &'a Snapshot, problem: &'a Problem) -> BTreeSet<&'a str> {
    let services = match problem.object_type.as_str() {
        "stack" => return [problem.object.as_str()].into(),
        "service" => Vec::from_iter(problem.object_id.parse().ok()),
        "volume" => match view.volume(&problem.object_id) {
            Some(volume) => Vec::from_iter(volume.services.iter().copied()),
            None => {
                let mounts = |service: &&std::sync::Arc<types::Service>| {
                    service.spec.task.container.mounts.iter().any(|it| it.source == problem.object)
                };
                view.services().filter(mounts).map(|service| service.id).collect()
            }
        },
        _ => Vec::new(),
    };
    let services = services.into_iter().filter_map(|id| view.service(id));
    services.filter(|it| !it.spec.is_one_off()).filter_map(|service| service.spec.stack()).collect()
}
