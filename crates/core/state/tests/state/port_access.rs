//! What is published at the upgrade stays open, and nothing else is exempt.

use state::{Change, ChangeAuthor, Snapshot};
use testkit::{apply, fixture, service_id};
use types::port_access::Audience;
use types::{EndpointSpec, PortProtocol, PortSpec, PublishMode, ServiceSpec};

/// Replaces the service `db` with a new one that has this name and these ports.
fn recreate(view: &mut Snapshot, name: &str, ports: &[u16], site: &str) {
    let old = view.services().next().unwrap().clone();
    apply(view, ChangeAuthor::Api, Change::RemoveService(old.id));

    let port = |published: &u16| PortSpec {
        published: *published,
        target: 80,
        mode: PublishMode::Host,
        ..PortSpec::default()
    };
    let endpoint = EndpointSpec { ports: ports.iter().map(port).collect(), ..Default::default() };
    let labels = [("shoal.http".to_owned(), site.to_owned())].into();
    let spec = ServiceSpec {
        name: name.into(),
        labels,
        endpoint: Some(endpoint),
        ..ServiceSpec::clone(&old.spec)
    };
    let id = service_id(&format!("{name} at {}", view.index()));
    apply(view, ChangeAuthor::Api, Change::CreateService { id, spec: spec.into() });
}

fn audiences(view: &Snapshot) -> [Audience; 2] {
    let service = view.services().next().unwrap();
    let access = view.port_access(service, service.spec.ports());
    [8080, 9090].map(|port| access.audience(PortProtocol::Tcp, port, 80).clone())
}

#[test]
fn an_exemption_belongs_to_the_name_and_port_that_were_published_at_the_upgrade() {
    let mut view = fixture("level 7\nnode a ready\nservice db").view;
    recreate(&mut view, "db", &[8080], "old.internal");
    apply(&mut view, ChangeAuthor::Cluster, Change::RaiseFormatLevel(8));

    recreate(&mut view, "db", &[8080, 9090], "old.internal, new.internal");
    assert_eq!(audiences(&view), [Audience::Exempt, Audience::Firewall]);
    let sites = ["old.internal", "new.internal", "example.com", "10.0.0.1"];
    assert_eq!(sites.map(|host| view.is_site_private(host)), [false, true, false, false]);

    recreate(&mut view, "other", &[8080, 9090], "old.internal");
    assert_eq!(audiences(&view), [Audience::Firewall, Audience::Firewall]);

    recreate(&mut view, "db", &[8080, 9090], "new.internal");
    assert_eq!(audiences(&view), [Audience::Exempt, Audience::Private]);
}
