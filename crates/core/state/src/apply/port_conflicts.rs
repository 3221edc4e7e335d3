//! Keeps two services from publishing the same port.

use types::{PortSpec, PublishMode, ServiceId};

use super::conflicts::conflict_with_hint;
use crate::{ApplyError, Snapshot};

impl Snapshot {
    /// Returns another service that keeps this port from being published. A mesh port excludes
    /// every other use of that port. Host-mode ports may be shared, on different nodes.
    #[must_use]
    pub fn port_rival(
        &self,
        id: Option<ServiceId>,
        port: &PortSpec,
    ) -> Option<(PublishMode, ServiceId)> {
        if port.published == 0 {
            return None;
        }
        let mut asking = self.services_requesting_port(port.protocol, port.published);
        let clash = |mode| mode == PublishMode::Ingress || port.mode == PublishMode::Ingress;
        let requested = asking.find(|(mode, other)| Some(*other) != id && clash(*mode));
        let given = || {
            let owner = self.mesh_port(port.protocol, port.published)?;
            let service = self.services.get(&owner).filter(|_| Some(owner) != id)?;
            // A port that the spec no longer asks for is on its way to be free.
            let dynamic = service.spec.mesh_ports().any(|requested| requested.published == 0);
            dynamic.then_some((PublishMode::Ingress, owner))
        };
        requested.or_else(given)
    }

    pub(super) fn check_port(&self, id: ServiceId, port: &PortSpec) -> Result<(), ApplyError> {
        let Some((mode, other)) = self.port_rival(Some(id), port) else { return Ok(()) };
        let how = match mode {
            PublishMode::Ingress => "as an ingress port",
            PublishMode::Host => "as a host-published port",
        };
        let number = port.published;
        let title = self.service_label(other);
        let message = format!("port '{number}' is already in use by service {title} {how}");
        let hint = "publish another port, or free this one with `shoal service update \
                    --publish-rm TARGET_PORT SERVICE`";
        Err(conflict_with_hint("--publish", message, hint))
    }
}
