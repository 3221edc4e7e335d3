//! Compares the parts of some slices before and after an update.
//!
//! A slice is replaced as a whole, and a part can move to another slice. The data path is only told
//! about the parts that have really changed.

use std::collections::{BTreeMap, BTreeSet};

use types::{NetworkId, NetworkMapUpdate};

use crate::part::SliceContent;

/// Returns the update that turns the parts in `before` into those in `after`.
pub(crate) fn between(before: SliceContent, after: SliceContent) -> NetworkMapUpdate {
    let networks = Difference::of(before.networks, after.networks, |it| it.id);
    let peers = Difference::of(before.peers, after.peers, |it| (it.network, it.node));
    let services = Difference::of(before.services, after.services, |it| (it.network, it.service));
    // A new version of a standalone container counts as a change, because it may have restarted.
    let endpoints =
        Difference::of(before.endpoints, after.endpoints, |it| (it.part.network, it.part.task));

    let mut web = after.web;
    for (key, old) in before.web {
        if *web.entry(key.clone()).or_default() == old {
            web.remove(&key);
        }
    }

    let gone = BTreeSet::from_iter(networks.removed.iter().copied());
    NetworkMapUpdate {
        removed_peers: outside(&gone, peers.removed),
        removed_services: outside(&gone, services.removed),
        removed_endpoints: outside(&gone, endpoints.removed),
        removed_networks: networks.removed,
        networks: networks.changed,
        peers: peers.changed,
        services: services.changed,
        endpoints: endpoints.changed.into_iter().map(|endpoint| endpoint.part).collect(),
        web,
        ..NetworkMapUpdate::default()
    }
}

struct Difference<K, P> {
    changed: Vec<P>,
    removed: Vec<K>,
}

impl<K: Ord, P: PartialEq> Difference<K, P> {
    fn of(before: Vec<P>, mut after: Vec<P>, key: impl Fn(&P) -> K) -> Self {
        let mut before: BTreeMap<K, P> = before.into_iter().map(|it| (key(&it), it)).collect();
        after.retain(|part| before.remove(&key(part)).as_ref() != Some(part));
        Self { changed: after, removed: before.into_keys().collect() }
    }
}

/// The removal of a network implies the removal of its parts.
fn outside<T>(gone: &BTreeSet<NetworkId>, mut keys: Vec<(NetworkId, T)>) -> Vec<(NetworkId, T)> {
    keys.retain(|(network, _)| !gone.contains(network));
    keys
}
