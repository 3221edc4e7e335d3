//! Records the results of the data path's repairs, so that lasting failures are reported.

use std::collections::BTreeMap;
use std::io;

use base::chain;
use netplan::NamespaceId;
use supervision::{FailingRepairs, Repair};
use types::NetworkId;

use crate::audit::AuditTarget;
use crate::state::DataPathState;

#[derive(Debug)]
pub(crate) struct Repairs {
    pub(crate) all: FailingRepairs,
    /// The namespaces and containers whose last repair has failed.
    pub(super) targets: BTreeMap<AuditTarget, Repair>,
    /// The same for local networks.
    local_networks: BTreeMap<NetworkId, Repair>,
    pub(crate) tunnels: Repair,
    pub(crate) firewalld: Repair,
    pub(crate) udp_flows: Repair,
    pub(crate) claims: Repair,
    pub(crate) firewall: Repair,
}

impl Default for Repairs {
    fn default() -> Self {
        let all = FailingRepairs::default();
        Self {
            targets: BTreeMap::new(),
            local_networks: BTreeMap::new(),
            tunnels: all.add("run the tunnels of encrypted networks"),
            firewalld: all.add("configure firewalld"),
            udp_flows: all.add("flush stale UDP flows"),
            firewall: all.add("read the host's firewall"),
            claims: all.add("take the ports that host programs have left"),
            all,
        }
    }
}

impl Repairs {
    /// Returns `true` if a local network has to be repaired again.
    pub(super) fn has_failed_local_network(&self) -> bool {
        !self.local_networks.is_empty()
    }
}

impl DataPathState {
    pub(super) fn record_repair(&mut self, target: AuditTarget, result: &io::Result<usize>) {
        let Err(error) = result else {
            self.repairs.targets.remove(&target);
            return;
        };

        let action = format!("repair {}", self.name_of(&target));
        let Repairs { all, targets, .. } = &mut self.repairs;
        targets.entry(target).or_insert_with(|| all.add(action)).fail(chain(error));
    }

    /// Repairs the devices of all local networks, and returns the number of differences.
    pub(crate) fn repair_local_networks(&mut self) -> usize {
        let results = self.local_devices().repair_local();
        let Repairs { all, local_networks, .. } = &mut self.repairs;
        let mut failed_before = std::mem::take(local_networks);

        for (id, result) in &results {
            let (Err(error), Some(network)) = (result, self.local.get(id)) else { continue };
            let new = || all.add(format!("repair network {}", network.spec.name));
            let repair = failed_before.remove(id).unwrap_or_else(new);
            repair.fail(chain(error));
            local_networks.insert(*id, repair);
        }
        results.into_values().flatten().sum()
    }

    fn name_of(&self, target: &AuditTarget) -> String {
        match target {
            AuditTarget::Namespace(NamespaceId::Host) => "the host's rules and routes".to_owned(),
            AuditTarget::Namespace(NamespaceId::Mesh) => "the routing mesh".to_owned(),
            AuditTarget::Namespace(NamespaceId::Tunnel) => "the encrypted tunnel".to_owned(),
            AuditTarget::Namespace(NamespaceId::Overlay(id)) => {
                let name = self.planner.network(*id).map(|part| part.name.clone());
                format!("network {}", name.unwrap_or_else(|| id.to_string()))
            }
            AuditTarget::Container(id) => {
                let name = self.planner.containers().get(id).and_then(|it| it.names.first());
                format!("the interfaces of container {}", name.unwrap_or(id))
            }
        }
    }
}
