//! Builds images on this node, by performing the plans of the `dockerfile` crate.
//!
//! The `buildkit` crate speaks the protocol, and calls this crate through its `Backend` trait.
//! Secrets, cache mounts and SSH agents never reach a layer, a cache key or a log.

mod artifact;
mod base_images;
mod cache;
mod cache_exchange;
mod cache_key;
mod client_layout;
mod context;
mod copy;
mod delegation;
mod emulation;
mod export;
mod export_options;
mod frontend;
mod git;
mod inline_cache;
mod link;
mod options;
mod parallel;
mod run;
mod selection;
mod solver;
mod tree;

use std::collections::BTreeMap;
use std::sync::Arc;

use buildkit::proto::{PruneRequest, UsageRecord};
use buildkit::{Artifact, BuildBackend, BuildError, BuildJob};
use dockerfile::ImagePlatform;
use events::EventLog;
use futures::FutureExt;
use futures::future::BoxFuture;
use futures::stream::BoxStream;
use image_sharing::ImageSharing;
use interfaces::SharedIds;
use node_network::NetworkAttacher;
use runtime::ContainerRuntime;
use tokio::sync::Semaphore;

pub use crate::cache::BuildCache;
use crate::cache_key::key_of;
pub use crate::context::UploadedContext;
pub use crate::frontend::StepOrder;
pub use crate::git::{CheckedOut, GitRemote, MissingSubmodule};

/// The node's settings for builds.
#[derive(Clone, Copy, Debug, Default)]
pub struct BuilderConfig {
    /// `None` means a tenth of the disk.
    pub cache_bytes_max: Option<u64>,
    /// `RUN --security=insecure` may be granted.
    pub allow_insecure: bool,
}

/// The parts of a node that builds use.
pub struct BuildHost {
    pub runtime: ContainerRuntime,
    pub networks: Arc<NetworkAttacher>,
    pub image_sharing: Arc<ImageSharing>,
    pub events: EventLog,
    pub ids: SharedIds,
    /// As `uname -m` prints it.
    pub architecture: String,
    pub cpus: u64,
}

pub struct Builder {
    host: BuildHost,
    cache: Arc<BuildCache>,
    config: BuilderConfig,
    platform: ImagePlatform,
    /// One for each RUN step that may run at a time, over all builds.
    slots: Semaphore,
}

type Result<T> = std::result::Result<T, BuildError>;

impl Builder {
    #[must_use]
    pub fn new(host: BuildHost, cache: Arc<BuildCache>, config: BuilderConfig) -> Self {
        let platform = ImagePlatform::parse(
            &format!("linux/{}", host.architecture),
            &ImagePlatform::default(),
        );
        let slots = Semaphore::new((host.cpus as usize).max(SLOTS_MIN));
        Self { host, cache, config, platform: platform.unwrap_or_default(), slots }
    }

    /// Runnable processes per core. Every running build counts as at least one.
    #[must_use]
    pub fn load(&self) -> f64 {
        let average = nix::sys::sysinfo::sysinfo().map_or(0.0, |info| info.load_average().0);
        average.max(self.cache.running_builds() as f64) / self.host.cpus.max(1) as f64
    }

    /// Receives a context that is sent as a single archive.
    pub async fn upload(
        &self,
        job: &BuildJob,
        archive: BoxStream<'static, std::io::Result<bytes::Bytes>>,
    ) -> Result<UploadedContext> {
        let build = Build { builder: self, job };
        let packed = build.save(archive, dockerfile::plan::CONTEXT, "", &job.vertex("")).await?;
        build.unpack(packed).await.map(UploadedContext)
    }

    /// Finds the mistakes that the legacy API reports with its status, before the build starts.
    pub fn check_legacy(&self, job: &BuildJob, context: Option<&UploadedContext>) -> Result<()> {
        let options = options::JobOptions::parse(job, &self.platform, StepOrder::Sequential)?;
        context.map_or(Ok(()), |context| context.check_dockerfile(job, &options))
    }

    /// Builds and exports, for `POST /build`. Returns the exporters' response.
    pub fn build<'a>(
        &'a self,
        job: &'a BuildJob,
        context: Option<UploadedContext>,
        pace: StepOrder,
    ) -> BoxFuture<'a, Result<BTreeMap<String, String>>> {
        Box::pin(async move {
            let build = Build { builder: self, job };
            build.export(&build.solve(context, pace).await?).await
        })
    }
}

impl BuildBackend for Builder {
    fn platforms(&self) -> Vec<ImagePlatform> {
        std::iter::once(self.platform.clone()).chain(emulation::platforms()).collect()
    }

    fn host_gateway(&self) -> BoxFuture<'_, String> {
        Box::pin(async {
            let gateways = self.host.networks.network().host_gateways().await.unwrap_or_default();
            gateways.first().map(ToString::to_string).unwrap_or_default()
        })
    }

    fn solve<'a>(&'a self, job: &'a BuildJob) -> BoxFuture<'a, Result<Arc<dyn Artifact>>> {
        Box::pin(async move {
            let build = Build { builder: self, job };
            Ok(Arc::new(build.solve(None, StepOrder::Concurrent).await?) as _)
        })
    }

    fn fetch<'a>(
        &'a self,
        job: &'a BuildJob,
        url: &'a str,
        name: Option<&'a str>,
    ) -> BoxFuture<'a, Result<Arc<dyn Artifact>>> {
        Box::pin(async move {
            let build = Build { builder: self, job };
            let tree = match name {
                Some(name) => build.fetch(url, name).await?,
                None => build.remote_context(url).await?,
            };
            Ok(Arc::new(artifact::BuildOutput::Files(tree)) as _)
        })
    }

    fn export<'a>(
        &'a self,
        job: &'a BuildJob,
        artifact: Arc<dyn Artifact>,
    ) -> BoxFuture<'a, Result<BTreeMap<String, String>>> {
        Box::pin(async move {
            let build = Build { builder: self, job };
            build.export(artifact::BuildOutput::of(&*artifact)?).await
        })
    }

    fn usage(&self, choice: PruneRequest) -> BoxFuture<'_, Result<Vec<UsageRecord>>> {
        let cache = Arc::clone(&self.cache);
        blocking(move || cache.usage(&choice)).boxed()
    }

    fn prune(&self, choice: PruneRequest) -> BoxFuture<'_, Result<Vec<UsageRecord>>> {
        let cache = Arc::clone(&self.cache);
        let events = self.host.events.clone();
        let tell = move |all: &Vec<UsageRecord>| {
            events.pruned("builder", all.iter().map(|item| item.size as u64).sum())
        };
        blocking(move || cache.prune(&choice).inspect(tell)).boxed()
    }
}

/// One job on this builder.
#[derive(Clone, Copy)]
struct Build<'a> {
    builder: &'a Builder,
    job: &'a BuildJob,
}

impl<'a> Build<'a> {
    fn image_sharing(self) -> &'a ImageSharing {
        &self.builder.host.image_sharing
    }

    fn runtime(self) -> &'a ContainerRuntime {
        &self.builder.host.runtime
    }

    fn cache(self) -> &'a Arc<BuildCache> {
        &self.builder.cache
    }

    async fn secret(self, id: &str) -> Result<Option<bytes::Bytes>> {
        match &self.job.client {
            Some(client) => client.secret(id).await,
            None => Ok(None),
        }
    }

    async fn check_policy(self, identifier: String, attrs: BTreeMap<String, String>) -> Result<()> {
        let Some(policy) = &self.job.policy else { return Ok(()) };
        policy
            .check_policy(
                buildkit::proto::SourceOp { identifier, attrs },
                self.builder.platform.clone(),
            )
            .await
    }
}

async fn blocking<T: Send + 'static>(
    work: impl FnOnce() -> Result<T> + Send + 'static,
) -> Result<T> {
    interfaces::run_blocking(work).await.map_err(BuildError::new)?
}

/// Steps mostly wait for downloads, so one step must not block all builds on a small node.
const SLOTS_MIN: usize = 4;
