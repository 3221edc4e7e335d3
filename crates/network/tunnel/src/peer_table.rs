//! Looks up peers by tunnel address, protocol index or public key.
//!
//! A table is immutable and is replaced as a whole. Threads notice a new one by its generation
//! number.

use std::collections::{HashMap, HashSet};
use std::net::Ipv4Addr;
use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};

use parking_lot::RwLock;

use crate::TunnelError;
use crate::key::PublicKey;
use crate::peer::{Peer, PeerConfig};

/// One generation of peers.
#[derive(Default)]
pub(crate) struct PeerTable {
    pub(crate) peers: Vec<Arc<Peer>>,
    by_address: HashMap<Ipv4Addr, Arc<Peer>>,
    by_index: HashMap<u32, Arc<Peer>>,
    by_key: HashMap<PublicKey, Arc<Peer>>,
}

impl PeerTable {
    pub(crate) fn new(peers: Vec<Arc<Peer>>) -> Self {
        let mut table = Self::default();
        for peer in &peers {
            table.by_address.insert(peer.config.address, Arc::clone(peer));
            table.by_index.insert(peer.index, Arc::clone(peer));
            table.by_key.insert(peer.config.key, Arc::clone(peer));
        }
        table.peers = peers;
        table
    }

    pub(crate) fn by_address(&self, address: Ipv4Addr) -> Option<&Arc<Peer>> {
        self.by_address.get(&address)
    }

    /// Finds a peer by a message's receiver index, whose lowest byte counts sessions.
    pub(crate) fn by_receiver(&self, receiver: u32) -> Option<&Arc<Peer>> {
        self.by_index.get(&(receiver >> 8))
    }

    pub(crate) fn by_key(&self, key: &PublicKey) -> Option<&Arc<Peer>> {
        self.by_key.get(key)
    }
}

/// Holds the newest table.
#[derive(Default)]
pub(crate) struct SharedPeerTable {
    generation: AtomicU64,
    newest: RwLock<Arc<PeerTable>>,
}

impl SharedPeerTable {
    pub(crate) fn newest(&self) -> Arc<PeerTable> {
        Arc::clone(&self.newest.read())
    }

    pub(crate) fn replace(&self, table: PeerTable) {
        *self.newest.write() = Arc::new(table);
        self.generation.fetch_add(1, Ordering::Release);
    }
}

/// A thread's reference to the newest table, which costs one atomic load per access.
pub(crate) struct CachedPeerTable {
    generation: u64,
    table: Arc<PeerTable>,
}

impl CachedPeerTable {
    pub(crate) fn new(tables: &SharedPeerTable) -> Self {
        let generation = tables.generation.load(Ordering::Acquire);
        Self { generation, table: tables.newest() }
    }

    pub(crate) fn table(&mut self, tables: &SharedPeerTable) -> &Arc<PeerTable> {
        let generation = tables.generation.load(Ordering::Acquire);
        if generation != self.generation {
            self.generation = generation;
            self.table = tables.newest();
        }
        &self.table
    }
}

/// Rejects peers that could not be told apart.
pub(crate) fn check_peers(
    peers: &[PeerConfig],
    own_key: PublicKey,
    own_address: Ipv4Addr,
) -> Result<(), TunnelError> {
    if peers.len() > PEERS_MAX {
        return Err(TunnelError::TooManyPeers { most: PEERS_MAX });
    }
    let mut keys = HashSet::from([own_key]);
    let mut addresses = HashSet::from([own_address]);
    for peer in peers {
        if !keys.insert(peer.key) {
            return Err(TunnelError::SameKey { key: peer.key });
        }
        if !addresses.insert(peer.address) {
            return Err(TunnelError::SameAddress { address: peer.address });
        }
    }
    Ok(())
}

/// More than the nodes of the largest cluster.
const PEERS_MAX: usize = 20_000;
