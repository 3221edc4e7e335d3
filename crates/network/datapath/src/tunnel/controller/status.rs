//! Builds the tunnel status for metrics and diagnostics, by matching each device's peers to nodes.
//!
//! Only nodes that are in the current network map are reported.

use std::collections::BTreeMap;
use std::io;

use types::{NetworkId, NodeId};

use crate::firewall::tables::host::{CLEAR_IN, CLEAR_OUT};
use crate::firewall::tables::tunnel::STRANGE;
use crate::state::DataPathState;
use crate::tunnel::encryption::{
    EncryptionStatus, PeerStatus, TunnelCheckResult, TunnelObservation, TunnelStatus,
};

impl DataPathState {
    pub(crate) fn encryption_status(&self) -> EncryptionStatus {
        let count = |counter: &'static str| {
            self.encryption.counted.get(counter).map_or(0, |(count, _)| *count)
        };
        EncryptionStatus {
            backend: self.encryption.backend,
            sends_with: self.encryption.decision.sends_with,
            tunnels: self.encryption.observed.iter().map(|seen| self.tunnel_status(seen)).collect(),
            clear_in: count(CLEAR_IN),
            clear_out: count(CLEAR_OUT),
            strange: count(STRANGE),
        }
    }

    fn tunnel_status(&self, tunnel: &TunnelObservation) -> TunnelStatus {
        let generation = tunnel.generation;
        let passed = self.encryption.observed_at.elapsed();
        let observation: BTreeMap<_, _> =
            tunnel.peers.iter().map(|peer| (peer.key, peer)).collect();
        let peer = |(number, node): (&u32, &netplan::TunnelNode)| {
            let mut observation =
                (*observation.get(node.encryption.keys.get(&generation)?)?).clone();
            observation.handshake_age =
                observation.handshake_age.map(|age| age.saturating_add(passed));
            let used = self.encryption.decision.uses.get(number) == Some(&generation);
            Some(PeerStatus { node: node.node, name: node.name.clone(), used, observation })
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
    ) -> io::Result<Vec<TunnelCheckResult>> {
        let numbers = self.tunnel_peers_of(network)?;
        let tunnel = |id: NodeId| {
            let number = *numbers.get(&id)?;
            let node = self.encryption.nodes.get(&number)?;
            let name = node.name.clone();
            let address = node.address;
            Some(TunnelCheckResult {
                node: id,
                name,
                address,
                check: self.check_tunnel(number, None),
            })
        };
        Ok(nodes.into_iter().filter_map(tunnel).collect())
    }
}
