//! Creates a network at its plugins, and removes it there again.

use std::collections::BTreeMap;
use std::net::IpAddr;

use plugin_client::{Plugin, PluginError};
use serde_json::{Value, json};
use types::{Fault, IpFamily, LocalNetwork, NetworkId, NetworkPlugins, PluginKind};

use super::PluginRelease;
use super::ipam::request_pools;
use super::ledger::{Owner, RecordGuard, UndoCall};
use super::responses::DriverCapabilities;
use crate::NodeNetwork;

impl NodeNetwork {
    /// Creates and lists a network that has no subnets yet. It must not be cancelled.
    pub(crate) async fn create_with_plugins(&self, network: LocalNetwork) -> Result<(), Fault> {
        let id = network.id;
        let created = self.try_create_with_plugins(network).await;
        if created.is_err() {
            let _ = self.path.remove_local(id).await;
        }
        created
    }

    /// Has the plugins release a network that is no longer listed.
    pub(crate) async fn release_plugin_network(&self, id: NetworkId) -> Result<(), Fault> {
        self.plugins.release(id.for_clients(), PluginRelease::Wait).await
    }

    pub(crate) fn release_plugin_network_later(&self, id: NetworkId) {
        self.plugins.abandon(id.for_clients());
    }

    async fn try_create_with_plugins(&self, mut network: LocalNetwork) -> Result<(), Fault> {
        let driver = self.find_driver(&network.spec.plugins).await?;
        let ipam = match network.spec.plugins.ipam_plugin() {
            Some(name) => Some(self.plugins.registry.find_new(name, PluginKind::Ipam).await?),
            None => None,
        };
        let owner = Owner { network: network.id, container: None };
        let mut guard = self.plugins.begin(network.id.for_clients(), owner).await?;
        let created = self.set_up_network(&mut guard, &mut network, driver, ipam).await;
        guard.finish(created).await?;
        let changing = self.local_networks.changing.lock().await;
        let has_room = if network.swarm { Ok(()) } else { self.check_room_for(&network.spec) };
        let id = network.id;
        let listed = match has_room {
            Ok(()) => self.create_and_store(network).await,
            taken => taken,
        };
        drop(changing);
        listed.inspect_err(|_| self.release_plugin_network_later(id))
    }

    async fn find_driver(&self, plugins: &NetworkPlugins) -> Result<Option<Plugin>, Fault> {
        let Some(name) = plugins.driver_plugin() else { return Ok(None) };
        let plugin =
            self.plugins.registry.find_new(name, PluginKind::Network).await.map_err(|error| {
                match error {
                    // Docker's message.
                    PluginError::NotFound { .. } => Fault {
                        field: "--driver".into(),
                        message: format!("could not find plugin {name} in v1 plugin registry"),
                        ..Fault::from(error)
                            .hint("the built-in drivers are overlay, bridge, macvlan and ipvlan")
                    },
                    error => error.into(),
                }
            })?;
        let DriverCapabilities { scope } =
            plugin.call("NetworkDriver.GetCapabilities", &json!({})).await?;
        if scope != "local" {
            let message = format!(
                "plugin {name} has the scope {scope:.20?}, but only local scope is supported"
            );
            return Err(
                Fault::invalid("--driver", message).hint("use an overlay network to connect nodes")
            );
        }
        Ok(Some(plugin))
    }

    async fn set_up_network(
        &self,
        guard: &mut RecordGuard,
        network: &mut LocalNetwork,
        driver: Option<Plugin>,
        ipam: Option<Plugin>,
    ) -> Result<(), Fault> {
        let mut spec = network.spec.clone();
        if let Some(ipam) = &ipam {
            spec.ipam = request_pools(guard, ipam, &network.spec).await?;
        }
        let changing = self.local_networks.changing.lock().await;
        if spec.plugins.ipam != NetworkPlugins::NULL_IPAM {
            network.subnets =
                self.path.plan_local(spec, self.defaults.address_pools.clone()).await?;
        }
        // This keeps other networks from taking the subnets while the driver is being called.
        self.path.create_local(network.clone()).await?;
        drop(changing);
        let Some(driver) = driver else { return Ok(()) };
        let id = network.id.for_clients();
        let request = create_request(network, &guard.record.pools.address_space);
        let undo =
            UndoCall::Driver("NetworkDriver.DeleteNetwork".into(), json!({ "NetworkID": id }));
        guard
            .call_driver::<Value>(&driver, ("NetworkDriver.CreateNetwork", &request), undo)
            .await??;
        Ok(())
    }
}

fn create_request(network: &LocalNetwork, address_space: &str) -> Value {
    let spec = &network.spec;
    let address_space = if spec.plugins.ipam.is_empty() { "LocalDefault" } else { address_space };
    let data = |family: IpFamily, everything: &str| {
        let Some(subnet) = network.subnet(family) else {
            // Plugins that assign their own addresses look for the null driver's pool.
            let null = json!({ "AddressSpace": NetworkPlugins::NULL_IPAM, "Pool": everything });
            return Vec::from_iter(spec.has_family(family).then_some(null));
        };
        let prefixed = |address: &IpAddr| format!("{address}/{}", subnet.net.prefix_len());
        let reserved = spec.pools_of(family).flat_map(|pool| &pool.aux);
        let reserved: BTreeMap<&String, String> =
            reserved.map(|(name, at)| (name, prefixed(at))).collect();
        vec![json!({
            "AddressSpace": address_space,
            "Pool": subnet.net,
            "Gateway": prefixed(&subnet.gateway),
            "AuxAddresses": reserved,
        })]
    };
    let mut options = json!({
        "com.docker.network.enable_ipv4": spec.ipv4,
        "com.docker.network.enable_ipv6": spec.ipv6,
        "com.docker.network.generic": spec.options,
    });
    if spec.internal {
        options["com.docker.network.internal"] = true.into();
    }
    json!({
        "NetworkID": network.id.for_clients(),
        "Options": options,
        "IPv4Data": data(IpFamily::V4, "0.0.0.0/0"),
        "IPv6Data": data(IpFamily::V6, "::/0"),
    })
}
