//! Decides which endpoints are gone for good, so that connections to them can be reset.
//!
//! An endpoint is lost if it leaves the network map without having closed its connections. It is
//! also lost if the managers have abandoned it and its node doesn't respond to probes. Neither half
//! of that is enough: a silent node may return with its tasks, and the tasks of a node whose daemon
//! is down keep serving.
//!
//! A lost endpoint stays lost if a successor takes its address, as with a fixed address.

use std::collections::{BTreeMap, BTreeSet};
use std::net::IpAddr;

use types::{EndpointPart, TaskId};

use crate::network_map::NetworkTable;
use crate::overlay::addresses;
use crate::planner::{NamespaceId, NetworkPlanner};

/// One address of an endpoint that may have left connections open.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub struct LostEndpoint {
    pub scope: NamespaceId,
    pub address: IpAddr,
    pub task: TaskId,
}

/// The addresses of one namespace's lost endpoints, by who has them now.
#[derive(Debug, Default, PartialEq, Eq)]
pub struct LostAddresses {
    /// Every connection to these is dead.
    pub vacant: BTreeSet<IpAddr>,
    /// A successor has these, and only it knows which connections are its own.
    pub reused: BTreeSet<IpAddr>,
}

impl NetworkTable {
    pub(crate) fn is_lost(&self, part: &EndpointPart) -> bool {
        part.is_abandoned && self.is_suspected(part)
    }
}

impl NetworkPlanner {
    /// Returns the endpoints that were lost since the last call.
    pub fn take_lost_endpoints(&mut self) -> Vec<LostEndpoint> {
        std::mem::take(&mut self.lost)
    }

    /// Looks up who has the addresses now, and leaves out the tasks that have come back. If a
    /// successor doesn't serve yet, its predecessor is reported as lost again once it does.
    pub fn locate_lost(
        &mut self,
        scope: NamespaceId,
        lost: &BTreeSet<LostEndpoint>,
    ) -> LostAddresses {
        let vacant = lost.iter().map(|it| it.address).collect();
        let mut found = LostAddresses { vacant, reused: BTreeSet::new() };
        let Some((_, table)) = self.tables_mut().find(|(id, _)| *id == scope) else { return found };

        let mut holders = BTreeMap::new();
        for part in table.endpoints.values().filter(|part| !table.is_lost(part)) {
            let taken = addresses(part.v4, part.v6).filter(|it| found.vacant.remove(it));
            holders.extend(taken.map(|address| (address, part)));
        }

        for endpoint in lost {
            let Some(holder) = holders.get(&endpoint.address) else { continue };
            if holder.task == endpoint.task && !may_restart(holder) {
                continue;
            }
            found.reused.insert(endpoint.address);
            if !holder.serving {
                table.predecessors.entry(holder.task).or_default().insert(*endpoint);
            }
        }
        found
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

    /// Records what an endpoint's removal means for the connections to its addresses.
    pub(crate) fn note_removed(
        &mut self,
        scope: NamespaceId,
        gone: &EndpointPart,
        is_closed: bool,
    ) {
        self.release_predecessors(gone);
        if !is_closed {
            self.mark_lost(scope, gone);
        }
    }

    /// The same for an endpoint that an update has listed again.
    pub(crate) fn note_replaced(
        &mut self,
        scope: NamespaceId,
        before: &EndpointPart,
        now: &EndpointPart,
    ) {
        if now.serving {
            self.release_predecessors(now);
        }
        if now.serving && may_restart(now) || (before.v4, before.v6) != (now.v4, now.v6) {
            self.mark_lost(scope, before);
        }
    }

    fn release_predecessors(&mut self, part: &EndpointPart) {
        let Some((_, table, _)) = self.network_mut(part.network) else { return };
        let Some(waiting) = table.predecessors.remove(&part.task) else { return };
        self.lost.extend(waiting);
    }

    /// This node's own kernel closes the connections of a local container.
    pub(crate) fn mark_lost(&mut self, scope: NamespaceId, part: &EndpointPart) {
        if self.own.as_ref().is_some_and(|own| own.number != part.number) {
            let lost = |address| LostEndpoint { scope, address, task: part.task };
            self.lost.extend(addresses(part.v4, part.v6).map(lost));
        }
    }
}

/// A standalone container keeps its ID and addresses when it restarts. The only sign of that is
/// that an update lists it again.
fn may_restart(part: &EndpointPart) -> bool {
    part.service.is_none()
}
