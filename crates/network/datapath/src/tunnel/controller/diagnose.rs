//! Describes problems with the tunnel: dropped unencrypted packets, and peers that cannot be
//! reached.
//!
//! Every packet that is counted here was dropped. Nothing is reported about a tunnel that works.

use std::collections::BTreeMap;
use std::io;
use std::time::{Duration, Instant};

use base::Millis;
use netplan::{NamespaceId, TunnelNode, link};
use types::{NetworkId, NodeId, PathCheck, TunnelCheck, encryption_port};

use crate::firewall::tables::host::{CLEAR_IN, CLEAR_OUT};
use crate::firewall::tables::tunnel::STRANGE;
use crate::state::DataPathState;
use crate::tunnel::encryption::{PeerObservation, TunnelObservation};

impl DataPathState {
    /// Describes the unencrypted packets of encrypted networks, if there were any recently.
    pub(crate) fn clear_text(&mut self) -> io::Result<Vec<String>> {
        let counts = self.host.counts()?;
        let mut all = Vec::new();
        for (counter, text) in [
            (CLEAR_IN, "this host receives unencrypted packets for encrypted networks"),
            (CLEAR_OUT, "this host tries to send unencrypted packets for encrypted networks"),
        ] {
            if self.has_risen(counter, counts.get(counter).copied().unwrap_or_default()) {
                all.push(format!("{text}: they are dropped"));
            }
        }
        self.count_unauthorized()?;
        Ok(all)
    }

    /// Counts the packets that came through the tunnel for a network that their sender is not on,
    /// and returns whether there were any recently.
    fn count_unauthorized(&mut self) -> io::Result<(u64, bool)> {
        let Some(space) = self.handles.get_mut(&NamespaceId::Tunnel) else { return Ok((0, false)) };
        let strange = space.counts()?.get(STRANGE).copied().unwrap_or_default();
        Ok((strange, self.has_risen(STRANGE, strange)))
    }

    /// Returns `true` if a counter has increased recently.
    fn has_risen(&mut self, counter: &'static str, now: u64) -> bool {
        let known = self.encryption.counted.entry(counter).or_default();
        // The counters of a recreated table start at zero.
        if now > known.0 {
            known.1 = Some(Instant::now());
        }
        known.0 = now;
        known.1.is_some_and(|at| at.elapsed() < RISEN_PERIOD)
    }
}

impl DataPathState {
    /// Adds the tunnel's state to the path results of an encrypted network.
    pub(crate) fn check_tunnels(
        &mut self,
        network: NetworkId,
        mut paths: Vec<PathCheck>,
    ) -> io::Result<Vec<PathCheck>> {
        let numbers = self.tunnel_peers_of(network)?;
        for path in &mut paths {
            let number = numbers.get(&path.node).copied();
            path.tunnel = number.map(|number| self.check_tunnel(number, Some(path)));
        }
        Ok(paths)
    }

    /// Refreshes the tunnel's state, and returns the numbers of its peers. An unencrypted network
    /// has none.
    pub(super) fn tunnel_peers_of(
        &mut self,
        network: NetworkId,
    ) -> io::Result<BTreeMap<NodeId, u32>> {
        let part = self.planner.network(network).or(self.planner.ingress());
        if !part.is_some_and(|part| part.id == network && part.encrypted) {
            return Ok(BTreeMap::new());
        }
        self.poll_tunnel(true)?;
        Ok(self.encryption.nodes.iter().map(|(number, node)| (node.node, *number)).collect())
    }

    /// `path` is the measurement of the peer's path, if there is one.
    pub(super) fn check_tunnel(&self, number: u32, path: Option<&PathCheck>) -> TunnelCheck {
        let mut check = TunnelCheck {
            backend: self.encryption.backend.unwrap_or_default(),
            ..TunnelCheck::default()
        };
        let Some(node) = self.encryption.nodes.get(&number) else { return check };
        let Some(generation) = self.encryption.decision.uses.get(&number).copied() else {
            check.problem = self.explain_missing_key(node);
            return check;
        };
        check.generation = generation;
        let tunnel = self.encryption.observed.iter().find(|seen| seen.generation == generation);
        let key = node.encryption.keys.get(&generation);
        let peer = tunnel.and_then(|tunnel| tunnel.peers.iter().find(|p| Some(&p.key) == key));
        if let Some(peer) = peer {
            let age = peer.handshake_age.filter(|age| *age < SESSION_LIFE);
            check.handshake_age = age.map(Millis::from_duration);
            check.sent_bytes = peer.sent_bytes;
            check.received_bytes = peer.received_bytes;
            check.drops.clone_from(&peer.drops);
        }
        check.problem = self.describe_problem(node, generation, (tunnel, peer), path);
        check
    }

    /// Explains why there is no common key.
    fn explain_missing_key(&self, node: &TunnelNode) -> String {
        let own = self.encryption.keys.iter().flat_map(BTreeMap::keys).copied().max();
        match own {
            None => "this node has no network encryption key yet".to_owned(),
            Some(own) if node.doubles.contains(&own) => {
                "the node has the same key as another node, which gets all the traffic: it must \
                 generate its own key"
                    .to_owned()
            }
            Some(own) => format!("the node has not published a key of generation {own} yet"),
        }
    }

    fn describe_problem(
        &self,
        node: &TunnelNode,
        generation: u32,
        (tunnel, peer): (Option<&TunnelObservation>, Option<&PeerObservation>),
        path: Option<&PathCheck>,
    ) -> String {
        let device = link::tunnel(generation);
        let Some(tunnel) = tunnel else {
            return format!("no process is serving the WireGuard device {device} on this node");
        };
        if let Some(failure) = &tunnel.failure {
            return format!("the WireGuard device {device} on this node is down: {failure}");
        }
        let Some(peer) = peer else {
            return format!(
                "the WireGuard device {device} on this node does not have the peer yet"
            );
        };
        let ports = self.planner.own().map(|own| own.encryption.ports);
        let port = encryption_port(ports.unwrap_or_default(), generation);
        let wrong: u64 =
            ["wrong-key", "unknown-peer"].iter().filter_map(|cause| tunnel.drops.get(*cause)).sum();
        if peer.handshake_age.is_none_or(|age| age >= SESSION_LIFE) {
            let doubt = match wrong {
                0 => format!("is UDP port {port} blocked at {} or on this node?", node.address),
                _ => format!(
                    "{wrong} messages with unpublished keys were dropped here: is either node \
                     using a key that was replaced?"
                ),
            };
            return format!("no handshake with the node: {doubt}");
        }
        if let Some(path) =
            path.filter(|path| path.answered > 0 && path.measured_mtu < path.wanted_mtu)
        {
            return format!(
                "packets of {} bytes are dropped, but packets of {} get through: with encryption \
                 overhead, the interface's MTU exceeds the path MTU between the nodes",
                path.wanted_mtu, path.measured_mtu
            );
        }
        String::new()
    }

    /// Describes how the devices and the namespace differ from the desired state.
    pub(crate) fn tunnel_problems(&mut self) -> io::Result<Vec<String>> {
        let Some(wanted) = self.planner.desired(NamespaceId::Tunnel) else { return Ok(Vec::new()) };
        let Some(space) = self.handles.get_mut(&NamespaceId::Tunnel) else {
            return Ok(vec!["the namespace for encrypted networks is missing".to_owned()]);
        };
        let changes = space.differences(wanted)?;
        let mut all = Vec::new();
        if !changes.is_empty() {
            let count = changes.len();
            all.push(format!(
                "{count} tunnel settings are out of date; this should be repaired within seconds"
            ));
        }
        let keys = self.encryption.keys.iter().flat_map(BTreeMap::keys);
        for name in keys.map(|generation| link::tunnel(*generation)) {
            if space.index_of(name)?.is_none() {
                all.push(format!("the device {name} for encrypted networks is missing"));
            }
        }
        let (strange, lately) = self.count_unauthorized()?;
        if lately {
            all.push(format!(
                "dropped {strange} tunnel packets from nodes that are not on the target network"
            ));
        }
        Ok(all)
    }
}

/// The longest lifetime of a WireGuard session.
const SESSION_LIFE: Duration = Duration::from_secs(180);

/// How long a problem is reported after its last packet.
const RISEN_PERIOD: Duration = Duration::from_secs(300);
