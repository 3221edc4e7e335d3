//! The interface between the BuildKit server and the builder.
//!
//! Dropping one of its futures cancels the work.

use std::any::Any;
use std::collections::BTreeMap;
use std::path::PathBuf;
use std::sync::Arc;

use futures::future::BoxFuture;

use crate::grpc::Connection;
use crate::proto::{Exporter, PruneRequest, UsageRecord};
use crate::{BuildError, BuildProgress, ClientSession, Vertex};

/// One build, as the client requested it.
#[derive(Clone, Default)]
pub struct BuildJob {
    pub id: String,
    /// Options of the Dockerfile frontend, such as `target` and `build-arg:NAME`.
    pub attrs: BTreeMap<String, String>,
    pub inputs: BTreeMap<String, BuildInput>,
    pub entitlements: Vec<String>,
    pub exporters: Vec<Exporter>,
    pub cache_imports: Vec<Exporter>,
    pub cache_exports: Vec<Exporter>,
    /// JSON credentials by registry, from a client without a session.
    pub logins: BTreeMap<String, String>,
    pub client: Option<ClientSession>,
    /// Consulted before each image, URL and repository is used.
    pub policy: Option<ClientSession>,
    pub progress: BuildProgress,
    /// `None` for a job that another node has delegated to this one.
    pub placement: Option<Placement>,
}

/// Finds another node to build.
/// The argument is the architecture that the node must have, if it differs from this node's.
pub type Placement =
    Arc<dyn Fn(Option<String>) -> BackendFuture<'static, Option<RemoteBuilder>> + Send + Sync>;

/// A node that accepts a build, and a connection to its builder.
pub struct RemoteBuilder {
    pub name: String,
    pub id: String,
    pub connection: Box<dyn Connection>,
}

#[derive(Clone)]
pub enum BuildInput {
    /// The result of another target.
    Artifact(Arc<dyn Artifact>),
    /// A git repository or a URL.
    Remote(String),
}

/// The result of a build, or a source that was fetched.
pub trait Artifact: Any + Send + Sync {
    fn metadata(&self) -> BTreeMap<String, String>;

    /// Returns the host path of one of its files, with all symlinks resolved inside the artifact.
    fn locate(&self, path: &str) -> Result<PathBuf, BuildError>;
}

type BackendFuture<'a, T> = BoxFuture<'a, Result<T, BuildError>>;

pub trait BuildBackend: Send + Sync {
    /// The platforms whose programs can run here, starting with the native one.
    fn platforms(&self) -> Vec<dockerfile::ImagePlatform>;

    /// The address at which steps reach this host; empty if there is none.
    fn host_gateway(&self) -> BoxFuture<'_, String>;

    fn solve<'a>(&'a self, job: &'a BuildJob) -> BackendFuture<'a, Arc<dyn Artifact>>;

    /// Fetches a remote source for a client to read. A download is saved as `name`, or unpacked as
    /// a context if there is no name.
    fn fetch<'a>(
        &'a self,
        job: &'a BuildJob,
        url: &'a str,
        name: Option<&'a str>,
    ) -> BackendFuture<'a, Arc<dyn Artifact>>;

    /// Runs the job's exporters, and returns their response.
    fn export<'a>(
        &'a self,
        job: &'a BuildJob,
        artifact: Arc<dyn Artifact>,
    ) -> BackendFuture<'a, BTreeMap<String, String>>;

    /// The records of the cache that pass the filters and the age of `choice`.
    fn usage(&self, choice: PruneRequest) -> BackendFuture<'_, Vec<UsageRecord>>;

    /// Returns the records that were removed.
    fn prune(&self, choice: PruneRequest) -> BackendFuture<'_, Vec<UsageRecord>>;
}

impl BuildJob {
    /// Returns an empty string if the attribute is not set.
    #[must_use]
    pub fn attr(&self, key: &str) -> &str {
        self.attrs.get(key).map_or("", String::as_str)
    }

    /// Creates a vertex that is unique to this build.
    #[must_use]
    pub fn vertex(&self, name: &str) -> Vertex {
        self.progress.vertex(crate::digest(format!("{} {name}", self.id).as_bytes()), name)
    }

    /// # Errors
    ///
    /// Fails if the client has not opened a session.
    pub fn session(&self) -> Result<&ClientSession, BuildError> {
        self.client
            .as_ref()
            .ok_or_else(|| BuildError::new("the client did not open a session to send its files"))
    }
}
