//! Hands a build to a builder node, and fetches the image back.
//!
//! When the build ends, the image is on this node as if it had been built here.

use std::time::Duration;

use buildkit::{BuildError, RemoteBuilder};
use interfaces::runtime::ContainerBackend;

use crate::artifact::{BuildOutput, BuiltImage};
use crate::export_options::ExportOptions;
use crate::options::JobOptions;
use crate::{Build, Result, export};

impl Build<'_> {
    /// Returns `None` if this node should build.
    pub(crate) async fn delegate(self, options: &JobOptions) -> Result<Option<BuildOutput>> {
        let Some((place, name)) = self.job.placement.as_ref().zip(self.portable_name(options))
        else {
            return Ok(None);
        };
        let Some(RemoteBuilder { name: node, id: node_id, connection }) = place().await? else {
            return Ok(None);
        };
        let vertex = self.job.vertex(&format!("[internal] build on node {node}"));
        vertex.run(async { Ok(()) }).await?;
        let is_named_here = self.image_sharing().names_delegated_builds();
        let mut attrs = self.job.attrs.clone();
        attrs.extend(is_named_here.then(|| (NAMED_BY_MANAGER.to_owned(), "true".to_owned())));
        let response = buildkit::client::delegate(connection, self.job, attrs).await?;
        let id = response.get(export::ID_KEYS[0]).filter(|id| id.starts_with("sha256:"));
        let id = id.ok_or_else(|| format!("node {node} returned no image"))?;
        let vertex = self.job.vertex(&format!("fetching the image from node {node}"));
        match is_named_here {
            true => vertex.run(self.fetch_result(&node_id, id)).await.map(Some),
            false => vertex.run(self.fetch_by_name(&name, id)).await.map(Some),
        }
    }

    /// The name under which the image is fetched back, unless the build has to run on this node.
    fn portable_name(self, options: &JobOptions) -> Option<String> {
        let job = self.job;
        let is_portable = job.client.is_some()
            && job.policy.is_none()
            && job.inputs.is_empty()
            && job.entitlements.is_empty()
            && job.attr("requestid").is_empty()
            && matches!(options.plan.network.as_str(), "" | "none")
            && options.platforms.len() == 1
            && job.cache_exports.iter().all(|cache| cache.kind == "inline")
            && job.cache_imports.iter().all(|cache| cache.kind == "registry")
            && options.plan.target_platform.matches_ignoring_variant(&options.plan.build_platform);
        match &job.exporters[..] {
            [only] if is_portable && only.kind == "moby" => {
                let mut options = ExportOptions::parse(only).ok()?;
                options.names.pop().filter(|_| options.only_stores())
            }
            _ => None,
        }
    }

    /// Fetches the image by its ID, so that the builder needs no permission to name it.
    async fn fetch_result(self, builder: &str, id: &str) -> Result<BuildOutput> {
        let builder = builder.parse().map_err(BuildError::new)?;
        self.image_sharing().fetch_from_builder(builder, id).await.map_err(BuildError::new)?;
        self.outcome_of(id).await?.ok_or_else(|| format!("{id} was removed in the meantime").into())
    }

    async fn outcome_of(self, id: &str) -> Result<Option<BuildOutput>> {
        let Some(image) = self.runtime().find_image(id).await.map_err(BuildError::new)? else {
            return Ok(None);
        };
        let snapshot = self.runtime().images().pin_image(id).await.map_err(BuildError::new)?;
        let image = runtime::StackImage { config_json: image.config_json, stack: snapshot };
        Ok(Some(BuildOutput::Image(vec![BuiltImage { image, steps: Vec::new(), epoch: None }])))
    }

    /// Below format level 4 the builder names the image, and it comes back under that name.
    async fn fetch_by_name(self, name: &str, id: &str) -> Result<BuildOutput> {
        // The record of the name may reach this node a moment later.
        for _ in 0..TRIES_MAX {
            if self.image_sharing().shared_image(name).is_some_and(|image| image.id == id) {
                self.image_sharing().provide_image(name).await.map_err(BuildError::new)?;
            }
            if let Some(outcome) = self.outcome_of(id).await? {
                return Ok(outcome);
            }
            tokio::time::sleep(PAUSE).await;
        }
        Err(format!("{name} was built, but the cluster has not recorded it as {id}").into())
    }
}

/// Frontend option that tells the builder not to name the image in the cluster.
pub(crate) const NAMED_BY_MANAGER: &str = "shoal.named-by-manager";

const TRIES_MAX: u32 = 200;
const PAUSE: Duration = Duration::from_millis(50);
