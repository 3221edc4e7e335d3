//! Chooses the host ports of a standalone container, with Docker's error messages for ports that
//! are taken.
//!
//! Ports are chosen under the data path's lock, so two containers never get the same one. A
//! container keeps the ports that it has.

use std::io;
use std::net::{IpAddr, Ipv4Addr, Ipv6Addr, SocketAddr, TcpListener, UdpSocket};

use linux_net::netns::enter;
use netplan::HostPortPlan;
use types::limits::PORTS_PER_SERVICE_MAX;
use types::{PortBinding, PortProtocol};

use crate::state::DataPathState;

/// A container's port to publish.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct PortRequest {
    pub protocol: PortProtocol,
    pub target: u16,
    /// `None` means all addresses of the host.
    pub host: Option<IpAddr>,
    /// The range of host ports to choose one from. If both ends are zero, any port will do.
    pub first: u16,
    pub last: u16,
}

impl DataPathState {
    pub(super) fn plan_ports(
        &self,
        requests: &[PortRequest],
        known: &[HostPortPlan],
    ) -> io::Result<Vec<HostPortPlan>> {
        if requests.len() > PORTS_PER_SERVICE_MAX {
            return Err(io::Error::other(format!(
                "at most {PORTS_PER_SERVICE_MAX} ports can be published"
            )));
        }
        let mut all: Vec<HostPortPlan> = Vec::new();
        for request in requests {
            let PortRequest { protocol, target, first, last, .. } = *request;
            if let Some(IpAddr::V6(host)) = request.host {
                self.check_ipv6_binding(host)?;
            }

            // IPv6 can't leave loopback, so netd forwards ::1 to the same port on 127.0.0.1.
            let is_carried = request.host == Some(Ipv6Addr::LOCALHOST.into());
            let address = match is_carried {
                true => Some(Ipv4Addr::LOCALHOST.into()),
                false => request.host.filter(|host| !host.is_unspecified()),
            };
            let host = address.map(|address| address.to_string()).unwrap_or_default();
            let mut plan = HostPortPlan { protocol, published: first, target, host };
            let fits = |kept: &&HostPortPlan| {
                (kept.protocol, kept.target, &kept.host) == (protocol, target, &plan.host)
                    && (first == 0 || (first..=last.max(first)).contains(&kept.published))
                    && !all.contains(kept)
            };
            // Users name a port once for each family, and one binding serves both.
            if first < last || !all.contains(&plan) {
                plan.published = match known.iter().find(fits) {
                    Some(kept) => kept.published,
                    None => self.choose_port(plan.clone(), address, last, &all)?,
                };
                all.push(plan.clone());
            }
            if is_carried {
                all.push(HostPortPlan { host: Ipv6Addr::LOCALHOST.to_string(), ..plan });
            }
        }
        Ok(all)
    }

    /// Returns the first free port from that of `plan` up to `last`.
    fn choose_port(
        &self,
        mut plan: HostPortPlan,
        address: Option<IpAddr>,
        last: u16,
        besides: &[HostPortPlan],
    ) -> io::Result<u16> {
        if plan.published == 0 {
            plan.published = self.free_port(&plan, besides)?;
        }
        loop {
            match self.check_port(&plan, address, besides) {
                Err(_) if plan.published < last => plan.published += 1,
                checked => return checked.map(|()| plan.published),
            }
        }
    }

    fn check_port(
        &self,
        plan: &HostPortPlan,
        address: Option<IpAddr>,
        besides: &[HostPortPlan],
    ) -> io::Result<()> {
        let protocol = plan.protocol;
        let port = plan.published;
        let at = SocketAddr::new(address.unwrap_or(Ipv4Addr::UNSPECIFIED.into()), port);
        if self.planner.is_taken(plan, besides) {
            let service = self.planner.service_on(&PortBinding { protocol, port, address });
            let by = service.map(|name| format!(" by service {name}")).unwrap_or_default();
            return Err(io::Error::other(format!(
                "Bind for {at} failed: port is already allocated{by}"
            )));
        }
        let bound = enter(&self.namespace, || match protocol {
            PortProtocol::Tcp => TcpListener::bind(at).map(drop),
            PortProtocol::Udp => UdpSocket::bind(at).map(drop),
            // This only tests the address. The reservation detects whether the port is in use.
            PortProtocol::Sctp => UdpSocket::bind((at.ip(), 0)).map(drop),
        });
        bound.map_err(|error| {
            let reason = nix::Error::from_raw(error.raw_os_error().unwrap_or_default()).desc();
            let protocol = protocol.name();
            let reason = reason.to_lowercase();
            io::Error::other(format!("failed to bind host port {at}/{protocol}: {reason}"))
        })
    }
}
