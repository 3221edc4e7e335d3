//! Configures netd's tunnel to other sites, and describes its paths.

use std::fs;
use std::net::{IpAddr, Ipv4Addr, SocketAddr};
use std::time::Duration;

use base::Millis;
use datapath::UserSpaceTunnel;
use futures::future::BoxFuture;
use interfaces::network::NodeNetworking as _;
use interfaces::peers::{SiteTunnel, TunnelSocket};
use interfaces::runtime::RuntimeError;
use ipnet::IpNet;
use tokio::sync::watch;
use tokio::time::Instant;
use traversal::{Obstacle, PathStatus, Route, Settings, is_private};
use types::site::{FarMap, FarPeer, PeerPath, RELAY};
use types::{EncryptionBackend, NetworkCheck, NetworkId, NodeId, TunnelCheck};

use super::NodeNetwork;

/// netd knows its tunnels by their key's generation. This one keeps its ID when its key changes.
pub(super) const FAR_TUNNEL: u32 = u32::MAX;
/// The check's own probes make an idle pair look for a direct path, which gets this long.
const SEARCH_TIME: Duration = Duration::from_secs(5);

/// What the tunnel needs besides the network map.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub(super) struct SiteHints {
    /// The addresses that this node has joined by. They may lead to any manager.
    pub entries: Vec<SocketAddr>,
    pub routes: Vec<IpNet>,
}

/// A relay that this node should connect to over TCP, because UDP doesn't reach it.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct TcpRelay {
    pub node: NodeId,
    pub address: SocketAddr,
    /// Where netd listens, and the datagram that tells it about the connection.
    pub netd: SocketAddr,
    pub announcement: [u8; 4],
}

/// Fills in the peers and the settings, if this is the tunnel between sites.
pub(super) fn configure(
    config: &mut netd::TunnelConfig,
    tunnel: &UserSpaceTunnel,
    hints: &SiteHints,
) {
    let Some(far) = &tunnel.far else { return };
    let peer = |peer: &FarPeer| {
        Some(netd::TunnelPeer {
            number: peer.number,
            key: peer.key?,
            endpoint: peer.endpoint,
            address: datapath::tunnel_address(peer.number),
            keepalive: false,
        })
    };
    let relays = far.map.peers.iter().filter(|peer| peer.is_relay);
    let entries = |peer: &FarPeer| if peer.is_manager { hints.entries.clone() } else { Vec::new() };
    config.generation = FAR_TUNNEL;
    config.peers = far.map.peers.iter().filter_map(peer).collect();
    config.far = Some(Settings {
        is_relay: far.map.is_relay,
        relays: relays.map(|peer| (peer.number, entries(peer))).collect(),
        local: far.addresses.iter().map(|address| (*address, far.map.port).into()).collect(),
        routes: hints.routes.clone(),
    });
}

fn find(status: &netd::TunnelStatus, number: u32) -> Option<&PathStatus> {
    let at = status.paths.binary_search_by_key(&number, |path| path.number);
    status.paths.get(at.ok()?)
}

/// A private address alone proves nothing. It may be that of the peer's router, or lie beyond this
/// node's router.
fn is_same_lan(to: IpAddr, peer_address: Option<IpAddr>, routes: &[IpNet]) -> bool {
    let to = to.to_canonical();
    let is_translated = peer_address.is_some_and(|own| own != to && own.is_ipv4() == to.is_ipv4());
    is_private(to) && !is_translated && routes.iter().any(|net| net.contains(&to))
}

fn describe(
    map: &FarMap,
    status: &netd::TunnelStatus,
    peer: &FarPeer,
    routes: &[IpNet],
) -> PeerPath {
    let found = find(status, peer.number);
    let is_tcp = |route| matches!(route, Some(Route::Direct(to)) if to.ip().is_loopback());
    let path = match found.and_then(|it| it.route) {
        None => NO_PATH.to_owned(),
        route if is_tcp(route) => "direct (TCP)".to_owned(),
        Some(Route::Direct(to)) if is_same_lan(to.ip(), peer.address, routes) => {
            "direct, same LAN".to_owned()
        }
        Some(Route::Direct(_)) => "direct".to_owned(),
        Some(Route::Relay(number)) => {
            let relay = map.peers.iter().find(|it| it.number == number);
            let suffix =
                if is_tcp(find(status, number).and_then(|it| it.route)) { " (TCP)" } else { "" };
            format!("relay {}{suffix}", relay.map_or("", |it| &it.name))
        }
    };
    let name = &peer.name;
    let reason = match (&status.failure, found.map(|it| it.obstacle)) {
        (Some(failure), None) => format!("the tunnel on this node is down: {failure}"),
        (None, None) if peer.key.is_none() => format!("{name} has not published a key yet"),
        (None, None) => "the tunnel on this node is starting".to_owned(),
        (_, Some(None)) => String::new(),
        _ if path == NO_PATH => explain_silence(map, peer),
        (_, Some(Some(Obstacle::Idle))) => IDLE.to_owned(),
        (_, Some(Some(Obstacle::Searching))) => SEARCHING.to_owned(),
        (_, Some(Some(Obstacle::NoUdpHere))) => "UDP from this node reaches no relay".to_owned(),
        (_, Some(Some(Obstacle::NoUdpThere))) => format!("UDP from {name} reaches no relay"),
        (_, Some(Some(Obstacle::Family))) => "one node only has IPv4, the other IPv6".to_owned(),
        (_, Some(Some(Obstacle::Nat))) => "NAT or a firewall prevents a direct path".to_owned(),
    };
    let round_trip_ms = found.and_then(|it| it.round_trip).map(|time| time.0);
    PeerPath { peer_id: peer.node.to_string(), peer: name.clone(), path, reason, round_trip_ms }
}

fn explain_silence(map: &FarMap, peer: &FarPeer) -> String {
    let name = &peer.name;
    let port = peer.endpoint.map_or(map.port, |it| it.port());
    let others = map.peers.iter().filter(|it| it.is_relay).map(|it| it.name.as_str());
    let relays: Vec<&str> = map.is_relay.then_some("this node").into_iter().chain(others).collect();
    if relays.is_empty() {
        return format!(
            "{name} does not respond directly, and there is no relay; remove the label \
             {RELAY}=false from a manager"
        );
    }
    format!(
        "{name} does not respond, directly or through a relay; both nodes must reach port {port} \
         on one of the relays ({}), which the label {RELAY} chooses",
        relays.join(", ")
    )
}

const NO_PATH: &str = "none";
const IDLE: &str = "idle pairs don't keep a direct path";
const SEARCHING: &str = "looking for a direct path";

fn tunnel_check(
    map: &FarMap,
    status: &netd::TunnelStatus,
    peer: &FarPeer,
    routes: &[IpNet],
) -> TunnelCheck {
    let PeerPath { path, reason, .. } = describe(map, status, peer, routes);
    let session = status.peers.iter().find(|it| Some(it.key) == peer.key);
    TunnelCheck {
        backend: EncryptionBackend::UserSpace,
        handshake_age: session.and_then(|it| it.handshake_age).map(Millis::from_duration),
        sent_bytes: session.map_or(0, |it| it.traffic.sent_bytes),
        received_bytes: session.map_or(0, |it| it.traffic.received_bytes),
        drops: session.map(|it| it.drops.clone()).unwrap_or_default(),
        problem: if path == NO_PATH { format!("no path: {reason}") } else { String::new() },
        path,
        reason,
        ..TunnelCheck::default()
    }
}

impl NodeNetwork {
    /// Sets the addresses that this node has joined by, which may differ from the advertised ones.
    pub fn set_entry_addresses(&self, entries: Vec<SocketAddr>) {
        self.site_hints
            .send_if_modified(|it| std::mem::replace(&mut it.entries, entries) != it.entries);
    }

    /// Sets the networks that the host has a route to.
    pub fn set_host_routes(&self, routes: &[IpNet]) {
        self.site_hints
            .send_if_modified(|it| std::mem::replace(&mut it.routes, routes.to_vec()) != routes);
    }

    /// Watches the relays that need a TCP connection.
    #[must_use]
    pub fn tcp_relays(&self) -> watch::Receiver<Vec<TcpRelay>> {
        self.tcp_relays.subscribe()
    }

    fn far_map(&self) -> Option<FarMap> {
        self.path.tunnels().borrow().iter().find_map(|it| Some(it.far.as_ref()?.map.clone()))
    }

    pub(super) fn update_tcp_relays(&self, status: Option<&netd::TunnelStatus>) {
        let map = self.far_map().unwrap_or_default();
        // While netd restarts, the connections stay as they are.
        let Some(status) = status.filter(|it| !it.paths.is_empty()) else {
            self.tcp_relays.send_if_modified(|known| {
                map.peers.is_empty() && !std::mem::take(known).is_empty()
            });
            return;
        };
        let relay = |peer: &FarPeer| {
            find(status, peer.number)
                .filter(|it| it.needs_tcp && peer.is_relay && peer.is_manager)?;
            Some(TcpRelay {
                node: peer.node,
                address: peer.endpoint?,
                netd: (std::net::Ipv4Addr::LOCALHOST, map.port).into(),
                announcement: traversal::datagram::Header::Stream(peer.number).to_bytes(),
            })
        };
        let wanted: Vec<_> = map.peers.iter().filter_map(relay).collect();
        self.tcp_relays.send_if_modified(|known| std::mem::replace(known, wanted) != *known);
    }

    async fn far_status(&self) -> Option<(FarMap, netd::TunnelStatus)> {
        let map = self.far_map()?;
        let status = match self.netd.tunnels().await {
            Ok(all) => all.into_iter().find(|it| it.generation == FAR_TUNNEL).unwrap_or_default(),
            Err(error) => {
                netd::TunnelStatus { failure: Some(error.to_string()), ..Default::default() }
            }
        };
        Some((map, status))
    }

    /// Returns the current paths to the nodes in other sites.
    pub async fn far_paths(&self) -> Vec<PeerPath> {
        let Some((map, status)) = self.far_status().await else { return Vec::new() };
        let routes = self.site_hints.borrow().routes.clone();
        map.peers
            .iter()
            .filter(|peer| peer.is_far)
            .map(|peer| describe(&map, &status, peer, &routes))
            .collect()
    }

    /// Returns the bytes that this node has relayed between others, if it has such a tunnel.
    pub async fn relayed_bytes(&self) -> Option<u64> {
        self.far_status().await.map(|(_, status)| status.relayed_bytes)
    }

    /// Checks a network, and adds the path to each peer in another site.
    pub(super) async fn diagnose_with_sites(
        &self,
        network: NetworkId,
    ) -> Result<NetworkCheck, RuntimeError> {
        let deadline = Instant::now() + SEARCH_TIME;
        loop {
            let mut check = self.path.diagnose(network).await?;
            let Some((map, status)) = self.far_status().await else { return Ok(check) };
            let routes = self.site_hints.borrow().routes.clone();
            let mut may_improve = false;
            for path in &mut check.paths {
                let Some(peer) = map.peers.iter().find(|it| it.is_far && it.node == path.node)
                else {
                    continue;
                };
                let tunnel = path.tunnel.insert(tunnel_check(&map, &status, peer, &routes));
                may_improve |= path.answered > 0 && [IDLE, SEARCHING].contains(&&*tunnel.reason);
            }
            if !may_improve || Instant::now() >= deadline {
                return Ok(check);
            }
        }
    }
}

impl NodeNetwork {
    /// Returns the addresses of this node and of a far one in the tunnel between sites.
    fn tunnel_addresses(&self, node: NodeId) -> Option<(Ipv4Addr, Ipv4Addr)> {
        // The tunnel outlives the daemon, but the next daemon has no map until a manager sends one.
        let file = self.far_peers_dir.join(node.to_string());
        let stored = fs::read_to_string(&file).unwrap_or_default();
        if self.parts.lock().is_none() {
            let (own, peer) = stored.split_once(' ')?;
            return own.parse().ok().zip(peer.parse().ok());
        }

        let (own, peer) = self.path.tunnels().borrow().iter().find_map(|tunnel| {
            let mut peers = tunnel.far.as_ref()?.map.peers.iter();
            let number = peers.find(|it| it.is_far && it.node == node)?.number;
            Some((tunnel.address, datapath::tunnel_address(number)))
        })?;

        let text = format!("{own} {peer}");
        if text != stored
            && let Err(error) =
                fs::create_dir_all(&self.far_peers_dir).and_then(|()| fs::write(file, text))
        {
            tracing::debug!(node.id = %node, %error, "cannot record a tunnel address");
        }
        Some((own, peer))
    }
}

impl SiteTunnel for NodeNetwork {
    fn socket_for(&self, node: NodeId) -> BoxFuture<'_, Option<TunnelSocket>> {
        Box::pin(async move {
            let (own, peer) = self.tunnel_addresses(node)?;
            let socket = self.path.tunnel_socket().await.ok()?;
            Some(TunnelSocket { socket, own, peer })
        })
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_path_through_nat_is_not_on_the_same_lan() {
        // The path's destination, the peer's own address, and this host's subnet.
        for (to, peer, subnet, expected) in [
            ("192.168.1.3", "192.168.1.3", "192.168.1.0/24", true),
            ("fd00::3", "192.168.1.3", "fd00::/64", true),
            ("10.20.0.1", "10.20.0.1", "192.168.1.0/24", false),
            ("10.20.0.2", "192.168.1.3", "10.20.0.0/24", false),
        ] {
            let routes: [IpNet; 1] = [subnet.parse().unwrap()];
            assert_eq!(
                is_same_lan(to.parse().unwrap(), peer.parse().ok(), &routes),
                expected,
                "{to}"
            );
        }
    }
}
