//! Attaches standalone containers to local and cluster networks.
//!
//! Each container is changed by one call at a time. The managers are needed only to add something
//! on a cluster network.

use std::collections::BTreeMap;
use std::sync::{Arc, PoisonError, Weak};

use datapath::{AskedBy, LocalContainer};
use interfaces::network::ContainerSetup;
use tokio::sync::{Mutex, OwnedMutexGuard};
use tokio::time::timeout;
use types::{ErrorCode, Fault, NetworkId};

use super::NetworkAttacher;
use super::external_endpoints::{connections, late};
use super::tasks::{CONNECT_MAX, failed, is_final};
use crate::{Endpoint, NetworkFacts, PortRequest, StandaloneNetwork, Target};

/// One lock for each container that is being changed.
#[derive(Default)]
pub(super) struct Turns(std::sync::Mutex<BTreeMap<String, Weak<Mutex<()>>>>);

impl Turns {
    pub(super) fn of(&self, id: &str) -> Arc<Mutex<()>> {
        let mut all = self.0.lock().unwrap_or_else(PoisonError::into_inner);
        all.retain(|_, lock| lock.strong_count() > 0);
        let lock = all.get(id).and_then(Weak::upgrade).unwrap_or_default();
        all.insert(id.to_owned(), Arc::downgrade(&lock));
        lock
    }

    pub(super) fn is_idle(&self) -> bool {
        let all = self.0.lock().unwrap_or_else(PoisonError::into_inner);
        all.values().all(|lock| lock.strong_count() == 0)
    }

    async fn take(&self, id: &str) -> OwnedMutexGuard<()> {
        self.of(id).lock_owned().await
    }
}

impl NetworkAttacher {
    /// Creates the container's network namespace, or brings the existing one to this state.
    /// Addresses and chosen ports are kept. On failure, nothing has changed.
    pub async fn attach_standalone(
        &self,
        wanted: &StandaloneNetwork,
    ) -> Result<ContainerSetup, Fault> {
        let _turn = self.turns.take(&wanted.id).await;
        let known = self.network.standalone(&wanted.id).unwrap_or_default();
        let mut targets = Vec::new();
        for endpoint in &wanted.endpoints {
            targets.push(match joined(&known, &endpoint.network) {
                Some(target) => target,
                None => self.find_target(&endpoint.network).await?,
            });
        }
        let mut outline = self.network.outline(wanted, &targets)?;
        let is_guest = !connections(&outline).is_empty();
        let leaves = connections(&known)
            .iter()
            .any(|one| outline.link(Some(one.attachment.network)).is_none());
        let attached = match self.admit(&wanted.id, &known, &mut outline).await {
            Ok(()) => self.network.attach_standalone(wanted, outline).await,
            Err(fault) => Err(fault),
        };
        if leaves || (is_guest && attached.is_err()) {
            self.report_guest(&wanted.id).await;
        }
        attached
    }

    /// Removes the container's namespace. If the managers do not respond soon, they are told later.
    pub async fn detach_standalone(&self, id: &str) -> Result<(), Fault> {
        let _turn = self.turns.take(id).await;
        let known = self.network.standalone(id).unwrap_or_default();
        self.network.detach_standalone(id).await?;
        if !connections(&known).is_empty() {
            self.report_guest(id).await;
        }
        Ok(())
    }

    /// Returns the IDs of the standalone containers that have a namespace.
    pub fn standalone_attachments(&self) -> Vec<String> {
        self.network.standalone_ids()
    }

    /// Returns the networks and ports of an attached container, whether standalone or a task's.
    pub fn network_facts(&self, id: &str) -> Option<NetworkFacts> {
        self.network.facts(id)
    }

    /// Resolves a reference to the ID and name of a local or cluster network.
    pub async fn resolve_network(&self, text: &str) -> Result<(NetworkId, String), Fault> {
        self.find_target(text).await.map(|target| (target.id, target.name))
    }

    /// Rejects settings that can never work. A network that this node does not know is not an
    /// error.
    pub async fn check_endpoint(&self, endpoint: &Endpoint) -> Result<(), Fault> {
        let target = self.network.find_target(&endpoint.network).ok();
        self.network.check_endpoint(endpoint, target.as_ref())
    }

    /// Warns about ports that other hosts will reach although this host's firewall blocks them.
    pub async fn firewall_warnings(&self, ports: &[PortRequest]) -> Vec<String> {
        self.network.path().firewall_warnings(ports).await.unwrap_or_else(|error| {
            tracing::warn!(%error, "published ports are not compared with the firewall");
            Vec::new()
        })
    }

    async fn find_target(&self, text: &str) -> Result<Target, Fault> {
        let here = self.network.find_target(text);
        // A name in the cluster goes before the beginning of an id here.
        let is_exact =
            |one: &Target| one.name.eq_ignore_ascii_case(text) || one.id.to_string() == text;
        if here.as_ref().is_ok_and(is_exact) {
            return here;
        }
        if !self.managers.info().await.member {
            return here;
        }
        let found = timeout(CONNECT_MAX, self.managers.find_network(text)).await;
        match found.unwrap_or_else(|_| Err(late())) {
            Ok(found) => Ok(found),
            Err(fault) if fault.code == ErrorCode::NotFound || here.is_ok() => here,
            Err(fault) if is_final(fault.code) => Err(fault),
            Err(fault) => Err(failed(&fault.message)),
        }
    }
}

/// Finds a cluster network that the container is already on, which works without a manager.
fn joined(container: &LocalContainer, text: &str) -> Option<Target> {
    container.links.iter().filter(|end| end.asked_by == AskedBy::Managers).find_map(|end| {
        let (id, name) = (end.network?, end.options.network_name.clone());
        (name == text || id.to_string() == text).then_some(Target { id, name, of_cluster: true })
    })
}
