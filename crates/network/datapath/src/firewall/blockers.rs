//! Finds the chains that drop all packets on their real way to a published port.
//!
//! The input rules only apply because Shoal follows them, so a list overrides them. These chains
//! see the packets themselves, and only a change of the firewall opens the port.

use std::net::IpAddr;

use linux_net::nft::evaluate::{Link, Request};
use linux_net::nft::ruleset::Ruleset;
use linux_net::nft::table::BaseChain;
use linux_net::nft::{INET, V6_ONLY, hook};
use types::PortProtocol;

use super::admission::{Door, FirewallView, all_sources, is_forward};
use super::iptables_legacy::LEGACY_PREFIX;

const IPTABLES_TABLES: [&str; 5] = ["raw", "mangle", "nat", "filter", "security"];

/// Where the host forwards a published port's packets to.
pub(super) struct Backend {
    pub(super) link: Link,
    pub(super) address: Option<IpAddr>,
    pub(super) port: u16,
}

impl FirewallView {
    /// For example, `fib daddr type != local drop` blocks a port once Shoal has translated it.
    pub(super) fn blockers(
        &self,
        door: &Door,
        (protocol, port): (PortProtocol, u16),
        backend: &Backend,
    ) -> Vec<&BaseChain> {
        let called =
            Request { destination: Some(door.address), ..door.request(protocol, port, port) };
        let mut translated =
            Request { destination: backend.address, ..door.request(protocol, port, backend.port) };
        translated.packet.translated = true;
        let mut routed = translated.clone();
        routed.packet.output = Some(backend.link.clone());

        let blocks = |(table, chain): &(&Ruleset, &BaseChain)| {
            let request = match chain {
                _ if chain.is_before_dnat() => &called,
                _ if chain.is_after_dnat => &translated,
                _ => &routed,
            };
            let passage = table.pass(&chain.name, request, all_sources(door.address));
            // Shoal adds its own rules before the default drop of such a chain.
            let is_opened = is_forward(chain) && !chain.table.starts_with(LEGACY_PREFIX);
            let passes_default = match is_opened {
                true => passage.has_catch_all || !passage.undecided.is_empty(),
                false => !chain.drops && !passage.undecided.is_empty(),
            };
            passage.accepted.is_empty() && !passage.may_spare && !passes_default
        };
        let on_the_way = |chain: &BaseChain| chain.hook == hook::PREROUTING || is_forward(chain);
        self.chains(on_the_way, door).filter(blocks).map(|(_, chain)| chain).collect()
    }
}

/// Returns the command that lets a port's packets pass one of these chains on their way to `link`.
/// After the translation it doesn't name the port, because such a rule would override the input
/// rules too.
pub(super) fn unblock_command(
    chain: &BaseChain,
    (protocol, port): (PortProtocol, u16),
    link: &str,
) -> String {
    if chain.is_before_dnat() {
        allow_command(chain, protocol, port)
    } else if chain.is_after_dnat {
        insert_command(chain, "ct status dnat", "-m conntrack --ctstate DNAT")
    } else {
        // Without the link, this would also open the ports of Docker.
        insert_command(chain, &format!("oifname {link}"), &format!("-o {link}"))
    }
}

pub(super) fn allow_command(chain: &BaseChain, protocol: PortProtocol, port: u16) -> String {
    let name = protocol.name();
    insert_command(chain, &format!("{name} dport {port}"), &format!("-p {name} --dport {port}"))
}

/// iptables refuses to list a table of its own in which `nft` has added a rule.
fn insert_command(chain: &BaseChain, for_nft: &str, for_iptables: &str) -> String {
    let BaseChain { family, table, name, .. } = chain;
    let tool = if *family == V6_ONLY { "ip6tables" } else { "iptables" };
    let rule = format!("-I {name} {for_iptables} -j ACCEPT");
    let is_of_iptables = *family != INET
        && IPTABLES_TABLES.contains(&table.as_str())
        && !name.contains(char::is_lowercase);

    match (table.strip_prefix(LEGACY_PREFIX), *family) {
        (Some(table), _) => format!("{tool}-legacy -t {table} {rule}"),
        _ if is_of_iptables && table == "filter" => format!("{tool} {rule}"),
        _ if is_of_iptables => format!("{tool} -t {table} {rule}"),
        (None, INET) => format!("nft insert rule inet {table} {name} {for_nft} accept"),
        (None, V6_ONLY) => format!("nft insert rule ip6 {table} {name} {for_nft} accept"),
        (None, _) => format!("nft insert rule ip {table} {name} {for_nft} accept"),
    }
}
