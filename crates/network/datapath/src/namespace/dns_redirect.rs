//! Redirects a container's DNS queries from 127.0.0.11:53 to the port that its resolver really
//! listens on.
//!
//! The resolver avoids port 53 so that an application can bind it on 0.0.0.0. The rules need no
//! connection tracking, and are replaced in one transaction, so a query always reaches either the
//! old port or the new one.

use std::collections::BTreeMap;
use std::io;
use std::sync::Arc;

use parking_lot::{Mutex, MutexGuard};

use crate::kernel::nft::expression::{Family, PayloadBase, Rule};
use crate::kernel::nft::table::{Chain, NftSocket, Table, TableState};
use crate::kernel::nft::{V4_ONLY, hook, priority};
use crate::namespace::persistent::enter;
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
    let mut socket = NftSocket::open()?;
    let table = table(port);
    match socket.find(&table)? {
        TableState::Matching(_) => Ok(false),
        TableState::Missing | TableState::Different => socket.install(&table, &[]).map(|_| true),
    }
}

fn table(port: u16) -> Table {
    let port = port.to_be_bytes();
    let rules = PROTOCOLS
        .into_iter()
        .flat_map(|(protocol, sum)| {
            let requested = Rule::new()
                .destination(Family::V4, 0)
                .equals(0, &RESOLVER)
                .protocol(protocol)
                .load(PayloadBase::Transport, DESTINATION, 2, 0)
                .equals(0, &DNS)
                .value(0, &port)
                .store(PayloadBase::Transport, DESTINATION, 2, 0, Some(sum))
                .notrack();
            let responded = Rule::new()
                .source(Family::V4, 0)
                .equals(0, &RESOLVER)
                .protocol(protocol)
                .load(PayloadBase::Transport, SOURCE, 2, 0)
                .equals(0, &port)
                .value(0, &DNS)
                .store(PayloadBase::Transport, SOURCE, 2, 0, Some(sum))
                .notrack();
            [requested, responded]
        })
        .collect();
    let chain = Chain::base("out", "filter", hook::OUTPUT, priority::RAW, rules);
    Table::new(V4_ONLY, "shoal-dns", Vec::new(), Vec::new(), vec![chain])
}

const RESOLVER: [u8; 4] = [127, 0, 0, 11];
const DNS: [u8; 2] = 53_u16.to_be_bytes();
/// The offsets of the ports in UDP and TCP headers.
const SOURCE: u32 = 0;
const DESTINATION: u32 = 2;
const PROTOCOLS: [(u8, u32); 2] = [(libc::IPPROTO_UDP as u8, 6), (libc::IPPROTO_TCP as u8, 16)];
