//! Works out who may connect to a service's published ports, and stores the ports and sites that an
//! upgrade or an import leaves open.

use std::collections::BTreeSet;
use std::sync::Arc;

use types::labels::{IMPORT, IMPORT_PORTS, PORT_ALLOW};
use types::port_access::{Audience, Exemption, PortAccess, PortClaim, PortKey};
use types::replay::Gate;
use types::web::{RouteAction, is_private_site};
use types::{
    Feature, PortSpec, Record, RecordKind, Service, ServiceHistory, ServiceId, ServiceSpec,
    ServiceVersion,
};

use crate::{Snapshot, StateEvent};

/// Only a person's or a pipeline's change to the service claims its ports. For example, a moved tag
/// or a rotated secret doesn't take port 22 while sshd restarts.
fn is_claim(history: &ServiceHistory, version: &ServiceVersion) -> bool {
    !version.is_automatic()
        && (version.cause == types::VersionCause::Create
            || history.before(version.number).is_some_and(|before| before.spec != version.spec))
}

impl Snapshot {
    /// Returns the access to these ports of the service.
    ///
    /// A port that the spec no longer has may still lead to old tasks, and keeps its last list and
    /// its last sites.
    #[must_use]
    pub fn port_access(&self, service: &Service, ports: &[PortSpec]) -> PortAccess {
        let spec = &service.spec;
        let history = self.history(service);
        let requested = BTreeSet::from_iter(spec.ports().iter().map(PortSpec::key));
        let is_picked = |port: &PortSpec| {
            !requested.contains(&port.key())
                && requested.contains(&PortKey::picked(port.protocol, port.target))
        };
        let last_spec = |port: &PortSpec| {
            let mut specs = history.versions.iter().rev().map(|version| &version.spec);
            let has_port = |it: &PortSpec| it.key() == port.key();
            match requested.contains(&port.key()) {
                true => spec,
                false => specs.find(|spec| spec.ports().iter().any(has_port)).unwrap_or(spec),
            }
        };

        let rules = ports.iter().map(|port| {
            let picked = PortKey::picked(port.protocol, port.target);
            let is_exempt = self.is_port_exempt(&spec.name, port.key())
                || is_picked(port) && self.is_port_exempt(&spec.name, picked);
            (port.key(), last_spec(port).list_of(port), is_exempt)
        });

        let run = spec.stack().and_then(|stack| self.deploy_run(stack));
        let version = history.versions.iter().rfind(|version| is_claim(&history, version));
        // The old tasks may have had the port, on the host's network.
        let update = service.update.as_ref().filter(|_| version == history.current());
        let times = [
            version.map(|version| version.created),
            run.map(|run| run.started),
            update.map(|update| update.completed),
        ];
        let at = times.into_iter().flatten().max().unwrap_or_default();
        let claim = PortClaim { at, waits: spec.labels.contains_key(IMPORT) };
        let mut access = PortAccess { claim, ..PortAccess::new(rules) };
        let serving = self.serving_spec(service);
        let open = ports.iter().filter(|port| {
            *access.audience(port.protocol, port.published, port.target) == Audience::Firewall
        });
        let private = open.filter(|port| {
            let mut specs = history.versions.iter().rev().map(|version| &version.spec);
            let has_target = |it: &PortSpec| it.target == port.target;
            let own = specs.find(|spec| spec.ports().iter().any(has_target)).unwrap_or(spec);
            self.is_beside_private_site(own, port)
                || !Arc::ptr_eq(own, &serving) && self.is_beside_private_site(&serving, port)
        });
        let private = private.map(PortSpec::key).collect();
        access.make_private(&private);
        access
    }

    /// A port is as private as the sites that lead to the same container port. For example,
    /// `8080:80` beside `wiki.internal` is private, unless `wiki.example.com` leads there too.
    #[must_use]
    pub fn is_beside_private_site(&self, spec: &ServiceSpec, port: &PortSpec) -> bool {
        let dialect = self.label_dialect();
        if !port.can_bypass_site() || !spec.uses_proxy(dialect) {
            return false;
        }

        let web = spec.web(dialect).unwrap_or_default();
        let routes = web.routes.iter().chain(&web.hostless);
        let sites = routes.filter(|route| route.action == RouteAction::Forward(port.target));
        sites.map(|route| self.is_site_private(&route.host)).min() == Some(true)
    }

    /// Says so if the service's sites change who can connect to a port that has no list.
    #[must_use]
    pub fn privacy_warning(&self, old: Option<&ServiceSpec>, new: &ServiceSpec) -> Option<String> {
        let has_no_list = |port: &&PortSpec| {
            new.list_of(port).is_none() && !self.is_port_exempt(&new.name, port.key())
        };
        new.ports().iter().filter(has_no_list).find_map(|port| {
            let had_port = |old: &&ServiceSpec| {
                old.list_of(port).is_none() && old.ports().iter().any(|it| it.key() == port.key())
            };
            let old = old.filter(had_port);
            let was_private = old.is_some_and(|old| self.is_beside_private_site(old, port));
            let audience = match (was_private, self.is_beside_private_site(new, port)) {
                (false, true) => "only to private networks, like its site",
                (true, false) => "to every source that the firewall allows, without a private site",
                _ => return None,
            };
            Some(format!("{} is open {audience}: to change that, set {PORT_ALLOW}", port.key()))
        })
    }

    /// `true` if the port ignores the hosts' firewalls, even without a list.
    #[must_use]
    pub fn is_port_exempt(&self, service: &str, port: PortKey) -> bool {
        !self.supports(Feature::PortAccess)
            || self.exempt_ports(service).is_some_and(|ports| ports.contains(&port))
    }

    /// `true` if the name's routes are served only to private networks, unless they have a list.
    #[must_use]
    pub fn is_site_private(&self, host: &str) -> bool {
        is_private_site(host)
            && self.supports(Feature::PortAccess)
            && self.record(RecordKind::Exemption, &Exemption::key_of_site(host)).is_none()
    }

    fn exempt_ports(&self, service: &str) -> Option<&BTreeSet<PortKey>> {
        match self.record(RecordKind::Exemption, &Exemption::key_of_service(service))? {
            Record::Exemption(Exemption::Ports { ports, .. }) => Some(ports),
            _ => None,
        }
    }

    /// Leaves everything open that the cluster serves at its upgrade.
    pub(crate) fn exempt_all_services(&mut self, events: &mut Vec<StateEvent>) {
        for service in Vec::from_iter(self.services().cloned()) {
            self.exempt_service(&service, events);
        }
    }

    /// Leaves a service as open as it was in Swarm, when its import gives it its ports.
    pub(crate) fn exempt_imported(
        &mut self,
        id: ServiceId,
        old: &ServiceSpec,
        events: &mut Vec<StateEvent>,
    ) {
        let service = self.service(id).filter(|_| self.follows(Gate::Exemptions)).cloned();
        let has_started = |service: &Arc<Service>| {
            old.labels.contains_key(IMPORT_PORTS) && !service.spec.labels.contains_key(IMPORT_PORTS)
        };
        if let Some(service) = service.filter(has_started) {
            self.exempt_service(&service, events);
        }
    }

    fn exempt_service(&mut self, service: &Service, events: &mut Vec<StateEvent>) {
        let spec = &service.spec;
        let allocated = service.endpoint.iter().flat_map(|endpoint| &endpoint.ports);
        let is_open = |port: &&PortSpec| port.host_address().is_none_or(|it| !it.is_loopback());
        let mut ports = self.exempt_ports(&spec.name).cloned().unwrap_or_default();
        ports.extend(spec.ports().iter().chain(allocated).filter(is_open).map(PortSpec::key));
        let service = spec.name.clone();
        let ports = (!ports.is_empty()).then_some(Exemption::Ports { service, ports });

        let routes = spec.web(self.label_dialect()).unwrap_or_default().routes;
        let hosts = routes.into_iter().map(|route| route.host).filter(|it| is_private_site(it));
        for record in ports.into_iter().chain(hosts.map(Exemption::Site)).map(Record::Exemption) {
            self.records.insert(record.key(), Arc::new(record));
            events.push(StateEvent::Records);
        }
    }

    /// Adds events for the stack's services that a deploy claims ports for, even unchanged.
    pub(crate) fn announce_claims(&self, stack: &str, events: &mut Vec<StateEvent>) {
        let has_ports = |service: &&Arc<Service>| {
            !service.spec.ports().is_empty() || service.spec.uses_proxy(self.label_dialect())
        };
        let services = self.services_of_stack(stack).filter(has_ports);
        events.extend(services.map(|service| StateEvent::Service(service.id)));
    }
}
