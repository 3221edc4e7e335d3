//! Hands a build to a builder node, and fetches the image back.
//!
//! When the build ends, the image is on this node as if it had been built here.

use std::collections::BTreeMap;

use buildkit::proto::Exporter;
use buildkit::{BuildError, RemoteBuilder};
use dockerfile::ImagePlatform;
use interfaces::runtime::ContainerBackend;

use crate::artifact::{BuildOutput, BuiltImage};
use crate::export_options::ExportOptions;
use crate::options::JobOptions;
use crate::{Build, Result, export};

impl Build<'_> {
    /// Returns `None` if this node should build.
    pub(crate) async fn delegate(self, options: &JobOptions) -> Result<Option<BuildOutput>> {
        let can_move = self.portable_name(options).is_some();
        let Some(place) = self.job.placement.as_ref().filter(|_| can_move) else { return Ok(None) };
        let Some(builder) = place(None).await? else { return Ok(None) };
        let attrs = self.job.attrs.clone();
        let built = self.build_on(builder, attrs, self.job.exporters.clone()).await?;
        Ok(Some(BuildOutput::Image(vec![built])))
    }

    /// Builds the variant for a foreign platform on a builder of that architecture, where it needs
    /// no emulator. Returns `None` if there is no such builder, or the build has to run here.
    pub(crate) async fn delegate_platform(
        self,
        options: &JobOptions,
        platform: &ImagePlatform,
    ) -> Result<Option<BuiltImage>> {
        // Rewriting timestamps needs to know which layers the build has added.
        let rewrites_times =
            |exporter| ExportOptions::parse(exporter).is_ok_and(|it| it.rewrites_times);
        let can_move = !platform.matches_ignoring_variant(&options.plan.build_platform)
            && self.is_portable(options)
            && !self.job.exporters.iter().any(rewrites_times);
        let Some(place) = self.job.placement.as_ref().filter(|_| can_move) else { return Ok(None) };
        let Some(builder) = place(Some(platform.architecture.clone())).await? else {
            return Ok(None);
        };
        let mut attrs = self.job.attrs.clone();
        attrs.insert("platform".to_owned(), platform.to_string());
        let unnamed = Exporter { kind: "moby".to_owned(), ..Exporter::default() };
        self.build_on(builder, attrs, vec![unnamed]).await.map(Some)
    }

    async fn build_on(
        self,
        RemoteBuilder { name: node, id: node_id, connection }: RemoteBuilder,
        mut attrs: BTreeMap<String, String>,
        exporters: Vec<Exporter>,
    ) -> Result<BuiltImage> {
        let vertex = self.job.vertex(&format!("[internal] build on node {node}"));
        vertex.run(async { Ok(()) }).await?;
        attrs.insert(NAMED_BY_MANAGER.to_owned(), "true".to_owned());
        let response = buildkit::client::delegate(connection, self.job, attrs, exporters).await?;
        let id = response.get(export::ID_KEYS[0]).filter(|id| id.starts_with("sha256:"));
        let id = id.ok_or_else(|| format!("node {node} returned no image"))?;
        let vertex = self.job.vertex(&format!("fetching the image from node {node}"));
        vertex.run(self.fetch_result(&node_id, id)).await
    }

    /// `false` if the build depends on something that only this node has.
    fn is_portable(self, options: &JobOptions) -> bool {
        let job = self.job;
        job.client.is_some()
            && job.policy.is_none()
            && job.inputs.is_empty()
            && job.entitlements.is_empty()
            && job.attr("requestid").is_empty()
            && matches!(options.plan.network.as_str(), "" | "none")
            && !job.cache_exports.iter().any(crate::cache_exchange::is_exchanged)
            && job.cache_imports.iter().all(|cache| cache.kind != "local")
    }

    /// The name under which the image is fetched back, unless the build has to run on this node.
    fn portable_name(self, options: &JobOptions) -> Option<String> {
        let is_portable = self.is_portable(options)
            && options.platforms.len() == 1
            && options.plan.target_platform.matches_ignoring_variant(&options.plan.build_platform);
        match &self.job.exporters[..] {
            [only] if is_portable && only.kind == "moby" => {
                let mut options = ExportOptions::parse(only).ok()?;
                options.names.pop().filter(|_| options.only_stores())
            }
            _ => None,
        }
    }

    /// Fetches the image by its ID, so that the builder needs no permission to name it.
    async fn fetch_result(self, builder: &str, id: &str) -> Result<BuiltImage> {
        let builder = builder.parse().map_err(BuildError::new)?;
        self.image_sharing().fetch_from_builder(builder, id).await.map_err(BuildError::new)?;
        self.outcome_of(id).await?.ok_or_else(|| format!("{id} was removed in the meantime").into())
    }

    async fn outcome_of(self, id: &str) -> Result<Option<BuiltImage>> {
        let Some(image) = self.runtime().find_image(id).await.map_err(BuildError::new)? else {
            return Ok(None);
        };
        let snapshot = self.runtime().images().pin_image(id).await.map_err(BuildError::new)?;
        let image = runtime::StackImage { config_json: image.config_json, stack: snapshot };
        Ok(Some(BuiltImage { image, steps: Vec::new(), epoch: None }))
    }
}

/// Frontend option that tells the builder not to name the image in the cluster.
pub(crate) const NAMED_BY_MANAGER: &str = "shoal.named-by-manager";
