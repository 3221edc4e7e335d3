//! Answers a DNS query from the network map, or decides that it has to be forwarded.
//!
//! A response only ever names what is on the querying container's own networks.

use std::net::IpAddr;

use hickory_proto::op::{Edns as WireEdns, Message, OpCode};
use hickory_proto::rr::rdata::{A, AAAA, PTR, SRV};
use hickory_proto::rr::{Name, RData, Record};
use types::{NetworkId, TaskId};

use crate::DnsClient;
use crate::query::{Query, ResponseCode, TYPE_PTR, TYPE_SRV};
use crate::used_services::UsedServices;
use crate::zones::{
    NameMatch, NetworkMap, NetworkZone, ReverseLookup, SrvTarget, is_named, key_of,
};

/// The DNS records of the cluster's networks and of the node's local networks.
#[derive(Debug, Default)]
pub(crate) struct Records {
    pub(crate) scopes: [NetworkMap; 2],
}

/// The names that a client sees.
#[derive(Clone, Copy, Debug)]
pub(crate) struct LookupScope<'a> {
    pub(crate) networks: &'a [NetworkId],
    /// The stack whose names come first.
    pub(crate) stack: Option<&'a str>,
}

/// The result of resolving a query from the known records.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum Resolution {
    /// The answer is in the buffer.
    Answered,
    /// The query has to be forwarded.
    Foreign,
}

/// Buffers that are reused between queries, so that resolving allocates nothing.
#[derive(Debug, Default)]
pub(crate) struct Scratch {
    addresses: Vec<IpAddr>,
    turn: u64,
    pub(crate) used: UsedServices,
}

impl Records {
    /// Like [`Records::resolve`], but the aliases of the container's links take precedence.
    pub(crate) fn resolve_for(
        &self,
        query: &Query<'_>,
        container: &DnsClient,
        bytes_max: usize,
        scratch: &mut Scratch,
        out: &mut Vec<u8>,
    ) -> Resolution {
        let scope = LookupScope { networks: &container.networks, stack: self.stack_of(container) };
        let is_plain = query.is_internet() && query.edns.is_none_or(|edns| edns.version == 0);
        let links =
            container.links.iter().filter(|(_, alias)| is_plain && is_named(alias, query.key()));
        for key in links.filter_map(|(name, _)| key_of(name)) {
            if let Some(found) = self.find(scope, &key) {
                return scratch.answer(query, &found, bytes_max, out);
            }
        }
        self.resolve(query, scope, bytes_max, scratch, out)
    }

    /// Answers a query in at most `bytes_max` bytes.
    pub(crate) fn resolve(
        &self,
        query: &Query<'_>,
        scope: LookupScope<'_>,
        bytes_max: usize,
        scratch: &mut Scratch,
        out: &mut Vec<u8>,
    ) -> Resolution {
        if query.edns.is_some_and(|edns| edns.version != 0) {
            query.refuse(ResponseCode::BadVers, out);
            return Resolution::Answered;
        }
        if !query.is_internet() {
            return Resolution::Foreign;
        }
        if let Some(found) = self.find(scope, query.key()) {
            return scratch.answer(query, &found, bytes_max, out);
        }
        match query.kind {
            TYPE_PTR => self.reverse(query, scope.networks, bytes_max, out),
            TYPE_SRV => self.service(query, scope, bytes_max, out),
            _ => Resolution::Foreign,
        }
    }

    fn zone(&self, id: NetworkId) -> Option<&NetworkZone> {
        self.scopes.iter().find_map(|scope| scope.network(id))
    }

    /// A task's container has the task's ID.
    fn stack_of(&self, container: &DnsClient) -> Option<&str> {
        let task: TaskId = container.id.parse().ok()?;
        container.networks.iter().find_map(|id| self.zone(*id)?.stack_of_task(task))
    }

    /// Prefers the client's own stack, because stacks on a shared network often use the same
    /// aliases.
    fn find<'a>(&'a self, scope: LookupScope<'a>, key: &'a [u8]) -> Option<NameMatch<'a>> {
        let LookupScope { networks, stack } = scope;
        let own = stack.and_then(|stack| self.find_on(networks, key, Some(stack)));
        own.or_else(|| self.find_on(networks, key, None))
    }

    /// Uses the first network that has the name, or else the first whose own name is a suffix of
    /// it. A task's host name comes last, so that it can't hide a service on another network.
    fn find_on<'a>(
        &'a self,
        networks: &[NetworkId],
        key: &'a [u8],
        stack: Option<&'a str>,
    ) -> Option<NameMatch<'a>> {
        let zones = || networks.iter().filter_map(|id| self.zone(*id));
        let plain = zones().filter_map(|zone| zone.find(key, stack));
        let qualified = zones().filter_map(|zone| zone.find(zone.prefix_of(key)?, stack));

        let mut host_name = None;
        for found in plain.chain(qualified) {
            if !found.is_only_host_name() {
                return Some(found);
            }
            host_name = host_name.or(Some(found));
        }
        host_name
    }

    fn reverse(
        &self,
        query: &Query<'_>,
        networks: &[NetworkId],
        bytes_max: usize,
        out: &mut Vec<u8>,
    ) -> Resolution {
        let Ok(requested) = Message::from_vec(query.bytes) else { return malformed(query, out) };
        let Some(address) = requested.queries.first().and_then(|q| address_of(q.name())) else {
            return Resolution::Foreign;
        };
        let mut is_ours = false;
        for id in networks {
            let Some(names) = self.zone(*id) else {
                continue;
            };
            match names.reverse(address) {
                ReverseLookup::Named { name, ttl } => {
                    let Ok(target) = absolute(&name) else { return malformed(query, out) };
                    let records = vec![(ttl, RData::PTR(PTR(target)))];
                    return write_response(query, &requested, records, Vec::new(), bytes_max, out);
                }
                ReverseLookup::Unused => is_ours = true,
                ReverseLookup::Foreign => {}
            }
        }
        if is_ours {
            query.refuse(ResponseCode::NxDomain, out);
            return Resolution::Answered;
        }
        Resolution::Foreign
    }

    /// Answers an SRV query for `_port._protocol.name`, or for Docker's form without the
    /// underscores.
    fn service(
        &self,
        query: &Query<'_>,
        scope: LookupScope<'_>,
        bytes_max: usize,
        out: &mut Vec<u8>,
    ) -> Resolution {
        let labels = query.labels();
        let [port, protocol, name @ ..] = labels.as_slice() else { return Resolution::Foreign };
        let (Some(port), Some(protocol)) = (strip_underscore(port), strip_underscore(protocol))
        else {
            return Resolution::Foreign;
        };
        let skip = query.key().len() - name.iter().map(|label| label.len() + 1).sum::<usize>();
        let Some(found) = self.find(scope, &query.key()[skip..]) else {
            return Resolution::Foreign;
        };
        let locations = found.srv_targets(port, protocol);
        if locations.is_empty() {
            query.refuse(ResponseCode::NxDomain, out);
            return Resolution::Answered;
        }
        let Ok(requested) = Message::from_vec(query.bytes) else { return malformed(query, out) };
        let own = requested.queries.first().map(|q| q.name().trim_to(name.len()));
        let Some(own) = own else { return malformed(query, out) };
        let mut records = Vec::new();
        let mut additional = Vec::new();
        for SrvTarget { port, host, addresses, ttl } in locations {
            let target = if host.is_empty() { Ok(own.clone()) } else { absolute(&host) };
            let Ok(target) = target else { continue };
            additional.extend(addresses.into_iter().map(|address| {
                let data = match address {
                    IpAddr::V4(v4) => RData::A(A(v4)),
                    IpAddr::V6(v6) => RData::AAAA(AAAA(v6)),
                };
                Record::from_rdata(target.clone(), ttl, data)
            }));
            records.push((ttl, RData::SRV(SRV::new(0, 0, port, target))));
        }
        write_response(query, &requested, records, additional, bytes_max, out)
    }
}

impl Scratch {
    fn answer(
        &mut self,
        query: &Query<'_>,
        found: &NameMatch<'_>,
        bytes_max: usize,
        out: &mut Vec<u8>,
    ) -> Resolution {
        self.addresses.clear();
        let ttl = found.addresses(&mut self.addresses, |service| self.used.record(service));
        let first = self.next_first();
        query.answer(&self.addresses, first, ttl, bytes_max, out);
        Resolution::Answered
    }

    /// Rotates the addresses, so that a different one comes first in each response.
    fn next_first(&mut self) -> usize {
        let count = self.addresses.len() as u64;
        // The step is odd and has no small divisors, so consecutive responses differ.
        self.turn = self.turn.wrapping_add(STEP);
        if count > 1 { ((self.turn >> 16) % count) as usize } else { 0 }
    }
}

/// Writes as many records as fit, and drops the additional records first.
fn write_response(
    query: &Query<'_>,
    requested: &Message,
    records: Vec<(u32, RData)>,
    additional: Vec<Record>,
    bytes_max: usize,
    out: &mut Vec<u8>,
) -> Resolution {
    let Some(question) = requested.queries.first() else { return malformed(query, out) };
    let mut message = Message::response(query.id, OpCode::Query);
    message.metadata.authoritative = true;
    message.metadata.recursion_available = true;
    message.metadata.recursion_desired = requested.metadata.recursion_desired;
    message.metadata.checking_disabled = requested.metadata.checking_disabled;
    message.add_query(question.clone());
    let owner = question.name();
    message.add_answers(
        records.into_iter().map(|(ttl, data)| Record::from_rdata(owner.clone(), ttl, data)),
    );
    message.add_additionals(additional);
    if let Some(edns) = query.edns {
        let mut own = WireEdns::new();
        own.set_max_payload(1_232);
        own.set_dnssec_ok(edns.dnssec);
        message.set_edns(own);
    }
    for without_additional in [false, true] {
        if without_additional {
            message.additionals.clear();
        }
        match message.to_vec() {
            Ok(bytes) if bytes.len() <= bytes_max => {
                out.clear();
                out.extend_from_slice(&bytes);
                return Resolution::Answered;
            }
            Ok(_) | Err(_) => {}
        }
    }
    query.truncated(out);
    Resolution::Answered
}

fn malformed(query: &Query<'_>, out: &mut Vec<u8>) -> Resolution {
    query.refuse(ResponseCode::FormErr, out);
    Resolution::Answered
}

/// Parses a name below `in-addr.arpa` or `ip6.arpa` into its address.
fn address_of(name: &Name) -> Option<IpAddr> {
    let net = name.parse_arpa_name().ok()?;
    (net.prefix_len() == net.max_prefix_len()).then(|| net.addr())
}

fn absolute(name: &str) -> Result<Name, hickory_proto::ProtoError> {
    let labels = name.trim_end_matches('.').split('.').map(str::as_bytes);
    let mut name = Name::from_labels(labels)?;
    name.set_fqdn(true);
    Ok(name)
}

/// Returns a label as text, without a leading underscore.
fn strip_underscore(label: &[u8]) -> Option<&str> {
    let text = std::str::from_utf8(label).ok()?;
    Some(text.strip_prefix('_').unwrap_or(text))
}

/// The fractional part of the golden ratio.
const STEP: u64 = 0x9e37_79b9_7f4a_7c15;
