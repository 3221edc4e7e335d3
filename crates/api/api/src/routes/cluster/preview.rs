//! `/shoal/preview`: runs a command's own handler on a copy of the state, and says what it would
//! change.
//!
//! A handler can only be used here if all of its effects are writes to the store.

use docker_api::object::Created;
use docker_api::{ApiRequest, ApiResult, WARNING_HEADER};
use futures::future::BoxFuture;
use manager::ClusterRequest;
use types::{ErrorCode, Fault, Labels};

use crate::token_access::stack_of;

/// Turns the handler of a command into the handler of its preview.
pub(crate) fn of<F, R>(
    handler: F,
) -> impl Fn(ClusterRequest, ApiRequest) -> BoxFuture<'static, ApiResult> + Send + Sync + 'static
where
    F: Fn(ClusterRequest, ApiRequest) -> R + Send + Sync + 'static,
    R: Future<Output = ApiResult> + Send + 'static,
{
    move |mut cluster, request| {
        let trial = handler(cluster.begin_preview(), request);
        Box::pin(async move {
            let (mut head, body) = trial.await?.into_parts();
            let outcome: Created = docker_api::decode_json(&docker_api::read_body(body).await?)?;

            let mut preview = cluster.preview();
            preview.warnings.extend(outcome.warnings.into_iter().flatten());
            let mut response = docker_api::json(&preview);
            if let Some(warning) = head.headers.remove(WARNING_HEADER) {
                response.headers_mut().insert(WARNING_HEADER, warning);
            }
            Ok(response)
        })
    }
}

/// The steps of `stack rm`, which a client sends one by one because it waits for the tasks.
pub(crate) async fn remove_stack(mut trial: ClusterRequest, request: ApiRequest) -> ApiResult {
    let stack = request.parameter.as_str();
    let view = trial.view.clone();
    let is_its = |labels: &Labels| stack_of(labels) == Some(stack);
    let files = Vec::from_iter(view.secrets_and_configs().filter(|it| is_its(&it.spec.labels)));
    let networks = Vec::from_iter(view.networks().filter(|it| is_its(&it.spec.labels)));
    let has_record = view.stack(stack).is_some() || view.git_follow(stack).is_some();
    if !has_record && view.services_of_stack(stack).count() + files.len() + networks.len() == 0 {
        return Err(Fault::new(ErrorCode::NotFound, format!("nothing found in stack: {stack}")));
    }

    if view.git_follow(stack).is_some() {
        trial.next_dry_step().unfollow_git(stack).await?;
    }
    trial.next_dry_step().remove_services_of_stack(stack).await?;

    let mut warnings = Vec::new();
    let mut note = |kind: &str, name: &str, result: Result<(), Fault>| {
        let stays =
            |fault: Fault| format!("{kind} {name} stays, so the command will fail: {fault}");
        warnings.extend(result.err().map(stays));
    };
    for file in files {
        let result = trial.next_dry_step().remove_secret_or_config(file.id).await;
        note(file.kind.name(), &file.spec.name, result);
    }
    for network in networks {
        note("network", &network.spec.name, trial.next_dry_step().remove_network(network.id).await);
    }

    if warnings.is_empty() && trial.next_dry_step().view.stack(stack).is_some() {
        trial.remove_stack_record(stack).await?;
    }
    Ok(docker_api::json(&Created { id: String::new(), warnings: Some(warnings) }))
}
