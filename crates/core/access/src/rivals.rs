//! Refuses a port or subnet that another stack has, before the store's own refusal names its owner.

use types::{NetworkSpec, ServiceId, ServiceSpec};

use crate::changes::{Checked, Deployer};

impl Deployer<'_> {
    pub(crate) fn check_free_ports(&self, id: Option<ServiceId>, spec: &ServiceSpec) -> Checked {
        let taken = spec.ports().iter().find(|port| {
            let rival = self.view.port_rival(id, port).and_then(|(_, id)| self.view.service(id));
            rival.is_some_and(|service| !self.owns(&service.spec.labels))
        });
        taken.map_or(Ok(()), |port| {
            Err(format!("cannot publish {}, which is in use outside its stacks", port.key()))
        })
    }

    pub(crate) fn check_free_subnets(&self, spec: &NetworkSpec) -> Checked {
        let taken = spec.ipam.iter().filter_map(|pool| pool.subnet).find(|subnet| {
            self.view.subnet_rivals(spec, *subnet).any(|network| !self.owns(&network.spec.labels))
        });
        taken.map_or(Ok(()), |subnet| {
            Err(format!("cannot use subnet {subnet}, which overlaps with one outside its stacks"))
        })
    }
}
