//! Tests that connections survive changes, and connection draining.

use std::io::ErrorKind;
use std::net::{IpAddr, Ipv4Addr, Shutdown, TcpListener, TcpStream, UdpSocket};
use std::os::fd::OwnedFd;
use std::time::{Duration, Instant};

use base::Millis;
use interfaces::network::{DrainLimits, NodeNetworking};
use linux_net::conntrack::{Connection, tcp_to};
use linux_net::netlink::NetlinkSocket;
use linux_net::netns::enter;
use types::{HostPort, NetworkId, NetworkMapUpdate, PortProtocol};

use super::lab::*;

/// Lists the TCP connections in a namespace that were balanced to an address.
pub(super) fn tracked(namespace: &OwnedFd, server: IpAddr) -> Vec<Connection> {
    enter(namespace, move || {
        tcp_to(&mut NetlinkSocket::open(libc::NETLINK_NETFILTER)?, &[server].into())
    })
    .unwrap()
}

pub(super) fn sandbox(lab: &Lab, host: usize, name: &str) -> OwnedFd {
    namespace_of(&lab.hosts[host].dir.path().join("sandboxes").join(name))
}

#[test]
fn every_table_remembers_open_connections_for_a_day_and_half_closed_ones_for_an_hour() {
    in_lab(2, async |lab| {
        lab.add_network(1);
        lab.add_network(INGRESS);
        let service = lab.add_service(1, 1, &[]);
        let web = lab.add_service(INGRESS, 2, &[(8080, 80)]);
        lab.add_task(1, 0, 10, None);
        lab.add_task(1, 1, 20, Some(service));
        lab.add_task(INGRESS, 1, 20, Some(web));
        lab.update_all().await;
        for host in &lab.hosts {
            enter(&host.namespace, || {
                let file = "/proc/sys/net/netfilter/nf_conntrack_tcp_timeout_established";
                std::fs::write(file, "60")
            })
            .unwrap();
        }
        let client = lab.attach(0, &wanted("client", &[1], 10)).await;
        let server = lab.attach(1, &wanted("server", &[1, INGRESS], 20)).await;
        // It accepts nothing, so it never closes its half of a connection.
        let _server =
            enter(&namespace_of(&server.netns), || TcpListener::bind(("::", 80))).unwrap();
        let open = |from: &OwnedFd, to: (IpAddr, u16)| {
            enter(from, move || TcpStream::connect(to)).unwrap()
        };
        let by_name = open(&namespace_of(&client.netns), (v4(1, 201), 80));
        let by_port = open(&lab.client, (lab.hosts[0].address, 8080));
        let network = id::<NetworkId>(1001).to_string();
        let mesh = lab.hosts[0].path.inner.node().links.mesh_v4().into();
        let tables = [
            (sandbox(lab, 0, &network), v4(1, 20)),
            (sandbox(lab, 1, &network), v4(1, 20)),
            (sandbox(lab, 0, "mesh"), v4(INGRESS, 20)),
            (sandbox(lab, 1, "mesh"), v4(INGRESS, 20)),
            (lab.hosts[0].namespace.try_clone().unwrap(), mesh),
        ];
        for (namespace, address) in &tables {
            let all = tracked(namespace, *address);
            assert_eq!(all.len(), 1, "{address}");
            assert!(all[0].is_open() && all[0].seconds > 24 * 3_600, "{address}: {all:?}");
        }

        for stream in [&by_name, &by_port] {
            stream.shutdown(Shutdown::Write).unwrap();
        }
        // The server's kernel may delay its acknowledgement.
        let deadline = Instant::now() + Duration::from_secs(10);
        for (namespace, address) in &tables {
            let is_half_closed = |it: &Connection| (3_000..=3_600).contains(&it.seconds);
            while !tracked(namespace, *address).iter().any(is_half_closed) {
                assert!(Instant::now() < deadline, "{:?}", tracked(namespace, *address));
                std::thread::sleep(Duration::from_millis(20));
            }

            let mut connection = tracked(namespace, *address).remove(0);
            assert!(connection.is_in_use());
            connection.seconds -= 60;
            assert!(connection.is_open() && !connection.is_in_use());
            connection.seconds = 299;
            assert!(connection.is_in_use(), "a reply that is in flight has a shorter timeout");
        }

        // The task's host tracks no mesh connections.
        assert_eq!(tracked(&lab.hosts[1].namespace, v4(INGRESS, 20)), []);
    });
}

/// Most kernels invert a conntrack filter for an IPv6 address, so `tests/machines/guest/kernels`
/// runs this too.
#[test]
fn an_ipv6_client_is_reset_when_its_task_is_lost() {
    in_lab(2, async |lab| {
        let ingress = lab.add_network(INGRESS);
        let web = lab.add_service(INGRESS, 2, &[(8080, 80)]);
        lab.add_task(INGRESS, 1, 20, Some(web));
        lab.update_all().await;
        let server = lab.attach(1, &wanted("server", &[INGRESS], 20)).await;
        let _server = Server::start(&server.netns, "server", 80);
        let entry: IpAddr = "fd12::11".parse().unwrap();
        let (mut stream, _) = connect(&lab.client, (entry, 8080)).unwrap();

        lab.unplug(1);
        let removed_endpoints = vec![(ingress, id(3020))];
        let update = NetworkMapUpdate { removed_endpoints, ..NetworkMapUpdate::default() };
        lab.hosts[0].path.update(update).await.unwrap();

        stream.set_nonblocking(true).unwrap();
        let is_reset = |error: std::io::Error| error.kind() == ErrorKind::ConnectionReset;
        eventually("the client is reset", || line(&mut stream).is_err_and(is_reset)).await;
    });
}

#[test]
fn a_container_is_drained_when_its_last_connection_ends() {
    drains(true);
}

#[test]
fn a_container_is_drained_on_a_network_that_tracks_nothing_too() {
    drains(false);
}

fn drains(balanced: bool) {
    in_lab(2, async move |lab| {
        lab.add_network(1);
        let service = balanced.then(|| lab.add_service(1, 1, &[]));
        lab.add_task(1, 0, 10, None);
        lab.add_task(1, 1, 20, service);
        lab.update_all().await;
        let client = lab.attach(0, &wanted("client", &[1], 10)).await;
        let server = lab.attach(1, &wanted("server", &[1], 20)).await;
        let _server = Server::start(&server.netns, "server", 80);
        let address = v4(1, if balanced { 201 } else { 20 });
        let (stream, _) = connect(&namespace_of(&client.netns), (address, 80)).unwrap();
        let path = lab.hosts[1].path.clone();
        let limit =
            |min, max| DrainLimits { min: Millis(min), max: Millis(max), holds_volume: false };
        let started = Instant::now();
        path.drain("server", limit(0, 400)).await;
        assert!(started.elapsed() >= Duration::from_millis(400), "it was open to the limit");
        let draining = tokio::spawn({
            let path = path.clone();
            async move { path.drain("server", limit(0, 60_000)).await }
        });
        let started = Instant::now();
        tokio::task::yield_now().await;
        drop(stream);
        draining.await.unwrap();
        assert!(started.elapsed() < Duration::from_secs(30), "it ended with the connection");
        let started = Instant::now();
        path.drain("server", limit(300, 60_000)).await;
        assert!(started.elapsed() >= Duration::from_millis(300), "names need their time");
        path.drain("nobody", limit(0, 60_000)).await;
    });
}

#[test]
fn datagrams_of_an_open_socket_leave_a_backend_that_left() {
    in_lab(2, async |lab| {
        lab.add_network(1);
        lab.add_network(INGRESS);
        let service = lab.add_service(1, 1, &[]);
        let web = lab.add_service(INGRESS, 2, &[(8080, 80)]);
        lab.add_task(1, 0, 10, None);
        for number in [20, 21] {
            lab.add_task(1, 1, number, Some(service));
            lab.add_task(INGRESS, 1, number, Some(web));
        }
        lab.update_all().await;
        let client = lab.attach(0, &wanted("client", &[1], 10)).await;
        let mut servers = Vec::new();
        for number in [20, 21] {
            let name = format!("server{number}");
            let attached = lab.attach(1, &wanted(&name, &[1, INGRESS], number)).await;
            servers.push(Server::start(&attached.netns, &name, 80));
        }
        let socket = |from: &OwnedFd, to: IpAddr, port: u16| {
            enter(from, move || {
                let socket = UdpSocket::bind((Ipv4Addr::UNSPECIFIED, 0))?;
                socket.set_read_timeout(Some(Duration::from_secs(3)))?;
                socket.connect((to, port))?;
                Ok(socket)
            })
            .unwrap()
        };
        let sockets = [
            socket(&namespace_of(&client.netns), v4(1, 201), 80),
            socket(&lab.client, lab.hosts[0].address, 8080),
        ];
        let who = |socket: &UdpSocket| {
            let mut buffer = [0; 64];
            // A datagram may be lost, as on any wire.
            let answer = (0..3).find_map(|_| {
                socket.send(b"?").unwrap();
                socket.recv(&mut buffer).ok()
            });
            let count = answer.expect("an answer");
            String::from_utf8(buffer[..count].to_vec()).unwrap()[..8].to_owned()
        };
        let before: Vec<String> = sockets.iter().map(who).collect();
        assert_eq!(before, sockets.iter().map(who).collect::<Vec<_>>(), "a flow stays");
        for (index, socket) in sockets.iter().enumerate() {
            let mut update = NetworkMapUpdate::default();
            let network = if index == 0 { id::<NetworkId>(1001) } else { id(1009) };
            let number: u128 = if before[index] == "server20" { 3020 } else { 3021 };
            let ours = lab
                .network_map
                .endpoints
                .iter()
                .find(|part| part.network == network && part.task == id(number));
            let mut part = ours.unwrap().clone();
            part.serving = false;
            update.endpoints.push(part);
            lab.hosts[0].path.update(update).await.unwrap();
            // The flow is removed soon afterwards, independently of the update.
            let started = Instant::now();
            while who(socket) == before[index] {
                assert!(started.elapsed() < Duration::from_secs(20), "it still goes there");
                tokio::time::sleep(Duration::from_millis(20)).await;
            }
        }
    });
}

#[test]
fn a_udp_sender_that_started_before_its_port_had_a_backend_gets_through() {
    in_lab(1, async |lab| {
        lab.add_network(INGRESS);
        lab.update_all().await;
        let host = lab.hosts[0].address;
        let start_sender = |from: &OwnedFd, port: u16| {
            let socket = enter(from, || UdpSocket::bind((Ipv4Addr::UNSPECIFIED, 0))).unwrap();
            socket.set_read_timeout(Some(Duration::from_secs(3))).unwrap();
            socket.send_to(b"?", (host, port)).unwrap();
            (socket, port)
        };

        let unpublished = start_sender(&lab.client, 8080);
        let host_mode = start_sender(&lab.client, 8081);
        let web = lab.add_service(INGRESS, 2, &[(8080, 80)]);
        lab.update_all().await;
        let without_backend = start_sender(&lab.client, 8080);

        let mut task = wanted("web", &[INGRESS], 20);
        let protocol = PortProtocol::Udp;
        task.host_ports.push(HostPort {
            protocol,
            target: 80,
            published: 8081,
            host: String::new(),
        });
        let attached = lab.attach(0, &task).await;
        let _server = Server::start(&attached.netns, "web", 80);
        lab.add_task(INGRESS, 0, 20, Some(web));
        lab.update_all().await;

        for (socket, port) in [unpublished, host_mode, without_backend] {
            let is_answered = (0..3).any(|_| {
                socket.send_to(b"?", (host, port)).unwrap();
                socket.recv(&mut [0; 64]).is_ok()
            });
            assert!(is_answered, "port {port}");
        }
    });
}
