//! Tests bulk loading of networks with very many endpoints.

use std::net::{IpAddr, Ipv4Addr, Ipv6Addr};
use std::os::fd::OwnedFd;
use std::time::{Duration, Instant};

use interfaces::network::NodeNetworking;
use linux_net::netns::enter;
use linux_net::route::{self, RouteSocket, V4, V6};
use netplan::{NamespaceId, set};
use types::{EndpointPart, NetworkId, NetworkMapUpdate, ServicePart};

use super::lab::*;

const CROWD: u32 = 6_000;
const SERVICES: u32 = 600;

/// Adds very many tasks to a network: a third on this host, and the rest on two others, one of
/// which does not exist. Each has an IPv6 address from the network's range.
fn add_crowd(update: &mut NetworkMapUpdate, lab: &Lab, network: u8) {
    let base = u128::from(network) * 1_000_000;
    let id_of = |number: u32| id(base + u128::from(number));
    let address = |number: u32| v4_of(network, number);
    let absent = lab.hosts.len() as u32 + 1;
    for number in 0..SERVICES {
        update.services.push(ServicePart {
            network: id(1000 + u128::from(network)),
            service: id(base + 500_000 + u128::from(number)),
            name: format!("crowd{network}-{number}"),
            stack: String::new(),
            aliases: Vec::new(),
            mode: types::EndpointMode::Vip,
            v4: Some(address(100_000 + number)),
            v6: None,
            ports: Vec::new(),
            access: Default::default(),
        });
    }
    for number in 0..CROWD {
        let on = number % 3;
        let host = lab.hosts.get(on as usize);
        update.endpoints.push(EndpointPart {
            network: id(1000 + u128::from(network)),
            task: id_of(number),
            service: Some(id(base + 500_000 + u128::from(number % SERVICES))),
            node: host.map_or(id(900), |_| lab.node(on as usize)),
            number: host.map_or(absent, |host| host.number),
            v4: Some(address(number)),
            v6: Some(v6_of(network, number)),
            names: Vec::new(),
            serving: true,
            is_abandoned: false,
            own_ports: Vec::new(),
        });
    }
    let peer = update.peers.iter().find(|peer| peer.network == id(1000 + u128::from(network)));
    let mut peer = peer.unwrap().clone();
    peer.node = id(900);
    peer.number = absent;
    peer.address = "192.0.2.99".parse().unwrap();
    update.peers.push(peer);
}

fn v4_of(network: u8, number: u32) -> Ipv4Addr {
    Ipv4Addr::from_bits(0x0a80_0000 + (u32::from(network) << 18) + number)
}

fn v6_of(network: u8, number: u32) -> Ipv6Addr {
    Ipv6Addr::from_bits((0xfd99 << 112) + (u128::from(network) << 64) + (1 << 32))
        | Ipv6Addr::from_bits(u128::from(number))
}

fn sandbox(lab: &Lab, name: &str) -> OwnedFd {
    namespace_of(&lab.hosts[0].dir.path().join("sandboxes").join(name))
}

/// How many routes lead to other nodes' tasks.
fn routes(sandbox: &OwnedFd) -> usize {
    let mut socket = enter(sandbox, RouteSocket::open).unwrap();
    let mut all = socket.routes(V4).unwrap();
    all.extend(socket.routes(V6).unwrap());
    let range = |address: IpAddr| match address {
        IpAddr::V4(address) => address.octets()[0] == 10,
        IpAddr::V6(address) => address.segments()[0] == 0xfd99,
    };
    all.iter().filter(|route| route.via.is_some() && range(route.net.addr())).count()
}

#[test]
fn very_many_endpoints_are_loaded_as_they_are_planned() {
    in_lab(2, async |lab| {
        let network = lab.add_network(1);
        let name = network.to_string();
        lab.add_network(INGRESS);
        let service = lab.add_service(1, 1, &[]);
        lab.add_task(1, 0, 10, None);
        lab.add_task(1, 1, 12, Some(service));
        let small = lab.update_for(0);
        let mut reported = small.clone();
        reported.full = true;
        add_crowd(&mut reported, lab, 1);
        add_crowd(&mut reported, lab, INGRESS);
        let path = lab.hosts[0].path.clone();
        path.update(reported.clone()).await.unwrap();
        assert_eq!(path.repair().await.unwrap(), 0, "as the plan, without comparing");
        // In each family, the overlay also routes to one task, and the mesh to outside clients.
        for name in [&*name, "mesh"] {
            assert_eq!(routes(&sandbox(lab, name)), CROWD as usize * 2 / 3 * 2 + 2, "{name}");
        }
        let known = |number: u32| {
            let shown = format!("ip route show {}", v4_of(1, number));
            run_in(&sandbox(lab, &name), &shown).contains("nhid")
        };
        assert!(!known(0) && known(1) && known(CROWD - 1));
        let spread = {
            let mut node = path.inner.node();
            let space = node.handles.get_mut(&NamespaceId::Overlay(network)).unwrap();
            space.elements_of(set::VIP4).unwrap().len()
        };
        assert_eq!(spread, SERVICES as usize + 1);
        // It works like any other network.
        lab.hosts[1].path.update(lab.update_for(1)).await.unwrap();
        let near = lab.attach(0, &wanted("near", &[1], 10)).await;
        let far = lab.attach(1, &wanted("far", &[1], 12)).await;
        let _far = Server::start(&far.netns, "far", 80);
        let from = namespace_of(&near.netns);
        for to in [v4(1, 12), v6(1, 12), v4(1, 201), v6(1, 201)] {
            assert!(request(&from, (to, 80)).unwrap().starts_with("far "), "{to}");
        }
        // Repeating the update changes nothing, and removing the endpoints removes their routes.
        path.update(reported).await.unwrap();
        assert_eq!(path.repair().await.unwrap(), 0);
        path.update(NetworkMapUpdate { full: true, ..small }).await.unwrap();
        assert_eq!(routes(&sandbox(lab, &name)), 2);
        assert_eq!(path.repair().await.unwrap(), 0);
        assert!(request(&from, (v4(1, 12), 80)).unwrap().starts_with("far "));
    });
}

/// If a network is disturbed while it is loaded, either the load or a repair makes it complete.
#[test]
fn a_disturbed_load_reaches_the_same_state() {
    in_lab(2, async |lab| {
        let network: NetworkId = lab.add_network(1);
        lab.add_task(1, 0, 10, None);
        lab.add_task(1, 1, 12, None);
        let mut reported = lab.update_for(0);
        reported.full = true;
        add_crowd(&mut reported, lab, 1);
        let path = lab.hosts[0].path.clone();
        let namespaces = lab.hosts[0].dir.path().join("sandboxes");
        for laid in [0, 100, 3_000] {
            let place = namespaces.join(network.to_string());
            let (stop, stopped) = std::sync::mpsc::sync_channel::<()>(1);
            let disturber = std::thread::spawn(move || {
                let limit = Instant::now() + Duration::from_secs(20);
                let mut socket = None;
                while Instant::now() < limit && stopped.try_recv().is_err() {
                    std::thread::sleep(Duration::from_millis(1));
                    if socket.is_none() && std::fs::metadata(&place).is_ok() {
                        socket = std::fs::File::open(&place)
                            .ok()
                            .and_then(|place| enter(&place.into(), RouteSocket::open).ok());
                    }
                    let Some(socket) = &mut socket else { continue };
                    let Ok(Some(device)) = socket.index_of("vx") else { continue };
                    if socket.routes(V4).unwrap().len() >= laid {
                        return socket.request(route::delete_link(device)).is_ok();
                    }
                }
                false
            });
            let loaded = path.update(reported.clone()).await;
            let _ = stop.send(());
            let disturbed = disturber.join().unwrap();
            assert!(loaded.is_ok() || disturbed, "{loaded:?}");
            let mut rounds = 0;
            while path.repair().await.map_or(true, |differing| differing > 0) {
                rounds += 1;
                assert!(rounds < 4, "{laid}");
            }
            let sandbox = sandbox(lab, &network.to_string());
            assert_eq!(routes(&sandbox), CROWD as usize * 2 / 3 * 2 + 2, "{laid}");
            let left =
                NetworkMapUpdate { full: true, own: reported.own.clone(), ..Default::default() };
            path.update(left).await.unwrap();
            assert!(!namespaces.join(network.to_string()).exists());
        }
    });
}
