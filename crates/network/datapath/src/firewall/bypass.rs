//! Warns about published ports that bypass the host's firewall.
//!
//! A published port is forwarded, so the chains that protect the host's own ports never see its
//! packets, which administrators rarely expect. This module only reads the rules.

use std::io;

use linux_net::netns::enter;
use linux_net::nft::evaluate::Packet;
use linux_net::nft::expression::{Family, NEW};
use linux_net::nft::trace::{TraceResult, Tracer};
use linux_net::nft::{INET, hook};

use super::host_firewall::tables_of;
use super::iptables_legacy::{Chain, LegacyTable};
use crate::state::DataPathState;
use crate::{DataPath, DataPathError, PortRequest};

/// How many ports get a warning. For a range of thousands, the first few say enough.
const WARNINGS_MAX: usize = 8;
/// Stands in for a port that has not been chosen yet. It is in the kernel's usual range.
const ANY_PORT: u16 = 49_152;

impl DataPath {
    /// Returns a warning for each port that will be reachable although the firewall blocks it.
    pub async fn firewall_warnings(
        &self,
        ports: &[PortRequest],
    ) -> Result<Vec<String>, DataPathError> {
        let mut ports = ports.to_vec();
        ports.retain(|port| !port.host.is_some_and(|host| host.is_loopback()));
        if ports.is_empty() {
            return Ok(Vec::new());
        }
        self.with_node("cannot read the firewall", move |node| node.firewall_warnings(&ports)).await
    }
}

impl DataPathState {
    fn firewall_warnings(&mut self, ports: &[PortRequest]) -> io::Result<Vec<String>> {
        let uplink = self.host_info.uplink.clone().map(|uplink| uplink.link);
        let legacy = enter(&self.namespace, || LegacyTable::read(Family::V4))?;
        let legacy = legacy.filter(|table| table.drops(Chain::Input));
        let Some(socket) = self.host.filter() else { return Ok(Vec::new()) };
        let mut chains = tables_of(&socket.base_chains()?).concat();
        chains.retain(|chain| chain.hook == hook::INPUT);
        let mut walker = Tracer::new(socket, &self.names.table);
        let mut warnings = Vec::new();
        for port in ports {
            let is_v6 = port.host.is_some_and(|host| host.is_ipv6());
            let family = if is_v6 { Family::V6 } else { Family::V4 };
            let protocol = port.protocol as u8;
            let number = if port.first == 0 { ANY_PORT } else { port.first };
            let input = uplink.clone();
            let service = Some((protocol, number));
            let packet =
                Packet { family, input, output: None, service, state: NEW, translated: false };
            let closed =
                legacy.as_ref().filter(|table| !is_v6 && !table.allows_port(protocol, number));
            let mut closer = closed.map(|_| "chain INPUT of iptables-legacy".to_owned());
            for chain in
                chains.iter().filter(|chain| [INET, family.number()].contains(&chain.family))
            {
                if walker.trace(chain, &packet)? != TraceResult::Passes {
                    closer = Some(format!("chain {} of table {}", chain.name, chain.table));
                }
            }
            warnings.extend(closer.map(|closer| warning(port, &closer)));
            if warnings.len() == WARNINGS_MAX {
                break;
            }
        }
        Ok(warnings)
    }
}

fn warning(port: &PortRequest, closer: &str) -> String {
    let protocol = port.protocol.name();
    let target = port.target;
    let published = match (port.first, port.last) {
        (0, _) => String::new(),
        (first, last) if first >= last => format!("{first}:"),
        (first, last) => format!("{first}-{last}:"),
    };
    format!(
        "Published port {published}{target}/{protocol} bypasses this host's firewall ({closer}), \
         which would otherwise block it. To keep other hosts out, publish it on 127.0.0.1."
    )
}
