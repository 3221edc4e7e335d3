//! Reports the published ports that the host's firewall closes, and those that bypass it.

use std::net::IpAddr;
use std::sync::Arc;

use linux_net::nft::table::BaseChain;
use linux_net::nft::{INET, V6_ONLY};
use netplan::{Entrance, HostFirewall, NetworkPlanner, Publication, serves_family};
use serde::{Deserialize, Serialize};
use types::PortProtocol;
use types::port_access::{Audience, PortKey};

use super::admission::{Closer, Door, FirewallView, is_most};
use super::host_firewall::FIREWALLD;
use super::iptables_legacy::LEGACY_PREFIX;
use crate::host::{FirewallKind, UFW_CHAIN};
use crate::state::DataPathState;
use crate::{DataPath, DataPathError};

/// Stand in for a port that hasn't been picked yet, by the managers or by the kernel.
const PICKED_PORTS: [u16; 2] = [30_000, 49_152];

/// A port that is about to be published.
#[derive(Clone, Debug, Serialize, Deserialize)]
pub struct FirewallQuery {
    pub port: PortKey,
    /// An address, an interface, or empty for all addresses.
    pub host: String,
    /// The container's port, if the host will forward to that.
    pub target: Option<u16>,
}

/// How many of the other hosts the firewall admits to a port.
enum Reach<'a> {
    Most,
    Some,
    /// It is closed at this door, and at all the others.
    Nobody(&'a Door),
}

impl DataPath {
    /// Says how to open each port that the firewall would close, as in "run `ufw allow 80/tcp`".
    pub async fn closed_ports(
        &self,
        ports: Vec<FirewallQuery>,
    ) -> Result<Vec<Option<String>>, DataPathError> {
        self.with_node("cannot read the firewall", move |node| {
            node.apply_firewall()?;
            Ok(ports.iter().map(|port| node.way_to_open(port)).collect())
        })
        .await
    }
}

impl DataPathState {
    fn way_to_open(&self, query: &FirewallQuery) -> Option<String> {
        let view = self.firewall.view.as_ref()?;
        let PortKey { protocol, published, .. } = query.port;
        let closed_door = |port: u16| {
            let entrances = view.entrances(protocol, port, query.target.unwrap_or(port));
            match view.reach(&self.planner, entrances, (protocol, port), &query.host) {
                Reach::Nobody(door) => Some(door),
                Reach::Most | Reach::Some => None,
            }
        };
        match published {
            0 => PICKED_PORTS
                .iter()
                .all(|port| closed_door(*port).is_some())
                .then(|| "publish a fixed port and allow it in the firewall".to_owned()),
            port => {
                closed_door(port).map(|door| view.way_to_open(door, protocol, port)).or_else(|| {
                    // A new container's address isn't known yet.
                    let backend = |is_v6: bool| match query.target {
                        Some(target) => (None, target),
                        None => (Some(self.mesh_address(is_v6)), port),
                    };
                    self.way_past_late_chain((protocol, port), &query.host, backend)
                })
            }
        }
    }

    /// Says how to open a port that a prerouting chain closes because of its translation. `backend`
    /// returns the address and the port after that, for IPv6 or IPv4.
    fn way_past_late_chain(
        &self,
        port: (PortProtocol, u16),
        host: &str,
        backend: impl Fn(bool) -> (Option<IpAddr>, u16),
    ) -> Option<String> {
        let view = self.firewall.view.as_ref()?;
        let is_bound = bound_doors(&self.planner, port, host);
        let mut doors = Vec::from_iter(view.doors.iter().filter(|door| is_bound(door)));
        if doors.iter().any(|door| door.address.is_ipv4()) {
            doors.retain(|door| door.address.is_ipv4());
        }

        let closer = |door: &Door| view.late_closer(door, port, backend(door.address.is_ipv6()));
        let closers = doors.into_iter().map(closer).collect::<Option<Vec<_>>>()?;
        Some(format!("run `{}`", nft_command(closers.first()?, "ct status dnat")))
    }

    fn mesh_address(&self, is_v6: bool) -> IpAddr {
        if is_v6 { self.links.mesh_v6().into() } else { self.links.mesh_v4().into() }
    }

    /// Describes the ports that a prerouting chain closes, even if they have a list.
    pub(crate) fn ports_closed_late(&self) -> Option<String> {
        let mut all = self.planner.publications().filter_map(|port| {
            let backend = |is_v6: bool| {
                let address = match port.bridge() {
                    Some(link) if is_v6 => link.v6.map(IpAddr::V6),
                    Some(link) => link.v4.map(IpAddr::V4),
                    None => Some(self.mesh_address(is_v6)),
                };
                (address, port.forwarded_port())
            };
            let fix = self.way_past_late_chain((port.protocol, port.published), port.host, backend);
            Some((port, fix?))
        });
        let (port, fix) = all.next()?;
        let ports = describe(&port, all.count());
        Some(format!("the firewall closes {ports} after translation; to open it, {fix}"))
    }

    /// Describes the ports that the firewall closes to everybody.
    pub(crate) fn closed_ports(&self) -> Option<String> {
        let mut all =
            self.reaches(Audience::follows_firewall).filter_map(|(port, reach)| match reach {
                Reach::Nobody(door) => Some((port, door)),
                Reach::Most | Reach::Some => None,
            });
        let (port, door) = all.next()?;
        let view = self.firewall.view.as_ref()?;
        let fix = view.way_to_open(door, port.protocol, port.published);
        let is_open_over_v6 = |door: &Door| {
            door.is_front && door.address.is_ipv6() && serves_family(port.host, door.address)
        };
        let family = match view.only_filters_v4(port.protocol) {
            true if view.doors.iter().any(is_open_over_v6) => ", but only over IPv4",
            _ => "",
        };
        let ports = describe(&port, all.count());
        Some(format!("the firewall closes {ports}{family}; to open it, {fix}"))
    }

    /// Describes the exempt ports that the firewall would restrict.
    pub(crate) fn bypassing_ports(&self) -> Option<String> {
        let exempt = self.reaches(|audience| *audience == Audience::Exempt);
        let mut all = exempt.filter(|(_, it)| !matches!(it, Reach::Most));
        let ports = describe(&all.next()?.0, all.count());
        Some(format!("anyone can bypass the firewall on {ports}, as before the upgrade or import"))
    }

    fn reaches(
        &self,
        is_wanted: fn(&Audience) -> bool,
    ) -> impl Iterator<Item = (Publication<'_>, Reach<'_>)> {
        self.firewall.view.iter().flat_map(move |view| {
            let all = self.planner.publications().filter(move |port| is_wanted(port.audience()));
            all.map(|port| {
                let Publication { protocol, published, host, .. } = port;
                let entrances = match port.audience().follows_firewall() {
                    true => self.planner.entrances_of(&port),
                    false => view.entrances(protocol, published, port.forwarded_port()),
                };
                (port, view.reach(&self.planner, entrances, (protocol, published), host))
            })
        })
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
        if self.only_filters_v4(protocol) {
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

    fn way_to_open(&self, door: &Door, protocol: PortProtocol, port: u16) -> String {
        if let (_, Some(chain)) = self.entrance(door, protocol, port, port) {
            return format!(
                "move the ban that Shoal can't apply from chain {chain} to a prerouting chain \
                 with priority raw"
            );
        }

        // These front ends add their rules behind an explicit drop, where they have no effect.
        let is_explicit = |name: &&String| {
            name.ends_with("-user-input") || name.ends_with("_deny") || name.ends_with("_pre")
        };
        match self.through_input(door, protocol, port).closer {
            Some(ref closer) if let Some(name) = closer.dropped_in.as_ref().filter(is_explicit) => {
                format!("remove the rule that denies it (chain {name}), and allow it")
            }
            Some(closer) => format!("run `{}`", command(&closer, protocol, port)),
            None => "allow it in the firewall".to_owned(),
        }
    }
}

/// Returns the command that opens the port, in the language of whoever manages the chain.
fn command(closer: &Closer<'_>, protocol: PortProtocol, port: u16) -> String {
    let Closer { table, chain, dropped_in } = closer;
    let zone = dropped_in.as_ref().and_then(|name| name.strip_prefix("filter_IN_"));
    let is_v6 = chain.family == V6_ONLY;
    let has_ufw = [UFW_CHAIN, "ufw6-before-input"].iter().any(|name| table.has_rules_in(name));
    let tool = if is_v6 { "ip6tables" } else { "iptables" };
    let name = protocol.name();
    let rule = format!("-I INPUT -p {name} --dport {port} -j ACCEPT");
    match (chain.table.as_str(), chain.name.as_str()) {
        (FIREWALLD, _) => {
            let zone = zone.map(|zone| format!("--zone={zone} ")).unwrap_or_default();
            FirewallKind::Firewalld
                .allow_command(protocol, &[port])
                .replace("--add", &(zone + "--add"))
        }
        _ if has_ufw => FirewallKind::Ufw.allow_command(protocol, &[port]),
        (table, _) if let Some(table) = table.strip_prefix(LEGACY_PREFIX) => {
            format!("{tool}-legacy -t {table} {rule}")
        }
        ("filter", "INPUT") if chain.family != INET => format!("{tool} {rule}"),
        _ => nft_command(chain, &format!("{name} dport {port}")),
    }
}

fn nft_command(chain: &BaseChain, test: &str) -> String {
    let family = match chain.family {
        INET => "inet",
        V6_ONLY => "ip6",
        _ => "ip",
    };
    format!("nft insert rule {family} {} {} {test} accept", chain.table, chain.name)
}
