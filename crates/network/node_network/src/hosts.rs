//! Builds the `/etc/hosts` entries of a standalone container: its links and its own name.
//!
//! The runtime writes the loopback entries.

use std::net::IpAddr;

use datapath::{LocalContainer, LocalLink};
use types::NetworkId;

use crate::{NodeNetwork, StandaloneNetwork};

impl NodeNetwork {
    /// Returns the lines that follow those of `--add-host`, in Docker's order.
    pub(crate) fn host_lines(
        &self,
        wanted: &StandaloneNetwork,
        container: &LocalContainer,
    ) -> Vec<(IpAddr, String)> {
        if container.linkless == Some(NetworkId::HOST) {
            // The runtime starts from the host's own file.
            return Vec::new();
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
