//! Builds the tunnel status for metrics and diagnostics, by matching each device's peers to nodes.
//!
//! Only nodes that are in the current network map are reported.

use std::collections::BTreeMap;
use std::io;

use types::{NetworkId, NodeId};

use crate::firewall::tables::host::{CLEAR_IN, CLEAR_OUT};
use crate::firewall::tables::tunnel::STRANGE;
use crate::node::Node;
use crate::tunnel::encryption::{
    EncryptionStatus, PeerStatus, TunnelObservation, TunnelStatus, TunnelTo,
};

impl Node {
    pub(crate) fn encryption_status(&self) -> EncryptionStatus {
        let count = |counter: &'static str| {
            self.encryption.counted.get(counter).map_or(0, |(count, _)| *count)
        };
        EncryptionStatus {
            backend: self.encryption.backend,
            sends_with: self.encryption.judged.sends_with,
            tunnels: self.encryption.seen.iter().map(|seen| self.tunnel_status(seen)).collect(),
            clear_in: count(CLEAR_IN),
            clear_out: count(CLEAR_OUT),
            strange: count(STRANGE),
        }
    }

    fn tunnel_status(&self, tunnel: &TunnelObservation) -> TunnelStatus {
        let (generation, passed) = (tunnel.generation, self.encryption.seen_at.elapsed());
        let seen: BTreeMap<_, _> = tunnel.peers.iter().map(|peer| (peer.key, peer)).collect();
        let peer = |(number, node): (&u32, &netplan::TunnelNode)| {
            let mut seen = (*seen.get(node.encryption.keys.get(&generation)?)?).clone();
            seen.handshake_age = seen.handshake_age.map(|age| age.saturating_add(passed));
            let used = self.encryption.judged.uses.get(number) == Some(&generation);
            Some(PeerStatus { node: node.node, name: node.name.clone(), used, seen })
        };
        TunnelStatus {
            generation,
            peers: self.encryption.nodes.iter().filter_map(peer).collect(),
            drops: tunnel.drops.clone(),
            works: tunnel.failure.is_none(),
        }
    }

    /// Returns the current state of the tunnels to the nodes of a network.
    pub(crate) fn tunnels_to(
        &mut self,
        network: NetworkId,
        nodes: Vec<NodeId>,
    ) -> io::Result<Vec<TunnelTo>> {
        let numbers = self.look_at_ends(network)?;
        let tunnel = |id: NodeId| {
            let number = *numbers.get(&id)?;
            let node = self.encryption.nodes.get(&number)?;
            let (name, address) = (node.name.clone(), node.address);
            Some(TunnelTo { node: id, name, address, check: self.check_tunnel(number, None) })
        };
        Ok(nodes.into_iter().filter_map(tunnel).collect())
    }
}
