//! Computes what each session has yet to be sent of the network map.
//!
//! Most of an update is the same for all nodes on a network, and the proxy's routes are the same
//! for almost all nodes. A caller that updates many nodes can have these changes derived once.

use std::collections::{BTreeMap, BTreeSet};

use state::Snapshot;
use types::{LocalNodePart, NetworkId, NetworkMapUpdate, NodeId};
use web::WebAudience;

use super::journal::{Journal, Receiver};
use super::site_table::SentSites;
use super::web_table::WebParts;
use super::{NetworkMap, parts};

/// Parts of the network map that one session was sent.
#[derive(Debug, Default)]
pub struct SentNetworkMap {
    any: bool,
    /// It was sent the sparse view of the ingress network.
    is_sparse: bool,
    own: Option<LocalNodePart>,
    /// The last change that was sent for each network.
    networks: BTreeMap<NetworkId, u64>,
    /// The map's sequence number at the last update.
    sequence: u64,
    web: WebParts,
    sites: SentSites,
    /// The node has turned its proxy off.
    pub declines_web: bool,
}

impl SentNetworkMap {
    /// Makes the next update a full one.
    pub fn reset(&mut self) {
        *self = Self { declines_web: self.declines_web, ..Self::default() };
    }
}

/// Identifies changes that several nodes may need. It is only valid until the map changes.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub enum SharedKey {
    /// These changes may list the receiver as a peer, which it must not be sent.
    Network {
        id: NetworkId,
        after: Option<u64>,
        is_sparse: bool,
    },
    /// The peers that a node gains or loses when its view of the ingress network changes. They may
    /// include the receiver too.
    IngressView {
        is_sparse: bool,
    },
    Web {
        from: u64,
        to: u64,
    },
}

/// Takes shared changes, as their key and a function that derives them.
type SharedSink<'a> = &'a mut dyn FnMut(SharedKey, &dyn Fn() -> NetworkMapUpdate);

impl NetworkMap {
    /// Returns the network map update that a session must be sent now, and counts it as sent;
    /// `None` if there is nothing to send.
    pub fn update(
        &self,
        view: &Snapshot,
        node: NodeId,
        received: &mut SentNetworkMap,
    ) -> Option<NetworkMapUpdate> {
        self.next_update(view, node, received, None).filter(|update| !update.is_empty())
    }

    /// Like [`Self::update`], but passes the changes that other nodes may need too to `share`. The
    /// result has the rest, and may be empty.
    pub fn update_sharing(
        &self,
        view: &Snapshot,
        node: NodeId,
        received: &mut SentNetworkMap,
        share: SharedSink<'_>,
    ) -> Option<NetworkMapUpdate> {
        self.next_update(view, node, received, Some(share))
    }

    fn next_update(
        &self,
        view: &Snapshot,
        node: NodeId,
        received: &mut SentNetworkMap,
        mut share: Option<SharedSink<'_>>,
    ) -> Option<NetworkMapUpdate> {
        let none = BTreeSet::new();
        let wanted = self.memberships.get(&node).unwrap_or(&none);
        let changed = self.changed_networks(wanted, received);
        let mut update = self.begin_update(view, node, &changed, received)?;
        let changed = if update.full { wanted } else { &changed };
        received.sequence = self.sequence;

        let serving = view.node(node).filter(|_| !received.declines_web);
        let audience = serving.map_or(WebAudience::Others, |node| WebAudience::of(node));
        if let Some(web) = self.web.get(audience).filter(|it| it.version != received.web.version) {
            let before = std::mem::replace(&mut received.web, web.clone());
            let changes = || web.changes_since(&before);
            match &mut share {
                Some(share) => {
                    share(SharedKey::Web { from: before.version, to: web.version }, &|| {
                        NetworkMapUpdate { web: changes(), ..NetworkMapUpdate::default() }
                    })
                }
                None => update.web = changes(),
            }
        }

        self.switch_ingress_view(node, received, &mut update, &mut share);
        for &id in changed {
            let Some(journal) = self.journals.get(&id).filter(|_| wanted.contains(&id)) else {
                update.removed_networks.extend(received.networks.remove(&id).map(|_| id));
                continue;
            };
            let after = received.networks.insert(id, journal.last());
            if after == Some(journal.last()) {
                continue;
            }

            // A suspected node still sends traffic to its own tasks, unlike all others.
            let is_common = !journal.is_per_node() && !self.suspected.contains(&node);
            let is_sparse = journal.is_sparse_for(node);
            let append = |node: Option<NodeId>, update: &mut NetworkMapUpdate| {
                self.append_changes(view, journal, Receiver { node, is_sparse }, after, update);
            };
            match share.as_mut().filter(|_| is_common) {
                Some(share) => share(SharedKey::Network { id, after, is_sparse }, &|| {
                    let mut shared = NetworkMapUpdate::default();
                    append(None, &mut shared);
                    shared
                }),
                None => append(Some(node), &mut update),
            }
        }
        Some(update)
    }

    /// Adds or removes the idle peers if the node gains its first task on a large ingress network,
    /// or loses its last.
    fn switch_ingress_view(
        &self,
        node: NodeId,
        received: &mut SentNetworkMap,
        update: &mut NetworkMapUpdate,
        share: &mut Option<SharedSink<'_>>,
    ) {
        let Some((id, journal)) = self.ingress.zip(self.ingress_journal()) else { return };
        let is_sparse = journal.is_sparse_for(node);
        let was_sparse = std::mem::replace(&mut received.is_sparse, is_sparse);
        if was_sparse == is_sparse || !received.networks.contains_key(&id) {
            return;
        }

        match share {
            Some(share) => share(SharedKey::IngressView { is_sparse }, &|| {
                let mut shared = NetworkMapUpdate::default();
                journal.append_view_change(Receiver { node: None, is_sparse }, &mut shared);
                shared
            }),
            None => journal.append_view_change(Receiver { node: Some(node), is_sparse }, update),
        }
    }

    /// Returns the networks that may have changed for the session, including those it has left.
    fn changed_networks(
        &self,
        wanted: &BTreeSet<NetworkId>,
        received: &SentNetworkMap,
    ) -> BTreeSet<NetworkId> {
        let is_known = |id: &NetworkId| wanted.contains(id) || received.networks.contains_key(id);
        match self.recent.since(received.sequence).filter(|_| self.dirty_networks.is_empty()) {
            // A change to an idle peer doesn't make the ingress network dirty.
            Some(recent) => recent.chain(self.ingress).filter(is_known).collect(),
            None => wanted.iter().chain(received.networks.keys()).copied().collect(),
        }
    }

    /// Decides whether the update is a full one, and adds the parts that are only for this node.
    /// Returns `None` if the node must not get an update yet.
    fn begin_update(
        &self,
        view: &Snapshot,
        node: NodeId,
        changed: &BTreeSet<NetworkId>,
        received: &mut SentNetworkMap,
    ) -> Option<NetworkMapUpdate> {
        // Until its first report is stored, a node has no site, and would send to all in the clear.
        let status = view.node(node).map(|node| &node.status);
        if status.is_some_and(|it| it.address.is_empty() && it.state == types::NodeState::Unknown) {
            return None;
        }
        // A full update without the routes would remove them from the node's proxy.
        if self.web.is_missing {
            return None;
        }

        let missed = |id: &NetworkId| {
            let known = received.networks.get(id).zip(self.journals.get(id));
            known.is_some_and(|(reported, journal)| *reported < journal.floor())
        };
        // A node ignores the networks that it gets before its number.
        let is_newly_numbered =
            received.own.is_none() && view.node(node).is_some_and(|it| it.number != 0);
        let full = !received.any || is_newly_numbered || changed.iter().any(missed);
        if full {
            received.reset();
            received.any = true;
        }

        let mut update = NetworkMapUpdate { full, index: self.index, ..Default::default() };
        update.far = self.sites.changes_since(node, &mut received.sites);
        let own = parts::local_node(view, node, self.sites.placed_address(node));
        if own != received.own {
            received.own.clone_from(&own);
            update.own = own;
        }
        Some(update)
    }

    fn append_changes(
        &self,
        view: &Snapshot,
        journal: &Journal,
        receiver: Receiver,
        after: Option<u64>,
        update: &mut NetworkMapUpdate,
    ) {
        let first = update.endpoints.len();
        journal.append_changes(view, receiver, after, update);

        // Nobody looks up names on the ingress network.
        let added = update.endpoints[first..].iter_mut();
        added
            .filter(|it| Some(it.network) != self.ingress)
            .for_each(|it| self.hostnames.add_to(it));
    }
}
