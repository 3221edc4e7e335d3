//! Notices when the host's firewall keeps clients from reaching the HTTP proxy.
//!
//! Shoal never opens these ports, because an administrator may rely on the firewall's default
//! policy to limit who reaches them.

use std::collections::BTreeSet;
use std::io;

use linux_net::netns::enter;
use linux_net::nft::evaluate::{Link, Packet};
use linux_net::nft::expression::{Family, NEW};
use linux_net::nft::table::{BaseChain, NftSocket};
use linux_net::nft::trace::{TraceResult, Tracer};
use linux_net::nft::{V6_ONLY, hook};

use super::blocked_ports::uplink;
use super::host_firewall::{FIREWALLD, tables_of};
use super::iptables_legacy::{Chain, LegacyTable};
use super::tables::TCP;
use crate::host::{FirewallKind, has_ufw};
use crate::state::DataPathState;
use crate::{DataPath, DataPathError};

/// Describes what blocks the proxy, and how to let its clients in.
#[derive(Debug)]
pub struct BlockedProxy {
    pub problem: String,
    pub fix: String,
}

impl BlockedProxy {
    fn new(place: &str, ports: &[u16], kind: Option<FirewallKind>) -> Self {
        let names: Vec<String> = ports.iter().map(|port| format!("{port}/tcp")).collect();
        let fix = match kind {
            Some(kind) => format!("run `{}`", kind.allow_command(types::PortProtocol::Tcp, ports)),
            None => "allow it in that chain".to_owned(),
        };
        Self { problem: format!("{place} blocks the HTTP proxy on {}", names.join(" and ")), fix }
    }
}

impl DataPath {
    /// Sets the TCP ports that the HTTP proxy listens on.
    pub async fn set_proxy_ports(&self, ports: BTreeSet<u16>) -> Result<(), DataPathError> {
        self.with_node("cannot record the HTTP proxy's ports", move |node| {
            let ports = Vec::from_iter(ports);
            if node.proxy_ports != ports {
                node.proxy_ports = ports;
                // This makes even an idle node check for rules that block the ports.
                node.host.invalidate();
            }
            Ok(())
        })
        .await
    }
}

impl DataPathState {
    pub(super) fn proxy_drops(&mut self) -> io::Result<Option<String>> {
        if self.proxy_ports.is_empty() {
            return Ok(None);
        }

        let legacy = enter(&self.namespace, || LegacyTable::read(Family::V4))?;
        let uplink = self.host_info.uplink.clone().map(|uplink| uplink.link);
        let input = uplink.or_else(|| self.host_info.address_link.clone());
        let Some(socket) = self.host.filter() else { return Ok(None) };

        let blocked = find(socket, legacy, input, &self.proxy_ports)?;
        Ok(blocked.map(|it| format!("{}: {}", it.problem, it.fix)))
    }
}

/// Checks the proxy's default ports in the calling thread's namespace, without a daemon.
pub fn blocked_proxy() -> io::Result<Option<BlockedProxy>> {
    find(&mut NftSocket::open()?, LegacyTable::read(Family::V4)?, uplink()?, &[HTTP, HTTPS])
}

fn find(
    socket: &mut NftSocket,
    legacy: Option<LegacyTable>,
    input: Option<Link>,
    ports: &[u16],
) -> io::Result<Option<BlockedProxy>> {
    // It is a common choice to allow only HTTPS.
    let main_port = if ports.contains(&HTTPS) { HTTPS } else { HTTP };
    if legacy.is_some_and(|it| it.drops(Chain::Input) && !it.allows_port(TCP, main_port)) {
        let kind = FirewallKind::IptablesLegacy;
        return Ok(Some(BlockedProxy::new(kind.name(), ports, Some(kind))));
    }

    let mut chains = tables_of(&socket.base_chains()?).concat();
    chains.retain(|chain| chain.hook == hook::INPUT);
    let packet = |port| Packet { input: input.clone(), ..request(Family::V4, port) };

    for base in chains.iter().filter(|chain| chain.family != V6_ONLY) {
        let mut tracer = Tracer::new(socket, "\0");
        let (chain, is_default) = match tracer.trace(base, &packet(main_port))? {
            TraceResult::Passes => continue,
            TraceResult::DroppedByDefault(place) => (place.chain.name, true),
            TraceResult::DroppedByRule { chain } => (chain, false),
        };

        let mut blocked = Vec::new();
        for &port in ports {
            if tracer.trace(base, &packet(port))? != TraceResult::Passes {
                blocked.push(port);
            }
        }
        if allows_some_clients(&mut tracer, &chains, &base.table, &blocked)? {
            continue;
        }

        // The usual commands add their rules behind an explicit drop, where they have no effect.
        let kind = match base.table.as_str() {
            FIREWALLD if is_default => Some(FirewallKind::Firewalld),
            "filter" if is_default && has_ufw(socket) => Some(FirewallKind::Ufw),
            _ => None,
        };
        let place = match kind {
            Some(kind) => kind.name().to_owned(),
            None => format!("the firewall chain {chain} of table {}", base.table),
        };
        return Ok(Some(BlockedProxy::new(&place, &blocked, kind)));
    }
    Ok(None)
}

/// A rule for certain addresses or interfaces shows that the others are blocked on purpose.
fn allows_some_clients(
    tracer: &mut Tracer<'_>,
    chains: &[BaseChain],
    table: &str,
    ports: &[u16],
) -> io::Result<bool> {
    for base in chains.iter().filter(|chain| chain.table == table) {
        for packet in ports.iter().flat_map(|port| Family::ALL.map(|it| request(it, *port))) {
            if tracer.may_accept_port(base, &packet)? {
                return Ok(true);
            }
        }
    }
    Ok(false)
}

fn request(family: Family, port: u16) -> Packet {
    let service = Some((TCP, port));
    Packet { family, input: None, output: None, service, state: NEW, translated: false }
}

const HTTP: u16 = 80;
const HTTPS: u16 = 443;
