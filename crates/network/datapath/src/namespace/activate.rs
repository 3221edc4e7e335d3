//! Activates a container's new links: brings them up, checks that they exist, and restores the
//! routes to them.
//!
//! Afterwards, Shoal's end exists and the kernel has noticed the other end's carrier.

use std::io;
use std::os::fd::OwnedFd;

use linux_net::route;
use netplan::{DesiredState, LocalLink, NamespaceId};

use crate::namespace::attach::RouteRestore;
use crate::namespace::container::{self, Interface};
use crate::namespace::handle::NamespaceHandle;
use crate::namespace::veth::{self, VethPair};
use crate::state::DataPathState;

impl DataPathState {
    /// Brings up the container's ends, and the routes to the links that were just created. Claimed
    /// links are already up. Returns those of them whose other end vanished with its namespace.
    pub(crate) fn set_up<'a>(
        &mut self,
        inside: &mut NamespaceHandle,
        known: &[(&'a LocalLink, Interface)],
        (laid, claimed): (&[&'a LocalLink], &[&LocalLink]),
        lead: RouteRestore,
    ) -> io::Result<Vec<&'a LocalLink>> {
        if laid.len() > claimed.len() {
            let links = inside.refresh_links()?.into_iter();
            let ours = links.filter_map(|link| {
                let (end, interface) = known.iter().find(|(_, item)| item.name == link.name)?;
                let hardware = self.local.of_link(end).is_none().then_some(end.hardware);
                (!claimed.contains(end)).then(|| veth::set_up(&link, hardware, interface))
            });
            inside.route.batch(ours.collect(), route::ABSENT)?;
        }
        let mut lost = Vec::new();
        for end in laid {
            if !self.sync_carrier(end)? && claimed.contains(end) {
                lost.push(*end);
            }
        }
        for end in laid.iter().filter(|_| lead == RouteRestore::Here) {
            self.restore_routes(end)?;
        }
        Ok(lost)
    }

    /// Recreates links that were prepared ahead of time and have vanished since.
    pub(crate) fn recreate_lost_links(
        &mut self,
        lost: &[&LocalLink],
        known: &[(&LocalLink, Interface)],
        (inside, namespace): (&mut NamespaceHandle, &OwnedFd),
        alias: &str,
    ) -> io::Result<()> {
        for (end, interface) in known.iter().filter(|(end, _)| lost.contains(end)) {
            if let Some(far) = inside.index_of(&interface.name)? {
                inside.route.batch(vec![route::delete_link(far)], route::ABSENT)?;
            }
            let scope = end.network.map_or(NamespaceId::Mesh, NamespaceId::Overlay);
            if let Some(space) = self.handles.get_mut(&scope) {
                VethPair { end, interface, alias }.create(space, namespace)?;
            }
        }
        if !lost.is_empty() {
            self.set_up(inside, known, (lost, &[]), RouteRestore::Elsewhere)?;
        }
        Ok(())
    }

    /// Shoal's end came up first, so it drops packets until the kernel notices the carrier. That
    /// happens later, or at once if the link is queried (since Linux 6.8). Returns whether Shoal's
    /// end exists.
    fn sync_carrier(&mut self, end: &LocalLink) -> io::Result<bool> {
        if end.link.is_empty() {
            return Ok(true);
        }
        let space = match self.local.of_link(end) {
            Some(_) => Some(&mut self.host),
            None => {
                self.handles.get_mut(&end.network.map_or(NamespaceId::Mesh, NamespaceId::Overlay))
            }
        };
        let Some(space) = space else { return Ok(true) };
        Ok(space.index_of(&end.link)?.is_some())
    }

    /// Restores the routes and neighbours of a link that was recreated.
    fn restore_routes(&mut self, end: &LocalLink) -> io::Result<()> {
        let scope = end.network.map_or(NamespaceId::Mesh, NamespaceId::Overlay);
        let Some(wanted) = self.planner.desired(scope) else { return Ok(()) };
        let Some(space) = self.handles.get_mut(&scope) else { return Ok(()) };
        let mut part = DesiredState::default();
        for address in end.v4.map(Into::into).into_iter().chain(end.v6.map(Into::into)) {
            let key =
                netplan::RouteKey { table: netplan::MAIN_TABLE, net: ipnet::IpNet::from(address) };
            if let Some(to) = wanted.routes.get(&key) {
                part.routes.insert(key, *to);
            }
            let key = (end.link.clone(), address);
            if let Some(hardware) = wanted.neighbours.get(&key) {
                part.neighbours.insert(key, *hardware);
            }
        }
        space.apply(&container::additions(&part))
    }
}
