//! Says who must respond when a caller tries a destination, and which source address it sees.
//!
//! It follows the manual, and knows only what a user can list: nodes, services and tasks.

use std::net::{IpAddr, Ipv4Addr, SocketAddr};
use std::path::PathBuf;

use super::scenario::{Families, Firewall, List, NODES, Overlay, Ports, Scenario};

/// The name and the port of the server on the clients' host.
pub(super) const OUTSIDE: &str = "outside";
pub(super) const OUTSIDE_PORT: u16 = 7000;
/// A task on the ingress network may have this client's address.
const SHARED_WITH_A_TASK: IpAddr = IpAddr::V4(Ipv4Addr::new(10, 0, 0, 3));

const IPV6_IN_IPV6_MTU_MIN: u32 = 1_280 + 70;
const SMALL_DATAGRAM_BYTES: usize = 1_000;

/// The cluster at one moment.
pub(super) struct World {
    pub scenario: Scenario,
    pub callers: Vec<Caller>,
    /// The ports that services have published earlier.
    pub closed_ports: Vec<u16>,
}

pub(super) struct Caller {
    pub kind: CallerKind,
    pub netns: PathBuf,
}

#[derive(Clone, Debug, PartialEq)]
pub(super) enum CallerKind {
    Client(IpAddr),
    Host(usize),
    Task {
        id: String,
        service: usize,
        node: usize,
    },
    /// It is on the first overlay.
    Standalone,
}

#[derive(Clone, Copy, Debug, PartialEq)]
pub(super) enum Destination {
    Port { node: usize, address: SocketAddr },
    Name { service: usize, port: u16 },
    Outside(SocketAddr),
}

#[derive(Debug, Default)]
pub(super) struct Expectation {
    /// One of these must respond. If there are none, nobody may.
    pub servers: Vec<String>,
    /// The name must not resolve.
    pub is_unknown: bool,
    /// The server sees the caller's own address, unless it is the caller.
    pub keeps_source: bool,
    /// Larger UDP payloads may be lost.
    pub datagram_bytes_max: usize,
}

impl World {
    pub(super) fn destinations(&self) -> Vec<Destination> {
        let Scenario { underlay, services, .. } = &self.scenario;
        let published = services.iter().filter(|it| it.ports != Ports::None).map(|it| it.published);

        let mut all = Vec::new();
        for port in published.chain(self.closed_ports.iter().copied()) {
            for node in NODES {
                let at = |ip| Destination::Port { node, address: SocketAddr::new(ip, port) };
                all.extend(underlay.addresses_of(node).into_iter().map(at));
            }
        }
        let names = services.iter().enumerate();
        all.extend(names.map(|(service, it)| Destination::Name { service, port: it.target }));
        let outside = |ip| Destination::Outside(SocketAddr::new(ip, OUTSIDE_PORT));
        all.extend(underlay.clients().into_iter().map(outside));
        all
    }

    /// Returns `None` for a call that makes no sense, or whose result the manual leaves open.
    pub(super) fn expect(&self, caller: &CallerKind, to: Destination) -> Option<Expectation> {
        let overlay = match caller {
            CallerKind::Task { service, .. } => Some(self.scenario.services[*service].overlay),
            CallerKind::Standalone => Some(0),
            CallerKind::Client(_) | CallerKind::Host(_) => None,
        };
        let is_confined = overlay.is_some_and(|it| self.scenario.overlays[it] == Overlay::Internal);

        match to {
            Destination::Name { service, .. } => {
                let is_neighbor = overlay? == self.scenario.services[service].overlay;
                let servers = self.tasks(service, |_| is_neighbor);
                Some(Expectation {
                    servers,
                    is_unknown: !is_neighbor,
                    keeps_source: true,
                    datagram_bytes_max: usize::MAX,
                })
            }
            _ if is_confined => Some(Expectation::default()),
            Destination::Port { node, address } => self.expect_at_port(caller, node, address),
            Destination::Outside(address) => {
                let is_hidden = is_in(overlay?, address.ip()) || address.ip() == SHARED_WITH_A_TASK;
                let servers = vec![OUTSIDE.to_owned()];
                // The outside server replies to UDP from its first address.
                let is_further = matches!(address.ip(), IpAddr::V4(it) if it.is_private());
                let datagram_bytes_max = if is_further { 0 } else { usize::MAX };
                (!is_hidden).then_some(Expectation {
                    servers,
                    is_unknown: false,
                    keeps_source: false,
                    datagram_bytes_max,
                })
            }
        }
    }

    fn expect_at_port(
        &self,
        caller: &CallerKind,
        node: usize,
        address: SocketAddr,
    ) -> Option<Expectation> {
        let client = if let CallerKind::Client(client) = caller { Some(*client) } else { None };
        if client.is_some_and(|client| client.is_ipv4() != address.is_ipv4()) {
            return None;
        }
        let Some(index) = self.service_at(Destination::Port { node, address }) else {
            return Some(Expectation::default());
        };

        if !is_admitted(&self.scenario, index, node, caller)? {
            return Some(Expectation::default());
        }

        let service = self.scenario.services[index];
        let underlay = self.scenario.underlay;
        let is_too_narrow = underlay.families == Families::V6
            && underlay.mtus.iter().any(|mtu| *mtu < IPV6_IN_IPV6_MTU_MIN);
        let cannot_learn_mtu = *caller == CallerKind::Host(node)
            || (matches!(caller, CallerKind::Host(_)) && underlay.families == Families::V6);
        // These are the manual's three limits for UDP.
        let datagram_bytes_max = if client.is_some_and(|client| is_in(service.overlay, client)) {
            0
        } else if address.is_ipv6() && (is_too_narrow || cannot_learn_mtu) {
            SMALL_DATAGRAM_BYTES
        } else {
            usize::MAX
        };

        Some(Expectation {
            servers: self.tasks(index, |on| service.ports == Ports::Mesh || on == node),
            is_unknown: false,
            keeps_source: client.is_some_and(|client| client != SHARED_WITH_A_TASK)
                || matches!(caller, CallerKind::Host(_)),
            datagram_bytes_max,
        })
    }

    pub(super) fn service_at(&self, to: Destination) -> Option<usize> {
        match to {
            Destination::Port { address, .. } => {
                self.scenario.services.iter().position(|it| it.published == address.port())
            }
            Destination::Name { service, .. } => Some(service),
            Destination::Outside(_) => None,
        }
    }

    fn tasks(&self, of: usize, is_on: impl Fn(usize) -> bool) -> Vec<String> {
        let id = |caller: &Caller| match &caller.kind {
            CallerKind::Task { id, service, node } if *service == of && is_on(*node) => {
                Some(id.clone())
            }
            _ => None,
        };
        self.callers.iter().filter_map(id).collect()
    }
}

/// A port's own list decides, and otherwise the node's firewall. The node itself is always
/// admitted. Whether a container is depends on the way that its packets take.
pub(super) fn is_admitted(
    scenario: &Scenario,
    service: usize,
    node: usize,
    caller: &CallerKind,
) -> Option<bool> {
    let is_first = *caller == CallerKind::Client(scenario.underlay.clients()[0]);
    let is_named = match (scenario.services[service].list, scenario.firewall_of(node)) {
        (List::Anyone, _) | (List::None, Firewall::None) => true,
        (List::Stranger, _) | (List::None, Firewall::Closed) => false,
        (List::FirstClient, _) | (List::None, Firewall::AdmitsFirstClient) => is_first,
        (List::None, Firewall::BansFirstClient) => !is_first,
    };
    match caller {
        CallerKind::Client(_) => Some(is_named),
        CallerKind::Host(own) => Some(is_named || *own == node),
        CallerKind::Task { .. } | CallerKind::Standalone => is_named.then_some(true),
    }
}

pub(super) fn subnet_of(overlay: usize) -> String {
    format!("10.0.{}.0/24", overlay + 1)
}

pub(super) fn is_in(overlay: usize, address: IpAddr) -> bool {
    address.to_string().starts_with(subnet_of(overlay).trim_end_matches("0/24"))
}
