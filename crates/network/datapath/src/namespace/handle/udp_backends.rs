//! Reads which backends a namespace has balanced UDP flows to.
//!
//! Rules keep that list in a set. A new table starts with an empty one, although conntrack keeps
//! its flows, so the list can't be trusted until the idle flows have expired.

use std::collections::BTreeSet;
use std::io;
use std::net::IpAddr;
use std::time::{Duration, Instant};

use linux_net::conntrack;
use linux_net::route::parse_ip;

use super::{Filter, NamespaceHandle};
use crate::firewall::tables::flows::{UDP_BACKEND_TIMEOUT, UDP_BACKENDS4, UDP_BACKENDS6};

impl Filter {
    /// Call this after comparing the tables. `is_new` says whether the first was just created.
    pub(super) fn note_first_table(&mut self, is_new: bool) {
        if is_new {
            let is_empty = conntrack::is_empty(self.socket.raw()).unwrap_or(false);
            let wait = if is_empty { Duration::ZERO } else { UDP_BACKEND_TIMEOUT };
            self.lists_udp_backends_from = Some(Instant::now() + wait);
        } else if self.tables.first().is_some_and(|first| first.fingerprint.is_some()) {
            self.lists_udp_backends_from.get_or_insert_with(Instant::now);
        }
    }
}

impl NamespaceHandle {
    /// Removes the addresses that certainly have no balanced UDP flow.
    pub(crate) fn retain_udp_backends(
        &mut self,
        addresses: &mut BTreeSet<IpAddr>,
    ) -> io::Result<()> {
        let Some(filter) = &mut self.filter else { return Ok(()) };
        let is_complete = filter.lists_udp_backends_from.is_some_and(|from| from <= Instant::now());
        if !is_complete {
            return Ok(());
        }

        let mut listed = BTreeSet::new();
        for set in [UDP_BACKENDS4, UDP_BACKENDS6] {
            listed.extend(self.elements_of(set)?.keys().filter_map(|key| parse_ip(key)));
        }

        // Someone else may have removed or emptied the sets.
        let Some(filter) = &mut self.filter else { return Ok(()) };
        if filter.socket.generation()? == filter.generation {
            addresses.retain(|address| listed.contains(address));
        }
        Ok(())
    }
}
