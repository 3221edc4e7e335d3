//! Speeds up joining a network with very many endpoints, by installing its routes on another thread
//! while they are still being planned.
//!
//! A network that could not be loaded completely is compared with the kernel as a whole afterwards.

use std::collections::{BTreeMap, BTreeSet};
use std::io;
use std::mem::take;
use std::sync::mpsc::{Receiver, sync_channel};

use linux_net::nexthops::NextHops;
use netplan::{
    NamespaceId, PendingUpdate, ROUTES_AT_ONCE, RouteKey, RouteTarget, StateChanges, link,
};
use types::{NetworkId, NetworkMapUpdate};

use crate::namespace::handle::{Filter, NamespaceHandle};
use crate::state::DataPathState;

/// Installs the routes of one namespace.
struct RouteLoader {
    namespace: NamespaceHandle,
    hops: NextHops,
    /// The approximate number of routes to expect.
    count: usize,
    installed: io::Result<()>,
}

type Routes = Vec<(RouteKey, RouteTarget)>;

impl DataPathState {
    /// Plans the rest of an update, and loads large networks meanwhile. Returns the remaining
    /// changes. Other networks are changed as `whole` says.
    pub(crate) fn finish_update(
        &mut self,
        update: &NetworkMapUpdate,
        mut started: PendingUpdate<'_>,
        whole: &mut BTreeSet<NamespaceId>,
    ) -> BTreeMap<NamespaceId, StateChanges> {
        let mut loaders = BTreeMap::new();
        let mut filters = BTreeMap::new();
        for (scope, count) in self.large_networks(update) {
            match self.open_loader(scope, count) {
                Ok(Some((loader, filter))) => {
                    started.mark_applied(scope);
                    loaders.insert(scope, loader);
                    filters.insert(scope, filter);
                }
                Ok(None) => {}
                Err(error) => {
                    tracing::debug!(?scope, %error, "cannot create a network yet; retrying later")
                }
            }
        }
        if loaders.is_empty() {
            return self.planner.finish_update(started, |_, _| {});
        }
        let parts = update.endpoints.len() * FAMILIES / ROUTES_AT_ONCE + loaders.len();
        let (sender, receiver) = sync_channel(parts);
        let (mut changes, edited, loaders) = std::thread::scope(|threads| {
            let laying = threads.spawn(move || install_routes(loaders, &receiver));
            // The receiver is gone only if it panicked, which is handled below.
            let hand_over = |scope: NamespaceId, routes: &mut Routes| {
                if filters.contains_key(&scope) {
                    let _ = sender.send((scope, take(routes)));
                }
            };
            let mut changes = self.planner.finish_update(started, hand_over);
            for (scope, changes) in &mut changes {
                hand_over(*scope, &mut changes.routes);
            }
            drop(sender);
            let edit = |(scope, filter): (&NamespaceId, &mut Filter)| {
                let edits = changes.get_mut(scope).map(|changes| take(&mut changes.edits));
                filter.edit(&edits.unwrap_or_default())
            };
            let edited: Vec<io::Result<()>> = filters.iter_mut().map(edit).collect();
            let loaders = laying.join().unwrap_or_else(|panic| std::panic::resume_unwind(panic));
            (changes, edited, loaders)
        });
        let edited = filters.into_values().zip(edited);
        for ((scope, loader), (filter, edited)) in loaders.into_iter().zip(edited) {
            let mut space = loader.namespace;
            match space.join(filter).and(loader.installed).and(edited) {
                Ok(()) => {
                    whole.remove(&scope);
                }
                Err(error) => {
                    tracing::debug!(
                        ?scope,
                        %error,
                        "bulk load was incomplete; running a full resync"
                    );
                    whole.insert(scope);
                }
            }
            self.handles.insert(scope, space);
        }
        changes.retain(|_, changes| !changes.is_empty());
        changes
    }

    /// Returns the networks that are new here and get very many endpoints, with their number.
    fn large_networks(&mut self, update: &NetworkMapUpdate) -> Vec<(NamespaceId, usize)> {
        if update.endpoints.len() < ROUTES_AT_ONCE {
            return Vec::new();
        }
        let mut counts: BTreeMap<NetworkId, usize> = BTreeMap::new();
        for part in &update.endpoints {
            *counts.entry(part.network).or_default() += 1;
        }
        counts.retain(|_, count| *count >= ROUTES_AT_ONCE);
        let scopes = counts.into_iter().map(|(id, count)| (self.scope_of(id), count));
        let mut scopes: Vec<(NamespaceId, usize)> = scopes.collect();
        scopes.retain(|(scope, _)| self.has_no_device(*scope));
        scopes
    }

    /// Returns `true` if the namespace cannot reach other nodes yet. One that an earlier daemon
    /// left is still unknown, and is compared instead.
    fn has_no_device(&mut self, scope: NamespaceId) -> bool {
        let there = self.sandbox_exists(scope);
        let space = self.handles.get_mut(&scope);
        let without = space.is_some_and(|space| matches!(space.index(link::VXLAN), Ok(None)));
        self.planner.desired(scope).is_some() && (!there || without)
    }

    /// Creates a namespace with what has been planned so far. Returns `None` if it has no device
    /// yet.
    fn open_loader(
        &mut self,
        scope: NamespaceId,
        count: usize,
    ) -> io::Result<Option<(RouteLoader, Filter)>> {
        self.repair_scope(scope)?;
        let Some(mut namespace) = self.handles.remove(&scope) else { return Ok(None) };
        let filter = match namespace.index(link::VXLAN) {
            Ok(Some(_)) => namespace.split_filter(),
            index => index.map(|_| None),
        };
        match filter {
            Ok(Some(filter)) => {
                let loader =
                    RouteLoader { namespace, hops: NextHops::default(), count, installed: Ok(()) };
                Ok(Some((loader, filter)))
            }
            other => {
                self.handles.insert(scope, namespace);
                other.map(|_| None)
            }
        }
    }
}

/// Installs routes until no more arrive. After a failure, the rest of that namespace is skipped.
fn install_routes(
    mut loaders: BTreeMap<NamespaceId, RouteLoader>,
    routes: &Receiver<(NamespaceId, Routes)>,
) -> BTreeMap<NamespaceId, RouteLoader> {
    for (scope, routes) in routes {
        let Some(loader) = loaders.get_mut(&scope).filter(|loader| loader.installed.is_ok()) else {
            continue;
        };
        loader.installed = loader.namespace.install_routes(routes, &mut loader.hops, loader.count);
    }
    loaders
}

/// An endpoint has one route per address family.
const FAMILIES: usize = 2;
