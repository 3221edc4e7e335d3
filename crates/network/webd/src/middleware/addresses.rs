//! Chooses the address that a middleware takes for the client's, and checks allow lists.

use std::net::IpAddr;

use http::StatusCode;
use ipnet::IpNet;
use types::web::{ATTACHED_NETWORKS, IpStrategy};

use super::{Passage, Verdict};
use crate::client_address::parse_hop;

impl Passage<'_> {
    pub(super) fn address(&self, strategy: &IpStrategy) -> Option<IpAddr> {
        // Only a trusted peer can have put any entries before its own.
        let entries = self.hops.iter().flat_map(|it| it.as_bytes().rsplit(|byte| *byte == b','));
        let mut hops = entries.skip(1).map(parse_hop);
        match strategy {
            IpStrategy::Peer => Some(self.request.client.address.to_canonical()),
            IpStrategy::Client => self.record.client,
            IpStrategy::Depth(depth) => hops.nth(depth.checked_sub(1)?)?,
            IpStrategy::Excluding(ranges) => hops.find(|hop| !is_within(ranges, *hop))?,
        }
    }

    pub(super) fn check_address(
        &mut self,
        ranges: &[IpNet],
        strategy: &IpStrategy,
        status: StatusCode,
    ) -> Verdict {
        let address = self.address(strategy);
        let is_attached = || is_within(&self.request.table.attached_networks, address);
        if is_within(ranges, address) || ranges.contains(&ATTACHED_NETWORKS) && is_attached() {
            return Ok(None);
        }

        self.explain(match address {
            Some(address) => format!("{address} is not on the allow list"),
            None => "the allow list needs a valid X-Forwarded-For from a trusted proxy".to_owned(),
        });
        Err((status, "your address is not allowed"))
    }
}

fn is_within(ranges: &[IpNet], address: Option<IpAddr>) -> bool {
    address.is_some_and(|address| ranges.iter().any(|range| range.contains(&address)))
}
