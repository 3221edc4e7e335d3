//! Shows images as Docker's containerd store does: with digests, a descriptor and their platforms.
//!
//! Shoal stores layers unpacked, so only an image from a registry has a manifest. For any other,
//! the configuration takes that role, and its digest is the image's ID.

use std::collections::BTreeSet;

use docker_api::ApiRequest;
use interfaces::runtime::ImageRecord;
use node::Node;
use runtime::platform;
use serde_json::{Value, json};

/// Adds the fields to an image as it is listed or inspected.
pub(super) fn add_fields(node: &Node, request: &ApiRequest, reference: &str, shown: &mut Value) {
    let variants = node.runtime.images().variants(reference).unwrap_or_default();
    let Some(image) = variants.iter().find(|image| shown["Id"] == image.id) else { return };

    if request.version() >= (1, 48) {
        shown["Descriptor"] =
            registry_descriptor(node, image).unwrap_or_else(|| config_descriptor(image));
    }
    if variants[0].digests.is_empty() {
        shown["RepoDigests"] = json!(pinned_by_id(&shown["RepoTags"], &variants[0].id));
    }
    if request.query.flag("manifests") {
        shown["Manifests"] = variants.iter().map(|image| manifest_summary(node, image)).collect();
    }
}

/// Takes the tags that are shown, because a filter may have hidden the image's other names.
fn pinned_by_id(tags: &Value, id: &str) -> BTreeSet<String> {
    let tags = tags.as_array().into_iter().flatten();
    let names = tags.filter_map(|name| name.as_str()?.rsplit_once(':'));
    names.map(|(repository, _)| format!("{repository}@{id}")).collect()
}

fn registry_descriptor(node: &Node, image: &ImageRecord) -> Option<Value> {
    image.digests.iter().find_map(|pinned| {
        let text = node.runtime.images().registry_manifest(pinned)?;
        let manifest: Value = serde_json::from_str(&text).ok()?;
        let (_, digest) = pinned.split_once('@')?;
        Some(json!({ "mediaType": manifest["mediaType"], "digest": digest, "size": text.len() }))
    })
}

fn config_descriptor(image: &ImageRecord) -> Value {
    json!({
        "mediaType": "application/vnd.oci.image.config.v1+json",
        "digest": image.id,
        "size": image.config_json.len(),
    })
}

fn manifest_summary(node: &Node, image: &ImageRecord) -> Value {
    let own = platform::of_config(&image.config_json);
    let mut platform = json!({ "os": own.os, "architecture": own.architecture });
    if !own.variant.is_empty() {
        platform["variant"] = own.variant.into();
    }
    let mut descriptor = config_descriptor(image);
    descriptor["platform"] = platform.clone();

    let users = node.runtime.containers().into_iter().filter(|it| it.image_id == image.id);
    let users = Vec::from_iter(users.map(|it| types::container_id_for_name(&it.id)));
    let size = image.size_bytes;
    json!({
        "ID": image.id,
        "Descriptor": descriptor,
        "Available": true,
        "Kind": "image",
        "Size": { "Content": size, "Total": size },
        "ImageData": { "Platform": platform, "Containers": users, "Size": { "Unpacked": size } },
    })
}
