//! Rejects requests for IPv6 on a host that has turned it off.
//!
//! The host's sysctls only affect its own namespace, so overlays and macvlan networks can still
//! have IPv6. The boot options affect every namespace.

use std::io;
use std::net::{Ipv6Addr, UdpSocket};

use linux_net::netns::enter;
use linux_net::sysctl;
use netplan::{LocalLink, NamespaceId};
use types::{ErrorCode, Fault, LocalNetwork, NetworkDriver};

use crate::state::DataPathState;

impl DataPathState {
    pub(crate) fn containers_have_ipv6(&self) -> bool {
        self.handles.get(&NamespaceId::Mesh).is_none_or(|mesh| mesh.has_ipv6)
    }

    /// Checks that a container can have the addresses of this link.
    pub(crate) fn check_ipv6(&self, end: &LocalLink) -> Result<(), String> {
        match end.v6 {
            Some(address) if !self.containers_have_ipv6() => Err(format!(
                "cannot assign {address}: {}, or use a network without --ipv6",
                self.ipv6_advice()
            )),
            _ => Ok(()),
        }
    }

    pub(crate) fn check_ipv6_network(
        &self,
        network: &LocalNetwork,
    ) -> io::Result<Result<(), Fault>> {
        if network.nets().all(|net| net.addr().is_ipv4()) {
            return Ok(Ok(()));
        }

        let bridge = self.names.local_device(network);
        let host_has_ipv6 = enter(&self.namespace, || {
            Ok(sysctl::new_links_have_ipv6() || sysctl::has_ipv6(&bridge))
        })?;
        let needs_host = network.spec.driver == NetworkDriver::Bridge;
        if self.containers_have_ipv6() && (host_has_ipv6 || !needs_host) {
            return Ok(Ok(()));
        }

        let name = &network.spec.name;
        let message = format!("network {name}: {}, or leave out --ipv6", self.ipv6_advice());
        let fault = Fault::new(ErrorCode::FailedPrecondition, message);
        Ok(Err(Fault { field: "--ipv6".into(), ..fault }))
    }

    /// Checks that a port can be published on this address. `::` includes IPv4, so it always can.
    pub(crate) fn check_ipv6_binding(&self, address: Ipv6Addr) -> io::Result<()> {
        let is_usable = || Ok(UdpSocket::bind((address, 0)).is_ok());
        if self.host.has_ipv6 || address.is_unspecified() || enter(&self.namespace, is_usable)? {
            return Ok(());
        }

        let advice = self.ipv6_advice();
        Err(io::Error::other(format!("cannot publish a port on [{address}]: {advice}")))
    }

    fn ipv6_advice(&self) -> &'static str {
        match self.containers_have_ipv6() {
            true => "IPv6 is disabled on this host; set net.ipv6.conf.all.disable_ipv6=0",
            false => "IPv6 is disabled in this host's kernel; boot without ipv6.disable=1",
        }
    }
}
