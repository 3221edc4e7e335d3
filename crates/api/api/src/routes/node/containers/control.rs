//! Creates, starts, stops, updates and removes containers.
//!
//! A task's container can be stopped, killed, restarted and removed, after which its service
//! replaces the task. Everything else is done through that service.

use std::sync::Arc;

use base::Millis;
use docker_api::object::create::CreateRequest;
use docker_api::{ApiRequest, ApiResult, Body};
use http::{Response, StatusCode};
use interfaces::runtime::ImageRecord;
use interfaces::runtime::{ContainerBackend, ContainerState, RuntimeError};
use interfaces::runtime_faults::{FaultStyle, OrFault};
use node::Node;
use runtime::{ContainerInfo, platform};
use serde_json::json;
use standalone::request::{parse_signal, stop_grace_period};
use standalone::{
    ContainerGoal, StandaloneContainer, StopOptions, Supervisor, WaitCondition, with_step,
};
use types::labels::{LabelObject, respell};
use types::{ErrorCode, Fault, limits};

use super::find;
use super::{find_running, long_id};
use crate::routes::cluster::networks::prune_filter;
use crate::routes::node::images;
use crate::routes::node::system::is_running;
use crate::routes::node::volumes::check_backup_key;
use crate::routes::run_to_completion;
use crate::server::set_object_name;

/// Resolves the name for a command that only applies to standalone containers.
fn standalone(node: &Node, name: &str) -> Result<Arc<StandaloneContainer>, Fault> {
    let facts = find(node, name)?;
    node.containers.get(&facts.id).ok_or_else(|| match facts.standalone {
        // The container is being created or removed.
        true => Fault::new(ErrorCode::NotFound, format!("No such container: {name}")),
        false => {
            let name = &facts.name;
            let message = format!("container {name} belongs to a task: change its service instead");
            Fault::new(ErrorCode::Conflict, message)
        }
    })
}

pub(crate) async fn create(node: Arc<Node>, mut request: ApiRequest) -> ApiResult {
    let name = request.query.get("name").to_owned();
    set_object_name(&request, &name);
    let mut wanted = CreateRequest::parse(request.document().await?)?;
    for mount in &wanted.host.mounts {
        check_backup_key(&node, &mount.source, mount.volume_labels())?;
    }
    node.image_sharing.provide_image(&wanted.config.image).await?;
    let platforms = images::platforms(&request)?;
    let image = node.image_sharing.local_reference(&wanted.config.image);
    let (mut variant, mismatch) = choose_variant(&node, &image, platforms).await?;
    if variant.is_none() && image != wanted.config.image {
        variant = node.runtime.images().find(&image).or_fault(FaultStyle::Node)?;
    }
    let source = node.image_sharing.worker_image_warning(&wanted.config.image).await;
    let object = LabelObject::StandaloneContainer;
    respell(object, &mut wanted.config.labels, None);
    let ignored_labels = docker_api::label_warnings(object, &wanted.config.labels);
    let (id, mut warnings) =
        run_to_completion(async move { node.containers.create_from(&name, wanted, variant).await })
            .await?;
    warnings.extend(source.into_iter().chain(mismatch).chain(ignored_labels));
    set_object_name(&request, &id);
    Ok(docker_api::created(&json!({ "Id": id, "Warnings": warnings })))
}

/// Returns the image for the platform that the request names. If it names none, there may be a
/// warning instead.
async fn choose_variant(
    node: &Node,
    image: &str,
    platforms: Vec<platform::ImagePlatform>,
) -> Result<(Option<ImageRecord>, Option<String>), Fault> {
    if !platforms.is_empty() {
        return Ok((Some(images::find_variant(node, image, platforms).await?), None));
    }
    let own = platform::native();
    let found = node.runtime.images().find(image).ok().flatten();
    let foreign =
        found.filter(|it| !it.architecture.is_empty() && !platform::runs_here(&it.config_json));
    let warning = foreign.map(|image| {
        format!(
            "The requested image's platform ({}) does not match the detected host platform ({own}) \
             and no specific platform was requested",
            platform::of_config(&image.config_json)
        )
    });
    Ok((None, warning))
}

/// 204, or 304 where there was nothing to do.
fn status_of(changed: bool) -> Response<Body> {
    let mut response = docker_api::no_content();
    if !changed {
        *response.status_mut() = StatusCode::NOT_MODIFIED;
    }
    response
}

pub(crate) async fn start(node: Arc<Node>, request: ApiRequest) -> ApiResult {
    if !request.query.get("checkpoint").is_empty() {
        return Err(Fault::invalid("checkpoint", "checkpoints are not supported"));
    }
    let container = standalone(&node, &request.parameter)?;
    run_to_completion(async move { node.containers.start(&container).await }).await.map(status_of)
}

fn signal_of(request: &ApiRequest) -> Result<Option<i32>, Fault> {
    let name = request.query.get("signal");
    (!name.is_empty()).then(|| parse_signal(name)).transpose()
}

fn stop_options(request: &ApiRequest) -> Result<StopOptions, Fault> {
    Ok(StopOptions {
        signal: signal_of(request)?,
        grace: request.query.number("t")?.map(stop_grace_period),
    })
}

pub(crate) async fn stop(node: Arc<Node>, request: ApiRequest) -> ApiResult {
    let facts = find(&node, &request.parameter)?;
    let step = format!("cannot stop container: {}", request.parameter);
    let stopped = run_to_completion(async move {
        let options = stop_options(&request)?;
        if let Some(container) = node.containers.get(&facts.id) {
            return node.containers.stop(&container, options).await;
        }
        if is_running(&facts.state) {
            stop_task(&node, &facts, options).await.or_fault(FaultStyle::Node)?;
        }
        Ok(is_running(&facts.state))
    });
    stopped.await.map(status_of).map_err(with_step(&step))
}

/// The service then starts a replacement, as in Docker.
async fn stop_task(
    node: &Node,
    facts: &ContainerInfo,
    options: StopOptions,
) -> Result<(), RuntimeError> {
    let id = &facts.id;
    let grace = options.grace.unwrap_or(limits::STOP_GRACE_DEFAULT);
    let Some(signal) = options.signal else { return node.runtime.stop(id, grace).await };
    node.runtime.mark_leaving(id);
    node.runtime.signal(id, signal).await?;
    match tokio::time::timeout(grace.as_duration(), node.runtime.wait(id)).await {
        Ok(ended) => ended.map(|_| node.events.container(facts, "stop", &[])),
        Err(_) => node.runtime.stop(id, Millis::ZERO).await,
    }
}

pub(crate) async fn restart(node: Arc<Node>, request: ApiRequest) -> ApiResult {
    let facts = find(&node, &request.parameter)?;
    let step = format!("Cannot restart container {}", request.parameter);
    let restarted = run_to_completion(async move {
        let options = stop_options(&request)?;
        if !facts.standalone {
            return replace_task(&node, &facts, options).await;
        }
        node.containers.restart(&*standalone(&node, &facts.id)?, options).await
    });
    restarted.await.map(|()| docker_api::no_content()).map_err(with_step(&step))
}

/// A task runs only once, so restarting it means having its service replace it.
async fn replace_task(
    node: &Node,
    facts: &ContainerInfo,
    options: StopOptions,
) -> Result<(), Fault> {
    if facts.runs_once || !is_running(&facts.state) {
        let message = "its service would not replace this task: run `shoal service restart`";
        return Err(Fault::new(ErrorCode::Conflict, message));
    }

    node.runtime.fail_on_exit(&facts.id).or_fault(FaultStyle::Node)?;
    stop_task(node, facts, options).await.or_fault(FaultStyle::Node)
}

async fn remove_task_container(
    node: &Node,
    facts: &ContainerInfo,
    force: bool,
) -> Result<(), Fault> {
    let problem = match facts.state {
        ContainerState::Created => "its task is about to start: change its service instead",
        ContainerState::Running { .. } if !force => {
            "container is running: stop the container before removing or force remove"
        }
        _ => return node.runtime.remove(&facts.id).await.or_fault(FaultStyle::Node),
    };
    let message = format!("cannot remove container \"{}\": {problem}", facts.name);
    Err(Fault::new(ErrorCode::Conflict, message))
}

pub(crate) async fn kill(node: Arc<Node>, request: ApiRequest) -> ApiResult {
    let step = format!("cannot kill container: {}", request.parameter);
    let killed = run_to_completion(async move {
        let signal = signal_of(&request)?.unwrap_or(nix::libc::SIGKILL);
        if let Some(container) = node.containers.get(&find(&node, &request.parameter)?.id) {
            return node.containers.kill(&container, signal).await;
        }
        let facts = find_running(&node, &request.parameter)?;
        node.events.container(&facts, "kill", &[("signal", &signal.to_string())]);
        signal_task(&node, &facts.id, signal).await.or_fault(FaultStyle::Node)
    });
    killed.await.map(|()| docker_api::no_content()).map_err(with_step(&step))
}

/// As in Docker, a SIGKILL returns once the container has exited.
async fn signal_task(node: &Node, id: &str, signal: i32) -> Result<(), RuntimeError> {
    node.runtime.signal(id, signal).await?;
    if signal != nix::libc::SIGKILL {
        return Ok(());
    }
    let limit = limits::STOP_GRACE_DEFAULT.as_duration();
    match tokio::time::timeout(limit, node.runtime.wait(id)).await {
        // The agent may have removed it already.
        Ok(Ok(_) | Err(RuntimeError::NoContainer { .. })) => Ok(()),
        Ok(Err(error)) => Err(error),
        Err(_) => node.runtime.stop(id, Millis::ZERO).await,
    }
}

pub(crate) async fn pause(node: Arc<Node>, request: ApiRequest) -> ApiResult {
    let container = standalone(&node, &request.parameter)?;
    run_to_completion(async move { node.containers.pause(&container).await }).await?;
    Ok(docker_api::no_content())
}

pub(crate) async fn unpause(node: Arc<Node>, request: ApiRequest) -> ApiResult {
    let container = standalone(&node, &request.parameter)?;
    run_to_completion(async move { node.containers.unpause(&container).await }).await?;
    Ok(docker_api::no_content())
}

pub(crate) async fn rename(node: Arc<Node>, request: ApiRequest) -> ApiResult {
    let container = standalone(&node, &request.parameter)?;
    let name = request.query.get("name").to_owned();
    run_to_completion(async move { node.containers.rename(&container, &name).await }).await?;
    Ok(docker_api::no_content())
}

pub(crate) async fn update(node: Arc<Node>, mut request: ApiRequest) -> ApiResult {
    let mut change: docker_api::object::create::HostConfig = request.json().await?;
    if request.version() < (1, 55) {
        change.forget_empty_device_limits();
    }
    let container = standalone(&node, &request.parameter)?;
    let warnings =
        run_to_completion(async move { node.containers.update(&container, change).await }).await?;
    Ok(docker_api::json(&json!({ "Warnings": (!warnings.is_empty()).then_some(warnings) })))
}

pub(crate) async fn wait(node: Arc<Node>, request: ApiRequest) -> ApiResult {
    let facts = find(&node, &request.parameter)?;
    let condition = match request.query.get("condition") {
        "" | "not-running" => WaitCondition::NotRunning,
        "next-exit" => WaitCondition::NextExit,
        "removed" => WaitCondition::Removed,
        other => {
            return Err(Fault::new(ErrorCode::Invalid, format!("invalid condition: \"{other}\"")));
        }
    };
    let end =
        node.containers.get(&facts.id).map(|container| Supervisor::wait(container, condition));
    // The head is sent at once: Docker's command starts a container only after that.
    let ended = futures::stream::once(async move {
        let (code, fault) = match (end, facts.state) {
            (Some(end), _) => end.await,
            (None, ContainerState::Exited(exit)) => (exit.code, None),
            (None, _) => match node.runtime.wait(&facts.id).await {
                Ok(ContainerState::Exited(exit)) => (exit.code, None),
                _ => (LOST_CODE, None),
            },
        };
        match fault {
            Some(fault) => json!({ "StatusCode": code, "Error": { "Message": fault.to_string() } }),
            None => json!({ "StatusCode": code }),
        }
    });
    Ok(docker_api::json_lines(ended))
}

pub(crate) async fn remove(node: Arc<Node>, request: ApiRequest) -> ApiResult {
    let name = request.parameter;
    let query = request.query;
    let removed = run_to_completion(async move {
        if query.flag("link") {
            let link = name.trim_start_matches('/').split_once('/');
            let (owner, alias) = link.ok_or_else(|| Fault::invalid("link", "use /NAME/ALIAS"))?;
            return node.containers.unlink(&*standalone(&node, owner)?, alias).await;
        }
        let facts = find(&node, &name)?;
        if !facts.standalone {
            return remove_task_container(&node, &facts, query.flag("force")).await;
        }

        let container = standalone(&node, &name)?;
        let goal = if query.flag("v") {
            ContainerGoal::RemovedWithVolumes
        } else {
            ContainerGoal::Removed
        };
        match query.flag("force") {
            true => node.containers.kill_and_remove(&container, goal).await,
            false => node.containers.remove(&container, goal).await,
        }
    });
    removed.await.map(|()| docker_api::no_content())
}

pub(crate) async fn prune(node: Arc<Node>, request: ApiRequest) -> ApiResult {
    let filter = prune_filter(&request.query, node.now())?;
    let pruned = run_to_completion(async move {
        let runtime = &node.runtime;
        let mut ids = Vec::new();
        let mut bytes = 0;
        for facts in runtime.containers() {
            let Some(container) = node.containers.get(&facts.id) else { continue };
            if is_running(&facts.state) || !filter.matches(&facts.labels, facts.created) {
                continue;
            }
            let size = runtime.layer_size(&facts.id).await;
            // A container that is restarting, or was started meanwhile, is kept.
            if node.containers.remove(&container, ContainerGoal::Removed).await.is_ok() {
                ids.push(long_id(&facts));
                bytes += size;
            }
        }
        node.events.pruned("container", bytes);
        Ok((ids, bytes))
    });
    let (ids, bytes) = pruned.await?;
    let deleted = (!ids.is_empty()).then_some(&ids);
    let report = json!({ "ContainersDeleted": deleted, "SpaceReclaimed": bytes });
    Ok(docker_api::pruned(&request, &ids, &report))
}

pub(crate) async fn halt_all(node: Arc<Node>, _: ApiRequest) -> ApiResult {
    run_to_completion(async move { node.containers.halt_all().await }).await?;
    Ok(docker_api::no_content())
}

/// The exit code of a task's container whose exit was not observed.
const LOST_CODE: i32 = 137;
