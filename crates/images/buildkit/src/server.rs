//! BuildKit's `Control` service, which matches up the calls that belong to one build.
//!
//! The calls can arrive in any order. The first creates the build's record, and the others wait for
//! a limited time for what is missing.

mod bridge;

use std::collections::BTreeMap;
use std::sync::{Arc, Weak};
use std::time::Duration;

use futures::{FutureExt, StreamExt};
use http::HeaderMap;
use parking_lot::Mutex;
use tokio::sync::{SetOnce, watch};
use tokio::time::timeout;
use tonic::Status;

use crate::grpc::{self, Call, Channel, Connection, Reply, replies, reply, request};
use crate::progress::to_responses;
use crate::proto::{self, Exporter, Name, PruneRequest, ReturnRequest, SolveRequest, UsageRecord};
use crate::{
    Artifact, BuildBackend, BuildError, BuildJob, BuildProgress, ClientSession, Placement, method,
};

/// Clones share everything.
#[derive(Clone)]
pub struct BuildkitServer {
    shared: Arc<Shared>,
    /// Set per connection.
    placement: Option<Placement>,
}

struct Shared {
    backend: Arc<dyn BuildBackend>,
    builds: Mutex<BTreeMap<String, Weak<Build>>>,
    channels: watch::Sender<BTreeMap<String, ClientSession>>,
}

#[derive(Default)]
struct Build {
    progress: BuildProgress,
    request: SetOnce<SolveRequest>,
    /// Set when a client that drives the build over the bridge has finished.
    returned: SetOnce<ReturnRequest>,
    ended: SetOnce<()>,
    artifacts: Mutex<BTreeMap<String, Arc<dyn Artifact>>>,
}

/// Ends a build, also when its call is dropped.
struct EndOnDrop(Arc<Build>);

impl Drop for EndOnDrop {
    fn drop(&mut self) {
        self.0.progress.close();
        let build = Arc::clone(&self.0);
        let _ = self.0.ended.set(());
        // A late `Status` call, and a target that builds on this one, still need the record.
        tokio::spawn(tokio::time::sleep(RENDEZVOUS_TIMEOUT).map(|()| drop(build)));
    }
}

impl BuildkitServer {
    #[must_use]
    pub fn new(backend: Arc<dyn BuildBackend>) -> Self {
        let shared = Shared { backend, builds: Mutex::default(), channels: <_>::default() };
        Self { shared: Arc::new(shared), placement: None }
    }

    /// Serves gRPC on a connection until it closes.
    pub async fn serve(mut self, stream: Box<dyn Connection>, placement: Option<Placement>) {
        self.placement = placement;
        grpc::serve(stream, Box::new(move |call| self.clone().dispatch(call).boxed())).await;
    }

    /// Uses a connection as the session that `headers` names, until it closes.
    pub async fn attach(self, headers: HeaderMap, stream: Box<dyn Connection>) {
        struct Listed(BuildkitServer, String);
        impl Drop for Listed {
            fn drop(&mut self) {
                self.0.shared.channels.send_modify(|all| drop(all.remove(&self.1)));
            }
        }
        let Ok((channel, connection)) = Channel::open(stream).await else { return };
        let id = grpc::value(&headers, method::CHANNEL_ID);
        let shared_key = grpc::value(&headers, method::SHARED_KEY);
        self.shared
            .channels
            .send_modify(|all| drop(all.insert(id.clone(), ClientSession { channel, shared_key })));
        let _listed = Listed(self, id);
        connection.await;
    }

    /// Waits for the session with this ID. An empty ID has none.
    pub async fn session(&self, id: &str) -> Result<Option<ClientSession>, BuildError> {
        if id.is_empty() {
            return Ok(None);
        }
        let mut channels = self.shared.channels.subscribe();
        match timeout(RENDEZVOUS_TIMEOUT, channels.wait_for(|all| all.contains_key(id))).await {
            Ok(Ok(all)) => Ok(all.get(id).cloned()),
            _ => Err(format!("no active session for {id}").into()),
        }
    }

    /// Prunes the cache, after releasing whatever finished builds still hold.
    pub async fn prune(&self, choice: PruneRequest) -> Result<Vec<UsageRecord>, BuildError> {
        for build in self.builds().iter().filter(|build| build.ended.initialized()) {
            build.artifacts.lock().clear();
        }
        self.shared.backend.prune(choice).await
    }

    async fn dispatch(self, call: Call) -> Result<Reply, Status> {
        Ok(match call.uri().path() {
            method::WORKERS => reply(proto::Workers { records: vec![self.worker(call).await?] }),
            method::INFO => reply(proto::Info { version: self.worker(call).await?.version }),
            method::SOLVE => reply(proto::SolveResponse {
                exporter_response: self.solve(request(call).await?).await?,
            }),
            method::STATUS => {
                let Name { name } = request(call).await?;
                let batches = self.started(&name).await?.progress.batches();
                replies(
                    batches
                        .flat_map(|events| futures::stream::iter(to_responses(events)))
                        .map(Ok)
                        .boxed(),
                )
            }
            method::SESSION => {
                let (near, far) = tokio::io::duplex(grpc::CHUNK_BYTES);
                let (reader, writer) = tokio::io::split(near);
                let attached = self.attach(call.headers().clone(), Box::new(far));
                let both =
                    futures::future::join(grpc::write_data(grpc::requests(call), writer), attached);
                grpc::replies_with_work(grpc::read_data(reader), both.map(|_| Ok(())).boxed())
            }
            method::USAGE => {
                let proto::UsageRequest { filter, age_limit } = request(call).await?;
                let choice = PruneRequest { filter, keep_duration: age_limit, ..<_>::default() };
                reply(proto::Usage { records: self.shared.backend.usage(choice).await? })
            }
            method::PRUNE => replies(
                futures::stream::iter(self.prune(request(call).await?).await?).map(Ok).boxed(),
            ),
            _ => self.dispatch_bridge(call).await?,
        })
    }

    async fn worker(&self, call: Call) -> Result<proto::Worker, Status> {
        let proto::Empty {} = request(call).await?;
        Ok(proto::Worker {
            id: "shoal".into(),
            labels: BTreeMap::from([
                (GATEWAY_LABEL.into(), self.shared.backend.host_gateway().await),
                (SNAPSHOTTER_LABEL.into(), "overlayfs".into()),
            ]),
            platforms: self.shared.backend.platforms().into_iter().map(Into::into).collect(),
            version: Some(proto::Version {
                package: "shoal".into(),
                version: PROTOCOL_VERSION.into(),
            }),
        })
    }

    async fn solve(&self, request: SolveRequest) -> Result<BTreeMap<String, String>, Status> {
        let build = self.build(&request.reference)?;
        let taken =
            |_| Status::already_exists(format!("build {} already exists", request.reference));
        build.request.set(request.clone()).map_err(taken)?;
        let _ending = EndOnDrop(Arc::clone(&build));
        if request.definition.is_some() {
            return Err(bridge::not_a_dockerfile("LLB").into());
        }
        let job = self.job(&build).await?;
        let artifact = if request.frontend.is_empty() {
            let ReturnRequest { result, error } = build.returned.wait().await.clone();
            error.map_or(Ok(()), Err)?;
            let id = result.and_then(|result| result.reference).unwrap_or_default().id;
            // Buildx starts with an empty build, to learn the capabilities.
            if id.is_empty() {
                return Ok(BTreeMap::new());
            }
            self.artifact(&id)?
        } else {
            self.run_frontend(job.clone(), &request.frontend, request.frontend_inputs).await?
        };
        Ok(self.shared.backend.export(&job, artifact).await?)
    }

    async fn job(&self, build: &Build) -> Result<BuildJob, BuildError> {
        let request = build.request.wait().await.clone();
        if request.source_policy.is_some_and(|policy| !policy.rules.is_empty()) {
            return Err(BuildError::new("source policies with fixed rules are not supported"));
        }
        let mut exporters = request.exporters;
        let cache = request.cache.unwrap_or_default();
        if exporters.is_empty() && !request.old_exporter.is_empty() {
            exporters
                .push(Exporter { kind: request.old_exporter, attrs: request.old_exporter_attrs });
        }
        Ok(BuildJob {
            id: request.reference,
            attrs: request.frontend_attrs,
            inputs: BTreeMap::new(),
            logins: BTreeMap::new(),
            entitlements: request.entitlements,
            exporters,
            cache_imports: cache.imports,
            cache_exports: cache.exports,
            client: self.session(&request.session).await?,
            policy: self.session(&request.policy_session).await?,
            progress: build.progress.clone(),
            placement: self.placement.clone(),
        })
    }

    fn builds(&self) -> Vec<Arc<Build>> {
        self.shared.builds.lock().values().filter_map(Weak::upgrade).collect()
    }

    fn build(&self, id: &str) -> Result<Arc<Build>, Status> {
        let mut builds = self.shared.builds.lock();
        if let Some(known) = builds.get(id).and_then(Weak::upgrade) {
            return Ok(known);
        }
        builds.retain(|_, build| build.strong_count() > 0);
        if builds.len() >= BUILDS_MAX {
            return Err(Status::resource_exhausted(format!(
                "more than {BUILDS_MAX} concurrent builds"
            )));
        }
        let build = Arc::default();
        builds.insert(id.to_owned(), Arc::downgrade(&build));
        Ok(build)
    }

    /// Returns the build once its `Solve` call has arrived.
    async fn started(&self, id: &str) -> Result<Arc<Build>, Status> {
        let build = self.build(id)?;
        timeout(RENDEZVOUS_TIMEOUT, build.request.wait())
            .await
            .map_err(|_| Status::not_found(format!("no such job {id}")))?;
        Ok(build)
    }

    fn artifact(&self, id: &str) -> Result<Arc<dyn Artifact>, BuildError> {
        let found = self.builds().iter().find_map(|build| build.artifacts.lock().get(id).cloned());
        found
            .ok_or_else(|| format!("the result {id} is no longer available: build it again").into())
    }
}

/// The release of BuildKit whose behaviour the tests record.
const PROTOCOL_VERSION: &str = "v0.32.2";
/// Buildx substitutes this label's value for `host-gateway` in `--add-host`.
const GATEWAY_LABEL: &str = "org.mobyproject.buildkit.worker.moby.host-gateway-ip";
/// Only with this label does buildx offer several platforms, cache export and direct pushes.
const SNAPSHOTTER_LABEL: &str = "org.mobyproject.buildkit.worker.snapshotter";
const RENDEZVOUS_TIMEOUT: Duration = Duration::from_secs(30);
const BUILDS_MAX: usize = 10_000;
