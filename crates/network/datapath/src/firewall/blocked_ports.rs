//! Finds the firewall chain that keeps other hosts from reaching a port over IPv4.
//!
//! It needs no daemon, and only reads the rules of the calling thread's namespace.

use std::io;

use linux_net::nft::evaluate::{Link, Packet};
use linux_net::nft::expression::{Family, NEW};
use linux_net::nft::table::NftSocket;
use linux_net::nft::trace::{TraceResult, Tracer};
use linux_net::nft::{INET, V4_ONLY, hook};
use linux_net::route::RouteSocket;

use crate::firewall::host_firewall::tables_of;
use crate::firewall::iptables_legacy::{Chain, LegacyTable};
use crate::uplink::find_uplink;

/// Describes the chain that drops connections to the port, by a rule or by default.
pub fn chain_blocking_tcp(port: u16) -> io::Result<Option<String>> {
    blocking_chain(TCP, port)
}

/// The same for a UDP port. A default drop in nftables doesn't count, because the daemon opens it.
pub fn chain_blocking_udp(port: u16) -> io::Result<Option<String>> {
    blocking_chain(libc::IPPROTO_UDP as u8, port)
}

fn blocking_chain(protocol: u8, port: u16) -> io::Result<Option<String>> {
    let legacy = LegacyTable::read(Family::V4)?;
    if legacy.is_some_and(|it| it.drops(Chain::Input) && !it.allows_port(protocol, port)) {
        return Ok(Some("the chain INPUT of iptables-legacy".to_owned()));
    }

    let packet = Packet {
        family: Family::V4,
        input: uplink()?,
        output: None,
        service: Some((protocol, port)),
        state: NEW,
        translated: false,
    };

    let mut socket = NftSocket::open()?;
    let chains = tables_of(&socket.base_chains()?).into_iter().flatten();
    for base in chains.filter(|it| it.hook == hook::INPUT && [INET, V4_ONLY].contains(&it.family)) {
        // No rule has this comment, so none is skipped.
        let chain = match Tracer::new(&mut socket, "\0").trace(&base, &packet)? {
            TraceResult::DroppedByRule { chain } => chain,
            TraceResult::DroppedByDefault(place) if protocol == TCP => place.chain.name,
            _ => continue,
        };
        return Ok(Some(format!("the chain {chain} of table {}", base.table)));
    }
    Ok(None)
}

pub(super) fn uplink() -> io::Result<Option<Link>> {
    let mut route = RouteSocket::open()?;
    let uplink = find_uplink(&route.links()?, &route.routes(Family::V4.number())?, "");
    Ok(uplink.map(|uplink| uplink.link))
}

const TCP: u8 = libc::IPPROTO_TCP as u8;
