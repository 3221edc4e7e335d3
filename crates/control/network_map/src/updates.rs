//! Decides which slices a node may have, and which of them it still has to be sent.
//!
//! The cluster's state alone decides what a node may have. Its inventory can only make an update
//! smaller.

use std::collections::{BTreeMap, BTreeSet};

use slices::{Buckets, Inventory, Scope, SliceUpdate};
use state::Snapshot;
use types::{LocalNodePart, NetworkId, NodeId, NodeState};
use web::WebAudience;

use crate::journal::Journal;
use crate::site_table::SentSites;
use crate::slice_table::Feed;
use crate::{NetworkMap, parts};

/// One session's position in the network map.
#[derive(Debug, Default)]
pub struct SentNetworkMap {
    progress: Progress,
    own: Option<LocalNodePart>,
    sites: SentSites,
    /// The node has turned its proxy off.
    declines_web: bool,
    /// The index of the last update that covered all feeds.
    index: u64,
    /// A partial update has followed that one.
    is_partial: bool,
}

#[derive(Debug, Default)]
enum Progress {
    /// The node's slices are unknown, so it has to drop them.
    #[default]
    Unknown,
    /// The node has these slices from earlier sessions.
    Resuming(Inventory),
    /// The node has these feeds, up to a position in the table. Partial updates have brought some
    /// of them further ahead.
    Following { feeds: BTreeMap<Scope, Feed>, position: u64, ahead: BTreeMap<Scope, u64> },
}

impl SentNetworkMap {
    /// Without an inventory, the first update is a full one.
    #[must_use]
    pub fn new(inventory: Option<Inventory>, declines_web: bool) -> Self {
        let progress = inventory.map_or(Progress::Unknown, Progress::Resuming);
        Self { progress, declines_web, ..Self::default() }
    }

    /// `true` once the node has had an update of all feeds in this session.
    #[must_use]
    pub fn has_started(&self) -> bool {
        matches!(self.progress, Progress::Following { .. })
    }

    /// Makes the next update a full one.
    pub fn reset(&mut self) {
        *self = Self::new(None, self.declines_web);
    }
}

impl Progress {
    fn scopes(&self) -> Vec<Scope> {
        match self {
            Self::Unknown => Vec::new(),
            Self::Resuming(inventory) => inventory.0.keys().copied().collect(),
            Self::Following { feeds, .. } => feeds.keys().copied().collect(),
        }
    }

    /// Adds the slices of a feed that the node lacks.
    fn catch_up(&self, feed: Feed, journal: &Journal, update: &mut SliceUpdate) {
        let scope = feed.scope();
        let outdated = match self {
            Self::Unknown => None,
            Self::Resuming(inventory) => {
                inventory.0.get(&scope).map(|hashes| hashes.difference(journal.hashes()))
            }
            Self::Following { feeds, position, ahead } => {
                let position = *ahead.get(&scope).unwrap_or(position);
                match feeds.get(&scope) {
                    Some(known) if *known == feed && journal.can_resume_at(position) => {
                        return journal.append_changes(position, update);
                    }
                    known => known.map(|_| Buckets::ALL),
                }
            }
        };

        if outdated != Some(Buckets::NONE) {
            update.cleared.extend(outdated.map(|buckets| (scope, buckets)));
            journal.append_buckets(outdated.unwrap_or(Buckets::ALL), update);
        }
    }
}

impl NetworkMap {
    /// Returns `false` while the node must not be sent any update.
    #[must_use]
    pub fn is_ready_for(&self, view: &Snapshot, node: NodeId) -> bool {
        // Until its first report is stored, a node has no site, and would send to all in the clear.
        let status = view.node(node).map(|node| &node.status);
        let is_new =
            status.is_some_and(|it| it.address.is_empty() && it.state == NodeState::Unknown);
        // An update without the routes would remove them from the node's proxy.
        !is_new && !self.web.is_missing
    }

    /// Returns the update that a session must be sent now, and counts it as sent. The first one is
    /// never empty. Call [`Self::take_dirty`] first, which encodes the latest changes.
    pub fn update(
        &self,
        view: &Snapshot,
        node: NodeId,
        sent: &mut SentNetworkMap,
    ) -> Option<SliceUpdate> {
        if !self.is_ready_for(view, node) {
            return None;
        }

        let mut update = self.start_update(view, node, sent, self.index);
        match self.changed_feeds(node, &sent.progress) {
            Some(changed) => self.follow_feeds(&changed, sent, &mut update),
            None => self.compare_feeds(view, node, sent, &mut update),
        }

        // Only a confirmation of this index shows that the node has applied the partial updates.
        let is_due = std::mem::take(&mut sent.is_partial) || !update.is_empty();
        sent.index = if is_due { self.index } else { sent.index };
        is_due.then_some(update)
    }

    /// Returns an update of only these networks, and counts it as sent. It keeps the index of the
    /// last complete update, because the node still lacks the changes to its other feeds.
    pub fn partial_update(
        &self,
        view: &Snapshot,
        node: NodeId,
        sent: &mut SentNetworkMap,
        networks: &BTreeSet<NetworkId>,
    ) -> Option<SliceUpdate> {
        debug_assert!(sent.has_started());
        let memberships = self.memberships.get(&node)?;
        let mut update = self.start_update(view, node, sent, sent.index);

        let mut updated = Vec::new();
        let needed = networks.intersection(memberships).flat_map(|it| self.feeds_of(*it, node));
        // The node must know which of those networks' nodes to avoid.
        for feed in needed.chain([Feed::Suspects]) {
            let Some(journal) = self.table.journal(feed) else { continue };
            sent.progress.catch_up(feed, journal, &mut update);
            updated.push(feed);
        }

        if let Progress::Following { feeds, ahead, .. } = &mut sent.progress {
            feeds.extend(updated.iter().map(|feed| (feed.scope(), *feed)));
            ahead.extend(updated.iter().map(|feed| (feed.scope(), self.table.position())));

            // A new network may have the name or the subnet of one that the node has left. A feed
            // that has ended may have parts that are in one of the updated feeds now.
            let is_outdated = |feed: &Feed| match feed.scope().network() {
                Some(id) if networks.contains(&id) => !updated.contains(feed),
                Some(id) => !memberships.contains(&id),
                None => *feed == Feed::Suspects && !updated.contains(feed),
            };
            let left = feeds.extract_if(.., |_, feed| is_outdated(feed));
            update.cleared.extend(left.map(|(scope, _)| (scope, Buckets::ALL)));
        }

        sent.is_partial |= !update.is_empty();
        Some(update).filter(|update| !update.is_empty())
    }

    /// Returns an update that has the node's own parts, if they have changed.
    fn start_update(
        &self,
        view: &Snapshot,
        node: NodeId,
        sent: &mut SentNetworkMap,
        index: u64,
    ) -> SliceUpdate {
        let full = matches!(sent.progress, Progress::Unknown);
        let mut update = SliceUpdate { full, index, ..SliceUpdate::default() };
        update.far = self.sites.changes_since(node, &mut sent.sites);
        if !sent.has_started() {
            // The node may still have a tunnel from its last session.
            update.far.get_or_insert_default();
        }

        let own = parts::local_node(view, node, self.sites.placed_address(node));
        if own != sent.own {
            sent.own.clone_from(&own);
            update.own = own;
        }
        update
    }

    /// Returns those of a session's feeds that have changed. Returns `None` if the node may now
    /// have other feeds, or if reading all of its feeds is less work.
    fn changed_feeds(&self, node: NodeId, progress: &Progress) -> Option<Vec<Feed>> {
        let Progress::Following { feeds, position, .. } = progress else { return None };
        let changed_at = self.table.feeds_changed_at().max(*self.dirtied_at.get(&node)?);
        if changed_at > *position || self.dirty_nodes.contains_key(&node) {
            return None;
        }

        let mut changed = self.table.changed_since(*position);
        let is_followed = |feed: &Feed| feeds.get(&feed.scope()) == Some(feed);
        let followed = changed.by_ref().take(feeds.len()).filter(is_followed).collect();
        changed.next().is_none().then_some(followed)
    }

    fn follow_feeds(&self, changed: &[Feed], sent: &mut SentNetworkMap, update: &mut SliceUpdate) {
        for &feed in changed {
            if let Some(journal) = self.table.journal(feed) {
                sent.progress.catch_up(feed, journal, update);
            }
        }
        if let Progress::Following { position, ahead, .. } = &mut sent.progress {
            *position = self.table.position();
            ahead.clear();
        }
    }

    /// Reads every feed that the node may have, and clears those that it has left.
    fn compare_feeds(
        &self,
        view: &Snapshot,
        node: NodeId,
        sent: &mut SentNetworkMap,
        update: &mut SliceUpdate,
    ) {
        let mut feeds = BTreeMap::new();
        for feed in self.feeds_for(view, node, sent.declines_web) {
            if let Some(journal) = self.table.journal(feed) {
                sent.progress.catch_up(feed, journal, update);
                feeds.insert(feed.scope(), feed);
            }
        }
        let left = sent.progress.scopes().into_iter().filter(|scope| !feeds.contains_key(scope));
        update.cleared.extend(left.map(|scope| (scope, Buckets::ALL)));

        let position = self.table.position();
        sent.progress = Progress::Following { feeds, position, ahead: BTreeMap::new() };
    }

    /// Returns the feeds that a node may have.
    fn feeds_for(&self, view: &Snapshot, node: NodeId, declines_web: bool) -> Vec<Feed> {
        let serving = view.node(node).filter(|_| !declines_web);
        let audience = serving.map_or(WebAudience::Others, |it| WebAudience::of(it));
        let networks = self.memberships.get(&node).into_iter().flatten();
        let of_networks = networks.flat_map(|network| self.feeds_of(*network, node));
        [Feed::Web(audience), Feed::Suspects].into_iter().chain(of_networks).collect()
    }

    /// Returns the feeds that a member of the network may have.
    fn feeds_of(&self, id: NetworkId, node: NodeId) -> impl Iterator<Item = Feed> {
        self.networks.get(&id).into_iter().flat_map(move |network| {
            let has_idle_peers = self.ingress == Some(id) && network.needs_idle_peers(node);
            let second = match network.is_per_node {
                true => Some(Feed::Local(id, node)),
                false => has_idle_peers.then_some(Feed::IdlePeers(id)),
            };
            std::iter::once(Feed::Network(id)).chain(second)
        })
    }

    /// Returns the nodes that need an update after a change of this feed.
    pub(crate) fn followers(&self, view: &Snapshot, feed: Feed) -> Vec<NodeId> {
        let network = feed.scope().network().and_then(|id| self.networks.get(&id));
        match (feed, network) {
            (Feed::Web(_), _) => view.nodes().map(|node| node.id).collect(),
            (Feed::Local(_, node), _) => vec![node],
            (Feed::IdlePeers(_), Some(network)) if !network.is_full_mesh() => {
                network.endpoints_on.keys().copied().collect()
            }
            (_, Some(network)) => network.members.keys().copied().collect(),
            // Removing a network marks its members, and a suspicion marks its node's networks.
            (_, None) => Vec::new(),
        }
    }
}
