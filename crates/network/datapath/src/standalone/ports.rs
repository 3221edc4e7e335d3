//! Chooses the host ports of a standalone container, with Docker's error messages for ports that
//! are taken.
//!
//! Ports are chosen under the data path's lock, so two containers never get the same one. A
//! container keeps the ports that it has.

use std::collections::BTreeMap;
use std::io;
use std::net::{IpAddr, Ipv4Addr, Ipv6Addr, SocketAddr, TcpListener, UdpSocket};

use linux_net::netns::enter;
use netplan::HostPortPlan;
use types::limits::PORTS_PER_SERVICE_MAX;
use types::port_access::PortClaim;
use types::{PortBinding, PortProtocol};

use crate::state::DataPathState;

/// A container's port to publish.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct PortRequest {
    pub protocol: PortProtocol,
    pub target: u16,
    /// `None` means all addresses of the host, and an unspecified one all of its family.
    pub host: Option<IpAddr>,
    /// The range of host ports to choose one from. If both ends are zero, any port will do.
    pub first: u16,
    pub last: u16,
}

impl PortRequest {
    /// Users name a port once for each family, and one binding then serves both.
    fn is_twin_of(&self, other: &Self) -> bool {
        let is_other_family =
            |own: IpAddr| other.host.is_none_or(|host| host.is_unspecified() && host != own);
        self.first != 0
            && self.first >= self.last
            && *self == Self { host: self.host, ..*other }
            && self.host.is_some_and(|own| own.is_unspecified() && is_other_family(own))
    }
}

impl DataPathState {
    pub(super) fn plan_ports(
        &mut self,
        requests: &[PortRequest],
        known: &[HostPortPlan],
        claim: PortClaim,
    ) -> io::Result<Vec<HostPortPlan>> {
        if requests.len() > PORTS_PER_SERVICE_MAX {
            return Err(io::Error::other(format!(
                "at most {PORTS_PER_SERVICE_MAX} ports can be published"
            )));
        }
        if !requests.is_empty() {
            self.follow_firewall()?;
            self.take_claimed(
                requests.iter().map(|it| ((it.protocol, it.first), claim)).collect(),
            )?;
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
                false => request.host.filter(|_| !requests.iter().any(|it| request.is_twin_of(it))),
            };
            let host = address.map(|address| address.to_string()).unwrap_or_default();
            let address = address.filter(|address| !address.is_unspecified());
            let mut plan = HostPortPlan { protocol, published: first, target, host };
            let fits = |kept: &&HostPortPlan| {
                (kept.protocol, kept.target) == (protocol, target)
                    && (kept.host == plan.host || kept.is_on_all_addresses() && address.is_none())
                    && (first == 0 || (first..=last.max(first)).contains(&kept.published))
                    && !all.iter().any(|it| {
                        (it.protocol, it.published) == (protocol, kept.published)
                            && (address.is_none() || it.host == kept.host)
                    })
            };
            if first < last || !all.contains(&plan) {
                plan.published = match known.iter().find(fits) {
                    Some(kept) => kept.published,
                    None if first != 0 && first >= last => {
                        self.claim_port(&plan, address, claim, &all)?;
                        first
                    }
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
            let is_yielded = self.host_programs.addresses_of((plan.protocol, plan.published));
            let checked = self.check_unallocated(&plan, address, besides).and_then(|()| {
                let bound = if is_yielded.is_some() {
                    Err(in_use())
                } else {
                    self.try_bind(&plan, address)
                };
                bound.map_err(|error| bind_error(&plan, address, &error))
            });
            match checked {
                Err(_) if plan.published < last => plan.published += 1,
                checked => return checked.map(|()| plan.published),
            }
        }
    }

    /// Checks a port that the user has named. One on all addresses only needs to be free on some.
    fn claim_port(
        &mut self,
        plan: &HostPortPlan,
        address: Option<IpAddr>,
        claim: PortClaim,
        besides: &[HostPortPlan],
    ) -> io::Result<()> {
        self.check_unallocated(plan, address, besides)?;
        let port = (plan.protocol, plan.published);
        let bound = self.try_bind(plan, address);
        let is_in_use = bound.as_ref().is_err_and(|it| it.kind() == io::ErrorKind::AddrInUse);
        if is_in_use {
            self.yield_to_listeners(&BTreeMap::from([(port, claim)]))?;
        }

        let blocks = |other: &IpAddr| other.is_unspecified() || Some(*other) == address;
        match self.host_programs.addresses_of(port) {
            Some(all) if all.iter().any(blocks) && bound.is_ok() => Err(io::Error::other(format!(
                "{}, by a host program that has stopped: start the container to take the port",
                bind_error(plan, address, &in_use())
            ))),
            Some(all) if !all.iter().any(blocks) && is_in_use && address.is_none() => Ok(()),
            _ => bound.map_err(|error| bind_error(plan, address, &error)),
        }
    }

    fn check_unallocated(
        &self,
        plan: &HostPortPlan,
        address: Option<IpAddr>,
        besides: &[HostPortPlan],
    ) -> io::Result<()> {
        if !self.planner.is_taken(plan, besides) {
            return Ok(());
        }
        let binding = PortBinding { protocol: plan.protocol, port: plan.published, address };
        let service = self.planner.service_on(&binding);
        let by = service.map(|name| format!(" by service {name}")).unwrap_or_default();
        let at = socket_address(plan, address);
        Err(io::Error::other(format!("Bind for {at} failed: port is already allocated{by}")))
    }

    fn try_bind(&self, plan: &HostPortPlan, address: Option<IpAddr>) -> io::Result<()> {
        let at = socket_address(plan, address);
        enter(&self.namespace, || match plan.protocol {
            PortProtocol::Tcp => TcpListener::bind(at).map(drop),
            PortProtocol::Udp => UdpSocket::bind(at).map(drop),
            // This only tests the address. The reservation detects whether the port is in use.
            PortProtocol::Sctp => UdpSocket::bind((at.ip(), 0)).map(drop),
        })
    }
}

fn socket_address(plan: &HostPortPlan, address: Option<IpAddr>) -> SocketAddr {
    SocketAddr::new(address.unwrap_or(Ipv4Addr::UNSPECIFIED.into()), plan.published)
}

fn in_use() -> io::Error {
    io::Error::from_raw_os_error(libc::EADDRINUSE)
}

fn bind_error(plan: &HostPortPlan, address: Option<IpAddr>, error: &io::Error) -> io::Error {
    let reason = nix::Error::from_raw(error.raw_os_error().unwrap_or_default()).desc();
    let at = socket_address(plan, address);
    let protocol = plan.protocol.name();
    io::Error::other(format!("failed to bind host port {at}/{protocol}: {}", reason.to_lowercase()))
}
