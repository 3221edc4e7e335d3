//! Creates network namespaces for the RUN steps of a build, and reuses them between steps.
//!
//! They are removed when the build ends for any reason. After a crash, the supervisor of standalone
//! containers removes them.

use std::net::Ipv4Addr;
use std::sync::Arc;

use buildkit::BuildError;
use dockerfile::plan::Run;
use interfaces::SharedIds;
use interfaces::network::NetworkSandbox;
use interfaces::runtime::ContainerState;
use node_network::{EndpointConfig, NetworkAttacher, PluginRelease, StandaloneNetwork};
use parking_lot::Mutex;
use tokio::task::JoinHandle;

use crate::{Build, BuildHost, Result};

pub(crate) struct NamespacePool {
    attacher: Arc<NetworkAttacher>,
    ids: SharedIds,
    free: Mutex<Vec<Namespace>>,
}

pub(super) struct Namespace {
    pub(super) setup: NetworkSandbox,
    network: String,
    /// The attacher and the network's ID, until removal starts. A borrowed network has none.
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
            let mut setup = attacher.attach_standalone(&wanted).await.map_err(BuildError::new)?;
            // The host's own file doesn't know the step's hostname.
            if network == "host" {
                setup.hosts.push((Ipv4Addr::LOCALHOST.into(), wanted.hostname));
            }
            Ok(Namespace { setup, network, owner: Some((attacher, wanted.id)) })
        });
        created.await.map_err(BuildError::new)?
    }

    pub(super) fn put_back(&self, namespace: Namespace) {
        self.free.lock().extend(namespace.owner.is_some().then_some(namespace));
    }

    /// Returns once the idle networks have been removed.
    pub(crate) async fn release(&self) {
        let removals =
            Vec::from_iter(self.free.lock().drain(..).filter_map(|mut free| free.remove()));
        futures::future::join_all(removals).await;
    }
}

impl Namespace {
    /// Borrows the network of a running container, with its hosts and resolvers.
    pub(super) async fn of_container(build: Build<'_>, id: &str) -> Result<Self> {
        let container = build.runtime().inspect(id);
        let container = container.ok_or_else(|| format!("No such container: {id}"))?;
        let attacher = &build.builder.host.networks;
        let is_running = matches!(container.state, ContainerState::Running { .. });
        if !is_running || attacher.inspect_container(id).is_none() {
            let name = &container.name;
            let problem = "it must be running, and have a network of its own";
            return Err(format!("cannot join the network of container {name}: {problem}").into());
        }
        let hosts = tokio::fs::read_to_string(container.dir.join("hosts")).await?;
        let entry = |line: &str| {
            let (address, names) = line.split_once(char::is_whitespace)?;
            // The runtime adds the standard entries itself.
            let is_standard = names.contains("ip6-") || names.trim() == "localhost";
            Some((address.parse().ok().filter(|_| !is_standard)?, names.trim().to_owned()))
        };
        let setup = NetworkSandbox {
            netns: attacher.network().path().netns(id),
            hosts: hosts.lines().filter_map(entry).collect(),
            resolv_conf: Some(tokio::fs::read_to_string(container.dir.join("resolv.conf")).await?),
            host_ports: Vec::new(),
        };
        Ok(Self { setup, network: String::new(), owner: None })
    }

    fn remove(&mut self) -> Option<JoinHandle<()>> {
        let (attacher, id) = self.owner.take()?;
        Some(tokio::runtime::Handle::try_current().ok()?.spawn(async move {
            if let Err(fault) = attacher.detach_standalone(&id, PluginRelease::Wait).await {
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
