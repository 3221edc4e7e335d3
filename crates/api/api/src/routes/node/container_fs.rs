//! `diff`, `export`, `commit` and `import`, which work on a container's whole file system.
//!
//! A container that `commit` pauses is always resumed, even on failure.

use std::sync::Arc;

use docker_api::object::create::ContainerCreateConfig;
use docker_api::object::{ProgressLine, familiar_name};
use docker_api::{ApiRequest, ApiResult, Query};
use futures::{StreamExt, TryStreamExt};
use http_body_util::BodyExt;
use interfaces::runtime_faults::{FaultStyle, OrFault};
use node::Node;
use runtime::{ContainerInfo, NewImage};
use serde_json::{Value, json};
use types::{Fault, ImageOrigin};

use super::containers::find;
use super::{image_sharing, images, run_to_completion, set_object_name};

pub(crate) async fn changes(node: Arc<Node>, request: ApiRequest) -> ApiResult {
    let facts = find(&node, &request.parameter)?;
    let all = node.runtime.changes(&facts.id).await.or_fault(FaultStyle::Node)?;
    let all: Vec<Value> =
        all.iter().map(|(path, kind)| json!({ "Path": path, "Kind": kind })).collect();
    Ok(docker_api::json(&(!all.is_empty()).then_some(all)))
}

pub(crate) async fn export(node: Arc<Node>, request: ApiRequest) -> ApiResult {
    let facts = find(&node, &request.parameter)?;
    let archive = node.runtime.export(&facts.id).await.or_fault(FaultStyle::Node)?;
    node.events.container(&facts, "export", &[]);
    Ok(docker_api::stream("application/x-tar", archive))
}

pub(crate) async fn commit(node: Arc<Node>, mut request: ApiRequest) -> ApiResult {
    set_object_name(&request, request.query.get("container"));
    let facts = find(&node, request.query.get("container"))?;
    let mut config = ContainerCreateConfig::parse(request.document().await?)?;
    standalone::request::merge_config(&mut config, config_of(&node, &facts).await?)?;
    let query = &request.query;
    let image = NewImage { config: json!(config), ..new_image(query, "comment")? };
    let pauses = query.get("pause").is_empty() || query.flag("pause");
    let committed = run_to_completion(async move {
        let comment = image.comment.clone();
        let reference = image.reference.clone();
        // A stopped or paused container can't be paused, and doesn't need to be.
        let paused = match node.containers.get(&facts.id).filter(|_| pauses) {
            Some(container) => node.containers.pause(&container).await.ok().map(|()| container),
            None => None,
        };
        let created = node.runtime.commit(&facts.id, image).await;
        if let Ok(image) = &created {
            let id = &image.id;
            images::emit_with_labels(&node, "create", image, id);
            reference.iter().for_each(|name| images::emit_with_labels(&node, "tag", image, name));
            let name = reference.as_deref().map_or("", familiar_name);
            let more = [("comment", comment.as_str()), ("imageID", id), ("imageRef", name)];
            node.events.container(&facts, "commit", &more);
        }
        if let Some(container) = paused {
            // Somebody may have stopped it meanwhile.
            let _ = node.containers.unpause(&container).await;
        }
        let image = created.or_fault(FaultStyle::Bare)?;
        let warning =
            image_sharing::announce(&node, reference.as_slice(), Some(ImageOrigin::Built)).await;
        Ok((image.id, warning))
    });
    let (id, warning) = committed.await?;
    Ok(image_sharing::with_warning(docker_api::created(&json!({ "Id": id })), warning))
}

/// The settings that the new image inherits. For a task, these are its image's.
async fn config_of(node: &Node, facts: &ContainerInfo) -> Result<ContainerCreateConfig, Fault> {
    match node.containers.get(&facts.id) {
        Some(container) => Ok(container.settings().config.clone()),
        None => standalone::request::image_config(&images::find(node, &facts.image_id).await?),
    }
}

pub(super) async fn import(node: Arc<Node>, request: ApiRequest) -> ApiResult {
    let runtime = &node.runtime;
    let source = request.query.get("fromSrc").to_owned();
    let mut image = new_image(&request.query, "message")?;
    if image.comment.is_empty() {
        image.comment = format!("Imported from {source}");
    }
    let archive = match source.as_str() {
        "-" => request.into_body().into_data_stream().map_err(std::io::Error::other).boxed(),
        url => runtime.images().registry().download(url).await.or_fault(FaultStyle::Node)?,
    };
    let image = runtime.images().import_image(archive, image).await.or_fault(FaultStyle::Bare)?;
    image.references.iter().for_each(|name| images::emit_with_labels(&node, "tag", &image, name));
    images::emit_with_labels(&node, "import", &image, &image.id);
    let warning = image_sharing::announce(&node, &image.references, Some(ImageOrigin::Built)).await;
    let lines = docker_api::json_lines(futures::stream::iter([ProgressLine::status(image.id)]));
    Ok(image_sharing::with_warning(lines, warning))
}

/// `comment` is the name of the parameter that holds it.
fn new_image(query: &Query, comment: &str) -> Result<NewImage, Fault> {
    let reference = match (query.get("repo"), query.get("tag")) {
        ("", _) => None,
        (name, "") => Some(images::parse_name(name)?),
        (name, tag) => Some(images::parse_name(&format!("{name}:{tag}"))?),
    };
    Ok(NewImage {
        reference: reference.map(|name| name.to_string()),
        config: json!({}),
        changes: query.all("changes").map(str::to_owned).collect(),
        author: query.get("author").to_owned(),
        comment: query.get(comment).to_owned(),
        platform: query.get("platform").to_owned(),
    })
}
