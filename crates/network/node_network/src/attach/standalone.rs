//! Attaches standalone containers to local and cluster networks.
//!
//! Each container is changed by one call at a time. The managers are needed only to add something
//! on a cluster network.

use datapath::{AttachedBy, LocalContainer};
use interfaces::network::NetworkSandbox;

use tokio::time::timeout;
use types::{ErrorCode, Fault, NetworkId};

use super::NetworkAttacher;
use super::external_endpoints::{connections, deadline_exceeded};
use super::tasks::{CONNECT_TIMEOUT, attach_failed, is_final, task_of};
use crate::{
    ContainerNetworkInfo, EndpointConfig, NamespaceReset, PluginRelease, StandaloneNetwork,
    TargetNetwork,
};

impl NetworkAttacher {
    /// Creates the container's network namespace, or brings the existing one to this state.
    /// Addresses and chosen ports are kept. On failure, nothing has changed.
    pub async fn attach_standalone(
        &self,
        wanted: &StandaloneNetwork,
    ) -> Result<NetworkSandbox, Fault> {
        let _guard = self.locks.lock(&wanted.id).await;
        let known = self.network.standalone(&wanted.id).unwrap_or_default();
        let mut targets = Vec::new();
        for endpoint in &wanted.endpoints {
            targets.push(match joined(&known, &endpoint.network) {
                Some(target) => target,
                None => self
                    .find_target(&endpoint.network)
                    .await
                    .map_err(|fault| suggest_disconnect(fault, &endpoint.network))?,
            });
        }
        let mut plan = self.network.plan_standalone(wanted, &targets)?;
        let is_external = !connections(&plan).is_empty();
        let leaves = connections(&known)
            .iter()
            .any(|item| plan.link(Some(item.attachment.network)).is_none());
        let attached = match self.allocate_addresses(&wanted.id, &known, &mut plan).await {
            Ok(()) => self.network.attach_standalone(wanted, plan).await,
            Err(fault) => Err(fault),
        };
        if is_external && wanted.reset == NamespaceReset::Replace {
            self.restarted.lock().extend(task_of(&wanted.id).ok());
        }
        if leaves || (is_external && attached.is_err()) {
            self.report_endpoint(&wanted.id).await;
        }
        attached
    }

    /// Removes the container's namespace. If the managers do not respond soon, they are told later.
    pub async fn detach_standalone(&self, id: &str, release: PluginRelease) -> Result<(), Fault> {
        let _guard = self.locks.lock(id).await;
        let known = self.network.standalone(id).unwrap_or_default();
        self.network.detach_standalone(id, release).await?;
        if !connections(&known).is_empty() {
            self.report_endpoint(id).await;
        }
        Ok(())
    }

    /// Returns the IDs of the standalone containers that have a namespace.
    pub fn standalone_attachments(&self) -> Vec<String> {
        self.network.standalone_ids()
    }

    /// Returns the networks and ports of an attached container, whether standalone or a task's.
    pub fn inspect_container(&self, id: &str) -> Option<ContainerNetworkInfo> {
        self.network.inspect(id)
    }

    /// Resolves a reference to the ID and name of a local or cluster network.
    pub async fn resolve_network(&self, text: &str) -> Result<(NetworkId, String), Fault> {
        self.find_target(text).await.map(|target| (target.id, target.name))
    }

    /// Rejects settings that can never work. A network that this node does not know is not an
    /// error.
    pub async fn check_endpoint(&self, endpoint: &EndpointConfig) -> Result<(), Fault> {
        let target = self.network.find_target(&endpoint.network).ok();
        self.network.check_endpoint(endpoint, target.as_ref())
    }

    async fn find_target(&self, text: &str) -> Result<TargetNetwork, Fault> {
        let here = self.network.find_target(text);
        // A cluster network's name takes precedence over a local ID prefix.
        let is_exact = |item: &TargetNetwork| {
            item.name.eq_ignore_ascii_case(text) || item.id.to_string() == text
        };
        if here.as_ref().is_ok_and(is_exact) {
            return here;
        }
        if !self.managers.info().await.member {
            return here;
        }
        let found = timeout(CONNECT_TIMEOUT, self.managers.find_network(text)).await;
        match found.unwrap_or_else(|_| Err(deadline_exceeded())) {
            Ok(found) => Ok(found),
            Err(fault) if fault.code == ErrorCode::NotFound || here.is_ok() => here,
            Err(fault) if is_final(fault.code) => Err(fault),
            Err(fault) => Err(attach_failed(&fault.message)),
        }
    }
}

/// A container keeps its networks when they are removed, or when its node leaves the cluster.
fn suggest_disconnect(fault: Fault, network: &str) -> Fault {
    match fault.code {
        ErrorCode::NotFound => fault.hint(format!(
            "to start without it, run `shoal network disconnect {network} CONTAINER`"
        )),
        _ => fault,
    }
}

/// Finds a cluster network that the container is already on, which works without a manager.
fn joined(container: &LocalContainer, text: &str) -> Option<TargetNetwork> {
    container.links.iter().filter(|end| end.asked_by == AttachedBy::Managers).find_map(|end| {
        let id = end.network?;
        let name = end.options.network_name.clone();
        (name == text || id.to_string() == text).then_some(TargetNetwork {
            id,
            name,
            is_cluster: true,
        })
    })
}
