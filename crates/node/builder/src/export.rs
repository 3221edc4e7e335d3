//! Exports the result of a build: as a local image, to a registry, or as a directory or archive on
//! the client.
//!
//! A named image is on disk and known to the cluster before the client sees the result.

use std::collections::BTreeMap;

use base64::Engine as _;
use buildkit::proto::Exporter;
use buildkit::{Artifact as _, BuildError, IMAGE_DESCRIPTOR_KEY, OUTPUT_STORE, Vertex, digest};
use dockerfile::plan::Selection;
use runtime::build::pack_directory;
use runtime::{StackImage, platform};
use serde_json::Value;
use types::{ImageName, ImageOrigin};

use crate::artifact::{BuildOutput, BuiltImage};
use crate::delegation::NAMED_BY_MANAGER;
use crate::export_options::{ExportOptions, Push, epoch};
use crate::options::JobOptions;
use crate::tree::Tree;
use crate::{Build, Result, StepOrder, blocking, copy};

/// What the client learns about the exports.
pub(crate) type ExportResponse = BTreeMap<String, String>;

impl Build<'_> {
    pub(crate) async fn export(self, outcome: &BuildOutput) -> Result<ExportResponse> {
        let BuildOutput::Image(built) = outcome else { return Ok(outcome.metadata()) };
        let mut images = Vec::new();
        for (number, exporter) in self.job.exporters.iter().enumerate() {
            let kind = exporter.kind.as_str();
            if matches!(kind, "local" | "tar") {
                let vertex = self.job.vertex(if kind == "tar" {
                    "exporting to client tarball"
                } else {
                    "exporting to client directory"
                });
                vertex.run(self.send_files(number, exporter, built)).await?;
                continue;
            }
            let vertex = match kind {
                "docker" | "oci" => self.job.vertex(&format!("exporting to {kind} image format")),
                _ => self.job.vertex("exporting to image"),
            };
            let own = vertex.run(self.export_image((number, exporter), built, &vertex)).await?;
            images.push((ExportOptions::parse(exporter)?, own));
        }
        let mut response = merge(images);
        response.extend(self.export_caches(built).await?);
        Ok(response)
    }

    async fn export_image(
        self,
        (number, exporter): (usize, &Exporter),
        built: &[BuiltImage],
        vertex: &Vertex,
    ) -> Result<ExportResponse> {
        let options = ExportOptions::parse(exporter)?;
        let mut variants = Vec::new();
        for variant in built {
            let seconds = epoch(self.job, exporter).or(variant.epoch);
            if options.rewrites_times && seconds.is_none() {
                vertex.log(2, "WARNING: timestamps are not rewritten: the context has no time\n");
            }
            variants.push(match seconds.filter(|_| options.rewrites_times) {
                Some(seconds) => self.clamp_times(variant, seconds).await?,
                None => variant.image.clone(),
            });
        }
        let native = platform::choose_for_host(&variants, |image| &image.config_json);
        let id = digest(native.unwrap_or(&variants[0]).config_json.as_bytes());
        let mut response = ExportResponse::from(ID_KEYS.map(|key| (key.to_owned(), id.clone())));
        let names = &options.names;
        response.extend((!names.is_empty()).then(|| ("image.name".to_owned(), names.join(","))));
        if options.stores {
            self.record(variants.clone(), names, vertex).await?;
        }
        let descriptor = match exporter.kind.as_str() {
            "docker" | "oci" => Some(self.send_layout(number, variants, &options).await?),
            _ => self.push(&variants, &options, vertex).await?,
        };
        if let Some(descriptor) = descriptor {
            let digest = descriptor["digest"].as_str().unwrap_or_default().to_owned();
            let encoded = base64::engine::general_purpose::STANDARD.encode(descriptor.to_string());
            response.extend([
                (ID_KEYS[0].to_owned(), digest),
                (IMAGE_DESCRIPTOR_KEY.to_owned(), encoded),
            ]);
        }
        Ok(response)
    }

    /// The layers of the base image keep their times, so that they stay shared.
    async fn clamp_times(self, built: &BuiltImage, seconds: u32) -> Result<StackImage> {
        let stack = built.image.stack.clone();
        let own = built.steps.last().map_or(0, |target| target.stamps.len());
        let kept = stack.layers().len().saturating_sub(own);
        let clamped = self.runtime().images().clamp_times(stack, kept, seconds.into()).await;
        let stack = clamped.map_err(BuildError::new)?;
        let mut config: Value =
            serde_json::from_str(&built.image.config_json).map_err(BuildError::new)?;
        config["rootfs"]["diff_ids"] = stack.diff_ids().into();
        Ok(StackImage { config_json: config.to_string(), stack })
    }

    /// Returns the descriptor of what was pushed, if anything was.
    async fn push(
        self,
        variants: &[StackImage],
        options: &ExportOptions,
        vertex: &Vertex,
    ) -> Result<Option<Value>> {
        let encoding = &options.encoding;
        let has_annotations =
            !encoding.manifest_annotations.is_empty() || !encoding.index_annotations.is_empty();
        if options.push == Push::No && has_annotations {
            vertex.log(2, "WARNING: annotations are only kept when the build pushes the image\n");
        }
        let mut descriptor = None;
        for text in options.names.iter().filter(|_| options.push != Push::No) {
            let mut name = ImageName::parse(text).map_err(BuildError::new)?;
            name.tag = name.tag.filter(|_| options.push == Push::ByTag);
            let login = self.login(text).await?;
            let pushed =
                self.runtime().images().push_stacks(variants, &name, encoding, login).await;
            let pushed = pushed.map_err(BuildError::new)?;
            let digest = pushed["digest"].as_str().unwrap_or_default();
            vertex.done(&format!("pushing manifest for {name}@{digest}"), 0);
            descriptor.get_or_insert(pushed);
        }
        Ok(descriptor)
    }

    async fn send_layout(
        self,
        exporter: usize,
        variants: Vec<StackImage>,
        options: &ExportOptions,
    ) -> Result<Value> {
        let client = self.job.session()?;
        let images = self.runtime().images();
        let layout = images.write_layout(variants, options.names.clone(), options.encoding.clone());
        let layout = layout.await.map_err(BuildError::new)?;
        match options.is_archive {
            true => client.send_file(exporter, layout.archive()?).await?,
            false => client.write_blobs(OUTPUT_STORE, layout.dir.path()).await?,
        }
        Ok(layout.descriptor)
    }

    async fn send_files(
        self,
        number: usize,
        exporter: &Exporter,
        built: &[BuiltImage],
    ) -> Result<()> {
        let client = self.job.session()?;
        let splits = ExportOptions::parse(exporter)?.splits_platforms.unwrap_or(built.len() > 1);
        let files = match built {
            [only] if !splits => self.mount_files(only).await?,
            _ => self.combine_files(built, splits).await?,
        };

        let epoch = epoch(self.job, exporter).or(built.iter().find_map(|variant| variant.epoch));
        match exporter.kind.as_str() {
            "tar" => client.send_file(number, pack_directory(&files.root, epoch)?).await,
            _ => client.send_directory(number, files, epoch).await,
        }
    }

    async fn mount_files(self, built: &BuiltImage) -> Result<Tree> {
        let workspace = self.runtime().mount_workspace(built.image.stack.clone()).await;
        let workspace = workspace.map_err(BuildError::new)?;
        Ok(Tree::new(workspace.root(), workspace))
    }

    /// Copies the files of all platforms into one tree, because the client accepts one transfer.
    async fn combine_files(self, built: &[BuiltImage], splits: bool) -> Result<Tree> {
        // A stage that cross-compiles has the builder's platform, so use the requested ones.
        let options = JobOptions::parse(self.job, &self.builder.platform, StepOrder::Concurrent)?;
        let combined = Tree::scratch(self.runtime())?;

        for (variant, platform) in built.iter().zip(options.platforms) {
            let name = if splits { platform.to_string().replace('/', "_") } else { "/".into() };
            let files = self.mount_files(variant).await?;
            let into = combined.clone();
            let all = Selection { path: "/".into(), ..Selection::default() };
            let free_bytes = self.runtime().images().free_bytes();
            blocking(move || copy::duplicate(&into, &name, &files, &all, free_bytes)).await?;
        }
        Ok(combined)
    }

    async fn record(
        self,
        variants: Vec<StackImage>,
        names: &[String],
        vertex: &Vertex,
    ) -> Result<()> {
        let recorded = self.runtime().images().record_image(variants, names.to_vec()).await;
        let image = recorded.map_err(BuildError::new)?;
        let id = &image.id;
        let config: Value = serde_json::from_str(&image.config_json).unwrap_or_default();
        let emit = |action: &str, name: &str| {
            let labels = config["config"]["Labels"].as_object().into_iter().flatten();
            let labels = labels.filter_map(|(key, value)| Some((key.as_str(), value.as_str()?)));
            let attributes: Vec<_> = labels.chain([("name", name)]).collect();
            self.builder.host.events.emit("image", action, id, &attributes);
        };
        vertex.done("exporting layers", 0);
        vertex.done(&format!("writing image {id}"), 0);
        emit("create", id);
        for name in names {
            if self.job.attr(NAMED_BY_MANAGER).is_empty()
                && let Err(fault) = self.image_sharing().share_image(name, ImageOrigin::Built).await
            {
                vertex.log(2, format!("WARNING: {name}: {fault}\n"));
            }
            vertex.done(&format!("naming to {name}"), 0);
            emit("tag", docker_api::object::familiar_name(name));
        }
        Ok(())
    }
}

/// The client gets one response, but each exporter may have written a manifest of its own.
fn merge(mut images: Vec<(ExportOptions, ExportResponse)>) -> ExportResponse {
    // Pipelines go on with the digest, so one that a registry has wins, and an image ID loses.
    images.sort_by_key(|(options, own)| {
        (options.push != Push::No, own.contains_key(IMAGE_DESCRIPTOR_KEY))
    });
    // The client writes the descriptor into the index of the directory.
    let directory = images.iter().find(|(options, _)| !options.is_archive);
    let descriptor = directory.and_then(|(_, own)| own.get(IMAGE_DESCRIPTOR_KEY).cloned());
    let descriptor = descriptor.map(|value| (IMAGE_DESCRIPTOR_KEY.to_owned(), value));
    images.into_iter().flat_map(|(_, own)| own).chain(descriptor).collect()
}

pub(crate) const ID_KEYS: [&str; 2] = ["containerimage.digest", "containerimage.config.digest"];
