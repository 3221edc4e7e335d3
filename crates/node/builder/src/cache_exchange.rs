//! Exports the build cache to a registry or to a directory on the client, and imports it again.
//!
//! The cache has the form of an image. Its layers are those of all exported stages, and its
//! configuration lists each stage's layers and cache keys. BuildKit's own cache format has other
//! keys, so neither builder can use the other's cache.

use std::collections::{BTreeMap, BTreeSet};
use std::io;

use buildkit::proto::Exporter;
use buildkit::{BuildError, BuildJob};
use dockerfile::BaseImage;
use runtime::build::{BuildLayer, LayerStack};
use runtime::{LAYERS_MAX, StackImage, platform};
use serde::{Deserialize, Serialize};
use serde_json::{Value, json};
use types::ImageName;

use crate::artifact::BuiltImage;
use crate::cache::{LayerStamp, StepResult};
use crate::export::ExportResponse;
use crate::export_options::{flag, parse_encoding};
use crate::inline_cache::Imported;
use crate::{Build, Result};

/// The field of the configuration that lists the stages.
pub(crate) const FIELD: &str = "shoal.cache.stages.v1";
const OPTION: &str = "--cache-to";

#[derive(Deserialize, Serialize)]
struct Stage {
    /// Positions in the cache's list of layers, lowest first.
    layers: Vec<usize>,
    stamps: Vec<LayerStamp>,
}

/// Where an imported cache's layers are.
pub(crate) enum CacheSource<'a> {
    Registry(&'a str),
    /// The ID of the client's store, and the digest of each layer's blob.
    Client(String, Vec<String>),
}

/// Rejects invalid options of a cache export, before the build starts.
pub(crate) fn check(job: &BuildJob) -> Result<()> {
    for Exporter { kind, attrs } in &job.cache_exports {
        match kind.as_str() {
            "registry" => drop(cache_name(attrs)?),
            "local" => {}
            _ => continue,
        }
        parse_encoding(OPTION, attrs)?;
        flag(OPTION, attrs, "ignore-error", false)?;
        if let Some(mode) = attrs.get("mode").filter(|mode| !matches!(mode.as_str(), "min" | "max"))
        {
            return Err(format!("{OPTION} mode={mode}: use min or max").into());
        }
    }
    Ok(())
}

/// Returns `true` for a cache that is stored apart from the image, in a way that Shoal supports.
pub(crate) fn is_exchanged(cache: &Exporter) -> bool {
    matches!(cache.kind.as_str(), "registry" | "local")
}

pub(crate) fn has_all_stages(cache: &Exporter) -> bool {
    is_exchanged(cache) && cache.attrs.get("mode").is_some_and(|mode| mode == "max")
}

fn cache_name(attrs: &BTreeMap<String, String>) -> Result<ImageName> {
    let name = attrs.get("ref").and_then(|name| ImageName::parse(name).ok());
    let problem = || format!("{OPTION} type=registry needs ref=NAME[:TAG]").into();
    name.filter(|name| name.digest.is_none()).ok_or_else(problem)
}

fn client_store(attrs: &BTreeMap<String, String>, key: &str) -> String {
    format!("local:{}", attrs.get(key).map_or("", String::as_str))
}

impl Build<'_> {
    /// A cache only saves time, so a Compose file that is shared with CI must build without it.
    pub(crate) async fn warn_of_unsupported_caches(self) -> Result<()> {
        let imports = self.job.cache_imports.iter().map(|cache| ("--cache-from", cache));
        let exports = self.job.cache_exports.iter().map(|cache| (OPTION, cache));
        for (option, cache @ Exporter { kind, .. }) in imports.chain(exports) {
            if !is_exchanged(cache) && kind != "inline" {
                let warning = format!(
                    "WARNING: ignoring {option} type={kind}: only registry, local and inline \
                     caches are supported"
                );
                self.job.vertex(&warning).run(std::future::ready(Ok(()))).await?;
            }
        }
        Ok(())
    }

    pub(crate) async fn export_caches(self, built: &[BuiltImage]) -> Result<ExportResponse> {
        let mut response = ExportResponse::new();
        for cache in self.job.cache_exports.iter().filter(|cache| is_exchanged(cache)) {
            let place = if cache.kind == "local" { "client directory" } else { "registry" };
            let vertex = self.job.vertex(&format!("exporting cache to {place}"));
            match vertex.run(self.export_cache(cache, built)).await {
                // The client writes this into the directory's index.
                Ok(descriptor) if cache.kind == "local" => {
                    response
                        .insert(buildkit::CACHE_DESCRIPTOR_KEY.to_owned(), descriptor.to_string());
                }
                Ok(_) => {}
                Err(_) if flag(OPTION, &cache.attrs, "ignore-error", false)? => {}
                Err(error) => return Err(error),
            }
        }
        Ok(response)
    }

    /// Returns the descriptor of the cache's manifest.
    async fn export_cache(self, cache: &Exporter, built: &[BuiltImage]) -> Result<Value> {
        let results = built.iter().flat_map(|variant| {
            variant.steps.iter().rev().take(if has_all_stages(cache) { usize::MAX } else { 1 })
        });
        let (layers, stages) = describe(results.collect());
        let images = self.runtime().images();
        let stack = images.pin_unrelated(layers);
        let config = json!({
            "architecture": "unknown", "os": "linux", FIELD: stages,
            "rootfs": { "type": "layers", "diff_ids": stack.diff_ids() },
        });
        let image = vec![StackImage { config_json: config.to_string(), stack }];
        let encoding = parse_encoding(OPTION, &cache.attrs)?;
        if cache.kind == "registry" {
            let name = cache_name(&cache.attrs)?;
            let login = self.login(&name.to_string()).await?;
            return images
                .push_stacks(&image, &name, &encoding, login)
                .await
                .map_err(BuildError::new);
        }
        let layout = images.write_layout(image, Vec::new(), encoding).await;
        let layout = layout.map_err(BuildError::new)?;
        let store = client_store(&cache.attrs, "dest");
        self.job.session()?.write_blobs(&store, layout.dir.path()).await?;
        Ok(layout.descriptor)
    }

    /// Imports the cache in a directory of the client.
    pub(crate) async fn import_from_client(
        self,
        attrs: &BTreeMap<String, String>,
        wanted: &BTreeSet<&String>,
    ) -> Result<Imported> {
        let store = client_store(attrs, "src");
        let manifest = self.read_document(&store, attrs.get("digest").map(String::as_str)).await?;
        if manifest["config"].is_null() {
            return Err(BuildError::new("the cache was not written by Shoal"));
        }

        let (config, source) = self.read_client_image(store, &manifest).await?;
        self.import_stages(&config, &source, wanted).await
    }

    /// Fetches the stages that have one of the `wanted` definition keys.
    pub(crate) async fn import_stages(
        self,
        config: &BaseImage,
        source: &CacheSource<'_>,
        wanted: &BTreeSet<&String>,
    ) -> Result<Imported> {
        let stages = Vec::<Stage>::deserialize(&config.document[FIELD]);
        let stages = stages.map_err(|_| BuildError::new("the cache was not written by Shoal"))?;
        let mut imported = Imported::new();
        for stage in stages {
            if stage.stamps.iter().any(|stamp| wanted.contains(&stamp.recipe)) {
                let stack = self.fetch_stage(config, source, &stage.layers).await?;
                let description = "imported from an exported cache";
                imported.extend(self.adopt(&stack, &stage.stamps, wanted, description).await?);
            }
        }
        Ok(imported)
    }

    pub(crate) async fn fetch_stage(
        self,
        config: &BaseImage,
        source: &CacheSource<'_>,
        layers: &[usize],
    ) -> Result<LayerStack> {
        if layers.len() > LAYERS_MAX {
            return Err(
                format!("an image or cached stage has more than {LAYERS_MAX} layers").into()
            );
        }
        let images = self.runtime().images();
        let fetched = match source {
            CacheSource::Registry(reference) => {
                let login = self.login(reference).await?;
                images
                    .pull_layers((reference, &config.id), &platform::native(), layers, login)
                    .await
            }
            CacheSource::Client(store, blobs) => {
                let layer = |at: &usize| {
                    let diff_id = config.document["rootfs"]["diff_ids"][at].as_str()?;
                    Some((blobs.get(*at)?, diff_id.to_owned()))
                };
                let layers: Option<(Vec<_>, Vec<_>)> = layers.iter().map(layer).collect();
                let (blobs, diff_ids) = layers
                    .ok_or_else(|| BuildError::new("the manifest lacks one of its layers"))?;
                let client = self.job.session()?;
                let blobs = &blobs;
                let fetch = move |at: usize| async move {
                    client
                        .read_blob(store, blobs[at])
                        .await
                        .map_err(|it| io::Error::other(it.message))
                };
                images.receive_layers(&diff_ids, Box::new(move |at| Box::pin(fetch(at)))).await
            }
        };
        fetched.map_err(BuildError::new)
    }
}

/// Returns the distinct layers of the results, and a stage for each result that no other continues.
fn describe(mut results: Vec<&StepResult>) -> (Vec<BuildLayer>, Vec<Stage>) {
    results.sort_by_key(|result| std::cmp::Reverse(result.stamps.len()));
    let mut covered = BTreeSet::new();
    let mut layers: Vec<BuildLayer> = Vec::new();
    let mut stages = Vec::new();
    for result in results {
        if result.stamps.last().is_none_or(|top| covered.contains(&top.recipe)) {
            continue;
        }
        covered.extend(result.stamps.iter().map(|stamp| &stamp.recipe));
        let position = |layer: &BuildLayer| {
            layers.iter().position(|known| known.diff_id == layer.diff_id).unwrap_or_else(|| {
                layers.push(layer.clone());
                layers.len() - 1
            })
        };
        let own = result.snapshot.layers().iter().map(position).collect();
        stages.push(Stage { layers: own, stamps: result.stamps.clone() });
    }
    (layers, stages)
}
