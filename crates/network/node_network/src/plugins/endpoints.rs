//! Gets a container its addresses and its interface from a network's plugins, and releases them.
//!
//! An endpoint is created before the data path connects the container, and released only after the
//! data path has disconnected it. It is therefore never taken from a running container.

use std::collections::{BTreeMap, BTreeSet};
use std::net::IpAddr;

use datapath::{LocalLink, PluginEndpoint, PluginLink};
use ipnet::IpNet;
use plugin_client::Plugin;
use serde::{Deserialize, Serialize};
use serde_json::{Value, json};
use tokio::sync::OwnedMutexGuard;
use types::{Attachment, ErrorCode, Fault, IpFamily, LocalNetwork, NetworkId, PluginKind};

use super::ipam::{Pool, Pools, request_address};
use super::ledger::{Owner, RecordGuard, ResourceRecord, UndoCall};
use super::responses::{
    BadValue, EndpointInterface, EndpointResponse, JoinResponse, parse_address, parse_mac,
};
use super::{PluginRelease, create_to_completion};
use crate::inspect::format_mac;
use crate::{EndpointConfig, NodeNetwork};

/// What a container asks for on one network.
#[derive(Clone, Debug)]
pub(crate) struct EndpointRequest {
    network: NetworkId,
    addresses: Vec<IpAddr>,
    mac: Option<[u8; 6]>,
    options: BTreeMap<String, String>,
}

/// What a container has got on one network.
#[derive(Clone, Debug, Default, Serialize, Deserialize)]
pub(super) struct Endpoint {
    addresses: Vec<IpNet>,
    mac: Option<[u8; 6]>,
    /// The name of the driver's interface on the host. `None` with a built-in driver.
    interface: Option<String>,
    routes: Vec<(IpNet, Option<IpAddr>)>,
}

impl From<&Attachment> for EndpointRequest {
    fn from(attachment: &Attachment) -> Self {
        let addresses = attachment.addresses().collect();
        Self { network: attachment.network, addresses, mac: None, options: BTreeMap::new() }
    }
}

impl EndpointRequest {
    pub(crate) fn for_task(wanted: &interfaces::network::ContainerNetwork) -> Vec<Self> {
        let request = |attachment: &Attachment| Self {
            options: wanted.driver_options.get(&attachment.network).cloned().unwrap_or_default(),
            ..Self::from(attachment)
        };
        wanted.attachments.iter().chain(&wanted.connected).map(request).collect()
    }

    pub(crate) fn for_standalone((link, config): (&LocalLink, &EndpointConfig)) -> Option<Self> {
        Some(Self {
            network: link.network?,
            addresses: link.addresses().collect(),
            mac: config.mac,
            options: config.driver_options.clone(),
        })
    }

    fn address(&self, family: IpFamily) -> Option<IpAddr> {
        self.addresses.iter().copied().find(|address| IpFamily::of(*address) == family)
    }
}

impl Endpoint {
    pub(super) fn for_data_path(&self) -> PluginEndpoint {
        let link = self.interface.clone().map(|host_name| PluginLink {
            host_name,
            addresses: self.addresses.clone(),
            routes: self.routes.clone(),
        });
        let mut endpoint = PluginEndpoint { mac: self.mac, link, ..PluginEndpoint::default() };
        for net in &self.addresses {
            match net.addr() {
                IpAddr::V4(address) => endpoint.v4 = Some(address),
                IpAddr::V6(address) => endpoint.v6 = Some(address),
            }
        }
        endpoint
    }

    fn address(&self, family: IpFamily) -> Option<IpNet> {
        self.addresses.iter().copied().find(|net| IpFamily::of_net(*net) == family)
    }

    /// Adds what the driver has chosen. It may only fill in what is still missing.
    fn complete(&mut self, chosen: &EndpointInterface) -> Result<(), BadValue> {
        let fields = [("Address", &chosen.address), ("AddressIPv6", &chosen.address_v6)];
        for (family, (field, text)) in IpFamily::ALL.into_iter().zip(fields) {
            if text.is_empty() {
                continue;
            }
            let address = parse_address(field, text, family)?;
            match self.address(family) {
                None => self.addresses.push(address),
                Some(given) if given.addr() == address.addr() => {}
                Some(_) => return Err(BadValue::new(field, text, "the address that it was given")),
            }
        }
        if !chosen.mac_address.is_empty() {
            let mac = parse_mac(&chosen.mac_address)?;
            if *self.mac.get_or_insert(mac) != mac {
                return Err(BadValue::new(
                    "MacAddress",
                    &chosen.mac_address,
                    "the address that it was given",
                ));
            }
        }
        Ok(())
    }
}

impl NodeNetwork {
    /// Creates the container's endpoints on those of the networks that use plugins. Hold the result
    /// until the data path has connected the container, and then call
    /// [`Self::release_plugin_endpoints`] whether or not that worked.
    pub(crate) async fn prepare_plugin_endpoints(
        &self,
        id: &str,
        requests: Vec<EndpointRequest>,
    ) -> Result<Option<OwnedMutexGuard<()>>, Fault> {
        let mut turn = None;
        for request in requests {
            let network = self.local_networks.get(request.network);
            let Some(network) = network.filter(|it| it.spec.plugins.is_used()) else { continue };
            let held = match turn.take() {
                Some(held) => held,
                None => self.plugins.container_locks.lock(id).await,
            };
            let this = self.clone();
            let id = id.to_owned();
            // The task keeps the lock, so a cancelled caller cannot overtake a call in progress.
            let creation =
                async move { this.ensure_endpoint(&id, &network, &request).await.map(|()| held) };
            turn = Some(create_to_completion("endpoint", creation).await?);
        }
        Ok(turn)
    }

    /// Releases the container's endpoints on the networks that it is not connected to.
    pub(crate) async fn release_plugin_endpoints(&self, id: &str, mode: PluginRelease) {
        let _turn = self.plugins.container_locks.lock(id).await;
        let mut owners: Vec<(String, Owner)> = {
            let records = self.plugins.records.lock();
            let own = records
                .iter()
                .filter(|(_, it)| it.is_ready && it.owner.container.as_deref() == Some(id));
            own.map(|(key, record)| (key.clone(), record.owner.clone())).collect()
        };
        owners.retain(|(_, owner)| !self.is_in_place(owner));
        let release = |(key, owner): (String, Owner)| async move {
            let (released, _) = tokio::join!(
                self.plugins.release(key, mode),
                self.path.set_plugin_endpoint(id, owner.network, None)
            );
            if let Err(error) = released {
                tracing::warn!(container.id = id, %error, "cannot release a container's endpoint");
            }
        };
        futures::future::join_all(owners.into_iter().map(release)).await;
    }

    async fn ensure_endpoint(
        &self,
        id: &str,
        network: &LocalNetwork,
        request: &EndpointRequest,
    ) -> Result<(), Fault> {
        let key = types::endpoint_id(id, network.id);
        let ready =
            |key: &str| self.plugins.records.lock().get(key).filter(|it| it.is_ready).cloned();
        if ready(&key).is_some() {
            return Ok(());
        }
        let name = &network.spec.name;
        let pools =
            ready(&network.id.for_clients()).map(|record| record.pools).ok_or_else(|| {
                let message = format!("the record of network {name} at its plugins is missing");
                Fault::new(ErrorCode::Internal, message)
                    .hint("remove the network and create it again")
            })?;
        let owner = Owner { network: network.id, container: Some(id.to_owned()) };
        let mut guard = self.plugins.begin(key, owner).await?;
        let created = async {
            guard.record.endpoint.mac = request.mac;
            self.assign_addresses(&mut guard, id, (network, &pools), request).await?;
            if let Some(driver) = network.spec.plugins.driver_plugin() {
                let driver = self.plugins.registry.find_known(driver, PluginKind::Network).await?;
                self.join(&mut guard, id, &driver, request).await?;
            }
            let endpoint = Some(guard.record.endpoint.for_data_path());
            let offered = self.path.set_plugin_endpoint(id, network.id, endpoint).await;
            offered.map_err(Fault::from)
        };
        let created = created.await.map_err(|fault| Fault {
            message: format!("network {name}: {}", fault.message),
            ..fault
        });
        guard.finish(created).await
    }

    async fn assign_addresses(
        &self,
        guard: &mut RecordGuard,
        id: &str,
        (network, pools): (&LocalNetwork, &Pools),
        request: &EndpointRequest,
    ) -> Result<(), Fault> {
        if let Some(address) = request.addresses.iter().find(|it| !network.is_assignable(**it)) {
            return Err(Fault::invalid(
                "--ip",
                format!("{address} is not a valid container address"),
            ));
        }
        let Some(name) = network.spec.plugins.ipam_plugin() else {
            return guard
                .update_atomically(|record, all| choose_addresses(record, all, network, request));
        };
        let ipam = self.plugins.registry.find_known(name, PluginKind::Ipam).await?;
        let mut options = BTreeMap::new();
        if pools.needs_mac {
            let mac = guard.record.endpoint.mac.get_or_insert_with(|| derived_mac(id, network.id));
            options.insert("com.docker.network.endpoint.macaddress", format_mac(*mac));
        }
        for pool in &pools.all {
            let wanted = request.address(IpFamily::of_net(pool.subnet));
            request_free_address(guard, &ipam, (network, pool), wanted, &options).await?;
        }
        Ok(())
    }

    /// Has the driver create the endpoint and its interface.
    async fn join(
        &self,
        guard: &mut RecordGuard,
        id: &str,
        driver: &Plugin,
        wanted: &EndpointRequest,
    ) -> Result<(), Fault> {
        const CREATE: &str = "NetworkDriver.CreateEndpoint";
        const JOIN: &str = "NetworkDriver.Join";
        let endpoint_id = types::endpoint_id(id, wanted.network);
        let ids = json!({ "NetworkID": wanted.network.for_clients(), "EndpointID": endpoint_id });
        let undo = |method: &str| UndoCall::Driver(format!("NetworkDriver.{method}"), ids.clone());
        let with = |fields: [(&str, Value); 2]| {
            let mut request = ids.clone();
            fields.into_iter().for_each(|(name, value)| request[name] = value);
            request
        };
        let endpoint = &guard.record.endpoint;
        let text = |family| endpoint.address(family).map(|net| net.to_string()).unwrap_or_default();
        let interface = json!({
            "Address": text(IpFamily::V4),
            "AddressIPv6": text(IpFamily::V6),
            "MacAddress": format_mac(endpoint.mac.unwrap_or_default()),
        });
        let request = with([("Interface", interface), ("Options", json!(wanted.options))]);
        let created: EndpointResponse =
            guard.call_driver(driver, (CREATE, &request), undo("DeleteEndpoint")).await??;
        let completed = guard.record.endpoint.complete(&created.interface);
        completed.map_err(|error| driver.invalid_response(CREATE, &error.to_string()))?;

        let request = with([("SandboxKey", json!(self.path.netns(id))), ("Options", json!({}))]);
        let joined: JoinResponse =
            guard.call_driver(driver, (JOIN, &request), undo("Leave")).await??;
        let routes =
            joined.routes().map_err(|error| driver.invalid_response(JOIN, &error.to_string()))?;
        let name = joined.interface_name.src_name;
        let checked = self.path.check_plugin_link(&name).await;
        checked.map_err(|fault| driver.invalid_response(JOIN, &fault.message))?;
        guard.record.endpoint.interface = Some(name);
        guard.record.endpoint.routes = routes;

        // Shoal publishes the container's ports itself, so the driver is not told about them.
        let mut request = ids.clone();
        request["Options"] = json!({});
        let call = ("NetworkDriver.ProgramExternalConnectivity", &request);
        match guard.call_driver::<Value>(driver, call, undo("RevokeExternalConnectivity")).await? {
            Err(error) if !error.is_unimplemented() => Err(error.into()),
            _ => Ok(()),
        }
    }
}

/// Adds an address from the IPAM plugin to the endpoint.
///
/// A plugin that has lost its state offers addresses that are in use. Those are never released, so
/// that the plugin counts them as taken again and moves on to the next one.
async fn request_free_address(
    guard: &mut RecordGuard,
    ipam: &Plugin,
    (network, pool): (&LocalNetwork, &Pool),
    wanted: Option<IpAddr>,
    options: &BTreeMap<&str, String>,
) -> Result<(), Fault> {
    let mut taken = BTreeSet::new();
    loop {
        let address = request_address(guard, ipam, pool, wanted, options.clone()).await?;
        let is_free = guard.update_atomically(|record, all| {
            let mut others = all.values().filter(|other| other.is_ready);
            let is_free = network.is_assignable(address.addr())
                && !others.any(|other| has_address(other, network.id, address.addr()));
            record.endpoint.addresses.extend(is_free.then_some(address));
            is_free
        });
        if is_free {
            return Ok(());
        }
        guard.keep_last().await?;
        if wanted.is_some() || !taken.insert(address) || taken.len() == TAKEN_ADDRESSES_MAX {
            let problem = format!("{} is already in use", address.addr());
            return Err(ipam.invalid_response("IpamDriver.RequestAddress", &problem).into());
        }
    }
}

/// Takes the requested or the first free address in each subnet of a network without IPAM plugin.
fn choose_addresses(
    record: &mut ResourceRecord,
    all: &BTreeMap<String, ResourceRecord>,
    network: &LocalNetwork,
    request: &EndpointRequest,
) -> Result<(), Fault> {
    let is_taken =
        |address: IpAddr| all.values().any(|other| has_address(other, network.id, address));
    for subnet in &network.subnets {
        let family = subnet.family();
        let address = match request.address(family) {
            Some(address) if is_taken(address) => {
                return Err(Fault::new(
                    ErrorCode::Conflict,
                    format!("Address already in use: {address}"),
                ));
            }
            Some(address) => address,
            None => network.first_free(family, is_taken).ok_or_else(|| {
                Fault::new(
                    ErrorCode::FailedPrecondition,
                    format!("no free {} address is left", family.name()),
                )
            })?,
        };
        record.endpoint.addresses.push(IpNet::new_assert(address, subnet.net.prefix_len()));
    }
    Ok(())
}

pub(super) fn has_address(record: &ResourceRecord, network: NetworkId, address: IpAddr) -> bool {
    record.owner.network == network
        && record.endpoint.addresses.iter().any(|net| net.addr() == address)
}

/// Returns a locally administered MAC address that stays the same when the container restarts.
fn derived_mac(id: &str, network: NetworkId) -> [u8; 6] {
    let digits = types::endpoint_id(id, network);
    let mut mac = u64::from_str_radix(&digits[..16], 16).unwrap_or_default().to_be_bytes();
    mac[0] = 0x02;
    *mac.first_chunk().expect("it has eight bytes")
}

/// How many addresses in use one start accepts from an IPAM plugin before it gives up.
const TAKEN_ADDRESSES_MAX: usize = 64;
