//! Builds the `/etc/hosts` entries of a standalone container: its links, its own name, and entries
//! from the host.
//!
//! The runtime writes the loopback entries.

use std::net::IpAddr;

use datapath::{LocalContainer, LocalLink};
use types::NetworkId;

use crate::{NodeNetwork, StandaloneNetwork};

const HOSTS_FILE: &str = "/etc/hosts";

impl NodeNetwork {
    /// Returns the lines that follow those of `--add-host`, in Docker's order.
    pub(crate) async fn host_lines(
        &self,
        wanted: &StandaloneNetwork,
        container: &LocalContainer,
    ) -> Vec<(IpAddr, String)> {
        if container.linkless == Some(NetworkId::HOST) {
            return parse_hosts(&tokio::fs::read_to_string(HOSTS_FILE).await.unwrap_or_default());
        }
        let bridged = container.link(Some(NetworkId::BRIDGE)).into_iter();
        let links = bridged.flat_map(|end| &end.options.peer_aliases);
        let mut lines: Vec<_> =
            links.filter_map(|(name, alias)| self.link_line(name, alias)).collect();
        let full = match wanted.domainname.as_str() {
            "" => wanted.hostname.clone(),
            domain => format!("{}.{domain}", wanted.hostname),
        };
        let names = match full.split_once('.') {
            Some((short, _)) => format!("{full} {short}"),
            None => full,
        };
        let ends = container.links.iter().filter(|end| end.network.is_some() && !names.is_empty());
        lines.extend(ends.flat_map(LocalLink::addresses).map(|address| (address, names.clone())));
        lines
    }

    fn link_line(&self, name: &str, alias: &str) -> Option<(IpAddr, String)> {
        let mut all = self.path.containers().into_iter().map(|(_, container)| container);
        let other = all.find(|other| other.names.first().is_some_and(|own| own == name))?;
        let address = other.link(Some(NetworkId::BRIDGE))?.addresses().next()?;
        // The last of a container's names is its host name.
        let mut names = vec![alias, other.names.last()?];
        names.extend((alias != name).then_some(name));
        Some((address, names.join(" ")))
    }
}

fn parse_hosts(text: &str) -> Vec<(IpAddr, String)> {
    let line = |line: &str| {
        let mut words = line.split('#').next()?.split_whitespace();
        let address = words.next()?.parse().ok()?;
        let names: Vec<&str> =
            words.filter(|name| *name != "localhost" && !name.starts_with("ip6-")).collect();
        (!names.is_empty()).then(|| (address, names.join(" ")))
    };
    text.lines().filter_map(line).collect()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn host_entries_are_copied_without_comments_or_loopback() {
        let text =
            "127.0.0.1 localhost box\n::1 ip6-loopback\n# 192.0.2.9 a\nx y\n192.0.2.1\tb c#d";
        let expected =
            [([127, 0, 0, 1].into(), "box".into()), ([192, 0, 2, 1].into(), "b c".into())];
        assert_eq!(parse_hosts(text), expected);
    }
}
