//! Implements `network create`, `connect` and `disconnect` on a node, and involves the managers for
//! cluster networks.
//!
//! A local network cannot take a name that the cluster has, as far as this node can tell. If a task
//! cannot be connected in time, the connection is undone.

use std::time::Duration;

use datapath::AttachedBy;
use interfaces::Clock as _;
use tokio::time::{Instant, timeout, timeout_at};
use types::{Attachment, ErrorCode, Fault, LocalNetwork, NetworkId, NetworkSpec, TaskId};

use super::NetworkAttacher;
use crate::{ConnectSettings, KnownNetwork, name_taken};

/// Docker's limit from the request until the container has the interface.
pub(super) const CONNECT_TIMEOUT: Duration = Duration::from_secs(20);
/// Unreachable managers must not keep a node from creating local networks.
const NAME_CHECK_TIMEOUT: Duration = Duration::from_secs(3);
/// How long undoing a partial connection may take.
const ROLLBACK_TIMEOUT: Duration = Duration::from_secs(10);

impl NetworkAttacher {
    /// Creates a local network.
    pub async fn create_network(&self, spec: NetworkSpec) -> Result<NetworkId, Fault> {
        if self.cluster_has(&spec.name).await {
            return Err(name_taken(&spec.name));
        }
        let id = NetworkId(self.ids.generate());
        self.network.create_local(spec, id, clock::SystemClock.now()).await?;
        Ok(id)
    }

    /// Returns `true` if the cluster has a network with this name, as far as that can be found out
    /// quickly.
    async fn cluster_has(&self, name: &str) -> bool {
        let is_member = self.managers.info().await.member;
        if let Some(state) = self.managers.cluster_state() {
            return state.network_by_name(name).is_some();
        }
        if !is_member {
            return false;
        }
        let found = timeout(NAME_CHECK_TIMEOUT, self.managers.find_network(name)).await;
        matches!(found, Ok(Ok(network)) if network.name.eq_ignore_ascii_case(name))
    }

    /// Connects a running container of this node to a network.
    pub async fn connect_network(
        &self,
        runtime: &impl interfaces::runtime::ContainerBackend,
        network: &str,
        container: &str,
        options: ConnectSettings,
    ) -> Result<(), Fault> {
        let (id, container) = self.network.find_running(runtime, container).await?;
        let network = match self.network.find(network) {
            Ok(KnownNetwork::Local(network)) => {
                return self.network.connect_local(&id, &network, options).await;
            }
            Ok(KnownNetwork::Cluster(part)) => part.id.to_string(),
            // The cluster may have a network that this node doesn't know yet.
            Err(fault) if fault.code == ErrorCode::NotFound => {
                if self.managers.info().await.node.is_none() {
                    return Err(fault);
                }
                network.to_owned()
            }
            Err(fault) => return Err(fault),
        };
        if container.links.is_empty() {
            let message =
                "container cannot be connected to a network: its network mode is host or none";
            return Err(Fault::new(ErrorCode::FailedPrecondition, message));
        }
        self.connect_task(&id, network, options).await
    }

    async fn connect_task(
        &self,
        id: &str,
        network: String,
        options: ConnectSettings,
    ) -> Result<(), Fault> {
        let deadline = Instant::now() + CONNECT_TIMEOUT;
        let task = task_of(id)?;
        let wanted = Attachment { network: NetworkId::MIN, v4: options.v4, v6: options.v6 };
        let request = self.managers.connect_task(task, &network, wanted, options.aliases);
        let attachment = match timeout_at(deadline, request).await {
            Ok(Ok(attachment)) => attachment,
            // An error about the request itself is returned unchanged.
            Ok(Err(fault)) if is_final(fault.code) => return Err(fault),
            Ok(Err(fault)) => return Err(attach_failed(&fault.message)),
            Err(_) => {
                // The request may have succeeded anyway.
                self.roll_back(task, &network).await;
                return Err(attach_failed("context deadline exceeded"));
            }
        };
        let network = attachment.network;
        match self.network.wait_until_connected(id, network, true, deadline).await {
            Ok(()) => Ok(()),
            Err(reason) => {
                self.disconnect_task(id, network, ROLLBACK_TIMEOUT).await.unwrap_or_else(|fault| {
                    tracing::warn!(task.id = id, %fault, "cannot undo a network connection yet");
                });
                Err(attach_failed(&reason))
            }
        }
    }

    /// Undoes a request whose response did not arrive in time.
    async fn roll_back(&self, task: TaskId, network: &str) {
        let taken_back = async {
            let found = self.managers.find_network(network).await?;
            self.managers.disconnect_task(task, found.id).await
        };
        match timeout(ROLLBACK_TIMEOUT, taken_back).await {
            Ok(Ok(())) => {}
            Ok(Err(fault)) if fault.code == ErrorCode::NotFound => {}
            Ok(Err(fault)) => {
                tracing::warn!(%fault, "a network connection may not have been undone")
            }
            Err(_) => tracing::warn!("a network connection may not have been undone: no response"),
        }
    }

    async fn find_in_cluster(&self, text: &str) -> Result<ResolvedNetwork, Fault> {
        let found = timeout(CONNECT_TIMEOUT, self.managers.find_network(text)).await;
        let found = found.unwrap_or_else(|_| Err(attach_failed("context deadline exceeded")))?;
        Ok(ResolvedNetwork { id: found.id, name: found.name, local: None })
    }

    async fn disconnect_task(
        &self,
        id: &str,
        network: NetworkId,
        limit: Duration,
    ) -> Result<(), Fault> {
        let deadline = Instant::now() + limit;
        let request = self.managers.disconnect_task(task_of(id)?, network);
        let requested = timeout_at(deadline, request).await;
        requested.unwrap_or_else(|_| Err(attach_failed("context deadline exceeded")))?;
        let gone = self.network.wait_until_connected(id, network, false, deadline).await;
        gone.map_err(|reason| attach_failed(&reason))
    }

    /// Disconnects a container from a network. With `force`, it is not an error if either is gone.
    pub async fn disconnect_network(
        &self,
        network: &str,
        container: &str,
        force: bool,
    ) -> Result<(), Fault> {
        match self.try_disconnect(network, container).await {
            Err(fault) if force && fault.code == ErrorCode::NotFound => Ok(()),
            result => result,
        }
    }

    async fn try_disconnect(&self, network: &str, container: &str) -> Result<(), Fault> {
        let (id, container) = self.network.find_container(container)?;
        let known = match self.network.find(network) {
            // It is a cluster network, and the daemon has not reached the managers since it
            // started.
            Err(fault)
                if fault.code == ErrorCode::NotFound
                    && self.managers.info().await.node.is_some() =>
            {
                self.find_in_cluster(network).await?
            }
            found => ResolvedNetwork::from(found?),
        };
        let name = container.names.first().unwrap_or(&id);
        let network = &known.name;
        let end = container.links.iter().find(|end| end.network == Some(known.id));
        match (end.map(|end| end.asked_by), &known.local) {
            (None, _) => {
                let message = format!("container {name} is not connected to network {network}");
                Err(Fault::new(ErrorCode::NotFound, message))
            }
            (Some(AttachedBy::Service), _) => {
                let message =
                    format!("container {name} is attached to network {network} by its service");
                Err(Fault::new(ErrorCode::FailedPrecondition, message)
                    .hint("update the service instead: shoal service update --network-rm"))
            }
            (Some(_), Some(network)) => self.network.disconnect_local(&id, network).await,
            (Some(_), None) => self.disconnect_task(&id, known.id, CONNECT_TIMEOUT).await,
        }
    }
}

/// The network that a reference means.
struct ResolvedNetwork {
    id: NetworkId,
    name: String,
    /// `None` for a cluster network.
    local: Option<LocalNetwork>,
}

impl From<KnownNetwork> for ResolvedNetwork {
    fn from(known: KnownNetwork) -> Self {
        let id = known.id();
        let name = known.name().to_owned();
        let local = match known {
            KnownNetwork::Local(network) => Some(network),
            KnownNetwork::Cluster(_) => None,
        };
        Self { id, name, local }
    }
}

/// A task's container has the task's ID.
pub(super) fn task_of(id: &str) -> Result<TaskId, Fault> {
    let message = || format!("container {id} does not belong to a task");
    id.parse().map_err(|_| Fault::new(ErrorCode::FailedPrecondition, message()))
}

pub(super) const fn is_final(code: ErrorCode) -> bool {
    matches!(
        code,
        ErrorCode::Invalid
            | ErrorCode::NotFound
            | ErrorCode::Conflict
            | ErrorCode::PermissionDenied
            | ErrorCode::FailedPrecondition
    )
}

/// Uses Docker's wording.
pub(super) fn attach_failed(reason: &str) -> Fault {
    let message = format!(
        "attaching to network failed, make sure your network options are correct and check \
         manager logs: {reason}"
    );
    Fault::new(ErrorCode::FailedPrecondition, message)
}
