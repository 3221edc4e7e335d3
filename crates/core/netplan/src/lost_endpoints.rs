//! Decides which endpoints are gone for good, so that connections to them can be reset.
//!
//! An endpoint is lost if it leaves the network map without having closed its connections. It is
//! also lost if the managers have abandoned it and its node doesn't respond to probes. Neither half
//! of that is enough: a silent node may return with its tasks, and the tasks of a node whose daemon
//! is down keep serving.

use std::collections::BTreeSet;
use std::net::IpAddr;

use types::{EndpointPart, TaskId};

use crate::network_map::NetworkTable;
use crate::overlay::addresses;
use crate::planner::{NamespaceId, NetworkPlanner};

impl NetworkTable {
    pub(crate) fn is_lost(&self, part: &EndpointPart) -> bool {
        part.is_abandoned && self.is_suspected(part)
    }
}

impl NetworkPlanner {
    /// Returns the addresses that were lost since the last call, with their namespaces.
    pub fn take_lost_addresses(&mut self) -> Vec<(NamespaceId, IpAddr)> {
        std::mem::take(&mut self.lost)
    }

    /// Removes the addresses that have come back into use.
    pub fn retain_lost(&self, scope: NamespaceId, lost: &mut BTreeSet<IpAddr>) {
        let Some((_, table)) = self.tables().find(|(id, _)| *id == scope) else { return };
        let live = table.endpoints.values().filter(|part| !table.is_lost(part));
        for address in live.flat_map(|part| addresses(part.v4, part.v6)) {
            lost.remove(&address);
        }
    }

    /// Returns `true` if no task of this task's service takes new connections, and the HTTP proxy
    /// doesn't use it. The traffic on the proxy's connections doesn't show when a request ends.
    #[must_use]
    pub fn allows_short_drain(&self, task: TaskId) -> bool {
        let service = self.tables().find_map(|(_, table)| table.endpoints.get(&task)?.service);
        service.is_some_and(|service| {
            let in_mesh = self.ingress.as_ref().and_then(|table| table.services.get(&service));
            let has_routes =
                in_mesh.is_some_and(|it| it.ports.iter().any(|port| port.published == 0));
            let mut endpoints = self.tables().flat_map(|(_, table)| table.endpoints_of(service));
            !has_routes && !endpoints.any(|it| it.serving)
        })
    }

    /// This node's own kernel closes the connections of a local container.
    pub(crate) fn mark_lost(&mut self, scope: NamespaceId, part: &EndpointPart) {
        if self.own.as_ref().is_some_and(|own| own.number != part.number) {
            self.lost.extend(addresses(part.v4, part.v6).map(|address| (scope, address)));
        }
    }
}
