//! Finds out whether others may have changed a namespace, without listing anything.
//!
//! The kernel sends notifications for links, addresses, routes and sysctls. Those for nftables
//! would cost it a page for each element that any program adds, so we ask for the ruleset's
//! generation instead.

use std::io;

use linux_net::netlink::{NetlinkSocket, poll_notifications};

use super::NamespaceHandle;

impl NamespaceHandle {
    /// Returns `true` if something is already known to have changed since the last repair.
    pub(crate) fn needs_repair(&self) -> bool {
        self.needs_repair
    }

    /// Like [`Self::needs_repair`], but asks the kernel first. It is cheap, and never blocks.
    pub(crate) fn may_have_changed(&mut self) -> bool {
        self.needs_repair |= self.has_notifications();
        if let Some(filter) = &mut self.filter {
            self.needs_repair |=
                filter.socket.generation().map_or(true, |now| now != filter.generation);
        }
        self.needs_repair
    }

    pub(super) fn has_notifications(&mut self) -> bool {
        self.filter.as_mut().is_some_and(|filter| filter.changes.has_notifications())
    }
}

/// Marks the namespaces that have notifications as needing a repair, with one system call for all
/// the others.
pub(crate) fn read_notifications<'a>(handles: impl Iterator<Item = &'a mut NamespaceHandle>) {
    let handles: Vec<&mut NamespaceHandle> = handles.filter(|it| it.filter.is_some()).collect();
    let filters = handles.iter().filter_map(|handle| handle.filter.as_ref());
    let pending = poll_notifications(filters.map(|filter| &filter.changes));

    for (handle, is_pending) in handles.into_iter().zip(pending) {
        handle.needs_repair |= is_pending && handle.has_notifications();
    }
}

pub(super) fn listen_for_changes() -> io::Result<NetlinkSocket> {
    let socket = NetlinkSocket::listen(libc::NETLINK_ROUTE, GROUPS)?;
    socket.ignore_neighbor_discovery()?;
    Ok(socket)
}

/// The multicast groups for links, neighbours, addresses, routes, rules and the links' sysctls, of
/// both families.
pub(super) const GROUPS: &[libc::c_int] = &[1, 3, 5, 7, 8, 9, 11, 19, 24, 25];
