//! Checks the published ports of a standalone container before it is created.

use datapath::{FirewallQuery, LocalContainer};
use types::port_access::PortKey;
use types::{ErrorCode, Fault, NetworkDriver, NetworkId};

use super::NetworkAttacher;
use crate::{PortRequest, StandaloneNetwork, TargetNetwork, networks_of};

impl NetworkAttacher {
    /// Refuses a port that the firewall would close, and warns about one that won't be published as
    /// the user may expect.
    pub async fn check_ports(&self, wanted: &StandaloneNetwork) -> Result<Vec<String>, Fault> {
        let names = Vec::from_iter(wanted.endpoints.iter().map(|it| it.network.as_str()));
        let kinds = Vec::from_iter(names.iter().map(|name| self.driver_and_internal(name)));
        let names = names.join(", ");
        if kinds.iter().all(|kind| matches!(kind, Some((_, true)))) {
            return Ok(vec![format!(
                "This container's ports won't be published while it is only on internal networks \
                 ({names})."
            )]);
        }
        self.check_firewall(wanted).await?;

        let mut warnings = Vec::new();
        let is_closed = |kind: &Option<(NetworkDriver, bool)>| {
            matches!(kind, Some((NetworkDriver::Macvlan | NetworkDriver::Ipvlan, _) | (_, true)))
        };
        if kinds.iter().all(is_closed) {
            warnings.push(format!(
                "This container's ports will be published although it is only on internal, macvlan \
                 or ipvlan networks ({names}), where Docker ignores published ports. To keep them \
                 closed, don't publish them."
            ));
        }

        let on_all = wanted.ports.iter().filter(|it| it.host.is_none_or(|it| it.is_unspecified()));
        let ports = on_all.filter(|port| port.first >= port.last).map(|it| (it.protocol, it.first));
        for ((protocol, port), all) in self.network.path().host_listeners(ports.collect()).await? {
            if !all.iter().any(|address| address.is_unspecified()) {
                let addresses = Vec::from_iter(all.iter().map(ToString::to_string)).join(", ");
                warnings.push(format!(
                    "Port {port}/{} won't be published on {addresses}, where a host program is \
                     listening.",
                    protocol.name()
                ));
            }
        }
        Ok(warnings)
    }

    async fn check_firewall(&self, wanted: &StandaloneNetwork) -> Result<(), Fault> {
        // A network can give its ports a default address.
        let links = wanted.endpoints.iter().filter_map(|endpoint| {
            Some(endpoint.link(&self.network.find_target(&endpoint.network).ok()?))
        });
        let access = wanted.access.clone();
        let container =
            LocalContainer { links: links.collect(), access, ..LocalContainer::default() };
        // The firewall may have rules about the subnet that a network gets when it is first used.
        // If that fails, starting the container reports it.
        let is_missing = |id: &NetworkId| self.network.local_networks.get(*id).is_none();
        _ = self.network.ensure_local(networks_of(&container).filter(is_missing).collect()).await;
        let ports = self.network.ports_to_publish(wanted, &container, &[]);

        let query =
            |&PortRequest { protocol, first, target, host, .. }: &PortRequest| FirewallQuery {
                protocol,
                published: first,
                picked: None,
                target,
                host: host.map(|host| host.to_string()).unwrap_or_default(),
                follows_firewall: wanted
                    .access
                    .audience(protocol, first, target)
                    .follows_firewall(),
            };
        let queries = ports.iter().map(query).collect();
        let closed = self.network.path().closed_ports(queries, Some(container)).await?;
        let mut closed = ports.iter().zip(closed).filter_map(|(it, closed)| Some((it, closed?)));
        let Some((port, closed)) = closed.next() else { return Ok(()) };

        let port = PortKey::new(port.protocol, port.first, port.target);
        let message = format!("this host's firewall closes {port}");
        Err(Fault::new(ErrorCode::FailedPrecondition, message).hint(closed.advice("")))
    }

    /// A worker knows only the cluster networks that it is already on.
    fn driver_and_internal(&self, name: &str) -> Option<(NetworkDriver, bool)> {
        let Ok(TargetNetwork { id, .. }) = self.network.find_target(name) else {
            let cluster = self.managers.cluster_state()?;
            let spec = &cluster.networks().find(|network| network.spec.name == name)?.spec;
            return Some((spec.driver, spec.internal));
        };
        match self.network.local_networks.get(id) {
            Some(local) => Some((local.spec.driver, local.spec.internal)),
            None => self.network.parts().as_ref()?.get(&id).map(|it| (it.driver, it.internal)),
        }
    }
}
