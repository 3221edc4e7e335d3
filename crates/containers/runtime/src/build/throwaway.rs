//! Runs one command in an unlisted container of an image, and keeps nothing of it.

use bytes::Bytes;
use futures::future::BoxFuture;
use interfaces::runtime::{ContainerConfig, RuntimeError};
use random::random_name;
use registry::ImageConfig;
use tokio::sync::mpsc;

use super::{BuildStepConfig, BuildStepOutcome};
use crate::create::with_hostname;
use crate::spec::resolve_process;
use crate::{ContainerRuntime, ResourceLimits};

impl ContainerRuntime {
    /// Returns the exit code. The image's user, variables and working directory apply, but not its
    /// volumes. The container is killed when the receiver of `output` is dropped.
    pub fn run_throwaway(
        &self,
        config: ContainerConfig,
        limits: ResourceLimits,
        output: mpsc::Sender<(bool, Bytes)>,
    ) -> BoxFuture<'_, Result<i32, RuntimeError>> {
        Box::pin(async move {
            let id = format!("check-{:.24}", random_name());
            let mut container = with_hostname(&ContainerConfig { id, ..config })?;
            let base = self.inner.images.pin_image(&container.spec.image).await?;
            let image = self.inner.images.get(&container.spec.image)?;
            let program =
                resolve_process(&container, &ImageConfig::parse(image.config_json.as_bytes())?)?;
            container.spec.env = program.env;
            container.spec.user = program.user;
            container.spec.workdir = program.workdir.display().to_string();
            let step = BuildStepConfig { container, base, limits, ..BuildStepConfig::default() };
            match self.run_step(step, output, Box::new(())).await? {
                BuildStepOutcome::Done(layers) => {
                    drop(layers);
                    self.inner.images.request_gc();
                    Ok(0)
                }
                BuildStepOutcome::Failed { code, .. } => Ok(code),
            }
        })
    }
}
