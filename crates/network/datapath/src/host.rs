//! Inspects the host's IPv6 support, firewalls and uplinks without a daemon.
//!
//! Each call blocks, changes nothing, and looks at the calling thread's network namespace.

use std::io;

use linux_net::nft::V4_ONLY;
use linux_net::nft::expression::Family;
use linux_net::nft::foreign::ChainName;
use linux_net::nft::table::NftSocket;
use linux_net::route::{RouteSocket, V4};
use linux_net::sysctl;
use types::PortProtocol;

use crate::firewall::host_firewall::FIREWALLD;
use crate::firewall::iptables_legacy::{Chain, LegacyTable};
use crate::uplink::find_uplink;

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Ipv6Support {
    Enabled,
    /// The `disable_ipv6` sysctls are set.
    Disabled,
    /// The kernel was built without IPv6, or booted with `ipv6.disable=1`.
    Absent,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum FirewallKind {
    Firewalld,
    Ufw,
    /// Legacy chains that drop by default. Shoal never changes them.
    IptablesLegacy,
}

impl FirewallKind {
    #[must_use]
    pub fn name(self) -> &'static str {
        match self {
            Self::Firewalld => "firewalld",
            Self::Ufw => "ufw",
            Self::IptablesLegacy => "iptables-legacy",
        }
    }

    /// Returns the shell command that opens these ports.
    #[must_use]
    pub fn allow_command(self, protocol: PortProtocol, ports: &[u16]) -> String {
        let protocol = protocol.name();
        let part = |port: &u16| match self {
            Self::Firewalld => format!("--add-port={port}/{protocol}"),
            Self::Ufw => format!("ufw allow {port}/{protocol}"),
            Self::IptablesLegacy => {
                format!("iptables-legacy -A INPUT -p {protocol} --dport {port} -j ACCEPT")
            }
        };
        let parts: Vec<String> = ports.iter().map(part).collect();

        match self {
            Self::Firewalld => {
                format!("firewall-cmd --permanent {} && firewall-cmd --reload", parts.join(" "))
            }
            Self::Ufw => parts.join(" && "),
            // At the start of the chain, the rules would override its bans.
            Self::IptablesLegacy => parts.join(" && ") + " # move them above any final drop",
        }
    }
}

#[must_use]
pub fn ipv6_support() -> Ipv6Support {
    match (sysctl::kernel_has_ipv6(), sysctl::new_links_have_ipv6()) {
        (false, _) => Ipv6Support::Absent,
        (true, false) => Ipv6Support::Disabled,
        (true, true) => Ipv6Support::Enabled,
    }
}

/// Lists the active firewalls. It needs root.
pub fn firewalls() -> io::Result<Vec<FirewallKind>> {
    let mut found = Vec::new();
    let mut socket = NftSocket::open()?;
    if socket.base_chains()?.iter().any(|chain| chain.table == FIREWALLD) {
        found.push(FirewallKind::Firewalld);
    }

    if has_ufw(&mut socket) {
        found.push(FirewallKind::Ufw);
    }

    let legacy = LegacyTable::read(Family::V4)?;
    if legacy.is_some_and(|table| table.drops(Chain::Input) || table.drops(Chain::Forward)) {
        found.push(FirewallKind::IptablesLegacy);
    }
    Ok(found)
}

/// `ufw disable` leaves this chain behind, but empties it.
pub(crate) const UFW_CHAIN: &str = "ufw-before-input";

pub(crate) fn has_ufw(socket: &mut NftSocket) -> bool {
    let chain = ChainName { family: V4_ONLY, table: "filter".into(), name: UFW_CHAIN.into() };
    socket.foreign_rules(&chain).is_ok_and(|rules| !rules.is_empty())
}

/// Lists the uplinks that have their own routing rule and a strict `rp_filter`. The kernel checks a
/// client's route after DNAT, when that rule no longer matches, and so drops its packets.
pub fn strict_second_uplinks() -> io::Result<Vec<String>> {
    let mut socket = RouteSocket::open()?;
    let links = socket.links()?;
    let main = find_uplink(&links, &socket.routes(V4)?, "").map(|uplink| uplink.link.index);

    let sources = socket.rule_sources(V4)?;
    let mut addresses = socket.addresses()?;
    addresses.retain(|(_, own)| sources.iter().any(|subnet| subnet.contains(&own.addr())));

    let is_second = |index| Some(index) != main && addresses.iter().any(|(on, _)| *on == index);
    let names = links.into_iter().filter(|link| is_second(link.index)).map(|link| link.name);
    Ok(names.filter(|name| sysctl::has_strict_source(name)).collect())
}
