//! Pulls, loads and saves this node's images.
//!
//! Once a response has started streaming, an error is reported in its last line.

use std::collections::VecDeque;
use std::sync::Arc;

use docker_api::object::{ProgressLine, familiar_name};
use docker_api::{ApiRequest, ApiResult, Body, BodyError};
use futures::StreamExt;
use futures::stream::BoxStream;
use http_body_util::BodyExt;
use interfaces::runtime::{ImageRecord, PullItem, RegistryAuth};
use interfaces::runtime_faults::{FaultStyle, OrFault};
use node::Node;
use runtime::ImageError;
use runtime::platform::ImagePlatform;
use types::{ErrorCode, Fault};

use super::image_sharing;
use super::images::{
    complete_variants, emit, emit_with_labels, find, parse_name, platforms, registry_credentials,
};

pub(crate) async fn pull(node: Arc<Node>, request: ApiRequest) -> ApiResult {
    if !request.query.get("fromSrc").is_empty() {
        return super::container_fs::import(node, request).await;
    }
    let platform = platforms(&request)?.pop();
    let login = registry_credentials(&request);
    let image = request.query.get("fromImage");
    if image.is_empty() {
        return Err(Fault::invalid("fromImage", "specify an image, or an archive with fromSrc"));
    }
    let mut references = VecDeque::from([match request.query.get("tag") {
        "" => image.to_owned(),
        digest if digest.starts_with("sha256:") => format!("{image}@{digest}"),
        tag => format!("{image}:{tag}"),
    }]);
    parse_name(&references[0])?;
    if means_all_tags(&request, &references[0]) {
        let tags = node.runtime.images().remote_tags(image, login.clone()).await;
        references =
            tags.or_fault(FaultStyle::Pull)?.iter().map(|tag| format!("{image}:{tag}")).collect();
    }
    let none = || Fault::new(ErrorCode::NotFound, format!("repository {image} has no tags"));
    let first = references.pop_front().ok_or_else(none)?;
    let start =
        move |reference| pull_one(Arc::clone(&node), reference, platform.clone(), login.clone());
    let first = start(first).await?;
    let rest = futures::stream::iter(references).then(start).flat_map(|started| {
        started.unwrap_or_else(|fault| {
            futures::stream::iter([ProgressLine::failed(fault.to_string())]).boxed()
        })
    });
    Ok(docker_api::json_lines(first.chain(rest)))
}

/// In Docker's API, a name without a tag means all tags. Shoal's own clients have always meant
/// `latest` by it, so it has Docker's meaning only for the clients that otherwise name a tag.
fn means_all_tags(request: &ApiRequest, reference: &str) -> bool {
    let agent = request.headers().get(http::header::USER_AGENT).and_then(|it| it.to_str().ok());
    let clients = ["Docker-Client/", "docker-sdk-python/"];
    let is_explicit = agent.is_some_and(|agent| clients.iter().any(|it| agent.starts_with(it)));
    (is_explicit || request.query.flag("allTags"))
        && !reference.rsplit('/').next().is_some_and(|last| last.contains([':', '@']))
}

/// Starts a pull, and returns its progress once the registry has confirmed that it has the image.
async fn pull_one(
    node: Arc<Node>,
    reference: String,
    platform: Option<ImagePlatform>,
    login: Option<RegistryAuth>,
) -> Result<BoxStream<'static, ProgressLine>, Fault> {
    let name = parse_name(&reference)?;
    let shown = familiar_name(&name.to_string()).to_owned();
    let before = node.runtime.images().variants(&reference).unwrap_or_default();
    let mut items = node.runtime.images().pull_variant(&reference, platform, login);
    // Clients learn by the status that the registry has no such image, or refuses it.
    let found = items.next().await.transpose().or_fault(FaultStyle::Pull)?;
    let items = futures::stream::iter(found.map(Ok)).chain(items);
    let first = ProgressLine {
        id: name.tag.clone().or(name.digest.clone()).unwrap_or_default(),
        ..ProgressLine::status(format!("Pulling from {}", name.path))
    };
    let sharing_node = Arc::clone(&node);
    let names = [reference];
    let items = items.then(move |item| {
        let node = Arc::clone(&sharing_node);
        let names = names.clone();
        async move {
            if let Ok(PullItem::Done(_)) = item {
                if let Ok(Some(image)) = node.runtime.images().find(&names[0]) {
                    node.image_sharing.keep_image(&image.id).await;
                }
                image_sharing::announce(&node, &names, None).await;
            }
            item
        }
    });
    let lines = items.flat_map(move |item| {
        futures::stream::iter(match item {
            Ok(PullItem::Progress(step)) if step.id == "manifest" => Vec::new(),
            Ok(PullItem::Progress(step)) => {
                vec![ProgressLine::for_layer(step.id, step.status, step.current, step.total)]
            }
            Ok(PullItem::Done(record)) => {
                emit(&node, "pull", &shown, &name.repository());
                pulled(&record, &before, &shown)
            }
            Err(error) => vec![ProgressLine::failed(FaultStyle::Node.fault(error).to_string())],
        })
    });
    Ok(futures::stream::iter([first]).chain(lines).boxed())
}

/// Docker's last lines.
fn pulled(record: &ImageRecord, before: &[ImageRecord], name: &str) -> Vec<ProgressLine> {
    let digest = record.digests.iter().find_map(|digest| digest.split_once('@'));
    let digest = digest.map(|(_, digest)| ProgressLine::status(format!("Digest: {digest}")));
    let is_new = before.iter().all(|known| known.id != record.id);
    let what = if is_new { "Downloaded newer image for" } else { "Image is up to date for" };
    digest.into_iter().chain([ProgressLine::status(format!("Status: {what} {name}"))]).collect()
}

pub(crate) async fn load(node: Arc<Node>, request: ApiRequest) -> ApiResult {
    let platforms = platforms(&request)?;
    // Progress is only for those who ask for it, as Docker's.
    let quiet = request.query.get("quiet").is_empty() || request.query.flag("quiet");
    let items = load_archive(&node, request.into_body(), platforms);
    let lines = items.then(move |item| {
        let node = Arc::clone(&node);
        async move {
            futures::stream::iter(match item {
                Ok(PullItem::Progress(_)) if quiet => Vec::new(),
                Ok(PullItem::Progress(step)) => {
                    vec![ProgressLine::for_layer(step.id, step.status, step.current, step.total)]
                }
                Ok(PullItem::Done(record)) => {
                    let warning = announce_load(&node, &record).await;
                    warning.into_iter().chain(loaded(&record)).collect()
                }
                Err(error) => vec![ProgressLine::failed(FaultStyle::Node.fault(error).to_string())],
            })
        }
    });
    Ok(docker_api::json_lines(lines.flatten()))
}

/// Loads an archive with one image, and returns the ID that the image store has given it.
pub(crate) async fn load_one(node: &Arc<Node>, archive: Body) -> Result<String, Fault> {
    let mut items = load_archive(node, archive, Vec::new());
    let mut id = None;
    while let Some(item) = items.next().await {
        if let PullItem::Done(record) = item.or_fault(FaultStyle::Node)? {
            announce_load(node, &record).await;
            id = Some(record.id.clone());
        }
    }
    id.ok_or_else(|| Fault::new(ErrorCode::FailedPrecondition, "the archive has no image"))
}

fn load_archive(
    node: &Node,
    archive: Body,
    platforms: Vec<ImagePlatform>,
) -> BoxStream<'static, Result<PullItem, ImageError>> {
    let broken = |error: BodyError| std::io::Error::other(error);
    let chunks = archive.into_data_stream().map(move |chunk| chunk.map_err(broken));
    // A body may be sent between threads, not shared by them.
    let (tx, rx) = tokio::sync::mpsc::channel(CHUNKS_MAX);
    tokio::spawn(async move {
        let mut chunks = chunks;
        while let Some(chunk) = chunks.next().await {
            if tx.send(chunk).await.is_err() {
                break;
            }
        }
    });
    let chunks = tokio_stream::wrappers::ReceiverStream::new(rx);
    node.runtime.images().load_image(Box::pin(chunks), platforms)
}

/// Emits the event, and shares the image. Returns a warning if it couldn't be shared.
async fn announce_load(node: &Arc<Node>, record: &ImageRecord) -> Option<ProgressLine> {
    emit_with_labels(node, "load", record, &record.id);
    image_sharing::loaded(node, record).await
}

/// One line for each name of an image.
fn loaded(record: &ImageRecord) -> Vec<ProgressLine> {
    let line = |text: String| ProgressLine { stream: text, ..ProgressLine::default() };
    if record.references.is_empty() {
        return vec![line(format!("Loaded image ID: {}\n", record.id))];
    }
    let name = |name: &String| line(format!("Loaded image: {}\n", familiar_name(name)));
    record.references.iter().map(name).collect()
}

/// Pieces of an archive on their way to the disk.
const CHUNKS_MAX: usize = 16;

/// One image, or those that the query names.
pub(crate) async fn save(node: Arc<Node>, request: ApiRequest) -> ApiResult {
    let platforms = platforms(&request)?;
    let mut names: Vec<String> = request.query.all("names").map(str::to_owned).collect();
    names.extend((!request.parameter.is_empty()).then(|| request.parameter.clone()));
    if names.is_empty() {
        return Err(Fault::invalid("names", "specify an image"));
    }
    for name in &names {
        complete_variants(&node, name, &platforms).await?;
    }
    let archive =
        node.runtime.images().save_images(&names, &platforms).map_err(|error| match error {
            ImageError::Missing { reference, .. } => {
                Fault::new(ErrorCode::NotFound, format!("No such image: {reference}"))
                    .cause(types::FaultCause::ImageMissing)
            }
            error => FaultStyle::Node.fault(error),
        })?;
    for name in &names {
        if let Ok(image) = find(&node, name).await {
            emit_with_labels(&node, "save", &image, &image.id);
        }
    }
    Ok(docker_api::stream("application/x-tar", archive))
}
