//! Publishes and withdraws image names in the cluster when local image commands change them.
//!
//! A command that has succeeded on this node doesn't fail just because there is no leader.

use std::sync::Arc;

use docker_api::object::{
    Descriptor, Distribution, ProgressLine, SharedImageSummary, familiar_name,
};
use docker_api::{ApiRequest, ApiResult, Body};
use http::Response;
use interfaces::runtime::{ImageRecord, ImageRemoval};
use node::Node;
use serde_json::json;
use types::{ErrorCode, Fault, ImageOrigin, NodeRole, SharedImage};

/// Shares the names, or without an origin withdraws them. Returns a warning for the client.
pub(super) async fn announce(
    node: &Node,
    names: &[String],
    origin: Option<ImageOrigin>,
) -> Option<ProgressLine> {
    let mut warning = None;
    for name in names {
        let announced = match origin {
            Some(origin) => node.image_sharing.share_image(name, origin).await,
            None => node.image_sharing.withdraw_image(name).await,
        };
        if let Err(fault) = announced {
            tracing::warn!(image = name, %fault, "cannot announce the image name to the cluster");
            warning =
                Some(ProgressLine::status(format!("WARNING: {}: {fault}", familiar_name(name))));
        }
    }
    warning
}

/// Adds the warning as a header, for answers whose body has no place for one.
pub(super) fn with_warning(
    response: Response<Body>,
    warning: Option<ProgressLine>,
) -> Response<Body> {
    docker_api::with_warning(response, warning.map(|warning| warning.status))
}

/// Shares the names of a loaded image. Its record also lists those that it had before.
pub(super) async fn loaded(node: &Node, image: &ImageRecord) -> Option<ProgressLine> {
    node.image_sharing.keep_image(&image.id).await;
    let is_pulled = node.image_sharing.origin_of_image(image).is_none();
    announce(node, &image.references, (!is_pulled).then_some(ImageOrigin::Loaded)).await
}

/// Whole names of the `Untagged:` lines of a removal.
pub(super) fn untagged(lines: &[ImageRemoval]) -> Vec<String> {
    let names = lines.iter().filter_map(ImageRemoval::untagged);
    names.filter_map(|name| types::ImageName::parse(name).ok()?.tagged()).collect()
}

/// Removes a name of the cluster that this node does not have: its own node may be gone.
pub(super) async fn remove_elsewhere(node: &Node, name: &str, missing: Fault) -> ApiResult {
    let record =
        node.image_sharing.shared_image(name).filter(|record| record.is_current).ok_or(missing)?;
    if !node.image_sharing.may_withdraw(&record) {
        let message = format!("{} belongs to another node", familiar_name(&record.name));
        return Err(Fault::new(ErrorCode::PermissionDenied, message).hint("remove it on a manager"));
    }
    node.image_sharing.withdraw_image(&record.name).await?;
    Ok(docker_api::json(&json!([{ "Untagged": familiar_name(&record.name) }])))
}

/// Stands in for a registry's response for a built image, so that clients pin it. A loaded image is
/// not pinned, since nodes of other platforms or older releases may have loaded their own.
pub(super) fn distribution(record: SharedImage) -> Option<Distribution> {
    if record.origin != ImageOrigin::Built {
        return None;
    }
    let platform = |architecture: &str, variant: &str| {
        let fields = [("architecture", architecture), ("os", "linux"), ("variant", variant)];
        let fields = fields.into_iter().filter(|(_, value)| !value.is_empty());
        fields.map(|(key, value)| (key.to_owned(), value.to_owned())).collect()
    };
    let (media_type, platforms) = match &record.index {
        Some(index) => {
            let platforms = index.variants().iter().map(|variant| &variant.platform);
            let platforms = platforms.map(|it| platform(&it.architecture, &it.variant));
            ("application/vnd.oci.image.index.v1+json", platforms.collect())
        }
        None => {
            ("application/vnd.oci.image.config.v1+json", vec![platform(&record.architecture, "")])
        }
    };
    let digest = record.pinned_id().to_owned();
    let descriptor = Descriptor { media_type: media_type.to_owned(), digest, size: 0 };
    Some(Distribution { descriptor, platforms })
}

/// The cluster's record of a name.
pub(crate) async fn get(node: Arc<Node>, request: ApiRequest) -> ApiResult {
    let name = &request.parameter;
    let missing = || Fault::new(ErrorCode::NotFound, format!("no node has built or loaded {name}"));
    let record = node.image_sharing.shared_image(name).ok_or_else(missing)?;
    Ok(docker_api::json(&SharedImageSummary {
        id: record.pinned_id().to_owned(),
        origin: Some(record.origin),
        keepers: record.replicas.iter().map(ToString::to_string).collect(),
        node: record.node.to_string(),
        named_by: record.named_by.map(|role| NodeRole::name(role).to_owned()),
    }))
}
