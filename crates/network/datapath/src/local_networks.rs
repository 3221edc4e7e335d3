//! The node's local networks: bridges, macvlan and ipvlan parents, and the containers' links to
//! them.
//!
//! [`LocalNetworks`] is their state, and [`LocalDevices`] makes the kernel follow it. A host link
//! that Shoal did not create may be used, but is never removed.

mod addresses;
mod advertisements;
mod changes;
mod host_devices;
mod links;
mod plugins;
mod released;

use std::collections::BTreeMap;
use std::os::fd::OwnedFd;

use linux_net::netns::NamespaceDir;
use netplan::{LocalLink, NetworkPlanner};
use types::{LocalNetwork, NetworkId};

pub use self::plugins::PluginEndpoint;
use self::released::ReleasedAddresses;
use crate::instance_names::{InstanceNames, LinkNames};
use crate::namespace::handle::NamespaceHandle;

/// The local networks, and what is needed to choose addresses on them.
#[derive(Debug, Default)]
pub(crate) struct LocalNetworks {
    networks: BTreeMap<NetworkId, LocalNetwork>,
    is_loaded: bool,
    released: ReleasedAddresses,
    /// What plugins have provided for each container on each of their networks.
    plugin_endpoints: BTreeMap<(String, NetworkId), PluginEndpoint>,
}

/// The local networks with the parts of the data path that their devices need. It can't change the
/// plan, or reach the mesh and the overlays.
pub(crate) struct LocalDevices<'a> {
    local: &'a mut LocalNetworks,
    host: &'a mut NamespaceHandle,
    link_names: &'a mut LinkNames,
    names: &'a InstanceNames,
    /// The host's namespace.
    namespace: &'a OwnedFd,
    containers: &'a NamespaceDir,
    planner: &'a NetworkPlanner,
    uplink_mtu: u32,
}

impl LocalNetworks {
    /// Returns `false` until the stored networks have been set.
    pub(crate) fn is_loaded(&self) -> bool {
        self.is_loaded
    }

    pub(crate) fn get(&self, id: &NetworkId) -> Option<&LocalNetwork> {
        self.networks.get(id)
    }

    pub(crate) fn contains(&self, id: &NetworkId) -> bool {
        self.networks.contains_key(id)
    }

    pub(crate) fn all(&self) -> impl Iterator<Item = &LocalNetwork> {
        self.networks.values()
    }

    /// Returns the local network that a link leads to.
    pub(crate) fn of_link(&self, end: &LocalLink) -> Option<LocalNetwork> {
        self.get(&end.network?).cloned()
    }

    pub(crate) fn released(&self) -> &ReleasedAddresses {
        &self.released
    }
}
