//! Tests what neighbors and containers can make the host forward, and whose routes it believes.

use std::net::{IpAddr, Ipv6Addr, SocketAddr, TcpStream};
use std::os::fd::{AsRawFd, OwnedFd};
use std::time::Duration;

use interfaces::network::{ContainerNetwork, HostPort};
use linux_net::netns::enter;
use linux_net::route::RouteSocket;
use nix::sys::socket::{AddressFamily, MsgFlags, SockFlag, SockType, sendto, socket};
use types::{NetworkDriver, NetworkId, PortProtocol};

use super::lab::*;
use super::local::{bridge, create, network};
use super::standalone::{attach, on};
use crate::namespace::veth::{VethEnd, add_pair};
use crate::{DataPath, DataPathOptions, UnrelatedTraffic};

fn ip(text: &str) -> IpAddr {
    text.parse().unwrap()
}

fn set(namespace: &OwnedFd, name: &str, value: &str) {
    enter(namespace, || std::fs::write(format!("/proc/sys/net/{name}"), value)).unwrap();
}

fn is_blocked(from: &OwnedFd, to: (IpAddr, u16)) -> bool {
    let wait = Duration::from_millis(200);
    enter(from, || TcpStream::connect_timeout(&SocketAddr::from(to), wait)).is_err()
}

/// Returns a machine whose `eth0` leads to the host's `link`.
fn cabled(host: &OwnedFd, link: &str) -> OwnedFd {
    let machine = new_namespace();
    set(host, "ipv6/conf/default/accept_dad", "0");
    let near = VethEnd { name: link, mac: [0; 6], mtu: 1500, namespace: None };
    let far = VethEnd { name: "eth0", namespace: Some(&machine), ..near };
    enter(host, || RouteSocket::open()?.request(add_pair(&near, &far))).unwrap();
    run_in(host, &format!("ip link set {link} up"));
    run_in(&machine, "ip link set eth0 up");
    machine
}

/// Returns a machine at 10.50.N.2 and fd50:N::2, whose router is the host.
fn behind(host: &OwnedFd, link: &str, number: u8) -> OwnedFd {
    let machine = cabled(host, link);
    for (net, rest) in
        [(format!("10.50.{number}."), "24"), (format!("fd50:{number}::"), "64 nodad")]
    {
        run_in(host, &format!("ip addr add dev {link} {net}1/{rest}"));
        run_in(&machine, &format!("ip addr add dev eth0 {net}2/{rest}"));
        run_in(&machine, &format!("ip route add default via {net}1"));
    }
    machine
}

/// A host with a client on one network and a server on another.
struct TwoNetworks<'a> {
    host: &'a Host,
    client: OwnedFd,
    _server: Server,
}

impl<'a> TwoNetworks<'a> {
    fn new(host: &'a Host) -> Self {
        let client = behind(&host.namespace, "lan1", 1);
        let server = Server::start_in(&behind(&host.namespace, "lan2", 2), "server", 80);
        Self { host, client, _server: server }
    }

    #[track_caller]
    fn assert_routes(&self, from: &OwnedFd, families: [bool; 2]) {
        for (server, is_open) in ["10.50.2.2", "fd50:2::2"].into_iter().zip(families) {
            match is_open {
                true => drop(request(from, (ip(server), 80)).expect(server)),
                false => assert!(is_blocked(from, (ip(server), 80)), "{server} is reachable"),
            }
        }
    }

    async fn restart(&self, unrelated_traffic: UnrelatedTraffic) -> DataPath {
        let options = host_options(self.host.dir.path(), "h1", None);
        let options = DataPathOptions { unrelated_traffic, ..options };
        let path = open_in(&self.host.namespace, options).await;
        path.inner.node().set_local(Vec::new()).unwrap();
        path
    }

    /// Leaves forwarding on, without a sign of who enabled it.
    fn forget(&self) {
        flush(&self.host.namespace);
        std::fs::remove_file(self.host.dir.path().join("forwarding")).unwrap();
    }
}

#[test]
fn the_host_is_no_router_unless_its_setting_says_so() {
    in_lab(1, async |lab| {
        let scene = TwoNetworks::new(&lab.hosts[0]);
        scene.restart(UnrelatedTraffic::Forward).await;
        scene.assert_routes(&scene.client, [true, true]);

        let path = scene.restart(UnrelatedTraffic::Drop).await;
        scene.assert_routes(&scene.client, [false, false]);

        flush(&scene.host.namespace);
        path.repair().await.unwrap();
        scene.assert_routes(&scene.client, [false, false]);

        path.remove_all().await.unwrap();
        assert_eq!(run_in(&scene.host.namespace, "nft list tables"), "");
        scene.assert_routes(&scene.client, [false, false]);
    });
}

#[test]
fn forwarding_that_the_administrator_enabled_is_not_filtered() {
    in_lab(1, async |lab| {
        let scene = TwoNetworks::new(&lab.hosts[0]);
        scene.forget();
        set(&scene.host.namespace, "ipv6/conf/all/forwarding", "0");
        scene.restart(UnrelatedTraffic::Drop).await;
        let path = scene.restart(UnrelatedTraffic::Drop).await;
        scene.assert_routes(&scene.client, [true, false]);

        set(&scene.host.namespace, "ipv4/ip_forward", "0");
        path.repair().await.unwrap();
        scene.assert_routes(&scene.client, [false, false]);
    });
}

#[test]
fn an_upgrade_filters_only_the_forwarding_that_shoal_is_known_to_have_enabled() {
    if linux_net::sysctl_files::enables_forwarding(linux_net::nft::expression::Family::V6) {
        return testkit::skip("this machine's sysctl files enable IPv6 forwarding");
    }
    in_lab(1, async |lab| {
        let scene = TwoNetworks::new(&lab.hosts[0]);
        let host = &scene.host.namespace;
        scene.forget();
        set(host, "ipv6/conf/lo/accept_ra", "2");

        scene.restart(UnrelatedTraffic::Drop).await;
        scene.assert_routes(&scene.client, [true, false]);
    });
}

#[test]
fn an_upgrade_does_not_cut_off_a_vpn() {
    let routed = ["ip tuntap add vpn0 mode tun"];
    let translated = [
        "nft add table ip6 vpn",
        "nft add chain ip6 vpn out { type nat hook postrouting priority 100 ; }",
    ];
    for commands in [routed.to_vec(), translated.to_vec()] {
        in_lab(1, async move |lab| {
            let scene = TwoNetworks::new(&lab.hosts[0]);
            scene.forget();
            set(&scene.host.namespace, "ipv6/conf/lo/accept_ra", "2");
            for command in &commands {
                run_in(&scene.host.namespace, command);
            }

            scene.restart(UnrelatedTraffic::Drop).await;
            scene.assert_routes(&scene.client, [true, true]);
        });
    }
}

#[test]
fn guests_of_other_programs_and_bridged_frames_pass_the_filter() {
    in_lab(1, async |lab| {
        let scene = TwoNetworks::new(&lab.hosts[0]);
        let Host { namespace, path, .. } = scene.host;
        bridge(path).await;
        for (number, link) in (3..).zip(["docker0", "br-0123456789ab", "virbr0"]) {
            scene.assert_routes(&behind(namespace, link, number), [true, true]);
        }
        let lan = behind(namespace, "br-lan", 9);
        path.repair().await.unwrap();
        scene.assert_routes(&lan, [false, false]);

        let name = ("com.docker.network.bridge.name", "br-mine");
        let named = create(path, network(1, NetworkDriver::Bridge, "", &[name])).await.unwrap();
        let (container, _) = attach(path, &on("named", &[named.id])).await;
        request(&container, (ip("10.50.2.2"), 80)).unwrap();

        run_in(namespace, "ip link add vmbr0 up type bridge");
        run_in(namespace, "ip addr add 10.51.0.9/24 dev vmbr0");
        let [first, second] = [1, 2].map(|number| {
            let machine = cabled(namespace, &format!("vm{number}"));
            run_in(namespace, &format!("ip link set vm{number} master vmbr0"));
            run_in(&machine, &format!("ip addr add 10.51.0.{number}/24 dev eth0"));
            run_in(&machine, "ip route add default via 10.51.0.9");
            machine
        });
        let _server = Server::start_in(&second, "second", 80);
        request(&first, (ip("10.51.0.2"), 80)).unwrap();
        assert!(is_blocked(&first, (ip("10.50.2.2"), 80)));
    });
}

#[test]
fn a_container_cannot_reach_a_port_on_the_hosts_loopback() {
    in_lab(1, async |lab| {
        let Host { namespace, path, .. } = &lab.hosts[0];
        let host = "127.0.0.1".to_owned();
        let port = HostPort { protocol: PortProtocol::Tcp, target: 80, published: 8080, host };
        let private = ContainerNetwork { host_ports: vec![port], ..wanted("private", &[], 1) };
        let _server = Server::start(&lab.attach(0, &private).await.netns, "private", 80);
        request(namespace, (ip("127.0.0.1"), 8080)).unwrap();

        bridge(path).await;
        let (bridged, _) = attach(path, &on("bridged", &[NetworkId::BRIDGE])).await;
        let task = namespace_of(&lab.attach(0, &wanted("task", &[], 2)).await.netns);
        let mesh = run_in(namespace, "ip -4 neigh show nud permanent");
        let mesh = mesh.lines().filter_map(|line| line.split(' ').next());
        let targets: Vec<IpAddr> = mesh.chain(["127.0.0.1"]).map(ip).collect();
        assert_eq!(targets.len(), 3);

        for container in [&task, &bridged] {
            // A raw socket can send the same packets without these changes.
            run_in(container, "ip addr del 127.0.0.1/8 dev lo");
            set(container, "ipv4/conf/all/route_localnet", "1");
            let open: Vec<_> =
                targets.iter().filter(|to| !is_blocked(container, (**to, 8080))).collect();
            assert!(open.is_empty(), "{open:?}");
        }
    });
}

#[test]
fn isolation_is_restored_after_a_firewall_reload() {
    in_lab(1, async |lab| {
        let Host { namespace, path, address, .. } = &lab.hosts[0];
        bridge(path).await;
        let other = create(path, network(1, NetworkDriver::Bridge, "", &[])).await.unwrap();
        let (web, own) = attach(path, &on("web", &[NetworkId::BRIDGE])).await;
        let (stranger, _) = attach(path, &on("stranger", &[other.id])).await;
        let _server = Server::start_in(&web, "web", 80);
        run_in(&lab.client, &format!("ip route add default via {address}"));

        for client in [&lab.client, &stranger] {
            flush(namespace);
            request(client, (own, 80)).expect("only the firewall is in the way");
            path.repair().await.unwrap();
            assert!(is_blocked(client, (own, 80)));
        }
    });
}

/// Sends a router advertisement (RFC 4861, section 4.2) from `eth0` to a MAC address.
fn advertise(from: &OwnedFd, router: &str, to: [u8; 6]) {
    let addresses = [router, "ff02::1"].map(|it| it.parse::<Ipv6Addr>().unwrap().octets()).concat();
    let mut message = [134, 0, 0, 0, 64, 0, 1, 0, 0, 0, 0, 0, 0, 0, 0, 0];
    let summed = [&addresses[..], &[0, 16, 0, 58], &message].concat();
    let sum: u32 = summed.chunks(2).map(|it| u32::from(u16::from_be_bytes([it[0], it[1]]))).sum();
    message[2..4].copy_from_slice(&(!((sum % 0xffff) as u16)).to_be_bytes());
    let headers = [2, 0, 0, 0, 0, 99, 0x86, 0xdd, 0x60, 0, 0, 0, 0, 16, 58, 255];
    let frame = [&to[..], &headers, &addresses, &message].concat();

    enter(from, || {
        let mut own = nix::ifaddrs::getifaddrs()?.filter(|it| it.interface_name == "eth0");
        let link = own.find_map(|it| it.address?.as_link_addr().copied()).unwrap();
        let raw = socket(AddressFamily::Packet, SockType::Raw, SockFlag::SOCK_CLOEXEC, None)?;
        Ok(sendto(raw.as_raw_fd(), &frame, &link, MsgFlags::empty())?)
    })
    .unwrap();
}

fn has_router(namespace: &OwnedFd, router: &str) -> bool {
    run_in(namespace, "ip -6 route show default").contains(router)
}

#[test]
fn a_container_cannot_become_the_hosts_router() {
    in_lab(1, async |lab| {
        let Host { namespace, path, dir, .. } = &lab.hosts[0];
        bridge(path).await;
        let (container, _) = attach(path, &on("plain", &[NetworkId::BRIDGE])).await;
        advertise(&container, "fe80::99", ALL_NODES);
        advertise(&container, "fe80::99", NEAREST_BRIDGE);
        advertise(&lab.client, "fe80::11", ALL_NODES);
        eventually("the real router", || has_router(namespace, "fe80::11")).await;
        assert!(!has_router(namespace, "fe80::99"));

        // The firewall alone keeps everything off the bridge's port.
        let port = path.container("plain").unwrap().links[0].link.clone();
        set(namespace, &format!("ipv6/conf/{port}/accept_ra"), "2");
        advertise(&container, "fe80::98", NEAREST_BRIDGE);
        assert!(!has_router(namespace, "fe80::98"));

        // A new daemon repairs what an older release has let in.
        let bridge = path.inner.node().planner.bridges().keys().next().unwrap().clone();
        set(namespace, &format!("ipv6/conf/{bridge}/accept_ra"), "2");
        advertise(&container, "fe80::97", ALL_NODES);
        eventually("the false router", || has_router(namespace, "fe80::97")).await;
        open_in(namespace, host_options(dir.path(), "h1", None)).await;
        advertise(&container, "fe80::97", ALL_NODES);
        assert!(!has_router(namespace, "fe80::97") && has_router(namespace, "fe80::11"));
    });
}

#[test]
fn an_ipv4_only_interface_takes_no_part_in_ipv6() {
    in_lab(1, async |lab| {
        let Host { namespace, path, .. } = &lab.hosts[0];
        bridge(path).await;
        let lan = network(1, NetworkDriver::Macvlan, "192.0.2.0/24", &[("parent", "eth0")]);
        let lan = create(path, lan).await.unwrap();
        let (on_lan, _) = attach(path, &on("lan", &[lan.id])).await;
        let (bridged, _) = attach(path, &on("bridged", &[NetworkId::BRIDGE])).await;
        let (sender, _) = attach(path, &on("sender", &[NetworkId::BRIDGE])).await;

        advertise(&sender, "fe80::11", ALL_NODES);
        advertise(&lab.client, "fe80::11", ALL_NODES);
        eventually("the advertisement", || has_router(namespace, "fe80::11")).await;
        for container in [&bridged, &on_lan] {
            assert!(!has_router(container, "fe80::11"));
            assert_eq!(run_in(container, "ip -6 addr show dev eth0"), "");
        }
    });
}

const ALL_NODES: [u8; 6] = [0x33, 0x33, 0, 0, 0, 1];
/// A bridge leaves frames for this address to the port that they arrive on.
const NEAREST_BRIDGE: [u8; 6] = [0x01, 0x80, 0xc2, 0, 0, 0x0e];
