//! Embeds cache keys in an image's configuration and reads them back, for `--cache-from` and for
//! the cluster's shared cache.
//!
//! Keys are trusted only in an image that the user names or that this cluster built.

use std::collections::{BTreeMap, BTreeSet};

use buildkit::{BuildError, Vertex};
use dockerfile::{ImagePlatform, ImageRequest};
use interfaces::runtime::ContainerBackend;
use runtime::build::LayerStack;
use serde_json::{Value, json};
use types::ImageOrigin;

use crate::cache::{LayerStamp, StepResult};
use crate::cache_exchange::{self, CacheSource};
use crate::export_options::ExportOptions;
use crate::options::{is_on, list};
use crate::{Build, Result};

/// Layers of imported images, by content key. They are visible only to the importing build: a
/// content key is known only when its step is due, so an image could claim another build's key.
pub(crate) type Imported = BTreeMap<String, StepResult>;

impl Build<'_> {
    pub(crate) fn embed_cache(self, image: &mut Value, stack: &StepResult, epoch_ns: Option<u64>) {
        let is_asked = self.job.cache_exports.iter().any(|cache| cache.kind == "inline")
            || is_on(self.job, "build-arg:BUILDKIT_INLINE_CACHE");
        if is_asked || epoch_ns.is_none() && self.image_sharing().is_in_cluster() {
            let dated = |stamp: &LayerStamp| LayerStamp {
                created_ns: epoch_ns.unwrap_or(stamp.created_ns),
                ..stamp.clone()
            };
            image[FIELD] = json!(Vec::from_iter(stack.stamps.iter().map(dated)));
        }
    }

    /// Adds the layers of earlier images to the cache, if they have one of the `wanted` definition
    /// keys.
    pub(crate) async fn import_caches(
        self,
        wanted: &BTreeSet<&String>,
        platform: &ImagePlatform,
    ) -> Imported {
        let mut imported = Imported::new();
        let mut named = BTreeSet::from_iter(list(self.job, "cache-from"));
        let in_registries = self.job.cache_imports.iter().filter(|cache| cache.kind == "registry");
        named.extend(in_registries.filter_map(|cache| cache.attrs.get("ref").cloned()));
        for cache in self.job.cache_imports.iter().filter(|cache| cache.kind == "local") {
            let source = cache.attrs.get("src").map_or("", String::as_str);
            let vertex = self.job.vertex(&format!("importing cache manifest from {source}"));
            let layers = vertex.run(self.import_from_client(&cache.attrs, wanted)).await;
            imported.extend(layers.unwrap_or_default());
        }
        let request = |reference| ImageRequest { reference, platform: platform.clone() };
        for reference in named {
            let vertex = self.job.vertex(&format!("importing cache manifest from {reference}"));
            // On the first build there is nothing to import. The vertex shows the error.
            let layers = vertex.run(self.import(request(reference), None, wanted, &vertex)).await;
            imported.extend(layers.unwrap_or_default());
        }
        let names = self.job.exporters.iter().flat_map(ExportOptions::parse);
        let names = names.flat_map(|options| options.names);
        for name in Vec::from_iter(names) {
            let built = self
                .image_sharing()
                .trusted_image(&name)
                .filter(|image| image.origin == ImageOrigin::Built);
            let Some(built) = built else { continue };
            if let Err(failure) =
                self.import(request(name), Some(&built.id), wanted, &self.job.vertex("")).await
            {
                tracing::debug!(
                    %failure,
                    "cannot use the cluster's previous image as a build cache"
                );
            }
        }
        imported
    }

    /// Returns the layers of each local image that `--cache-from` names, or `None` without that
    /// option.
    pub(crate) async fn named_cache_layers(self) -> Option<Vec<Vec<String>>> {
        let names = list(self.job, "cache-from");
        let mut all = Vec::new();
        for name in &names {
            if let Ok(Some(image)) = self.runtime().find_image(name).await {
                let mut config: Value =
                    serde_json::from_str(&image.config_json).unwrap_or_default();
                let layers = config.pointer_mut("/rootfs/diff_ids").map(Value::take);
                all.extend(layers.and_then(|layers| serde_json::from_value(layers).ok()));
            }
        }
        (!names.is_empty()).then_some(all)
    }

    /// `built` is the cluster's ID for an image that the user has not named.
    async fn import(
        self,
        request: ImageRequest,
        built: Option<&str>,
        wanted: &BTreeSet<&String>,
        vertex: &Vertex,
    ) -> Result<Imported> {
        let image = self.find_image(&request, false).await?;
        if built.is_none() && image.document.get(cache_exchange::FIELD).is_some() {
            let source = CacheSource::Registry(&request.reference);
            return self.import_stages(&image, &source, wanted).await;
        }
        let stamps: Vec<LayerStamp> =
            serde_json::from_value(image.document[FIELD].clone()).unwrap_or_default();
        // A user who prunes the cache expects the steps to run again.
        let is_pruned = stamps.iter().any(|stamp| stamp.created_ns < self.cache().pruned_ns());
        if built.is_some_and(|id| id != image.id || is_pruned)
            || !stamps.iter().any(|stamp| wanted.contains(&stamp.recipe))
        {
            return Ok(Imported::new());
        }
        let whole = self.image_layers(&request, &image.id, &image.document, vertex).await?;
        self.adopt(&whole, &stamps, wanted, &format!("imported from {}", request.reference)).await
    }

    /// Adds the top layers of `whole`, which `stamps` describe, to the cache.
    pub(crate) async fn adopt(
        self,
        whole: &LayerStack,
        stamps: &[LayerStamp],
        wanted: &BTreeSet<&String>,
        description: &str,
    ) -> Result<Imported> {
        let mut imported = Imported::new();
        let base = whole.layers().len().checked_sub(stamps.len());
        let base =
            base.ok_or_else(|| BuildError::new("the image has more cache keys than layers"))?;
        for (count, stamp) in (1..).zip(stamps) {
            let snapshot = self
                .runtime()
                .images()
                .pin(whole.layers()[..base + count].to_vec())
                .await
                .map_err(BuildError::new)?;
            let stack = StepResult { snapshot, stamps: stamps[..count].to_vec() };
            if wanted.contains(&stamp.recipe) && self.cache().find(&stamp.recipe).is_none() {
                self.cache().store(&stamp.recipe, &stack, description);
            }
            imported.insert(stamp.content.clone(), stack);
        }
        Ok(imported)
    }
}

const FIELD: &str = "shoal.cache.v1";
