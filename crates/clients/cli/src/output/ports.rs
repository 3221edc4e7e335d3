//! Formats published ports for lists, as Docker does.

use types::port_access::{PRIVATE_SOURCES, summarize};
use types::{HostPort, PortProtocol, PortSpec, Service, Task};

/// Who may connect, unless only the firewall decides. `private` has the service's private ports.
pub(super) fn allowed_sources<'a>(
    service: &'a Service,
    private: &[u16],
    port: &PortSpec,
) -> Option<&'a str> {
    let is_private = port.protocol == PortProtocol::Tcp && private.contains(&port.published);
    service.spec.list_of(port).or(is_private.then_some(PRIVATE_SOURCES))
}

/// Ports of the mesh as a list shows them, by protocol and number, neighbours as a range:
/// `*:8080-8081->80-81/tcp, *:53->53/udp from 10.0.0.0/8`. Docker leaves out host-mode ports, so
/// these only appear if they are restricted.
pub(crate) fn published_ports(service: &Service, private: &[u16]) -> String {
    let sources = |port: &PortSpec| allowed_sources(service, private, port);
    let given = service.endpoint.iter().flat_map(|endpoint| endpoint.mesh_ports());
    let restricted = service.spec.host_ports().filter(|port| sources(port).is_some());
    let mut ports: Vec<&PortSpec> = given.chain(restricted).collect();
    ports.sort_by_key(|port| (port.protocol.name(), &port.host, port.published, port.target));
    let continues = |a: &&PortSpec, b: &&PortSpec| {
        (a.protocol, &a.host) == (b.protocol, &b.host)
            && sources(a) == sources(b)
            && a.published.checked_add(1) == Some(b.published)
            && a.target.checked_add(1) == Some(b.target)
    };
    let text = |run: &[&PortSpec]| {
        let first = run[0];
        let last = run[run.len() - 1];
        let host = if first.host.is_empty() { "*" } else { &first.host };
        let range = |from: u16, to: u16| match from == to {
            true => from.to_string(),
            false => format!("{from}-{to}"),
        };
        let published = range(first.published, last.published);
        let target = range(first.target, last.target);
        let from = sources(first).map(|list| format!(" from {}", summarize(list)));
        let from = from.unwrap_or_default();
        format!("{host}:{published}->{target}/{}{from}", first.protocol.name())
    };
    ports.chunk_by(continues).map(text).collect::<Vec<_>>().join(", ")
}

/// Ports of its node that lead to a task: `*:8080->80/tcp,*:53->53/udp`.
pub(crate) fn task_ports(task: &Task) -> String {
    let ports = task.status.ports.iter().flat_map(|ports| ports.iter());
    let item = |port: &HostPort| {
        let host = if port.host.is_empty() { "*" } else { &port.host };
        format!("{host}:{}->{}/{}", port.published, port.target, port.protocol.name())
    };
    ports.map(item).collect::<Vec<_>>().join(",")
}

#[cfg(test)]
mod tests {
    use std::sync::Arc;

    use types::PortProtocol::{Tcp, Udp};
    use types::PublishMode;
    use types::ServiceEndpoint;

    use super::*;

    #[test]
    fn neighbouring_ports_are_shown_as_a_range() {
        let port = |protocol, published, target, host: &str| PortSpec {
            protocol,
            published,
            target,
            host: host.into(),
            ..PortSpec::default()
        };
        let ports = vec![
            port(Udp, 53, 53, ""),
            port(Tcp, 8081, 81, ""),
            port(Tcp, 8080, 80, ""),
            port(Tcp, 8082, 90, ""),
            port(Tcp, 8083, 91, "192.0.2.1"),
            PortSpec { mode: PublishMode::Host, ..port(Tcp, 8084, 92, "") },
        ];
        let endpoint = Some(Arc::new(ServiceEndpoint { vips: Vec::new(), ports }));
        let view = testkit::fixture("service web replicas=1").view;
        let service = Service { endpoint, ..Service::clone(view.services().next().unwrap()) };
        let expected = "*:8080-8081->80-81/tcp, *:8082->90/tcp from private networks, \
                        192.0.2.1:8083->91/tcp, *:53->53/udp";
        assert_eq!(published_ports(&service, &[53, 8082]), expected);

        let ports = service.endpoint.as_ref().unwrap().ports.clone();
        let mut spec = types::ServiceSpec::clone(&service.spec);
        spec.endpoint = Some(types::EndpointSpec { ports, ..Default::default() });
        let service = Service { spec: spec.into(), endpoint: None, ..service };
        assert_eq!(published_ports(&service, &[8084]), "*:8084->92/tcp from private networks");
    }

    #[test]
    fn ports_of_a_task_name_the_address_that_they_are_bound_to() {
        let port = |protocol, published, host: &str| HostPort {
            protocol,
            target: 53,
            published,
            host: host.into(),
        };
        let view =
            testkit::fixture("node a ready\nservice web replicas=1\ntask web.1 @a running").view;
        let mut task = types::Task::clone(view.tasks().next().unwrap());
        assert_eq!(task_ports(&task), "");
        task.status.ports = Some(Arc::new(vec![port(Tcp, 32_768, ""), port(Udp, 53, "10.0.0.1")]));
        assert_eq!(task_ports(&task), "*:32768->53/tcp,10.0.0.1:53->53/udp");
    }
}
