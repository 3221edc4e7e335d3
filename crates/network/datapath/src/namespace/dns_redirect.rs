//! Redirects a container's DNS queries from 127.0.0.11:53 to the port that its resolver really
//! listens on.
//!
//! The resolver avoids port 53 so that an application can bind it on 0.0.0.0. The rules need no
//! connection tracking, and are replaced in one transaction, so a query always reaches either the
//! old port or the new one.
//!
//! The resolver has a second address, which containers inside the container can reach. Queries for
//! it are dropped if they arrive from one of the container's own networks.

use std::collections::BTreeMap;
use std::io;
use std::os::fd::OwnedFd;
use std::sync::Arc;

use linux_net::netlink::{CREATE, Message, REPLACE};
use linux_net::netns::{enter, is_in_user_namespace};
use linux_net::nft::expression::{Family, PayloadBase, Rule};
use linux_net::nft::table::{Chain, NftSocket, Table, TableState};
use linux_net::nft::{V4_ONLY, hook, priority};
use linux_net::route::{RouteSocket, V4};
use netplan::LocalContainer;
use parking_lot::{Mutex, MutexGuard};
use types::daemon::NESTED_RESOLVER;

use crate::state::DataPathState;

/// The resolver port of each container. Clones share the same state.
#[derive(Clone, Debug, Default)]
pub(crate) struct ResolverPorts(Arc<Mutex<BTreeMap<String, u16>>>);

impl ResolverPorts {
    pub(crate) fn port_of(&self, id: &str) -> Option<u16> {
        self.known().get(id).copied()
    }

    pub(crate) fn insert(&self, id: &str, port: u16) {
        self.known().insert(id.to_owned(), port);
    }

    pub(crate) fn remove(&self, id: &str) {
        self.known().remove(id);
    }

    fn known(&self) -> MutexGuard<'_, BTreeMap<String, u16>> {
        self.0.lock()
    }
}

impl DataPathState {
    /// Redirects a container's queries to `port` on 127.0.0.11.
    pub(crate) fn set_resolver(&mut self, id: &str, port: u16) -> io::Result<()> {
        self.redirect_dns(id, port)?;
        self.resolvers.insert(id, port);
        Ok(())
    }

    /// Restores the redirect if it was removed, and returns whether that was necessary.
    pub(crate) fn repair_resolver(&mut self, id: &str) -> io::Result<bool> {
        match self.resolvers.port_of(id) {
            Some(port) => self.redirect_dns(id, port),
            None => Ok(false),
        }
    }

    fn redirect_dns(&self, id: &str, port: u16) -> io::Result<bool> {
        enter(&self.containers.open_one(id)?, || redirect(port))
    }
}

/// Installs the redirect in the calling thread's namespace, and returns whether that was necessary.
pub(crate) fn redirect(port: u16) -> io::Result<bool> {
    let wanted = if is_in_user_namespace() { nat_table(port) } else { table(port) };
    let is_new = ensure_table(&wanted)?;
    if is_new {
        RouteSocket::open()?.request(nested_resolver_route())?;
    }
    Ok(is_new)
}

/// Keeps neighbours away from the resolver on interfaces that the user named. The usual names are
/// covered by the redirect itself.
pub(crate) fn guard_named_links(container: &LocalContainer, namespace: &OwnedFd) -> io::Result<()> {
    let names = container.links.iter().map(|end| end.interface.as_str());
    let named = names.filter(|name| !OUTER_LINKS.iter().any(|prefix| name.starts_with(prefix)));
    let rules: Vec<Rule> = named.map(|name| for_nested_resolver().in_link(name).drop()).collect();
    if rules.is_empty() {
        return Ok(());
    }
    let chain = Chain::base("pre", "filter", hook::PREROUTING, priority::RAW, rules);
    let table = Table::new(V4_ONLY, "shoal-dns-guard", Vec::new(), Vec::new(), vec![chain]);
    enter(namespace, || ensure_table(&table)).map(drop)
}

fn ensure_table(table: &Table) -> io::Result<bool> {
    let mut socket = NftSocket::open()?;
    match socket.find(table)? {
        TableState::Matching(_) => Ok(false),
        TableState::Missing | TableState::Different => socket.install(table, &[]).map(|_| true),
    }
}

/// Makes the address local without putting it on an interface, where a process that looks for its
/// own address would find it.
fn nested_resolver_route() -> Message {
    let mut header = [0; 12];
    header[..2].copy_from_slice(&[V4, 32]);
    header[4..8].copy_from_slice(&[
        libc::RT_TABLE_LOCAL,
        libc::RTPROT_BOOT,
        libc::RT_SCOPE_HOST,
        libc::RTN_LOCAL,
    ]);
    Message::new(libc::RTM_NEWROUTE, CREATE | REPLACE, &header)
        .bytes(libc::RTA_DST, &NESTED_RESOLVER.octets())
        .number(libc::RTA_OIF, LOOPBACK_INDEX)
}

fn for_nested_resolver() -> Rule {
    Rule::new().destination(Family::V4, 0).equals(0, &NESTED_RESOLVER.octets())
}

fn table(port: u16) -> Table {
    let port = port.to_be_bytes();
    let nested = NESTED_RESOLVER.octets();
    let mut output = Vec::new();
    let mut input = Vec::from(OUTER_LINKS.map(|name| for_nested_resolver().in_links(name).drop()));
    for protocol in PROTOCOLS {
        for address in [RESOLVER, nested] {
            let query = Rule::new().destination(Family::V4, 0).equals(0, &address);
            output.push(rewrite_port(query, protocol, DESTINATION, [DNS, port]));
            let reply = Rule::new().source(Family::V4, 0).equals(0, &address);
            output.push(rewrite_port(reply, protocol, SOURCE, [port, DNS]));
        }
        input.push(rewrite_port(for_nested_resolver(), protocol, DESTINATION, [DNS, port]));
    }
    let chains = vec![
        Chain::base("out", "filter", hook::OUTPUT, priority::RAW, output),
        Chain::base("pre", "filter", hook::PREROUTING, priority::RAW, input),
    ];
    Table::new(V4_ONLY, "shoal-dns", Vec::new(), Vec::new(), chains)
}

/// Does the same with connection tracking, because recent kernels don't let a user namespace write
/// to packet headers.
fn nat_table(port: u16) -> Table {
    let translate = |address: [u8; 4]| {
        PROTOCOLS.map(|(protocol, _)| {
            Rule::new()
                .protocol(protocol)
                .load(PayloadBase::Transport, DESTINATION, 2, 0)
                .equals(0, &DNS)
                .destination(Family::V4, 0)
                .equals(0, &address)
                .value(1, &port.to_be_bytes())
                .dnat(Family::V4, 0, Some(1))
        })
    };

    let nested = NESTED_RESOLVER.octets();
    let guard = Vec::from(OUTER_LINKS.map(|name| for_nested_resolver().in_links(name).drop()));
    let input = Vec::from(translate(nested));
    let output = [RESOLVER, nested].into_iter().flat_map(translate).collect();
    let chains = vec![
        Chain::base("guard", "filter", hook::PREROUTING, priority::RAW, guard),
        Chain::base("out", "nat", hook::OUTPUT, priority::DESTINATION, output),
        Chain::base("pre", "nat", hook::PREROUTING, priority::DESTINATION, input),
    ];
    Table::new(V4_ONLY, "shoal-dns", Vec::new(), Vec::new(), chains)
}

/// Replaces the port at `offset`. `sum` is the offset of the protocol's checksum.
fn rewrite_port(
    rule: Rule,
    (protocol, sum): (u8, u32),
    offset: u32,
    [from, to]: [[u8; 2]; 2],
) -> Rule {
    rule.protocol(protocol)
        .load(PayloadBase::Transport, offset, 2, 0)
        .equals(0, &from)
        .value(0, &to)
        .store(PayloadBase::Transport, offset, 2, 0, Some(sum))
        .notrack()
}

/// How the names of a container's links to its networks begin.
const OUTER_LINKS: [&str; 2] = ["eth", "mesh"];
const RESOLVER: [u8; 4] = [127, 0, 0, 11];
const DNS: [u8; 2] = 53_u16.to_be_bytes();
/// The offsets of the ports in UDP and TCP headers.
const SOURCE: u32 = 0;
const DESTINATION: u32 = 2;
const PROTOCOLS: [(u8, u32); 2] = [(libc::IPPROTO_UDP as u8, 6), (libc::IPPROTO_TCP as u8, 16)];
const LOOPBACK_INDEX: u32 = 1;
