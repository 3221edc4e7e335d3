//! Resolves the images in `FROM` and `COPY --from`.
//!
//! A name is looked up among the other build targets, in the cluster, on this node and then in its
//! registry. Layers are pulled only when a step needs them, and always for the image ID that was
//! planned.

use buildkit::{BuildError, BuildInput, Vertex, digest};
use dockerfile::{BaseImage, ImagePlatform, ImageRequest};
use futures::TryStreamExt;
use interfaces::runtime::{PullItem, RegistryAuth};
use runtime::build::LayerStack;
use runtime::platform;
use serde_json::Value;
use types::ImageName;

use crate::artifact::{BuildOutput, BuiltImage};
use crate::{Build, Result, cache_exchange};

impl<'a> Build<'a> {
    pub(crate) async fn resolve_image(self, request: &ImageRequest) -> Result<BaseImage> {
        let reference = &request.reference;
        if let Some(variants) = self.input(reference)? {
            let found = platform::choose(variants, &request.platform, |it| &it.image.config_json);
            return base_image(found.unwrap_or(&variants[0]).image.config_json.as_bytes());
        }
        if let Some((image, _)) = self.layout_image(request).await? {
            return Ok(image);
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
            let variants = self.runtime().images().variants(reference).map_err(BuildError::new)?;
            // A pull takes the best variant for this CPU, but a build's result must run on every
            // node. For example, `FROM base` needs the plain variant even if `amd64/v3` is here.
            let found =
                platform::choose(&variants, platform, |image| &image.config_json).filter(|it| {
                    !(image_sharing::is_from_registry(it)
                        && needs_newer_cpu(&it.config_json, platform))
                });
            // An image that exists only here is used whatever its platform, as in BuildKit.
            let is_only_choice = is_native && !image_sharing::is_from_registry(&record);
            if let Some(found) = found.or(is_only_choice.then_some(&record)) {
                let image = base_image(found.config_json.as_bytes())?;
                return Ok(BaseImage { id: found.id.clone(), ..image });
            }
        }
        let registry = self.runtime().images().registry();
        let login = self.login(reference).await?;
        let wanted = platform::for_registry(platform);
        let config = registry.fetch_config(reference, Some(&wanted), login).await;
        let is_from_worker = self
            .image_sharing()
            .shared_image(reference)
            .is_some_and(|image| image.is_from_worker());
        let image = base_image(&config.map_err(|error| match is_from_worker {
            true => BuildError::new(error).with_step(
                "a worker has an image with this name, but builds on other nodes cannot use it \
                 (build it on a manager); pulling from the registry failed",
            ),
            false => BuildError::new(error),
        })?)?;
        let actual = ImagePlatform::from_image_config(&image.document);
        let is_cache = image.document.get(cache_exchange::FIELD).is_some();
        if !is_native && !is_cache && !actual.matches_ignoring_variant(platform) {
            return Err(
                format!("{reference} is for {actual}, and has no {platform} variant").into()
            );
        }
        Ok(image)
    }

    pub(crate) async fn image_layers(
        self,
        request @ ImageRequest { reference, platform }: &ImageRequest,
        id: &str,
        document: &Value,
        vertex: &Vertex,
    ) -> Result<LayerStack> {
        if let Some(variants) = self.input(reference)? {
            let found = variants.iter().find(|it| digest(it.image.config_json.as_bytes()) == id);
            return Ok(found.unwrap_or(&variants[0]).image.stack.clone());
        }
        if let Ok(snapshot) = self.runtime().images().pin_image(id).await {
            return Ok(snapshot);
        }

        let count = document["rootfs"]["diff_ids"].as_array().map_or(0, Vec::len);
        let all = Vec::from_iter(0..count);
        if let Some((image, source)) = self.layout_image(request).await? {
            return self.fetch_stage(&image, &source, &all).await;
        }

        let is_native = platform.matches_ignoring_variant(&self.builder.platform)
            && ImagePlatform::from_image_config(document).matches_ignoring_variant(platform);
        // The name must keep meaning the image that runs on this node.
        if !is_native {
            let login = self.login(reference).await?;
            let pulled =
                self.runtime().images().pull_layers((reference, id), platform, &all, login);
            return pulled.await.map_err(BuildError::new);
        }
        let login = self.login(reference).await?;
        let mut items =
            self.runtime().images().pull_variant(reference, Some(platform.clone()), login);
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
    fn input(self, reference: &str) -> Result<Option<&'a [BuiltImage]>> {
        let Some(key) = reference.strip_prefix("input:") else { return Ok(None) };
        if let Some(BuildInput::Artifact(artifact)) = self.job.inputs.get(key)
            && let BuildOutput::Image(variants) = BuildOutput::of(&**artifact)?
        {
            return Ok(Some(variants));
        }
        Err(format!("the client sent no result for {reference}").into())
    }

    pub(crate) async fn login(self, reference: &str) -> Result<Option<RegistryAuth>> {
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

/// `true` if the image is for a higher level of x86-64 than the platform names.
fn needs_newer_cpu(config_json: &str, wanted: &ImagePlatform) -> bool {
    let actual = platform::of_config(config_json);
    actual.architecture == "amd64" && actual.variant > wanted.variant
}
