//! Resolves the images in `FROM` and `COPY --from`.
//!
//! A name is looked up among the other build targets, in the cluster, on this node and then in its
//! registry. Layers are pulled only when a step needs them, and always for the image ID that was
//! planned.

use buildkit::{BuildError, BuildInput, Vertex, digest};
use dockerfile::{BaseImage, ImagePlatform, ImageRequest};
use futures::TryStreamExt;
use interfaces::runtime::{ContainerBackend, PullItem, RegistryAuth};
use runtime::build::LayerStack;
use types::ImageName;

use crate::artifact::BuildOutput;
use crate::{Build, Result};

impl<'a> Build<'a> {
    pub(crate) async fn resolve_image(self, request: &ImageRequest) -> Result<BaseImage> {
        let reference = &request.reference;
        if let Some((config_json, _)) = self.input(reference)? {
            return base_image(config_json.as_bytes());
        }
        let vertex = self.job.vertex(&format!("[internal] load metadata for {reference}"));
        let found = vertex
            .run(self.find_image(request, self.job.attr("image-resolve-mode") == "pull"))
            .await;
        found.map_err(|failure| {
            failure.with_step(&format!("failed to resolve source metadata for {reference}"))
        })
    }

    pub(crate) async fn find_image(
        self,
        ImageRequest { reference, platform }: &ImageRequest,
        skips_local: bool,
    ) -> Result<BaseImage> {
        self.check_policy(format!("docker-image://{reference}"), <_>::default()).await?;
        let is_native = platform.matches_ignoring_variant(&self.builder.platform);
        if !skips_local
            && let Some(record) =
                self.image_sharing().provide_for_build(reference).await.map_err(BuildError::new)?
        {
            let image = BaseImage { id: record.id, ..base_image(record.config_json.as_bytes())? };
            if is_native
                || ImagePlatform::from_image_config(&image.document)
                    .matches_ignoring_variant(platform)
            {
                return Ok(image);
            }
        }
        if !is_native {
            let own = &self.builder.platform;
            return Err(format!(
                "this node is {own} and cannot pull {platform} images: load the image first"
            )
            .into());
        }
        let config = self
            .runtime()
            .images()
            .registry()
            .fetch_config(reference, self.login(reference).await?)
            .await;
        let is_from_worker = self
            .image_sharing()
            .shared_image(reference)
            .is_some_and(|image| image.is_from_worker());
        base_image(&config.map_err(|error| match is_from_worker {
            true => BuildError::new(error).with_step(
                "a worker has an image with this name, but builds on other nodes cannot use it \
                 (build it on a manager); pulling from the registry failed",
            ),
            false => BuildError::new(error),
        })?)
    }

    pub(crate) async fn image_layers(
        self,
        reference: &str,
        id: &str,
        vertex: &Vertex,
    ) -> Result<LayerStack> {
        if let Some((_, snapshot)) = self.input(reference)? {
            return Ok(snapshot.clone());
        }
        if let Ok(snapshot) = self.runtime().images().pin_image(id).await {
            return Ok(snapshot);
        }
        let mut items = self.runtime().pull_image(reference, self.login(reference).await?);
        while let Some(PullItem::Progress(step)) =
            items.try_next().await.map_err(BuildError::new)?
        {
            match step.status.as_str() {
                "Downloading" => vertex.count(&step.id, step.current, step.total),
                _ if step.total > 0 => vertex.done(&step.id, step.total),
                _ => {}
            }
        }
        let changed = |_| format!("{reference} changed during the build: build again").into();
        self.runtime().images().pin_image(id).await.map_err(changed)
    }

    /// The result of another target, if the reference names one.
    fn input(self, reference: &str) -> Result<Option<(&'a str, &'a LayerStack)>> {
        let Some(key) = reference.strip_prefix("input:") else { return Ok(None) };
        if let Some(BuildInput::Artifact(artifact)) = self.job.inputs.get(key)
            && let BuildOutput::Image { config_json, snapshot } = BuildOutput::of(&**artifact)?
        {
            return Ok(Some((config_json, snapshot)));
        }
        Err(format!("the client sent no result for {reference}").into())
    }

    async fn login(self, reference: &str) -> Result<Option<RegistryAuth>> {
        let registry = ImageName::parse(reference).map_err(BuildError::new)?.registry;
        if let Some(login) = self.job.logins.get(&registry) {
            return Ok(RegistryAuth::from_json(login.as_bytes()));
        }
        let Some(client) = &self.job.client else { return Ok(None) };
        Ok(client.credentials(&registry).await?.map(|login| match login.username.as_str() {
            "" => RegistryAuth::IdentityToken(login.secret),
            _ => RegistryAuth::Password { username: login.username, password: login.secret },
        }))
    }
}

fn base_image(config: &[u8]) -> Result<BaseImage> {
    Ok(BaseImage {
        id: digest(config),
        document: serde_json::from_slice(config).map_err(BuildError::new)?,
    })
}
