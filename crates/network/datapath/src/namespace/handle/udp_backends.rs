//! Reads which backends a namespace has balanced UDP flows to.
//!
//! Rules keep that list in a set. A new table starts with an empty one, although conntrack keeps
//! its flows, so the list can't be trusted until the idle flows have expired.

use std::collections::BTreeSet;
use std::io;
use std::net::IpAddr;
use std::time::{Duration, Instant};

use linux_net::connection_limits::FLOW_SET;
use linux_net::conntrack;
use linux_net::route::parse_ip;

use super::{Filter, NamespaceHandle};
use crate::firewall::tables::flows::{UDP_BACKENDS4, UDP_BACKENDS6};

impl Filter {
    /// Call this after comparing the tables. `is_new` says whether the first was just created.
    pub(super) fn note_first_table(&mut self, is_new: bool) {
        // An earlier daemon may have created the table just before it stopped.
        let is_adopted = self.lists_udp_backends_from.is_none()
            && self.tables.first().is_some_and(|first| first.fingerprint.is_some());
        if is_new || is_adopted {
            let is_empty = conntrack::is_empty(self.socket.raw()).unwrap_or(false);
            let wait = if is_empty { Duration::ZERO } else { FLOW_SET.timeout };
            self.lists_udp_backends_from = Some(Instant::now() + wait);
        }
    }
}

impl NamespaceHandle {
    /// Removes the addresses that certainly have no balanced UDP flow.
    pub(crate) fn retain_udp_backends(&mut self, addresses: &mut BTreeSet<IpAddr>) {
        if let Some(listed) = self.udp_backends() {
            addresses.retain(|address| listed.contains(address));
        }
    }

    /// Returns the backends that the sets list now, which may not be all.
    pub(crate) fn listed_udp_backends(&mut self) -> io::Result<BTreeSet<IpAddr>> {
        let mut listed = BTreeSet::new();
        for set in [UDP_BACKENDS4, UDP_BACKENDS6] {
            listed.extend(self.elements_of(set)?.keys().filter_map(|key| parse_ip(key)));
        }
        Ok(listed)
    }

    /// Returns `None` if the list can't be read, or may be incomplete.
    fn udp_backends(&mut self) -> Option<BTreeSet<IpAddr>> {
        self.filter.as_ref()?.lists_udp_backends_from.filter(|from| *from <= Instant::now())?;
        let listed = self.listed_udp_backends().ok()?;

        // Someone else may have removed the sets.
        let filter = self.filter.as_mut()?;
        (filter.socket.generation().ok()? == filter.generation).then_some(listed)
    }
}
