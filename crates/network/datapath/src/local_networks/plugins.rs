//! Gives containers the addresses and interfaces that network and IPAM plugins have provided.
//!
//! The data path never calls a plugin. Its caller does that first, and hands over the result. A
//! plugin's interface is moved into the container, and is moved back before the plugin removes it.

use std::io;
use std::net::{IpAddr, Ipv4Addr, Ipv6Addr};
use std::os::fd::OwnedFd;

use linux_net::devices;
use linux_net::netns::enter;
use linux_net::route::{ABSENT, Link};
use netplan::{LocalLink, MacAddress, PluginLink};
use types::{Fault, NetworkId};

use super::LocalDevices;
use crate::namespace::handle::{NamespaceHandle, Ownership};
use crate::namespace::inside::FarEnd;
use crate::{DataPath, DataPathError};

/// What plugins have provided for one container on one network.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct PluginEndpoint {
    pub v4: Option<Ipv4Addr>,
    pub v6: Option<Ipv6Addr>,
    pub mac: Option<MacAddress>,
    /// `None` if only the addresses come from a plugin.
    pub link: Option<PluginLink>,
}

impl DataPath {
    /// Sets or clears what the container gets when it is connected to the network.
    pub async fn set_plugin_endpoint(
        &self,
        id: &str,
        network: NetworkId,
        endpoint: Option<PluginEndpoint>,
    ) -> Result<(), DataPathError> {
        let key = (id.to_owned(), network);
        self.with_node("cannot record a plugin's endpoint", move |node| {
            match endpoint {
                Some(endpoint) => node.local.plugin_endpoints.insert(key, endpoint),
                None => node.local.plugin_endpoints.remove(&key),
            };
            Ok(())
        })
        .await
    }

    /// Fails unless the host has this interface and can do without it.
    pub async fn check_plugin_link(&self, name: &str) -> Result<(), Fault> {
        let name = name.to_owned();
        self.try_with_node("cannot inspect a plugin's interface", move |node| {
            let problem = node.local_devices().plugin_link_problem(&name)?;
            Ok(problem.map_or(Ok(()), |text| {
                Err(Fault::invalid("", format!("interface {name:?} {text}")))
            }))
        })
        .await
    }
}

impl LocalDevices<'_> {
    /// Moves a plugin's interface into the container. Returns `true` if it has to be brought up.
    pub(super) fn adopt_plugin_link(
        &mut self,
        id: &str,
        (end, link): (&LocalLink, &PluginLink),
        (far, far_end): (Option<&Link>, FarEnd),
    ) -> io::Result<bool> {
        if far.is_some() {
            return Ok(!far_end.accepts(far));
        }
        let name = &link.host_name;
        let Some(index) = self.host.index_of(name)? else {
            return match far_end {
                FarEnd::Users => Ok(false),
                FarEnd::Ours => {
                    Err(io::Error::other(format!("the network plugin's interface {name} is gone")))
                }
            };
        };
        let namespace = self.containers.open_one(id)?;
        let mut message = devices::move_link(index, &namespace, &end.interface);
        if end.hardware != [0; 6] {
            message = message.bytes(libc::IFLA_ADDRESS, &end.hardware);
        }
        self.host.route.request(message)?;
        Ok(true)
    }

    /// Moves the plugins' interfaces among `ends` back to the host, under their old names.
    pub(crate) fn return_plugin_links(&self, id: &str, ends: &[LocalLink]) {
        for end in ends.iter().filter(|_| self.containers.is_mounted(id)) {
            let Some(link) = &end.options.plugin else { continue };
            let namespace = self.containers.open_one(id);
            let moved = namespace.and_then(|namespace| self.move_to_host(&namespace, end, link));
            if let Err(error) = moved {
                tracing::warn!(link = link.host_name, %error, "cannot return a plugin's link");
            }
        }
    }

    fn move_to_host(
        &self,
        namespace: &OwnedFd,
        end: &LocalLink,
        link: &PluginLink,
    ) -> io::Result<()> {
        let mut inside = enter(namespace, || NamespaceHandle::open(Ownership::Container))?;
        let Some(index) = inside.index_of(&end.interface)? else { return Ok(()) };
        inside.route.batch(vec![devices::move_link(index, self.namespace, &link.host_name)], ABSENT)
    }

    fn plugin_link_problem(&mut self, name: &str) -> io::Result<Option<&'static str>> {
        let links = self.host.refresh_links()?;
        let Some(link) = links.iter().find(|link| link.name == name) else {
            return Ok(Some("does not exist on the host"));
        };
        let is_routable =
            |address: IpAddr| !matches!(address, IpAddr::V6(v6) if v6.is_unicast_link_local());
        let mut addresses = self.host.route.addresses()?.into_iter();
        let has_address =
            addresses.any(|(index, net)| index == link.index && is_routable(net.addr()));
        let is_ours =
            name.starts_with(&self.names.link_prefix) || link.alias.starts_with(&self.names.alias);
        let is_needed = has_address || is_ours || link.master != 0 || link.kind == "bridge";
        Ok(is_needed.then_some("is in use by the host"))
    }
}
