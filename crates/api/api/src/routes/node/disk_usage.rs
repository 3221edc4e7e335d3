//! `/system/df`, in both of Docker's response formats.
//!
//! A layer is counted once however many images share it, and the reclaimable size never exceeds the
//! total.

use std::collections::{BTreeMap, BTreeSet};

use docker_api::object::ImageSummary;
use docker_api::{ApiRequest, ApiResult};
use interfaces::runtime_faults::{FaultStyle, OrFault};
use node::Node;
use serde_json::{Value, json};
use types::{ErrorCode, Fault};

use super::{builds, containers, images, volumes};
use crate::server::ApiServer;

/// The layers of images, each with its bytes.
pub(crate) type Layers = BTreeMap<String, Vec<(String, u64)>>;

/// The values of Docker's `type` parameter.
const KINDS: [&str; 4] = ["container", "image", "volume", "build-cache"];

pub(crate) async fn disk_usage(server: ApiServer, request: ApiRequest) -> ApiResult {
    let node = server.node();
    let wanted: Vec<&str> = request.query.all("type").collect();
    if let Some(kind) = wanted.iter().find(|kind| !KINDS.contains(kind)) {
        let fault = Fault::new(ErrorCode::Invalid, format!("unknown object type: {kind}"));
        return Err(fault.hint(format!("valid types: {}", KINDS.join(", "))));
    }
    let wants = |kind: &str| wanted.is_empty() || wanted.contains(&kind);
    // Since API 1.52, a client that specifies the level of detail only gets the new format.
    let is_new = request.version() >= (1, 52);
    let verbose = request.query.strict_flag("verbose")?;
    let form = ResponseFormat {
        old: !is_new || request.query.get("verbose").is_empty(),
        new: is_new,
        verbose,
    };
    let mut shown = json!({});
    if wants("image") {
        let mut images = images::summaries(node).await?;
        let layers = images::layers(node).await?;
        add_shared(&mut images, &layers);
        let usage = usage_of_images(&images, &layers);
        if form.old {
            shown["LayersSize"] = json!(node.runtime.images().total_size());
        }
        form.add(&mut shown, "Image", json!(images), usage);
    }
    if wants("container") {
        let all = containers::list::with_sizes(server.node()).await;
        let mut usage = KindUsage::default();
        for (item, is_active) in &all {
            usage.add(item["SizeRw"].as_u64().unwrap_or(0), *is_active);
        }
        let all: Vec<Value> = all.into_iter().map(|(item, _)| item).collect();
        form.add(&mut shown, "Container", json!(all), usage);
    }
    if wants("volume") {
        let (all, usage) = volumes(node).await?;
        form.add(&mut shown, "Volume", json!(all), usage);
    }
    if wants("build-cache") {
        let all = server.builds().usage().await?;
        let mut usage = KindUsage::default();
        all.iter().for_each(|item| {
            usage.add(if item.shared { 0 } else { item.size as u64 }, item.in_use)
        });
        form.add(&mut shown, "BuildCache", all.iter().map(builds::cache_record).collect(), usage);
    }
    Ok(docker_api::json(&shown))
}

async fn volumes(node: &Node) -> Result<(Vec<Value>, KindUsage), Fault> {
    let mut all = Vec::new();
    let mut usage = KindUsage::default();
    for volume in node.runtime.volumes().list().or_fault(FaultStyle::Node)? {
        let is_used = node.runtime.is_volume_used(&volume.name);
        let size = node.runtime.volumes().size(&volume.name).await;
        let mut shown = volumes::to_api(node, &volume);
        shown["UsageData"] = json!({ "RefCount": u8::from(is_used), "Size": size });
        all.push(shown);
        usage.add(size, is_used);
    }
    Ok((all, usage))
}

/// Disk usage of one kind of objects.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
struct KindUsage {
    count: usize,
    active: usize,
    /// The total bytes, and the bytes that nothing uses.
    total: u64,
    reclaimable: u64,
}

impl KindUsage {
    fn add(&mut self, size: u64, is_used: bool) {
        self.count += 1;
        self.active += usize::from(is_used);
        self.total += size;
        self.reclaimable += if is_used { 0 } else { size };
    }
}

#[derive(Clone, Copy)]
struct ResponseFormat {
    old: bool,
    new: bool,
    verbose: bool,
}

impl ResponseFormat {
    fn add(self, shown: &mut Value, kind: &str, all: Value, usage: KindUsage) {
        if self.new {
            let mut output = json!({
                "ActiveCount": usage.active, "TotalCount": usage.count,
                "Reclaimable": usage.reclaimable, "TotalSize": usage.total,
            });
            if self.verbose {
                output["Items"] = all.clone();
            }
            shown[format!("{kind}Usage")] = output;
        }
        if self.old {
            let plural = if kind == "BuildCache" { kind.to_owned() } else { format!("{kind}s") };
            shown[plural] = all;
        }
    }
}

fn usage_of_images(images: &[ImageSummary], layers: &Layers) -> KindUsage {
    let size = |images: &[&ImageSummary]| -> u64 {
        let layers = images.iter().filter_map(|image| layers.get(&image.id)).flatten();
        layers.map(|(id, bytes)| (id, *bytes)).collect::<BTreeMap<_, _>>().values().sum()
    };
    let all: Vec<&ImageSummary> = images.iter().collect();
    let used: Vec<&ImageSummary> = images.iter().filter(|image| image.containers > 0).collect();
    let total = size(&all);
    let reclaimable = total.saturating_sub(size(&used));
    KindUsage { count: all.len(), active: used.len(), total, reclaimable }
}

/// Sets each image's shared size.
pub(crate) fn add_shared(images: &mut [ImageSummary], layers: &Layers) {
    let shared = shared(layers);
    for image in images {
        let bytes = shared.get(&image.id).copied().unwrap_or_default();
        image.shared_size = i64::try_from(bytes).unwrap_or(i64::MAX);
    }
}

fn shared(layers: &Layers) -> BTreeMap<String, u64> {
    let mut owners: BTreeMap<&str, BTreeSet<&str>> = BTreeMap::new();
    for (image, layers) in layers {
        for (layer, _) in layers {
            owners.entry(layer).or_default().insert(image);
        }
    }
    let is_shared = |(layer, _): &&(String, u64)| owners[layer.as_str()].len() > 1;
    let of =
        |layers: &Vec<(String, u64)>| layers.iter().filter(is_shared).map(|(_, size)| size).sum();
    layers.iter().map(|(image, layers)| (image.clone(), of(layers))).collect()
}

#[cfg(test)]
mod tests {
    use super::*;

    fn layers(of: &[(&str, &[(&str, u64)])]) -> Layers {
        let own = |(layer, bytes): &(&str, u64)| ((*layer).to_owned(), *bytes);
        of.iter().map(|(id, all)| ((*id).to_owned(), all.iter().map(own).collect())).collect()
    }

    #[test]
    fn a_layer_of_two_images_counts_once() {
        let layers =
            layers(&[("a", &[("base", 100), ("x", 5)]), ("b", &[("base", 100), ("y", 7)])]);
        let image = |id: &str, containers| ImageSummary {
            id: id.into(),
            containers,
            ..ImageSummary::default()
        };
        let usage = usage_of_images(&[image("a", 1), image("b", 0)], &layers);
        assert_eq!(usage, KindUsage { count: 2, active: 1, total: 112, reclaimable: 7 });
        assert_eq!(shared(&layers), BTreeMap::from([("a".into(), 100), ("b".into(), 100)]));
    }

    #[test]
    fn each_api_version_gets_its_format() {
        let usage = KindUsage { count: 1, active: 1, total: 3, reclaimable: 0 };
        let output = |form: ResponseFormat| {
            let mut shown = json!({});
            form.add(&mut shown, "Image", json!([1]), usage);
            shown
        };
        let old = output(ResponseFormat { old: true, new: false, verbose: false });
        assert_eq!(old, json!({ "Images": [1] }));
        let new = output(ResponseFormat { old: false, new: true, verbose: true });
        assert_eq!(
            (&new["ImageUsage"]["Items"], &new["ImageUsage"]["TotalSize"]),
            (&json!([1]), &json!(3))
        );
        assert!(new.get("Images").is_none());
    }
}
