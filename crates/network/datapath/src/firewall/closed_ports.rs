//! Reports the published ports that the host's firewall closes, and those that bypass it.

use std::collections::{BTreeMap, BTreeSet};
use std::net::IpAddr;
use std::sync::Arc;

use linux_net::netns::enter;
use linux_net::nft::evaluate::Link;
use linux_net::nft::{V4_ONLY, V6_ONLY};
use linux_net::sysctl;
use netplan::{
    AddressSet, Entrance, HostFirewall, HostPortPlan, LocalContainer, LocalLink, NetworkPlanner,
    Publication, serves_family,
};
use serde::{Deserialize, Serialize};
use types::PortProtocol;
use types::port_access::{Audience, ClosedBy, ClosedPort, PortKey};

use super::admission::{Closer, Door, FirewallView, is_most};
use super::blockers::Backend;
use crate::state::DataPathState;
use crate::{DataPath, DataPathError};

/// A port that is about to be published.
#[derive(Clone, Debug, Serialize, Deserialize)]
pub struct FirewallQuery {
    pub protocol: PortProtocol,
    /// Zero if Shoal will pick one.
    pub published: u16,
    pub target: u16,
    /// An address, an interface, or empty for all addresses.
    pub host: String,
    pub follows_firewall: bool,
    /// The number that the managers would pick, unless the kernel does.
    pub picked: Option<u16>,
}

/// The way that a published port's packets take through the host.
#[derive(Clone, Copy)]
struct PortRoute<'a> {
    port: (PortProtocol, u16),
    host: &'a str,
    /// The link that they are forwarded to, unless they go through the mesh.
    bridge: Option<&'a LocalLink>,
    forwarded_port: u16,
}

/// The blockers by the classes of a route's ports, its host and its bridge's link. A range can have
/// thousands of ports.
type KnownBlockers<'a> = BTreeMap<(PortProtocol, [u16; 2], String, String), Vec<Closer<'a>>>;

/// How many of the other hosts the firewall admits to a port.
enum Reach<'a> {
    Most,
    Some,
    /// It is closed at this door, and at all the others.
    Nobody(&'a Door),
}

impl DataPath {
    /// Says how to open each port that the firewall would close. `container` is the plan of the
    /// standalone container that they belong to, if any.
    pub async fn closed_ports(
        &self,
        ports: Vec<FirewallQuery>,
        container: Option<LocalContainer>,
    ) -> Result<Vec<Option<ClosedPort>>, DataPathError> {
        self.with_node("cannot read the firewall", move |node| {
            node.apply_firewall()?;
            let plan = |FirewallQuery { protocol, published, target, host, .. }| HostPortPlan {
                protocol,
                published,
                target,
                host,
            };
            let bridge = container.and_then(|container| {
                let host_ports = ports.iter().cloned().map(plan).collect();
                node.expected_port_link(LocalContainer { host_ports, ..container })
            });
            let is_picked = ports.iter().any(|port| port.published == 0);
            let range = is_picked.then(|| enter(&node.namespace, sysctl::ephemeral_ports));
            let range = range.transpose()?.unwrap_or_default();
            let known = &mut KnownBlockers::new();
            Ok(ports
                .iter()
                .map(|port| node.would_close(port, bridge.as_ref(), &range, known))
                .collect())
        })
        .await
    }
}

impl DataPathState {
    fn would_close<'a>(
        &'a self,
        query: &FirewallQuery,
        bridge: Option<&LocalLink>,
        ephemeral_range: &[u16],
        known: &mut KnownBlockers<'a>,
    ) -> Option<ClosedPort> {
        let view = self.firewall.view.as_ref()?;
        let FirewallQuery { protocol, published, target, ref host, .. } = *query;
        let mut closed = |port: u16| {
            let forwarded_port = if bridge.is_some() { target } else { port };
            let entrances = view.entrances(protocol, port, forwarded_port);
            let route = PortRoute { port: (protocol, port), host, bridge, forwarded_port };
            self.closure(route, entrances.filter(|_| query.follows_firewall), known)
        };
        let candidates = match published {
            0 if query.picked.is_some() => query.picked.as_slice(),
            0 => ephemeral_range,
            port => return closed(port),
        };
        let (port, mut closed) = candidates.iter().find_map(|port| Some((port, closed(*port)?)))?;
        // Another port may be picked.
        if closed.fix.contains(&port.to_string()) {
            "publish a fixed port and allow it in the firewall".clone_into(&mut closed.fix);
        }
        Some(closed)
    }

    /// Says why nobody reaches a port. `entrances` are `None` unless the input rules restrict it.
    fn closure<'a>(
        &'a self,
        route: PortRoute<'_>,
        entrances: Option<Arc<[Entrance]>>,
        known: &mut KnownBlockers<'a>,
    ) -> Option<ClosedPort> {
        let view = self.firewall.view.as_ref()?;
        let (protocol, port) = route.port;
        let classes = [port, route.forwarded_port].map(|port| view.class_of(port));
        let link = route.bridge.map(|link| link.link.clone()).unwrap_or_default();
        let blockers = known
            .entry((protocol, classes, route.host.to_owned(), link))
            .or_insert_with(|| self.blockers(view, route));

        let unblock = |it: &Closer<'_>| it.way_to_unblock(route.port, &self.exit_of(route));
        let mut fixes = Vec::from_iter(blockers.iter().map(unblock));
        if let Reach::Nobody(door) = view.reach(&self.planner, entrances, route.port, route.host) {
            fixes.push(view.way_to_open(door, protocol, port));
        }
        let cause = if blockers.is_empty() { ClosedBy::InputRules } else { ClosedBy::Blocker };
        (!fixes.is_empty()).then(|| ClosedPort { cause, fix: fixes.join(" and ") })
    }

    /// Returns the name of the link over which the port's packets leave the host.
    fn exit_of(&self, route: PortRoute<'_>) -> String {
        let network = route.bridge.and_then(|link| self.local.of_link(link));
        network.map_or_else(|| self.names.gateway.clone(), |it| self.names.local_device(&it))
    }

    /// Returns the blockers at one of a port's doors, if every door has some.
    fn blockers<'a>(&self, view: &'a FirewallView, route: PortRoute<'_>) -> Vec<Closer<'a>> {
        let is_bound = bound_doors(&self.planner, route.port, route.host);
        let mut doors = Vec::from_iter(view.doors.iter().filter(|door| is_bound(door)));
        if doors.iter().any(|door| door.address.is_ipv4()) {
            doors.retain(|door| door.address.is_ipv4());
        }

        let name = self.exit_of(route);
        let link = Link { index: self.host.links().get(&name).copied().unwrap_or_default(), name };
        let at_door = |door: &Door| {
            let address = match (route.bridge, door.address) {
                (Some(link), IpAddr::V4(_)) => link.v4.map(IpAddr::V4),
                (Some(link), IpAddr::V6(_)) => link.v6.map(IpAddr::V6),
                (None, IpAddr::V4(_)) => Some(self.links.mesh_v4().into()),
                (None, IpAddr::V6(_)) => Some(self.links.mesh_v6().into()),
            };
            let backend = Backend { link: link.clone(), address, port: route.forwarded_port };
            Some(view.blockers(door, route.port, &backend)).filter(|all| !all.is_empty())
        };
        let all = doors.into_iter().map(at_door).collect::<Option<Vec<_>>>();
        all.into_iter().flatten().next().unwrap_or_default()
    }

    /// Describes the ports that the firewall closes to everybody for this cause.
    pub(crate) fn closed_ports(&self, cause: ClosedBy) -> Option<String> {
        let view = self.firewall.view.as_ref()?;
        let mut known = KnownBlockers::new();
        let mut all = self.planner.publications().filter_map(|port| {
            let route = PortRoute {
                port: (port.protocol, port.published),
                host: port.host,
                bridge: port.bridge(),
                forwarded_port: port.forwarded_port(),
            };
            let closed = self.closure(route, self.planner.entrances_of(&port), &mut known)?;
            (closed.cause == cause).then_some((port, closed.fix))
        });
        let (port, fix) = all.next()?;

        let is_open_over_v6 = |door: &Door| {
            door.is_front && door.address.is_ipv6() && serves_family(port.host, door.address)
        };
        let detail = match cause {
            ClosedBy::InputRules
                if view.only_filters_v4(port.protocol)
                    && view.doors.iter().any(is_open_over_v6) =>
            {
                ", but only over IPv4"
            }
            ClosedBy::InputRules | ClosedBy::Blocker => "",
        };
        let ports = describe(&port, all.count());
        Some(format!("the firewall closes {ports}{detail}; to open it, {fix}"))
    }

    /// Describes the exempt ports that the firewall would restrict.
    pub(crate) fn bypassing_ports(&self) -> Option<String> {
        let view = self.firewall.view.as_ref()?;
        let mut all = self.planner.publications().filter(|port| {
            let Publication { protocol, published, host, .. } = *port;
            let entrances = || view.entrances(protocol, published, port.forwarded_port());
            let reach = || view.reach(&self.planner, entrances(), (protocol, published), host);
            *port.audience() == Audience::Exempt && !matches!(reach(), Reach::Most)
        });
        let ports = describe(&all.next()?, all.count());
        Some(format!("anyone can bypass the firewall on {ports}, as before the upgrade or import"))
    }
}

/// Returns a test for the doors by which other hosts are meant to reach a port.
fn bound_doors(
    planner: &NetworkPlanner,
    (protocol, port): (PortProtocol, u16),
    host: &str,
) -> impl Fn(&Door) -> bool {
    let bindings = planner.requested_bindings(protocol, port, host);
    move |door: &Door| {
        door.is_front
            && serves_family(host, door.address)
            && bindings.iter().any(|it| it.address.is_none_or(|own| own == door.address))
    }
}

fn describe(port: &Publication<'_>, others: usize) -> String {
    let first = format!("{} of {}", PortKey::new(port.protocol, port.published, 0), port.owner);
    if others == 0 { first } else { format!("{first} and {others} more") }
}

impl FirewallView {
    fn reach(
        &self,
        planner: &NetworkPlanner,
        entrances: Option<Arc<[Entrance]>>,
        (protocol, port): (PortProtocol, u16),
        host: &str,
    ) -> Reach<'_> {
        let Some(entrances) = entrances else { return Reach::Most };
        let is_bound = bound_doors(planner, (protocol, port), host);
        let doors = self.doors.iter().zip(entrances.iter().map(|it| &it.sources));
        let mut doors = Vec::from_iter(doors.filter(|(door, _)| is_bound(door)));

        // Many hosts have rules only for IPv4. A port that these close counts as closed.
        let is_closed_by_v4_table = |(door, sources): &(&Door, &Arc<AddressSet>)| {
            let is_v4_table = |closer: &Closer<'_>| closer.chain.family == V4_ONLY;
            let is_alone = |all: Vec<Closer<'_>>| !all.is_empty() && all.iter().all(is_v4_table);
            door.address.is_ipv4()
                && sources.is_empty()
                && is_alone(self.closers(door, protocol, port))
        };
        if self.only_filters_v4(protocol)
            || doors.iter().any(is_closed_by_v4_table) && !self.has_closed_v6_table(protocol)
        {
            doors.retain(|(door, _)| door.address.is_ipv4());
        }

        if doors.iter().all(|(door, sources)| is_most(sources, door.address)) {
            Reach::Most
        } else if doors.iter().all(|(_, sources)| sources.is_empty()) {
            Reach::Nobody(doors[0].0)
        } else {
            Reach::Some
        }
    }

    fn only_filters_v4(&self, protocol: PortProtocol) -> bool {
        let any_port = self.entrances(protocol, 0, 0).unwrap_or_default();
        any_port.iter().all(|it| it.address.is_ipv4() || is_most(&it.sources, it.address))
    }

    fn has_closed_v6_table(&self, protocol: PortProtocol) -> bool {
        let doors = self.doors.iter().filter(|door| door.address.is_ipv6());
        let mut closers = doors.flat_map(|door| self.closers(door, protocol, 0));
        closers.any(|closer| closer.chain.family == V6_ONLY)
    }

    fn way_to_open(&self, door: &Door, protocol: PortProtocol, port: u16) -> String {
        if let (_, Some(chain)) = self.entrance(door, protocol, port, port) {
            return format!(
                "replace the ban that Shoal can't apply from chain {chain} with one that tests no \
                 mark, in a prerouting chain with priority raw"
            );
        }

        let mut closers = self.closers(door, protocol, port);
        if closers.is_empty() {
            // Each chain admits some sources, but none passes them all.
            closers.extend(self.through_input(door, protocol, port).closer);
        }
        let ways = BTreeSet::from_iter(closers.iter().map(|it| it.way_to_allow(protocol, port)));
        let ways = ways.into_iter().reduce(|all, way| format!("{all} and {way}"));
        ways.unwrap_or_else(|| "allow it in the firewall".to_owned())
    }
}
