//! Creates network namespaces for the RUN steps of a build, and reuses them between steps.
//!
//! They are removed when the build ends for any reason. After a crash, the supervisor of standalone
//! containers removes them.

use std::sync::Arc;

use buildkit::BuildError;
use dockerfile::plan::Run;
use interfaces::SharedIds;
use interfaces::network::NetworkSandbox;
use node_network::{EndpointConfig, NetworkAttacher, StandaloneNetwork};
use parking_lot::Mutex;
use tokio::task::JoinHandle;

use crate::{BuildHost, Result};

pub(crate) struct NamespacePool {
    attacher: Arc<NetworkAttacher>,
    ids: SharedIds,
    free: Mutex<Vec<Namespace>>,
}

pub(super) struct Namespace {
    pub(super) setup: NetworkSandbox,
    network: String,
    /// The attacher and the network's ID, until removal starts.
    owner: Option<(Arc<NetworkAttacher>, String)>,
}

impl NamespacePool {
    pub(crate) fn new(host: &BuildHost) -> Self {
        Self { attacher: Arc::clone(&host.networks), ids: host.ids.clone(), free: Mutex::default() }
    }

    pub(super) async fn take(&self, run: &Run, hosts: &[String]) -> Result<Namespace> {
        let network = if run.network.is_empty() { "bridge" } else { &run.network }.to_owned();
        if let Some(free) = self.free.lock().extract_if(.., |free| free.network == network).next() {
            return Ok(free);
        }
        let attacher = Arc::clone(&self.attacher);
        let id = self.ids.generate().to_string();
        let wanted = StandaloneNetwork {
            name: format!("build-{id}"),
            hostname: run.hostname.clone(),
            endpoints: vec![EndpointConfig {
                network: network.clone(),
                ..EndpointConfig::default()
            }],
            hosts: hosts.to_vec(),
            id,
            ..StandaloneNetwork::default()
        };
        // Runs in its own task, so that a cancelled build leaves no half-created network.
        let created = tokio::spawn(async move {
            let setup = attacher.attach_standalone(&wanted).await.map_err(BuildError::new)?;
            Ok(Namespace { setup, network, owner: Some((attacher, wanted.id)) })
        });
        created.await.map_err(BuildError::new)?
    }

    pub(super) fn put_back(&self, namespace: Namespace) {
        self.free.lock().push(namespace);
    }

    /// Returns once the idle networks have been removed.
    pub(crate) async fn release(&self) {
        let removals =
            Vec::from_iter(self.free.lock().drain(..).filter_map(|mut free| free.remove()));
        futures::future::join_all(removals).await;
    }
}

impl Namespace {
    fn remove(&mut self) -> Option<JoinHandle<()>> {
        let (attacher, id) = self.owner.take()?;
        Some(tokio::runtime::Handle::try_current().ok()?.spawn(async move {
            if let Err(fault) = attacher.detach_standalone(&id).await {
                tracing::warn!(%fault, "cannot remove the network of a build");
            }
        }))
    }
}

impl Drop for Namespace {
    fn drop(&mut self) {
        self.remove();
    }
}
