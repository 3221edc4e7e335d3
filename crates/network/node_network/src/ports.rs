//! Has netd reserve the published ports, so that no process of the host can take them, and opens
//! the host's firewall for the proxy's ports.

use std::io::ErrorKind;
use std::net::{Ipv4Addr, Ipv6Addr};

use base::chain;
use datapath::{FirewallQuery, Reservations};
use types::port_access::ClosedPort;
use types::{ConditionCode, Fault, NetworkMapUpdate, NodeCondition, PortBinding, PortProtocol};

use crate::{NodeNetwork, RETRY_PERIOD};

impl NodeNetwork {
    /// Says how to open each port of a service that this host's firewall would close.
    pub async fn closed_ports(
        &self,
        ports: Vec<FirewallQuery>,
    ) -> Result<Vec<Option<ClosedPort>>, Fault> {
        Ok(self.path.closed_ports(ports, None).await?)
    }

    /// Reserves the published ports. Returns those that other processes hold, or `None` on failure.
    pub(crate) async fn reserve(&self) -> Option<Vec<PortBinding>> {
        let missing = self.repairs.reservations.record(self.try_reserve().await);
        if missing.is_none() {
            tokio::time::sleep(RETRY_PERIOD).await;
        }
        missing
    }

    async fn try_reserve(&self) -> anyhow::Result<Vec<PortBinding>> {
        let _reserving = self.reserving.lock().await;
        let all = self.path.reservations().borrow().clone();
        // For a port on both loopback addresses, the forwarder's socket reserves it on ::1.
        let (carried, wanted): (Vec<PortBinding>, Vec<PortBinding>) =
            all.iter().partition(|item| {
                item.address == Some(Ipv6Addr::LOCALHOST.into())
                    && all.contains(&PortBinding {
                        address: Some(Ipv4Addr::LOCALHOST.into()),
                        ..**item
                    })
            });
        let missing = self.netd.reserve(&wanted).await?;
        let held = |binding: &&PortBinding| !missing.contains(binding);
        let loopback: Vec<(PortProtocol, u16)> = wanted
            .iter()
            .filter(held)
            .filter(|binding| binding.address.is_none())
            .chain(&carried)
            .filter(|binding| binding.protocol != PortProtocol::Sctp)
            .map(|binding| (binding.protocol, binding.port))
            .collect();
        if let Err(error) = self.netd.forward_loopback6(&loopback).await {
            tracing::warn!(error = %chain(&error), "published ports are not reachable on ::1");
        }

        let missing_for_proxy = self.web.taken_ports().borrow().clone();
        let mut now = Reservations { held: all, missing_for_proxy, ..Reservations::default() };
        for binding in &missing {
            now.held.remove(binding);
            match netd::try_reserve(binding) {
                Err(error) if error.kind() != ErrorKind::AddrInUse => {
                    now.failed.insert(*binding, error.to_string());
                }
                _ => _ = now.in_use.insert(*binding),
            }
        }
        self.path.set_reservations(now).await?;
        Ok(missing)
    }

    /// Returns once the proxy has the update, and the data path knows its ports.
    pub(crate) async fn update_proxy(&self, update: &NetworkMapUpdate) {
        let mut ports = self.web.listening_ports();
        ports.mark_unchanged();

        self.web.update(update).await;
        if ports.has_changed().unwrap_or_default() {
            self.report_proxy_ports().await;
        }
    }

    /// Tells the data path which ports to check the host's firewall for.
    pub(crate) async fn report_proxy_ports(&self) {
        let _reserving = self.reserving.lock().await;
        let ports = self.web.listening_ports().borrow().clone();
        let Some(ports) = ports else { return };

        if let Err(error) = self.path.set_proxy_ports(ports).await {
            tracing::warn!(error = %chain(&error), "cannot check the host's firewall");
        }
    }
}

/// Adds the proxy's ports that host processes are using to the condition about such ports.
pub(crate) fn add_proxy_ports(
    conditions: &mut Vec<NodeCondition>,
    taken: &std::collections::BTreeSet<u16>,
) {
    for port in taken {
        let message =
            format!("the HTTP proxy cannot listen on {port}/tcp: a host process is using it");
        let binding = PortBinding { protocol: PortProtocol::Tcp, port: *port, address: None };
        match conditions.iter_mut().find(|it| it.code == ConditionCode::PortTaken) {
            Some(known) => {
                known.message = format!("{}; {message}", known.message);
                known.ports.push(binding);
            }
            None => conditions.push(NodeCondition {
                code: ConditionCode::PortTaken,
                message,
                ports: vec![binding],
            }),
        }
    }
}
