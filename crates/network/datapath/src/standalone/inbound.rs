//! Translates traffic for a published port to the container's own address, inside a standalone
//! container's namespace.
//!
//! As with Docker, this reaches a process that listens only on the address of its host name. The
//! container's own NAT rules run first, and replies still return through the mesh.

use std::io;
use std::net::Ipv4Addr;
use std::os::fd::OwnedFd;

use netplan::{LocalContainer, MARK, RETURN_TABLE, RouteKey, RouteTarget, StateChanges};

use crate::kernel::nft::expression::{ConntrackKey, Family, NEW, Rule};
use crate::kernel::nft::table::{Chain, NftSocket, Table, TableState};
use crate::kernel::nft::{V4_ONLY, hook, priority};
use crate::kernel::{route, sysctl};
use crate::namespace::handle::NamespaceHandle;
use crate::namespace::persistent::enter;
use crate::state::DataPathState;

const REPLY: u8 = 1;

impl DataPathState {
    /// Does nothing for a task, or for a container without published ports.
    pub(crate) fn redirect_inbound(
        &self,
        container: &LocalContainer,
        inside: &mut NamespaceHandle,
        namespace: &OwnedFd,
    ) -> io::Result<()> {
        let has_ports = container.standalone && !container.host_ports.is_empty();
        let Some(mesh) = container.link(None).filter(|_| has_ports) else { return Ok(()) };
        let Some(own) = container.links.iter().find_map(|end| end.v4) else { return Ok(()) };
        let back = RouteTarget::via(&mesh.interface, self.links.gateway_v4());
        let key = RouteKey { table: RETURN_TABLE, net: ipnet::Ipv4Net::default().into() };
        let rule = route::add_rule(route::V4, MARK, u32::MAX, RETURN_TABLE);
        let mut changes = StateChanges::default();
        changes.routes.push((key, back));
        inside.apply_after(vec![rule], &changes)?;
        enter(namespace, || {
            sysctl::loose_source(&mesh.interface);
            let mut socket = NftSocket::open()?;
            let table = table(&mesh.interface, own);
            match socket.find(&table)? {
                TableState::Matching(_) => Ok(()),
                TableState::Missing | TableState::Different => {
                    socket.install(&table, &[]).map(drop)
                }
            }
        })
    }
}

fn table(mesh: &str, own: Ipv4Addr) -> Table {
    let mark = MARK.to_ne_bytes();
    let remember = Rule::new().in_link(mesh).state(NEW).value(0, &mark).set_conntrack_mark(0);
    let back = || {
        let answer = Rule::new().load_conntrack(ConntrackKey::Direction, 0).equals(0, &[REPLY]);
        answer.load_conntrack(ConntrackKey::Mark, 0).equals(0, &mark).set_mark(0)
    };
    let lead = Rule::new().in_link(mesh).value(0, &own.octets()).dnat(Family::V4, 0, None);
    let chains = vec![
        Chain::base("marks", "filter", hook::PREROUTING, priority::MANGLE, vec![remember, back()]),
        Chain::base("pre", "nat", hook::PREROUTING, priority::FILTER, vec![lead]),
        Chain::base("out", "route", hook::OUTPUT, priority::MANGLE, vec![back()]),
    ];
    Table::new(V4_ONLY, "shoal-ports", Vec::new(), Vec::new(), chains)
}
