//! Rebuilds the state from the records of a stored snapshot.
//!
//! References between records are checked, so the result is either a state that `apply` could have
//! produced, or an error.

use std::net::IpAddr;
use std::sync::Arc;

use base::Timestamp;
use types::{
    Cluster, ExternalEndpoint, Network, NetworkId, Node, NodeId, RestartHistory, Revision,
    SecretOrConfig, Service, ServiceId, SlotKey, Task, TaskId,
};

use crate::apply::encryption::{encryption, has_only_current_keys};
use crate::snapshot::Tables;
use crate::{AddressOwner, Quarantined, Snapshot};

/// Collects records in any order.
#[derive(Debug, Default)]
pub struct SnapshotBuilder {
    state: Snapshot,
    tasks: Vec<Task>,
    external_endpoints: Vec<ExternalEndpoint>,
}

/// The records do not fit together: the snapshot is damaged, take another one.
#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
pub enum RestoreError {
    #[error("service name {name} occurs twice")]
    NameTwice { name: String },
    #[error("task {task} occurs twice")]
    TaskTwice { task: TaskId },
    #[error("task {task} refers to revision {revision} of service {service}, which does not exist")]
    RevisionMissing { task: TaskId, service: ServiceId, revision: u64 },
    #[error("service {service} has no current revision")]
    CurrentRevisionMissing { service: ServiceId },
    #[error("network name {name} occurs twice")]
    NetworkTwice { name: String },
    #[error("VXLAN network identifier {vni} is allocated twice")]
    VniTwice { vni: u32 },
    #[error("address {address} of network {network} is allocated twice")]
    AddressTwice { network: NetworkId, address: IpAddr },
    #[error("node {node} has the same network encryption key as another node")]
    NetworkKeyTwice { node: NodeId },
    #[error("node {node} has network encryption keys from a different generation than the cluster")]
    NetworkKeyGeneration { node: NodeId },
    #[error("{kind} name {name} occurs twice")]
    DataTwice { kind: &'static str, name: String },
    #[error("port {port} is published twice")]
    PortTwice { port: u16 },
}

impl SnapshotBuilder {
    #[must_use]
    pub fn new(index: u64, time: Timestamp) -> Self {
        let mut state = Snapshot::default();
        state.index = index;
        state.time = time;
        Self { state, ..Self::default() }
    }

    pub fn cluster(&mut self, cluster: Cluster) {
        self.state.cluster = Some(Arc::new(cluster));
    }

    pub fn node(&mut self, node: Node) {
        self.state.store_node(node);
    }

    pub fn service(&mut self, service: Service) {
        self.state.services.insert(service);
    }

    pub fn revision(&mut self, revision: Revision) {
        self.state.store_revision(revision);
    }

    pub fn task(&mut self, task: Task) {
        self.tasks.push(task);
    }

    pub fn external_endpoint(&mut self, endpoint: ExternalEndpoint) {
        self.external_endpoints.push(endpoint);
    }

    pub fn image(&mut self, image: types::SharedImage) {
        self.state.images.insert(image);
    }

    pub fn volume(&mut self, volume: types::Volume) {
        self.state.volumes.insert(volume.key(), Arc::new(volume));
    }

    pub fn restart_history(&mut self, service: ServiceId, slot: SlotKey, tally: RestartHistory) {
        self.state.tallies.insert((service, slot), Arc::new(tally));
    }

    pub fn removed(&mut self, node: NodeId, until: Timestamp) {
        self.state.removed.insert(node, until);
    }

    pub fn network(&mut self, network: Network) {
        self.state.net.store_network(network);
    }

    pub fn secret_or_config(&mut self, object: SecretOrConfig) {
        self.state.store_secret_or_config(object);
    }

    pub fn old_content(&mut self, object: SecretOrConfig) {
        self.state.history.keep(object);
    }

    /// Adds a service's next version. The last call decides the other parts of its history.
    pub fn service_version(
        &mut self,
        service: ServiceId,
        version: types::ServiceVersion,
        crashes: Option<types::Crashes>,
        previous_files: types::FileRevisions,
        unversioned_deploy: Option<types::DeployMark>,
    ) {
        let history = Arc::make_mut(self.state.history.services.entry(service).or_default());
        history.crashes.extend(crashes.map(|crashes| (version.number, crashes)));
        history.versions.push(Arc::new(version));
        history.previous_files = previous_files;
        history.unversioned_deploy = unversioned_deploy;
    }

    pub fn alert(&mut self, alert: types::Alert) {
        self.state.alerts.insert(alert.target.name.clone(), Arc::new(alert));
    }

    pub fn record(&mut self, record: types::Record) {
        self.state.records.insert(record.key(), Arc::new(record));
    }

    pub fn quarantined(&mut self, what: Quarantined, until: Timestamp) {
        self.state.net.quarantine_until(what, until);
    }

    /// Checks the references and derives the indexes.
    pub fn finish(mut self) -> Result<Snapshot, RestoreError> {
        self.finish_nodes()?;
        self.finish_secrets_and_configs()?;
        self.finish_networks()?;
        self.finish_services()?;
        self.finish_tasks()?;
        self.finish_external_endpoints()?;
        Ok(self.state)
    }

    fn finish_nodes(&mut self) -> Result<(), RestoreError> {
        let nodes = self.state.nodes.clone();
        let generation = self.state.generation();
        for node in nodes.values() {
            let Some(output) = encryption(node) else { continue };
            if !has_only_current_keys(output, generation) {
                return Err(RestoreError::NetworkKeyGeneration { node: node.id });
            }
            if output.keys.values().any(|key| self.state.node_of_network_key(key).is_some()) {
                return Err(RestoreError::NetworkKeyTwice { node: node.id });
            }
            self.state.reindex_keys(None, Some(node));
        }
        Ok(())
    }

    fn finish_secrets_and_configs(&mut self) -> Result<(), RestoreError> {
        let Tables { data, data_names, .. } = &mut *self.state;
        for object in data.values() {
            let name: Arc<str> = object.spec.name.as_str().into();
            if data_names.insert((object.kind, name), object.id).is_some() {
                let kind = object.kind.name();
                let name = object.spec.name.clone();
                return Err(RestoreError::DataTwice { kind, name });
            }
        }
        Ok(())
    }

    fn finish_networks(&mut self) -> Result<(), RestoreError> {
        let networks: Vec<Arc<Network>> = self.state.net.networks.values().cloned().collect();
        for network in networks {
            let name = network.spec.name.to_lowercase();
            if self.state.net.names.insert(name.as_str().into(), network.id).is_some() {
                return Err(RestoreError::NetworkTwice { name });
            }
            let vni = network.vni;
            if vni != 0 && self.state.net.vnis.insert(vni, network.id).is_some() {
                return Err(RestoreError::VniTwice { vni });
            }
            if network.spec.ingress {
                self.state.net.ingress = Some(network.id);
            }
        }
        Ok(())
    }

    fn finish_services(&mut self) -> Result<(), RestoreError> {
        let services: Vec<Arc<Service>> = self.state.services.values().cloned().collect();
        for service in services {
            self.check_free(service.virtual_addresses(), AddressOwner::Service(service.id))?;
            let net = &mut self.state.net;
            let mut ports = service.endpoint.iter().flat_map(|endpoint| endpoint.mesh_ports());
            if let Some(twice) =
                ports.find(|port| net.mesh_ports.contains_key(&(port.protocol, port.published)))
            {
                return Err(RestoreError::PortTwice { port: twice.published });
            }
            net.reindex_service(None, Some(&service));
        }
        let Tables { services, names, revisions, .. } = &mut *self.state;
        for service in services.values() {
            let name = service.spec.name.to_lowercase();
            if names.insert(name.as_str().into(), service.id).is_some() {
                return Err(RestoreError::NameTwice { name });
            }
            if !revisions.contains_key(&(service.id, service.revision)) {
                return Err(RestoreError::CurrentRevisionMissing { service: service.id });
            }
        }
        Ok(())
    }

    fn finish_tasks(&mut self) -> Result<(), RestoreError> {
        for task in std::mem::take(&mut self.tasks) {
            let service = task.service;
            let revision = task.revision;
            if !self.state.revisions.contains_key(&(service, revision)) {
                return Err(RestoreError::RevisionMissing { task: task.id, service, revision });
            }
            self.check_free(task.held_network(), AddressOwner::Task(task.id))?;
            if self.state.tasks.contains_key(&task.id) {
                return Err(RestoreError::TaskTwice { task: task.id });
            }
            self.state.reindex(None, Some(&task));
            self.state.tasks.insert(task);
        }
        Ok(())
    }

    fn finish_external_endpoints(&mut self) -> Result<(), RestoreError> {
        for endpoint in std::mem::take(&mut self.external_endpoints) {
            if self.state.external_endpoint(endpoint.id).is_some()
                || self.state.task(endpoint.id).is_some()
            {
                return Err(RestoreError::TaskTwice { task: endpoint.id });
            }
            self.check_free(endpoint.attachments(), AddressOwner::Task(endpoint.id))?;
            self.state.net.index_external_endpoint(&Arc::new(endpoint), true);
        }
        Ok(())
    }

    fn check_free<'a>(
        &self,
        held: impl Iterator<Item = &'a types::Attachment>,
        standby: AddressOwner,
    ) -> Result<(), RestoreError> {
        let addresses =
            held.flat_map(|item| item.addresses().map(|address| (item.network, address)));
        for (network, address) in addresses {
            if self.state.address_owner(network, address).is_some_and(|other| other != standby) {
                return Err(RestoreError::AddressTwice { network, address });
            }
        }
        Ok(())
    }
}
