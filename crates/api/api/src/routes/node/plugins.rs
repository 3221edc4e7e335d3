//! `/plugins`: this node's managed plugins.
//!
//! A change runs to its end even if the client disconnects. Once a response has started streaming,
//! an error is reported in its last line.

use std::sync::Arc;
use std::time::Duration;

use docker_api::object::ProgressLine;
use docker_api::object::plugin::{ClusterPluginRequest, ManagedPlugin};
use docker_api::{ApiRequest, ApiResult, BodyError};
use futures::future::BoxFuture;
use futures::{StreamExt, TryStreamExt};
use http_body_util::BodyExt;
use interfaces::runtime::LogOptions;
use managed_plugins::{Progress, PullRequest};
use node::Node;
use tokio::sync::mpsc;
use types::Fault;

use super::containers::logs::frame_line;
use super::images::registry_credentials;
use super::{run_to_completion, set_object_name};

pub(crate) async fn list(node: Arc<Node>, request: ApiRequest) -> ApiResult {
    let filters = request.query.filters(&["capability", "enable", "enabled"])?;
    let enabled = filters.flag("enabled")?.or(filters.flag("enable")?);
    let is_listed = |plugin: &ManagedPlugin| {
        let has = |wanted: &str| {
            managed_plugins::capabilities(&plugin.config).any(|it| it.eq_ignore_ascii_case(wanted))
        };
        enabled.is_none_or(|wanted| wanted == plugin.enabled) && filters.any("capability", has)
    };
    Ok(docker_api::json(&node.plugins.list().into_iter().filter(is_listed).collect::<Vec<_>>()))
}

pub(crate) async fn get(node: Arc<Node>, request: ApiRequest) -> ApiResult {
    Ok(docker_api::json(&node.plugins.get(&request.parameter)?))
}

pub(crate) async fn privileges(node: Arc<Node>, request: ApiRequest) -> ApiResult {
    let login = registry_credentials(&request);
    Ok(docker_api::json(
        &node.plugins.resolve(request.query.get("remote"), &[], login).await?.privileges,
    ))
}

pub(crate) async fn resolve(node: Arc<Node>, mut request: ApiRequest) -> ApiResult {
    let ClusterPluginRequest { reference, settings, .. } = request.json().await?;
    Ok(docker_api::json(
        &node.plugins.resolve(&reference, &settings, registry_credentials(&request)).await?,
    ))
}

pub(crate) async fn pull(node: Arc<Node>, mut request: ApiRequest) -> ApiResult {
    let wanted = pull_request(&mut request).await?;
    let alias = request.query.get("name").to_owned();
    let name =
        managed_plugins::parse_name(if alias.is_empty() { &wanted.reference } else { &alias })?;
    set_object_name(&request, &name);
    let pull = |progress: Progress| -> BoxFuture<'static, _> {
        Box::pin(async move { node.plugins.pull(&alias, wanted, &progress).await })
    };
    let mut response = with_progress(pull).await?;
    // Docker's client configures and enables the plugin under this name.
    response.headers_mut().extend(
        name.try_into()
            .ok()
            .map(|name| (http::HeaderName::from_static("docker-plugin-name"), name)),
    );
    Ok(response)
}

pub(crate) async fn upgrade(node: Arc<Node>, mut request: ApiRequest) -> ApiResult {
    let mut wanted = pull_request(&mut request).await?;
    let plugin = node.plugins.get(&request.parameter)?;
    if wanted.reference.is_empty() {
        wanted.reference = plugin.plugin_reference;
    }
    with_progress(|progress| {
        Box::pin(async move { node.plugins.upgrade(&plugin.id, wanted, &progress).await })
    })
    .await
}

pub(crate) async fn push(node: Arc<Node>, request: ApiRequest) -> ApiResult {
    let login = registry_credentials(&request);
    let name = request.parameter;
    with_progress(|progress| {
        Box::pin(async move { node.plugins.push(&name, login, &progress).await })
    })
    .await
}

pub(crate) async fn create(node: Arc<Node>, request: ApiRequest) -> ApiResult {
    let name = request.query.get("name").to_owned();
    set_object_name(&request, &name);
    let archive = request
        .into_body()
        .into_data_stream()
        .map_err(|error: BodyError| std::io::Error::other(error));
    run_to_completion(async move { node.plugins.create(&name, Box::pin(archive)).await }).await?;
    Ok(docker_api::no_content())
}

pub(crate) async fn enable(node: Arc<Node>, request: ApiRequest) -> ApiResult {
    let timeout = Duration::from_secs(request.query.number("timeout")?.unwrap_or_default());
    let name = request.parameter;
    run_to_completion(async move { node.plugins.enable(&name, timeout).await }).await?;
    Ok(docker_api::empty())
}

pub(crate) async fn disable(node: Arc<Node>, request: ApiRequest) -> ApiResult {
    let force = request.query.flag("force");
    let name = request.parameter;
    run_to_completion(async move { node.plugins.disable(&name, force).await }).await?;
    Ok(docker_api::empty())
}

pub(crate) async fn set(node: Arc<Node>, mut request: ApiRequest) -> ApiResult {
    let arguments: Vec<String> = request.json().await?;
    let name = request.parameter;
    run_to_completion(async move { node.plugins.set(&name, &arguments).await }).await?;
    Ok(docker_api::no_content())
}

pub(crate) async fn remove(node: Arc<Node>, request: ApiRequest) -> ApiResult {
    let force = request.query.flag("force");
    let plugin = node.plugins.get(&request.parameter)?;
    let id = plugin.id.clone();
    let kept = run_to_completion(async move { node.plugins.remove(&id, force).await }).await?;
    let warning =
        kept.map(|dir| format!("the files of the plugin's volumes were kept in {}", dir.display()));
    Ok(docker_api::with_warning(docker_api::json(&plugin), warning))
}

/// Streams a plugin's output, in the frames that containers' logs use.
pub(crate) async fn logs(node: Arc<Node>, request: ApiRequest) -> ApiResult {
    let options = LogOptions {
        follow: request.query.flag("follow"),
        tail: request.query.number("tail")?,
        ..LogOptions::default()
    };
    let lines = node.plugins.logs(&request.parameter, options)?;
    let frames = lines.map_ok(|line| frame_line(false, "", &line));
    Ok(docker_api::stream(docker_api::output_content_type(false), frames))
}

pub(crate) async fn cluster_status(node: Arc<Node>, _: ApiRequest) -> ApiResult {
    Ok(docker_api::json(&node.plugins.cluster_status()))
}

async fn pull_request(request: &mut ApiRequest) -> Result<PullRequest, Fault> {
    Ok(PullRequest {
        privileges: request.json().await?,
        reference: request.query.get("remote").to_owned(),
        login: registry_credentials(request),
    })
}

/// Runs a transfer, and streams its progress. An error before the first line gets its own status.
async fn with_progress(
    transfer: impl FnOnce(Progress) -> BoxFuture<'static, Result<(), Fault>>,
) -> ApiResult {
    let (sender, mut lines) = mpsc::channel(PROGRESS_LINES_MAX);
    let result = run_to_completion(transfer(Progress(Some(sender))));
    let Some(first) = lines.recv().await else { return result.await.map(|()| docker_api::empty()) };
    let rest = futures::stream::poll_fn(move |context| lines.poll_recv(context));
    let failure = futures::stream::once(result).filter_map(|result| async move {
        result.err().map(|fault| ProgressLine::failed(fault.to_string()))
    });
    Ok(docker_api::json_lines(futures::stream::iter([first]).chain(rest).chain(failure)))
}

const PROGRESS_LINES_MAX: usize = 256;
