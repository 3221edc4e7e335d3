//! Sends netd the DNS names of local networks, and removes departing endpoints from DNS before the
//! data path drops them.
//!
//! Containers are known by their names and aliases. Every change to a network's members triggers a
//! comparison with what netd was sent last.

use std::borrow::Cow;
use std::collections::{BTreeMap, BTreeSet};

use netd::MapSource;
use types::{
    EndpointPart, LocalNetwork, NetworkDriver, NetworkId, NetworkMapUpdate, NetworkPart, NodeId,
    TaskId,
};

use super::NodeNetwork;

impl NodeNetwork {
    /// Sends netd the local names if they have changed. After a failure they are sent again within
    /// seconds, and addresses work meanwhile.
    pub(super) async fn sync_dns(&self) {
        let mut reported = self.local_dns.lock().await;
        let now = network_map(&self.local_networks.recorded(), &self.path.containers());
        if reported.as_ref() == Some(&now) {
            return;
        }
        let change = reported.take().and_then(|reported| difference(&reported, &now));
        let sent = self.netd.update_scope(MapSource::Node, change.as_ref().unwrap_or(&now)).await;
        *reported = self.repairs.local_names.record(sent).map(|()| now);
    }
}

impl NodeNetwork {
    /// Returns `true` if the container is on a local network.
    pub(super) fn is_on_local_network(&self, id: &str) -> bool {
        let container = self.path.container(id).unwrap_or_default();
        super::networks_of(&container).any(|network| self.local_networks.get(network).is_some())
    }

    /// Call this after a container has been added or changed.
    pub(super) async fn sync_dns_for(&self, id: &str) {
        if self.is_on_local_network(id) {
            self.sync_dns().await;
        }
    }
}

/// Extracts the endpoints that an update removes rather than replaces. Returns `None` if there are
/// none, or for a full update.
pub(super) fn removed_endpoints(update: &NetworkMapUpdate) -> Option<NetworkMapUpdate> {
    if update.full {
        return None;
    }
    let stay: BTreeSet<(NetworkId, TaskId)> =
        update.endpoints.iter().map(|part| (part.network, part.task)).collect();
    let gone = update.removed_endpoints.iter().filter(|key| !stay.contains(key));
    let leaving = update.endpoints.iter().filter(|part| !part.serving);
    let departures = NetworkMapUpdate {
        index: update.index,
        removed_endpoints: gone.copied().collect(),
        endpoints: leaving.cloned().collect(),
        ..NetworkMapUpdate::default()
    };
    (!departures.is_empty()).then_some(departures)
}

/// Leaves out the networks that this node creates locally, because it knows their members itself.
pub(super) fn of_overlays(update: &NetworkMapUpdate) -> Cow<'_, NetworkMapUpdate> {
    if !update.networks.iter().any(|part| part.driver.is_per_node()) {
        return Cow::Borrowed(update);
    }
    let mut update = update.clone();
    update.networks.retain(|part| !part.driver.is_per_node());
    Cow::Owned(update)
}

/// Returns the update from one full map to the next, or `None` if their networks differ.
fn difference(reported: &NetworkMapUpdate, now: &NetworkMapUpdate) -> Option<NetworkMapUpdate> {
    let key = |part: &EndpointPart| (part.network, part.task);
    let mut gone: BTreeMap<_, _> =
        reported.endpoints.iter().map(|part| (key(part), part)).collect();
    let changed = now.endpoints.iter().filter(|part| gone.remove(&key(part)) != Some(part));
    let endpoints = changed.cloned().collect();
    let removed_endpoints = gone.into_keys().collect();
    let change = NetworkMapUpdate { endpoints, removed_endpoints, ..NetworkMapUpdate::default() };
    (reported.networks == now.networks).then_some(change)
}

/// Builds the full map of the local networks, which is small.
fn network_map(
    networks: &[LocalNetwork],
    containers: &[(String, datapath::LocalContainer)],
) -> NetworkMapUpdate {
    let part = |network: &LocalNetwork| NetworkPart {
        id: network.id,
        name: network.spec.name.clone(),
        // netd may be of an older release, and treats all local networks alike.
        driver: match network.spec.driver {
            NetworkDriver::Plugin => NetworkDriver::Macvlan,
            driver => driver,
        },
        vni: 0,
        mtu: 0,
        ingress: false,
        internal: network.spec.internal,
        encrypted: false,
        subnets: network.subnets.iter().map(|subnet| (subnet.net, subnet.gateway)).collect(),
        options: network.spec.options.clone(),
        config_from: network.spec.config_from.clone(),
        plugin: String::new(),
    };
    let mut update = NetworkMapUpdate {
        full: true,
        networks: networks.iter().map(part).collect(),
        ..NetworkMapUpdate::default()
    };
    for (id, container) in containers {
        // A task's container has the task's ID.
        let Ok(task) = id.parse::<TaskId>() else { continue };
        for end in &container.links {
            let Some(network) = end.network else { continue };
            if networks.iter().any(|own| own.id == network) {
                update.endpoints.push(EndpointPart {
                    network,
                    task,
                    service: None,
                    // The endpoint is always on this node, so the ID is never read.
                    node: NodeId::MIN,
                    number: 0,
                    v4: end.v4,
                    v6: end.v6,
                    names: container.names.iter().chain(&end.aliases).cloned().collect(),
                    serving: true,
                    is_abandoned: false,
                    own_ports: Vec::new(),
                });
            }
        }
    }
    update
}

#[cfg(test)]
mod tests {
    use datapath::{LocalContainer, LocalLink};
    use types::NetworkId;

    use super::*;

    #[test]
    fn only_removals_are_sent_ahead_of_the_data_path() {
        let endpoint = |task, serving| EndpointPart {
            network: NetworkId::MAX,
            task,
            service: None,
            node: NodeId::MIN,
            number: 1,
            v4: None,
            v6: None,
            names: Vec::new(),
            serving,
            is_abandoned: false,
            own_ports: Vec::new(),
        };
        let id = |number| TaskId(base::Id::from_u128(number).unwrap());
        let update = NetworkMapUpdate {
            index: 7,
            endpoints: vec![endpoint(id(1), true), endpoint(id(2), false), endpoint(id(3), true)],
            // The second of them is replaced.
            removed_endpoints: vec![(NetworkId::MAX, id(4)), (NetworkId::MAX, id(3))],
            ..NetworkMapUpdate::default()
        };
        let expected = NetworkMapUpdate {
            index: 7,
            endpoints: vec![endpoint(id(2), false)],
            removed_endpoints: vec![(NetworkId::MAX, id(4))],
            ..NetworkMapUpdate::default()
        };
        assert_eq!(removed_endpoints(&update), Some(expected));
        let full = NetworkMapUpdate { full: true, ..update.clone() };
        let comes = NetworkMapUpdate { endpoints: vec![endpoint(id(1), true)], ..full.clone() };
        let comes = NetworkMapUpdate { full: false, removed_endpoints: vec![], ..comes };
        assert_eq!((removed_endpoints(&full), removed_endpoints(&comes)), (None, None));
    }

    #[test]
    fn names_and_aliases_are_served_for_local_networks_only() {
        let own = LocalNetwork::predefined_bridge();
        let task = TaskId::MAX;
        let link = |network, alias: &str| LocalLink {
            network,
            v4: Some([10, 0, 0, 2].into()),
            aliases: vec![alias.to_owned()],
            ..LocalLink::default()
        };
        let container = LocalContainer {
            names: vec!["web.1.x".into(), "web.1".into()],
            links: vec![
                link(Some(NetworkId::BRIDGE), "db"),
                link(Some(NetworkId::MAX), "no"),
                link(None, "no"),
            ],
            ..LocalContainer::default()
        };
        let all = [(task.to_string(), container.clone()), ("else".into(), container)];
        let update = network_map(&[own], &all);
        assert!(update.full && update.networks.len() == 1 && update.endpoints.len() == 1);
        assert_eq!(update.endpoints[0].names, ["web.1.x", "web.1", "db"]);
    }
}
