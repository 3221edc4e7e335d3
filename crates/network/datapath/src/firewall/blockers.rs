//! Finds the chains that drop all packets on their real way to a published port.
//!
//! The input rules only apply because Shoal follows them, so a list overrides them. These chains
//! see the packets themselves, and only a change of the firewall opens the port.

use std::net::IpAddr;

use linux_net::nft::evaluate::{Link, Request};
use linux_net::nft::hook;
use linux_net::nft::table::BaseChain;
use types::PortProtocol;

use super::admission::{Closer, Door, FirewallView, all_sources, is_forward};
use super::iptables_legacy::LEGACY_PREFIX;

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
    ) -> Vec<Closer<'_>> {
        let called =
            Request { destination: Some(door.address), ..door.request(protocol, port, port) };
        let mut translated =
            Request { destination: backend.address, ..door.request(protocol, port, backend.port) };
        translated.packet.translated = true;
        let mut routed = translated.clone();
        routed.packet.output = Some(backend.link.clone());

        let on_the_way = |chain: &BaseChain| chain.hook == hook::PREROUTING || is_forward(chain);
        let blockers = self.chains(on_the_way, door).filter_map(|(table, chain)| {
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
            let blocks = passage.accepted.is_empty() && !passage.may_spare && !passes_default;
            blocks.then(|| Closer::new(table, chain, &passage))
        });
        blockers.collect()
    }
}
