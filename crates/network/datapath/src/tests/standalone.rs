//! Tests standalone containers on local networks.

use std::net::{IpAddr, TcpListener};
use std::os::fd::OwnedFd;

use interfaces::network::NodeNetworking;
use linux_net::netns::enter;
use types::{NetworkDriver, NetworkId, PortProtocol};

use super::lab::*;
use super::local::{bridge, create, network};
use crate::{AttachedBy, DataPath, LocalContainer, LocalLink, PortRequest, StandaloneNetworking};

pub(super) fn on(name: &str, networks: &[NetworkId]) -> StandaloneNetworking {
    let link = |id: &NetworkId| LocalLink {
        network: Some(*id),
        asked_by: AttachedBy::Node,
        ..LocalLink::default()
    };
    let links = networks.iter().map(link).collect();
    let container = LocalContainer { names: vec![name.into()], links, ..LocalContainer::default() };
    StandaloneNetworking { id: name.into(), container, ..StandaloneNetworking::default() }
}

fn port(first: u16, last: u16) -> PortRequest {
    PortRequest { protocol: PortProtocol::Tcp, target: 80, host: None, first, last }
}

fn publishing(name: &str, first: u16, last: u16) -> StandaloneNetworking {
    StandaloneNetworking { ports: vec![port(first, last)], ..on(name, &[NetworkId::BRIDGE]) }
}

pub(super) async fn attach(path: &DataPath, wanted: &StandaloneNetworking) -> (OwnedFd, IpAddr) {
    let container = path.attach_standalone(wanted.clone()).await.unwrap();
    (namespace_of(&path.netns(&wanted.id)), container.links[0].v4.unwrap().into())
}

#[test]
fn a_published_port_arrives_at_the_containers_own_address_from_everywhere() {
    in_lab(1, async |lab| {
        let Host { path, address, namespace, .. } = &lab.hosts[0];
        bridge(path).await;
        let (web, own) = attach(path, &publishing("web", 8080, 8080)).await;
        let (other, _) = attach(path, &on("other", &[NetworkId::BRIDGE])).await;
        let _server = Server::start_in(&web, "web", 80);
        let (_open, answer) = connect(&lab.client, (*address, 8080)).unwrap();
        assert_eq!(answer, "web 192.0.2.100");
        let sockets = run_in(&web, "ss -Htn");
        assert!(sockets.contains(&own.to_string()), "{sockets}");
        assert_eq!(request(&other, (*address, 8080)).unwrap(), "web 172.17.0.1");
        request(namespace, ([127, 0, 0, 1].into(), 8080)).unwrap();
        request(&web, (*address, 8080)).expect("from itself");
        assert_eq!(path.repair().await.unwrap(), 0);
        assert!(path.list_attached().await.unwrap().is_empty(), "no task has them");
    });
}

#[test]
fn a_range_gives_its_first_free_port_and_a_refusal_leaves_nothing() {
    in_lab(1, async |lab| {
        let Host { path, namespace, .. } = &lab.hosts[0];
        bridge(path).await;
        let _held = enter(namespace, || TcpListener::bind("0.0.0.0:8081")).unwrap();
        for (name, port) in [("a", 8080), ("b", 8082), ("b", 8082)] {
            let attached = path.attach_standalone(publishing(name, 8080, 8082)).await.unwrap();
            assert_eq!(attached.host_ports[0].published, port);
        }
        for (last, reason) in
            [(8081, "8081/tcp: address already in use"), (8082, "already allocated")]
        {
            let fault = path.attach_standalone(publishing("c", 8080, last)).await.unwrap_err();
            assert!(fault.message.ends_with(reason), "{fault}");
        }
        assert!(path.container("c").is_none() && !path.netns("c").exists());
    });
}

#[test]
fn networks_come_and_go_while_it_runs_and_a_failure_changes_nothing() {
    in_lab(1, async |lab| {
        let path = &lab.hosts[0].path;
        let first = bridge(path).await.id;
        let second = network(1, NetworkDriver::Bridge, "10.77.0.0/24", &[]);
        let second = create(path, second).await.unwrap().id;
        let (inside, own) = attach(path, &on("web", &[first])).await;
        let state = || (run_in(&inside, "ip -4 -o addr"), run_in(&inside, "ip route"));
        let before = state();
        let mut both = on("web", &[first, second]);
        let sysctl = |name| vec![(format!("net/ipv4/conf/IFNAME/{name}"), "1".to_owned())];
        let end = &mut both.container.links[1];
        end.interface = "back".into();
        end.options.gateway_priority = 1;
        end.options.sysctls = sysctl("nosuch");
        end.options.link_local = vec![[169, 254, 3, 4].into()];
        path.attach_standalone(both.clone()).await.unwrap_err();
        assert_eq!(state(), before);
        both.container.links[1].options.sysctls = sysctl("log_martians");
        assert_eq!(attach(path, &both).await.1, own);
        assert!(state().0.contains("169.254.3.4/16"));
        assert!(state().1.contains("default via 10.77.0.1 dev back"), "{:?}", state());
        assert_eq!(run_in(&inside, "cat /proc/sys/net/ipv4/conf/back/log_martians").trim(), "1");
        assert_eq!(path.repair().await.unwrap(), 0);
        attach(path, &on("web", &[first])).await;
        assert_eq!(state(), before);
        path.attach_standalone(on("web", &[])).await.unwrap();
        assert_eq!(state().1, "");
    });
}

#[test]
fn an_address_waits_for_its_name_and_links_go_though_the_namespace_stays() {
    in_lab(1, async |lab| {
        let path = &lab.hosts[0].path;
        let small = network(1, NetworkDriver::Bridge, "10.77.0.0/29", &[]);
        let small = [create(path, small).await.unwrap().id];
        let mut given = Vec::new();
        for name in ["a", "b", "a", "c", "d", "e", "f"] {
            let (inside, address) = attach(path, &on(name, &small)).await;
            path.detach_standalone(name).await.unwrap();
            eventually("the link goes", || !run_in(&inside, "ip link").contains("eth0")).await;
            given.push(address);
        }
        assert_eq!(given, [2, 3, 2, 4, 5, 6, 2].map(|host| IpAddr::from([10, 77, 0, host])));
    });
}
