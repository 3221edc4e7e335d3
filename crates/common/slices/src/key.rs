//! Names slices, and decides which parts share one.

use base::Id;
use bytes::Bytes;
use sha2::{Digest as _, Sha256};
use types::{Fault, NetworkId, ServiceId};
use wire::{id_bytes, v1};

/// A slot has two tasks during an update, so a slice usually has at most 64 endpoints.
const SLOTS_PER_SLICE: u32 = 32;
const NODES_PER_SLICE: u32 = 64;
/// Neighboring slices share a bucket, so that a small network has few hashes.
const SLICES_PER_BUCKET: u32 = 16;

/// A set of slices that a node has either all or none of.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub enum Scope {
    /// A network's definition, services and endpoints, and the nodes that have tasks on it.
    Network(NetworkId),
    /// The other nodes of the ingress network.
    IdlePeers(NetworkId),
    /// The receiver's own standalone containers on a per-node network.
    Local(NetworkId),
    /// The HTTP proxy's routes and certificates.
    Web,
    /// The nodes that the leader suspects, in slices of [`Item::Peers`].
    Suspects,
}

/// Names a slice within its scope.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub enum Item {
    Network,
    Peers(u32),
    Service(ServiceId),
    /// Without a service, the endpoints are one node's standalone containers.
    Endpoints(Option<ServiceId>, u32),
    Web(Id),
}

#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub struct SliceKey {
    pub scope: Scope,
    pub item: Item,
}

impl Scope {
    #[must_use]
    pub fn network(self) -> Option<NetworkId> {
        match self {
            Self::Network(id) | Self::IdlePeers(id) | Self::Local(id) => Some(id),
            Self::Web | Self::Suspects => None,
        }
    }
}

impl Item {
    /// Returns the slice for the peer with this node number.
    #[must_use]
    pub fn peers(number: u32) -> Self {
        Self::Peers(number / NODES_PER_SLICE)
    }

    /// Returns the slice for a task. A global service passes the node's number as its slot.
    #[must_use]
    pub fn tasks(service: ServiceId, slot: u32) -> Self {
        Self::Endpoints(Some(service), slot / SLOTS_PER_SLICE)
    }

    /// Returns the slice's bucket, from 0 to 63.
    pub(crate) fn bucket(self) -> u32 {
        let id = self.id().map_or(0, |id| id.as_u128() as u32);
        id.wrapping_add(self.number() / SLICES_PER_BUCKET) % u64::BITS
    }

    fn id(self) -> Option<Id> {
        match self {
            Self::Service(service) | Self::Endpoints(Some(service), _) => Some(service.0),
            Self::Web(id) => Some(id),
            Self::Network | Self::Peers(_) | Self::Endpoints(None, _) => None,
        }
    }

    fn number(self) -> u32 {
        match self {
            Self::Peers(number) | Self::Endpoints(_, number) => number,
            Self::Network | Self::Service(_) | Self::Web(_) => 0,
        }
    }
}

/// Returns the ID of the proxy's part with this key. Users choose the keys, so the digest has to
/// resist collisions.
#[must_use]
pub fn web_part_id(key: &str) -> Id {
    Id::from_bytes(&Sha256::digest(key)[..16]).unwrap_or(NetworkId::MAX.0)
}

impl From<Scope> for v1::SliceScope {
    fn from(scope: Scope) -> Self {
        let kind = match scope {
            Scope::Network(_) => 1,
            Scope::IdlePeers(_) => 2,
            Scope::Local(_) => 3,
            Scope::Web => 4,
            Scope::Suspects => 5,
        };
        Self { kind, network: scope.network().map_or_else(Bytes::new, |id| id_bytes(id.0)) }
    }
}

impl TryFrom<Option<&v1::SliceScope>> for Scope {
    type Error = Fault;

    fn try_from(scope: Option<&v1::SliceScope>) -> Result<Self, Fault> {
        let scope = scope.ok_or_else(|| Fault::invalid("scope", "is missing"))?;
        let network = || wire::id(&scope.network, "scope.network");
        match scope.kind {
            1 => network().map(Self::Network),
            2 => network().map(Self::IdlePeers),
            3 => network().map(Self::Local),
            4 => Ok(Self::Web),
            5 => Ok(Self::Suspects),
            other => Err(Fault::invalid("scope.kind", format!("{other} is unknown"))),
        }
    }
}

/// The result has no body, so it removes the slice.
impl From<SliceKey> for v1::Slice {
    fn from(SliceKey { scope, item }: SliceKey) -> Self {
        let kind = match item {
            Item::Network => 1,
            Item::Peers(_) => 2,
            Item::Service(_) => 3,
            Item::Endpoints(..) => 4,
            Item::Web(_) => 5,
        };
        let id = item.id().map_or_else(Bytes::new, id_bytes);
        Self { scope: Some(scope.into()), kind, id, number: item.number(), ..Self::default() }
    }
}

impl TryFrom<&v1::Slice> for SliceKey {
    type Error = Fault;

    fn try_from(slice: &v1::Slice) -> Result<Self, Fault> {
        let item = match slice.kind {
            1 => Item::Network,
            2 => Item::Peers(slice.number),
            3 => Item::Service(wire::id(&slice.id, "slice.id")?),
            4 => Item::Endpoints(wire::optional_id(&slice.id, "slice.id")?, slice.number),
            5 => Item::Web(wire::id(&slice.id, "slice.id")?),
            other => return Err(Fault::invalid("slice.kind", format!("{other} is unknown"))),
        };
        Ok(Self { scope: slice.scope.as_ref().try_into()?, item })
    }
}
