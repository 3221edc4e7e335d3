//! `/images`: lists, inspects, tags and removes this node's images.

use std::sync::Arc;

use docker_api::object::{
    Descriptor, Distribution, History, Image, ImageSummary, RootFs, familiar_name,
};
use docker_api::{ApiRequest, ApiResult};
use interfaces::runtime::{
    ContainerBackend, ImageRecord, ImageRemoval, RegistryAuth, RuntimeError,
};
use interfaces::runtime_faults::{FaultStyle, OrFault};
use node::Node;
use runtime::platform::{self, ImagePlatform};
use serde_json::{Value, json};
use types::{ErrorCode, Fault, FaultCause, ImageName};

use super::disk_usage::{self, Layers};
use super::{image_manifests, image_sharing};

const FILTERS: &[&str] = &["before", "dangling", "label", "reference", "since", "until"];

/// Emits an event for an existing image, with its labels.
pub(super) fn emit_with_labels(node: &Node, action: &str, image: &ImageRecord, name: &str) {
    let labels = summary(image, 0).labels;
    let labels = labels.iter().map(|(key, value)| (key.as_str(), value.as_str()));
    let attributes: Vec<_> = labels.chain([("name", familiar_name(name))]).collect();
    node.events.emit("image", action, &image.id, &attributes);
}

pub(super) fn emit(node: &Node, action: &str, id: &str, name: &str) {
    node.events.emit("image", action, id, &[("name", familiar_name(name))]);
}

fn names(list: &[String]) -> Vec<String> {
    list.iter().map(|name| familiar_name(name).to_owned()).collect()
}

/// The configuration of an image, or a part of it.
fn config(record: &ImageRecord) -> Value {
    serde_json::from_str(&record.config_json).unwrap_or_default()
}

fn text(value: &Value) -> String {
    value.as_str().unwrap_or_default().to_owned()
}

fn summary(record: &ImageRecord, containers: i64) -> ImageSummary {
    let labels = config(record)["config"]["Labels"].take();
    ImageSummary {
        id: record.id.clone(),
        repo_tags: names(&record.references),
        repo_digests: names(&record.digests),
        created: record.created.map_or(0, |at| at.0 / 1_000),
        size: record.size_bytes,
        shared_size: -1,
        labels: serde_json::from_value(labels).unwrap_or_default(),
        containers,
        ..ImageSummary::default()
    }
}

pub(crate) async fn count(node: &Node) -> u64 {
    node.runtime.list_images().await.map_or(0, |images| images.len() as u64)
}

/// The newest first, as Docker's.
pub(crate) async fn summaries(node: &Node) -> Result<Vec<ImageSummary>, Fault> {
    let records = node.runtime.list_images().await.or_fault(FaultStyle::Node)?;
    let used = node.runtime.containers();
    let containers = |record: &ImageRecord| {
        let count = used.iter().filter(|item| item.image_id == record.id).count();
        i64::try_from(count).unwrap_or(i64::MAX)
    };
    let mut images: Vec<ImageSummary> =
        records.iter().map(|record| summary(record, containers(record))).collect();
    images.sort_by(|a, b| (b.created, &a.repo_tags).cmp(&(a.created, &b.repo_tags)));
    Ok(images)
}

/// The layers of all images, with their sizes.
pub(crate) async fn layers(node: &Node) -> Result<Layers, Fault> {
    let mut layers = Layers::new();
    for record in node.runtime.list_images().await.or_fault(FaultStyle::Node)? {
        let ids = config(&record)["rootfs"]["diff_ids"].take();
        let ids: Vec<String> = serde_json::from_value(ids).unwrap_or_default();
        let sizes = node.runtime.images().layer_sizes(&record.id);
        layers.insert(record.id, ids.into_iter().zip(sizes).collect());
    }
    Ok(layers)
}

pub(crate) async fn list(node: Arc<Node>, request: ApiRequest) -> ApiResult {
    let filters = request.query.filters(FILTERS)?;
    let dangling = filters.flag("dangling")?;
    let mut newer_than = None;
    let mut older_than = None;
    for name in filters.values("since") {
        newer_than = newer_than.max(Some(find(&node, name).await?.created));
    }
    for name in filters.values("before") {
        let created = find(&node, name).await?.created;
        older_than = Some(older_than.map_or(created, |other| created.min(other)));
    }
    let until = docker_api::until_filter(&filters, node.now())?;
    let mut images = summaries(&node).await?;
    if newer_than.is_some() || older_than.is_some() {
        // A summary has whole seconds only, and several builds can finish within one.
        let mut records = node.runtime.list_images().await.or_fault(FaultStyle::Node)?;
        records.retain(|record| {
            newer_than.is_none_or(|limit| record.created > limit)
                && older_than.is_none_or(|limit| record.created < limit)
        });
        images.retain(|image| records.iter().any(|record| record.id == image.id));
    }
    if request.query.flag("shared-size") {
        disk_usage::add_shared(&mut images, &layers(&node).await?);
    }
    if request.version() < (1, 51) {
        images.iter_mut().for_each(|image| image.containers = -1);
    }
    images.retain_mut(|image| {
        let wanted = filters.values("reference");
        let is_named = |name: &String| {
            let full = ImageName::parse(name).map(|name| name.to_string()).unwrap_or_default();
            wanted.iter().any(|wanted| matches(wanted, name) || matches(wanted, &full))
        };
        if !wanted.is_empty() {
            // As Docker's: the other names of the image are not shown.
            image.repo_tags.retain(is_named);
            image.repo_digests.retain(is_named);
        }
        let is_meant =
            wanted.is_empty() || !image.repo_tags.is_empty() || !image.repo_digests.is_empty();
        dangling.is_none_or(|wanted| wanted == image.repo_tags.is_empty())
            && is_meant
            && filters.labels("label", &image.labels)
            && until.is_none_or(|until| image.created * 1_000 < until.0)
    });
    let show = |image: &ImageSummary| {
        let mut shown = json!(image);
        if request.version() < (1, 44) {
            shown["VirtualSize"] = json!(image.size);
        }
        let reference = image.repo_tags.first().unwrap_or(&image.id);
        image_manifests::add_fields(&node, &request, reference, &mut shown);
        shown
    };
    Ok(docker_api::json(&images.iter().map(show).collect::<Value>()))
}

/// Returns `true` if a pattern matches an image's whole name or the part before its tag. `*`
/// matches anything but a slash.
fn matches(pattern: &str, name: &str) -> bool {
    let repository = name.rsplit_once(['@', ':']).map_or(name, |(repository, _)| repository);
    dockerfile::Glob::for_name(pattern).is_ok_and(|it| it.matches(name) || it.matches(repository))
}

/// The Docker CLI matches on this message, and then tries other kinds of objects.
const BAD_NAME: &str = "invalid reference format";

fn bad_name(fault: Fault) -> Fault {
    Fault { message: format!("{BAD_NAME}: {}", fault.message), ..fault }
}

pub(super) fn parse_name(text: &str) -> Result<ImageName, Fault> {
    ImageName::parse(text).map_err(bad_name)
}

pub(super) async fn find(node: &Node, name: &str) -> Result<ImageRecord, Fault> {
    let found = node.runtime.find_image(name).await.map_err(|error| match error {
        RuntimeError::Invalid { .. } => bad_name(FaultStyle::Node.fault(error)),
        error => FaultStyle::Node.fault(error),
    })?;
    found.ok_or_else(|| {
        let name =
            if name.contains([':', '@']) { name.to_owned() } else { format!("{name}:latest") };
        Fault::new(ErrorCode::NotFound, format!("No such image: {name}"))
            .cause(FaultCause::ImageMissing)
    })
}

/// Tells the leader whether this node could run an image without its registry.
pub(crate) async fn is_present(node: Arc<Node>, request: ApiRequest) -> ApiResult {
    let found = node.runtime.find_image(request.query.get("name")).await;
    Ok(docker_api::json(&found.or_fault(FaultStyle::Node)?.is_some()))
}

pub(crate) async fn get(node: Arc<Node>, request: ApiRequest) -> ApiResult {
    let record = find_variant(&node, &request.parameter, platforms(&request)?).await?;
    let mut config = config(&record);
    let layers = serde_json::from_value(config["rootfs"]["diff_ids"].take());
    let mut shown = json!(Image {
        id: record.id.clone(),
        repo_tags: names(&record.references),
        repo_digests: names(&record.digests),
        created: text(&config["created"]),
        author: text(&config["author"]),
        comment: text(&config["comment"]),
        variant: text(&config["variant"]),
        config: config["config"].take(),
        architecture: record.architecture.clone(),
        os: record.os.clone(),
        size: record.size_bytes,
        graph_driver: json!({ "Name": node.runtime.storage_mode().driver(), "Data": null }),
        root_fs: RootFs { r#type: "layers".into(), layers: layers.unwrap_or_default() },
        metadata: json!({ "LastTagTime": "0001-01-01T00:00:00Z" }),
        ..Image::default()
    });
    image_manifests::add_fields(&node, &request, &request.parameter, &mut shown);
    if let (true, Some(fields)) = (request.version() >= (1, 52), shown.as_object_mut()) {
        let rare = ["Author", "Comment", "DockerVersion", "Parent"];
        fields.retain(|name, value| !rare.contains(&name.as_str()) || *value != json!(""));
    } else if let Some(config) = shown["Config"].as_object_mut() {
        // Clients of these versions index the fields without checking for them.
        for name in ["Cmd", "Entrypoint", "Env", "Labels", "OnBuild", "Volumes"] {
            config.entry(name).or_insert(Value::Null);
        }
        for name in ["User", "WorkingDir"] {
            config.entry(name).or_insert(json!(""));
        }
    }
    Ok(docker_api::json(&shown))
}

pub(crate) async fn history(node: Arc<Node>, request: ApiRequest) -> ApiResult {
    let record = find_variant(&node, &request.parameter, platforms(&request)?).await?;
    let steps = config(&record)["history"].take();
    let steps = steps.as_array().cloned().unwrap_or_default();
    // Every step has a layer unless it is marked as empty.
    let mut sizes = node.runtime.images().layer_sizes(&record.id).into_iter();
    let has_layer = |step: &Value| step["empty_layer"].as_bool() != Some(true);
    let sizes: Vec<u64> = steps
        .iter()
        .map(|step| if has_layer(step) { sizes.next().unwrap_or(0) } else { 0 })
        .collect();
    let item = |(at, (step, size)): (usize, (&Value, u64))| {
        let created = base::time::parse_rfc3339_ns(step["created"].as_str().unwrap_or_default());
        History {
            // Only the last step exists as an image.
            id: if at == 0 { record.id.clone() } else { "<missing>".into() },
            created: created.unwrap_or(0) / 1_000_000_000,
            created_by: text(&step["created_by"]),
            tags: (at == 0 && !record.references.is_empty()).then(|| names(&record.references)),
            size,
            comment: text(&step["comment"]),
        }
    };
    let history: Vec<History> = steps.iter().zip(sizes).rev().enumerate().map(item).collect();
    Ok(docker_api::json(&history))
}

/// Shoal doesn't store the attestations of an index, so every image has an empty list.
pub(crate) async fn attestations(node: Arc<Node>, request: ApiRequest) -> ApiResult {
    let platforms = platforms(&request)?;
    if platforms.len() > 1 {
        return Err(Fault::invalid("platform", "only one platform is supported"));
    }
    find_variant(&node, &request.parameter, platforms).await?;
    Ok(docker_api::json(&Value::Array(Vec::new())))
}

/// Returns the platforms that a request names, as `linux/amd64`, as `amd64` or in JSON.
pub(crate) fn platforms(request: &ApiRequest) -> Result<Vec<ImagePlatform>, Fault> {
    let texts = ["platform", "platforms"].into_iter().flat_map(|name| request.query.all(name));
    texts.filter(|text| !text.is_empty()).map(parse_platform).collect()
}

fn parse_platform(text: &str) -> Result<ImagePlatform, Fault> {
    let text = match serde_json::from_str(text) {
        Ok(object @ Value::Object(_)) => ImagePlatform::from_image_config(&object).to_string(),
        _ => text.to_owned(),
    };
    match ImagePlatform::parse(&text, &platform::native()) {
        Ok(platform) if platform.os == "linux" => Ok(platform),
        Ok(other) => Err(Fault::invalid("--platform", format!("{other} is not a Linux platform"))),
        Err(problem) => Err(Fault::invalid("--platform", problem)),
    }
}

/// Finds an image, or its variant for the last of these platforms.
pub(crate) async fn find_variant(
    node: &Node,
    name: &str,
    mut platforms: Vec<ImagePlatform>,
) -> Result<ImageRecord, Fault> {
    let named = find(node, name).await?;
    let Some(wanted) = platforms.pop() else { return Ok(named) };
    let variants = node.runtime.images().variants(name).or_fault(FaultStyle::Node)?;
    let Some(found) = platform::choose(&variants, &wanted, |image| &image.config_json) else {
        let name = parse_name(name).map_or_else(|_| name.to_owned(), |name| name.to_string());
        let message = format!(
            "image with reference {} was found but does not provide the specified platform \
             ({wanted})",
            familiar_name(&name)
        );
        return Err(Fault::new(ErrorCode::NotFound, message).cause(FaultCause::ImageMissing));
    };
    Ok(ImageRecord { references: named.references, digests: named.digests, ..found.clone() })
}

/// The credentials that a client sent. As in Docker, unreadable ones count as none.
pub(super) fn registry_credentials(request: &ApiRequest) -> Option<RegistryAuth> {
    RegistryAuth::from_header(request.headers().get("x-registry-auth")?.as_bytes())
}

/// Fetches the variants of a shared image that only other nodes have. If the request selects
/// platforms, the variant on this node may be enough, and the store reports any that is missing.
pub(super) async fn complete_variants(
    node: &Node,
    reference: &str,
    platforms: &[ImagePlatform],
) -> Result<(), Fault> {
    let completed = node.image_sharing.complete_variants(reference).await;
    if platforms.is_empty() { completed } else { Ok(()) }
}

pub(crate) async fn tag(node: Arc<Node>, request: ApiRequest) -> ApiResult {
    find(&node, &request.parameter).await?;
    let repository = request.query.get("repo");
    let tag = request.query.get("tag");
    let name = if tag.is_empty() { repository.to_owned() } else { format!("{repository}:{tag}") };
    if repository == "sha256" || familiar_name(&name).starts_with("sha256:") {
        let message = "refusing to create an ambiguous tag using digest algorithm as name";
        return Err(Fault::new(ErrorCode::Invalid, message));
    }
    add_name(&node, &request.parameter, &name).await
}

pub(crate) async fn add_name(node: &Arc<Node>, reference: &str, name: &str) -> ApiResult {
    let image = find(node, reference).await?;
    let whole_name = parse_name(name)?.to_string();
    complete_variants(node, reference, &[]).await?;
    node.runtime.images().tag_image(reference, name).await.or_fault(FaultStyle::Node)?;
    emit_with_labels(node, "tag", &image, &whole_name);
    let warning =
        image_sharing::announce(node, &[whole_name], node.image_sharing.origin_of_image(&image))
            .await;
    let mut response = docker_api::empty();
    *response.status_mut() = http::StatusCode::CREATED;
    Ok(image_sharing::with_warning(response, warning))
}

/// Docker's lines as objects.
fn removed(lines: &[ImageRemoval]) -> Vec<Value> {
    let item = |line: &ImageRemoval| match line {
        ImageRemoval::Untagged(name) => json!({ "Untagged": name }),
        ImageRemoval::Deleted(id) => json!({ "Deleted": id }),
    };
    lines.iter().map(item).collect()
}

/// Returns `None` if the request covers all platforms of the image.
async fn remove_platforms(
    node: &Node,
    name: &str,
    wanted: Vec<ImagePlatform>,
    force: bool,
) -> Result<Option<Vec<ImageRemoval>>, Fault> {
    if wanted.is_empty() {
        return Ok(None);
    }

    complete_variants(node, name, &[]).await?;
    let mut ids = Vec::new();
    for platform in wanted {
        ids.push(find_variant(node, name, vec![platform]).await?.id);
    }
    let variants = node.runtime.images().variants(name).or_fault(FaultStyle::Node)?;
    if variants.iter().all(|image| ids.contains(&image.id)) {
        return Ok(None);
    }
    if !force {
        let message = "this removes the platform from every name of the image: add --force";
        return Err(Fault::invalid("--platform", message));
    }

    let origin = node.image_sharing.origin_of_image(&variants[0]);
    let lines = node.runtime.images().remove_variants(name.to_owned(), ids).await;
    let lines = lines.or_fault(FaultStyle::Node)?;
    lines.iter().filter_map(ImageRemoval::deleted).for_each(|id| emit(node, "delete", id, id));
    image_sharing::announce(node, &variants[0].references, origin).await;
    Ok(Some(lines))
}

pub(crate) async fn remove(node: Arc<Node>, request: ApiRequest) -> ApiResult {
    let force = request.query.flag("force");
    let wanted = platforms(&request)?;
    if let Some(lines) = remove_platforms(&node, &request.parameter, wanted, force).await? {
        return Ok(docker_api::json(&removed(&lines)));
    }

    let image = match find(&node, &request.parameter).await {
        Ok(image) => image,
        Err(missing) => {
            return image_sharing::remove_elsewhere(&node, &request.parameter, missing).await;
        }
    };
    // Removing one of several names keeps the image.
    if !force && image.references.len() <= 1 {
        node.image_sharing.check_replica_removal(&image).await?;
    }
    let lines = node.runtime.remove_image(&request.parameter, force).await;
    let lines = lines.map_err(|error| match error {
        // Docker's status for an image that is in use.
        RuntimeError::Invalid { problem, .. } => Fault::new(ErrorCode::Conflict, problem),
        error => FaultStyle::Node.fault(error),
    })?;
    for name in lines.iter().filter_map(ImageRemoval::untagged) {
        emit(&node, "untag", &image.id, name);
    }
    if lines.iter().any(|line| line.deleted().is_some()) {
        emit(&node, "delete", &image.id, &image.id);
    }
    let mut names = image_sharing::untagged(&lines);
    // An older image of the name says nothing about the one that the cluster has now.
    names.retain(|name| {
        node.image_sharing.shared_image(name).is_none_or(|record| record.has_image(&image.id))
    });
    image_sharing::announce(&node, &names, None).await;
    Ok(docker_api::json(&removed(&lines)))
}

pub(crate) async fn prune(node: Arc<Node>, request: ApiRequest) -> ApiResult {
    let filters = request.query.filters(&["dangling", "label", "label!", "until"])?;
    let only_dangling = filters.flag("dangling")?.unwrap_or(true);
    let until = docker_api::until_filter(&filters, node.now())?;
    let mut images = summaries(&node).await?;
    images.retain(|image| {
        filters.labels("label", &image.labels)
            && (filters.values("label!").is_empty() || !filters.labels("label!", &image.labels))
            && until.is_none_or(|until| image.created * 1_000 < until.0)
    });
    let among: Vec<String> = images.into_iter().map(|image| image.id).collect();
    let pruned = node.image_sharing.prune_images(&among, !only_dangling).await;
    let (mut lines, bytes) = pruned.or_fault(FaultStyle::Node)?;
    // In a cluster, a name may be in use on another node.
    if !only_dangling && !node.image_sharing.is_in_cluster() {
        lines.extend(prune_names(&node, &among).await?);
    }
    let report = json!({ "ImagesDeleted": removed(&lines), "SpaceReclaimed": bytes });
    let ids = lines.iter().filter_map(ImageRemoval::deleted);
    let ids: Vec<String> = ids.map(str::to_owned).collect();
    ids.iter().for_each(|id| emit(&node, "delete", id, id));
    node.events.pruned("image", bytes);
    Ok(docker_api::pruned(&request, &ids, &report))
}

/// Removes the names of images in use that no container was created with, and returns Docker's
/// lines. An image keeps its last name if containers only refer to it by ID or digest.
async fn prune_names(node: &Node, among: &[String]) -> Result<Vec<ImageRemoval>, Fault> {
    let containers = node.containers.all();
    let requested = containers.iter().flat_map(|container| {
        let settings = container.settings();
        let mounted = settings.mounts.iter().map(|point| &point.mount);
        let mounted = mounted.filter(|mount| mount.kind == types::MountKind::Image);
        let names = mounted.map(|mount| &mount.source).chain([&settings.config.image]);
        Vec::from_iter(names.filter_map(|name| parse_name(name).ok()?.tagged()))
    });
    let used: std::collections::BTreeSet<String> = requested.collect();
    let mut lines = Vec::new();
    for image in node.runtime.images().list().iter().filter(|image| among.contains(&image.id)) {
        let mut unused = Vec::from_iter(image.references.iter().filter(|it| !used.contains(*it)));
        if unused.len() == image.references.len() {
            if !containers.iter().any(|container| container.settings().image_id == image.id) {
                continue;
            }
            unused.pop();
        }
        for name in unused {
            let removed = node.runtime.remove_image(name, false).await;
            lines.extend(removed.or_fault(FaultStyle::Node)?);
            emit(node, "untag", &image.id, familiar_name(name));
        }
    }
    Ok(lines)
}

pub(crate) async fn distribution(node: Arc<Node>, request: ApiRequest) -> ApiResult {
    let name = parse_name(&request.parameter)?;
    let reference = &request.parameter;
    if let Some(built) =
        node.image_sharing.trusted_image(reference).and_then(image_sharing::distribution)
    {
        return Ok(docker_api::json(&built));
    }
    let whole_name = name.to_string();
    let lookup =
        node.runtime.images().registry().look_up(&whole_name, registry_credentials(&request));
    let found = match node
        .image_sharing
        .fallback_image(reference)
        .await
        .and_then(image_sharing::distribution)
    {
        Some(of_worker) => {
            match tokio::time::timeout(::image_sharing::REGISTRY_TIMEOUT, lookup).await {
                Ok(Ok(found)) => found,
                Ok(Err(_)) | Err(_) => return Ok(docker_api::json(&of_worker)),
            }
        }
        None => lookup.await.map_err(|error| match RuntimeError::from(error) {
            missing @ RuntimeError::ImageMissing { .. } => {
                FaultStyle::Node.fault(missing).cause(FaultCause::TagMissing)
            }
            other => FaultStyle::Node.fault(other),
        })?,
    };
    let platform = |(architecture, os): (String, String)| {
        [("architecture".to_owned(), architecture), ("os".to_owned(), os)].into()
    };
    Ok(docker_api::json(&Distribution {
        descriptor: Descriptor {
            media_type: found.media_type,
            digest: found.digest,
            size: found.size,
        },
        platforms: found.platforms.into_iter().map(platform).collect(),
    }))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_platform_has_two_spellings() {
        for (text, expected) in [
            ("linux/amd64", true),
            ("linux/x86_64", true),
            ("linux", true),
            ("amd64", true),
            ("arm64", false),
            ("windows", false),
            (r#"{"architecture":"amd64","os":"linux"}"#, true),
            ("linux/arm64", false),
            (r#"{"architecture":"arm64","os":"linux"}"#, false),
            ("windows/amd64", false),
        ] {
            let is_amd64 = parse_platform(text).is_ok_and(|it| it.architecture == "amd64");
            assert_eq!(is_amd64, expected, "{text}");
        }
    }

    #[test]
    fn patterns_match_names_with_and_without_tags() {
        for (pattern, name, expected) in [
            ("busybox", "busybox:latest", true),
            ("busybox:latest", "busybox:latest", true),
            ("busy*", "busybox:latest", true),
            ("busy*:lat*", "busybox:latest", true),
            ("*", "a/b:1", false),
            ("*/*", "a/b:1", true),
            ("[a-c]usybox", "busybox:latest", true),
            ("box", "busybox:latest", false),
        ] {
            assert_eq!(matches(pattern, name), expected, "{pattern} {name}");
        }
    }
}
