//! Decides which pairs of nodes are far from each other, and which nodes are relays.
//!
//! While all nodes are in one site, an event costs one lookup and nothing is sent.

use std::collections::btree_map::Entry;
use std::collections::{BTreeMap, BTreeSet};
use std::net::{IpAddr, SocketAddr};

use state::Snapshot;
use types::site::{FarMap, FarPeer, RELAY, SiteGroup, is_private};
use types::{Node, NodeId};

/// Every node keeps a path to each relay open.
const RELAYS_MAX: usize = 3;

/// A node whose release has the tunnel between sites.
#[derive(Clone, Debug, PartialEq, Eq)]
struct Member {
    peer: FarPeer,
    group: SiteGroup,
    port: u16,
    /// Set if it may be a relay. The lowest is chosen first.
    relay_rank: Option<(bool, bool, bool)>,
}

#[derive(Debug, Default)]
pub(super) struct SiteTable {
    members: BTreeMap<NodeId, Member>,
    sizes: BTreeMap<SiteGroup, usize>,
    relays: BTreeSet<NodeId>,
    is_stale: bool,
    /// Counts the changes that concern any node.
    version: u64,
}

/// What a session was last sent, and the table's version at that time.
#[derive(Debug, Default)]
pub(super) struct SentSites {
    version: Option<u64>,
    map: FarMap,
}

impl Member {
    fn of(node: &Node) -> Option<Self> {
        let path = &node.description.data_path;
        // Other nodes would treat a node that is left out as near.
        let group = node.site_group()?;
        let own = path.address.or_else(|| node.status.address.parse().ok())?;
        let advertised = node.manager.as_ref().and_then(|it| it.address.parse::<SocketAddr>().ok());
        let label = node.spec.labels.get(RELAY).map(String::as_str);
        let is_named_relay = label == Some("true");
        // A relay behind NAT is expected to have its port forwarded.
        let seen =
            node.status.address.parse::<IpAddr>().ok().filter(|it| path.is_translated_to(*it));
        let address = match is_named_relay {
            true => Some(seen.unwrap_or(own)),
            false => Some(own).filter(|own| !is_private(*own)),
        };
        let endpoint = advertised.or(address.map(|address| (address, path.far_port).into()));
        let may_relay = is_named_relay || advertised.is_some() && label != Some("false");
        let is_hidden = endpoint.is_none_or(|it| is_private(it.ip()));
        let keys = path.encryption.as_ref().map(|encryption| &encryption.keys);
        Some(Self {
            peer: FarPeer {
                node: node.id,
                name: node.hostname().to_owned(),
                number: node.number,
                key: keys.and_then(|keys| keys.values().next_back().copied()),
                endpoint,
                address: path.address,
                is_far: false,
                is_relay: false,
                is_manager: advertised.is_some(),
            },
            group,
            port: path.far_port,
            relay_rank: may_relay.then_some((!is_named_relay, is_hidden, node.is_lost())),
        })
    }
}

impl SiteTable {
    /// Returns an empty table, whose version no session has seen.
    pub(super) fn emptied(&self) -> Self {
        Self { version: self.version + 1, ..Self::default() }
    }

    fn has_far_pairs(&self) -> bool {
        self.members.len() > 1
            && (self.sizes.len() > 1 || self.sizes.contains_key(&SiteGroup::Alone))
    }

    pub(super) fn is_stale(&self) -> bool {
        self.is_stale
    }

    /// The address that the node's map is valid for.
    pub(super) fn placed_address(&self, node: NodeId) -> Option<IpAddr> {
        self.members.get(&node)?.peer.address
    }

    pub(super) fn refresh_node(&mut self, view: &Snapshot, id: NodeId) {
        let new = view.node(id).and_then(|node| Member::of(node));
        if self.members.get(&id) == new.as_ref() {
            return;
        }
        self.is_stale |= self.has_far_pairs();
        if let Some(old) = self.members.remove(&id)
            && let Entry::Occupied(mut size) = self.sizes.entry(old.group)
        {
            *size.get_mut() -= 1;
            if *size.get() == 0 {
                size.remove();
            }
        }
        if let Some(new) = new {
            *self.sizes.entry(new.group.clone()).or_default() += 1;
            self.members.insert(id, new);
        }
        self.is_stale |= self.has_far_pairs();
    }

    /// Chooses the relays after a batch of events. Returns `true` if nodes may need an update.
    pub(super) fn refresh(&mut self) -> bool {
        if !std::mem::take(&mut self.is_stale) {
            return false;
        }
        self.version += 1;
        let ranked =
            self.members.values().filter_map(|it| Some((it.relay_rank?, it.peer.number, &it.peer)));
        let mut ranked: Vec<_> = ranked.collect();
        // A relay that is down stays one if there is no other, since it may only lack its daemon.
        ranked.sort_by_key(|((is_unnamed, is_hidden, is_lost), number, _)| {
            (*is_lost, *is_unnamed, *is_hidden, *number)
        });
        // Only managers relay over TCP.
        if let Some(at) =
            ranked.iter().position(|it| it.2.is_manager).filter(|at| *at >= RELAYS_MAX)
        {
            ranked.swap(at, RELAYS_MAX - 1);
        }
        self.relays = ranked.iter().take(RELAYS_MAX).map(|it| it.2.node).collect();
        true
    }

    /// Returns the node's map if the session doesn't have it yet, and counts it as sent.
    pub(super) fn changes_since(&self, node: NodeId, sent: &mut SentSites) -> Option<FarMap> {
        if sent.version.replace(self.version) == Some(self.version) && !self.is_stale {
            return None;
        }
        let map = self.map_for(node).unwrap_or_default();
        (map != sent.map).then(|| {
            sent.map.clone_from(&map);
            map
        })
    }

    fn map_for(&self, node: NodeId) -> Option<FarMap> {
        let own = self.members.get(&node).filter(|_| self.has_far_pairs())?;
        let is_relay = self.relays.contains(&node);
        let peer = |other: &Member| {
            let is_far = own.group.is_far_from(&other.group);
            let relays = self.relays.contains(&other.peer.node);
            (is_far || is_relay || relays).then(|| FarPeer {
                is_far,
                is_relay: relays,
                ..other.peer.clone()
            })
        };
        let others = self.members.values().filter(|other| other.peer.node != node);
        let mut peers: Vec<FarPeer> = others.filter_map(peer).collect();
        peers.sort_by_key(|peer| peer.number);
        Some(FarMap { port: own.port, is_relay, peers })
    }
}
