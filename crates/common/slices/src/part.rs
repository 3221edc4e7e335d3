//! Encodes and decodes the parts inside a slice.
//!
//! Each part is encoded as a body of its own. Protobuf reads a run of such bodies as one, so a
//! slice's body is its parts one after another.

use std::sync::Arc;

use bytes::Bytes;
use prost::Message as _;
use types::web::{WebChanges, WebPart};
use types::{EndpointPart, Fault, NetworkPart, PeerPart, ServicePart, Slot};
use wire::{id_bytes, v1};

use crate::key::{Item, SliceKey};

/// The length of Docker's short IDs.
const SHORT_ID_CHARS: usize = 12;

/// A task or a standalone container on one network, before suspicion is applied.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Endpoint {
    pub part: EndpointPart,
    /// Zero for a task. It makes each version of a standalone container's record change its slice.
    pub version: u64,
}

/// The facts from which a node derives a task's DNS names.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct TaskName {
    /// Empty once the service has been removed.
    pub service: String,
    pub slot: Slot,
    pub is_pre_deploy: bool,
}

/// One part, ready to be put into a slice.
#[derive(Clone, PartialEq, Eq)]
pub struct EncodedPart {
    pub(crate) bytes: Box<[u8]>,
    /// The number of its node, if it is a serving endpoint.
    pub(crate) serving_node: Option<u32>,
}

/// The decoded parts of one or more slices.
#[derive(Debug, Default)]
pub struct SliceContent {
    pub networks: Vec<NetworkPart>,
    pub peers: Vec<PeerPart>,
    pub services: Vec<ServicePart>,
    pub endpoints: Vec<Endpoint>,
    pub web: WebChanges,
    pub suspected_nodes: Vec<u32>,
}

impl EncodedPart {
    fn new(body: &v1::SliceBody) -> Self {
        Self { bytes: body.encode_to_vec().into(), serving_node: None }
    }

    #[must_use]
    pub fn network(part: &NetworkPart) -> Self {
        let part = v1::NetworkPart { id: Bytes::new(), ..part.into() };
        Self::new(&v1::SliceBody { networks: vec![part], ..Default::default() })
    }

    #[must_use]
    pub fn peer(part: &PeerPart) -> Self {
        let part = v1::PeerPart { network: Bytes::new(), ..part.into() };
        Self::new(&v1::SliceBody { peers: vec![part], ..Default::default() })
    }

    #[must_use]
    pub fn service(part: &ServicePart) -> Self {
        let part = v1::ServicePart { network: Bytes::new(), service: Bytes::new(), ..part.into() };
        Self::new(&v1::SliceBody { services: vec![part], ..Default::default() })
    }

    /// With `name`, the receiver puts the task's DNS names before those of the endpoint.
    #[must_use]
    pub fn endpoint(endpoint: &Endpoint, name: Option<TaskName>) -> Self {
        let Endpoint { part, version } = endpoint;
        let compact =
            v1::EndpointPart { network: Bytes::new(), service: Bytes::new(), ..part.into() };
        let endpoint = v1::SliceEndpoint {
            part: Some(compact),
            version: *version,
            has_no_service: part.service.is_none(),
            name: name.map(|name| v1::TaskName {
                service: name.service,
                slot: name.slot.number(),
                is_pre_deploy: name.is_pre_deploy,
            }),
        };

        let body = v1::SliceBody { endpoints: vec![endpoint], ..Default::default() };
        Self { serving_node: part.serving.then_some(part.number), ..Self::new(&body) }
    }

    /// `true` for an endpoint that takes new connections.
    #[must_use]
    pub fn is_serving(&self) -> bool {
        self.serving_node.is_some()
    }

    #[must_use]
    pub fn suspect(number: u32) -> Self {
        Self::new(&v1::SliceBody { suspected_nodes: vec![number], ..Default::default() })
    }

    #[must_use]
    pub fn web(key: &str, part: &Arc<WebPart>) -> Self {
        let changes = WebChanges::from([(key.to_owned(), Some(Arc::clone(part)))]);
        Self::new(&v1::SliceBody { web: wire::web_changes_to_wire(&changes), ..Default::default() })
    }
}

/// Leaves out the bytes, which may be a private key.
impl std::fmt::Debug for EncodedPart {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.debug_struct("EncodedPart").field("bytes", &self.bytes.len()).finish_non_exhaustive()
    }
}

impl SliceContent {
    /// Adds the parts in the body of the slice that has this key.
    pub(crate) fn read(&mut self, key: SliceKey, body: v1::SliceBody) -> Result<(), Fault> {
        let network = key.scope.network().map_or_else(Bytes::new, |id| id_bytes(id.0));
        let service = match key.item {
            Item::Service(id) | Item::Endpoints(Some(id), _) => id_bytes(id.0),
            _ => Bytes::new(),
        };

        for part in body.networks {
            self.networks.push(v1::NetworkPart { id: network.clone(), ..part }.try_into()?);
        }
        for part in body.peers {
            self.peers.push(v1::PeerPart { network: network.clone(), ..part }.try_into()?);
        }
        for mut part in body.services {
            part.network = network.clone();
            part.service = service.clone();
            self.services.push(part.try_into()?);
        }
        for endpoint in body.endpoints {
            let mut part = endpoint.part.unwrap_or_default();
            part.network = network.clone();
            part.service = if endpoint.has_no_service { Bytes::new() } else { service.clone() };

            let mut part = EndpointPart::try_from(part)?;
            if let Some(name) = &endpoint.name {
                let aliases = std::mem::take(&mut part.names);
                part.names = dns_names(name, &part);
                part.names.extend(aliases);
            }
            self.endpoints.push(Endpoint { part, version: endpoint.version });
        }
        self.web.extend(wire::web_changes_from_wire(body.web));
        self.suspected_nodes.extend(body.suspected_nodes);
        Ok(())
    }
}

/// The container's name comes first, because it answers reverse lookups.
fn dns_names(name: &v1::TaskName, endpoint: &EndpointPart) -> Vec<String> {
    let id = endpoint.task.to_string();
    let short = id[..SHORT_ID_CHARS].to_owned();
    if name.service.is_empty() {
        return vec![short];
    }

    // Every node does this for every endpoint of its networks, and `format!` would grow each name.
    let slot = match Slot::from_number(name.slot) {
        Slot::Node => endpoint.node.to_string(),
        Slot::Replica(number) => number.to_string(),
    };
    let slot = [&name.service, ".", &slot].concat();
    let task = [&slot, ".", &id].concat();
    let container = types::short_container_id(endpoint.task);
    if name.is_pre_deploy {
        // The slot's name belongs to its replica.
        return vec![task, container, short];
    }
    vec![task, slot, container, short]
}
