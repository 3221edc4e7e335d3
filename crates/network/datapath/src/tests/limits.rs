//! Tests that every namespace on a connection's path has the same timeouts, and that the sets which
//! packets add to are large enough.
//!
//! Nothing waits for a timeout: the tests read how long each conntrack entry has left.

use std::io::Write;
use std::net::{IpAddr, Shutdown, SocketAddr, TcpListener, TcpStream};
use std::os::fd::{AsRawFd, OwnedFd};
use std::time::{Duration, Instant};

use linux_net::connection_limits::{FLOW_SET, SetLimits, client_set};
use linux_net::netns::enter;
use linux_net::nft::table::{NftSocket, Table, UNKNOWN};
use netplan::{ElementBytes, ElementEdit, ElementValue};
use nix::sys::socket::{self, AddressFamily, SockFlag, SockType, SockaddrStorage};
use types::{ConditionCode, NetworkId, PortProtocol};

use super::connections::{sandbox, tracked};
use super::lab::*;
use super::standalone::{attach, on};
use crate::PortRequest;
use crate::firewall::tables::inbound::{CLIENTS, InboundTable};

/// A TCP state. Each has its own port, on which the two ends drop whatever would end the state.
struct State {
    name: &'static str,
    port: u16,
    /// The kernel's number for it.
    number: u8,
    seconds: u32,
    /// Takes an established connection there. Without it, the handshake never completes.
    reach: Option<fn(&mut TcpStream, &mut TcpStream)>,
}

const STATES: [State; 9] = [
    State { name: "SYN_SENT", port: 81, number: 1, seconds: 120, reach: None },
    State { name: "SYN_RECV", port: 82, number: 2, seconds: 60, reach: None },
    State { name: "ESTABLISHED", port: 83, number: 3, seconds: 432_000, reach: Some(|_, _| ()) },
    State { name: "unacknowledged", port: 84, number: 3, seconds: 300, reach: Some(send) },
    State { name: "FIN_WAIT", port: 85, number: 4, seconds: 120, reach: Some(half_close) },
    State { name: "CLOSE_WAIT", port: 86, number: 5, seconds: 3_600, reach: Some(half_close) },
    State { name: "LAST_ACK", port: 87, number: 6, seconds: 30, reach: Some(close) },
    State { name: "TIME_WAIT", port: 88, number: 7, seconds: 30, reach: Some(close) },
    State { name: "CLOSE", port: 89, number: 8, seconds: 10, reach: Some(reset) },
];

/// The reply to the first port is dropped before conntrack sees it. Dropping the request would
/// discard its entry too. Conntrack takes a retransmitted FIN for the other end's, so only the
/// first one leaves.
const DROPS: &str = "nft add table inet test { \
    chain output { type filter hook output priority raw; tcp sport 81 drop; \
    tcp dport 85 tcp flags fin limit rate over 1/hour burst 1 packets drop; }; \
    chain input { type filter hook input priority 0; tcp sport 82 drop; \
    tcp dport 84 tcp flags psh drop; tcp dport 85 tcp flags fin drop; \
    tcp sport 87 tcp flags fin drop; }; }";

fn send(client: &mut TcpStream, _: &mut TcpStream) {
    client.write_all(b"?").unwrap();
}

fn half_close(client: &mut TcpStream, _: &mut TcpStream) {
    client.shutdown(Shutdown::Write).unwrap();
}

fn close(client: &mut TcpStream, server: &mut TcpStream) {
    half_close(client, server);
    assert_eq!(line(server).unwrap(), "");
    server.shutdown(Shutdown::Write).unwrap();
}

/// A socket that has been shut down responds to data with a reset.
fn reset(client: &mut TcpStream, server: &mut TcpStream) {
    server.shutdown(Shutdown::Both).unwrap();
    send(client, server);
}

/// A namespace that tracks a path's connections, and the address that it leads them to.
struct Hop {
    name: &'static str,
    namespace: OwnedFd,
    server: IpAddr,
}

fn hop(name: &'static str, namespace: &OwnedFd, server: IpAddr) -> Hop {
    Hop { name, namespace: namespace.try_clone().unwrap(), server }
}

/// Gives a namespace that isn't Shoal's timeouts that match no state.
fn set_foreign_timeouts(namespace: &OwnedFd) {
    enter(namespace, || {
        for entry in std::fs::read_dir("/proc/sys/net/netfilter")? {
            let path = entry?.path();
            if path.to_string_lossy().contains("tcp_timeout") {
                std::fs::write(path, "1000")?;
            }
        }
        Ok(())
    })
    .unwrap();
}

fn start_connecting(from: &OwnedFd, to: SocketAddr) -> TcpStream {
    let flags = SockFlag::SOCK_NONBLOCK | SockFlag::SOCK_CLOEXEC;
    let open = || Ok(socket::socket(AddressFamily::Inet, SockType::Stream, flags, None)?);
    let socket = enter(from, open).unwrap();
    let started = socket::connect(socket.as_raw_fd(), &SockaddrStorage::from(to));
    assert!(matches!(started, Ok(()) | Err(nix::Error::EINPROGRESS)), "{started:?}");
    socket.into()
}

/// Takes a connection from `client` to `target` into each state, and checks every hop's timeout.
async fn check_states(client: &OwnedFd, target: IpAddr, server: &OwnedFd, hops: &[Hop]) {
    for end in [client, server] {
        run_in(end, DROPS);
    }

    for state in STATES {
        let listener = enter(server, || TcpListener::bind(("0.0.0.0", state.port))).unwrap();
        let started = Instant::now();
        let target = SocketAddr::new(target, state.port);
        let _sockets = match state.reach {
            None => vec![start_connecting(client, target)],
            Some(reach) => {
                let connect = || TcpStream::connect_timeout(&target, Duration::from_secs(20));
                let mut near = enter(client, connect).unwrap();
                let (mut far, _) = listener.accept().unwrap();
                reach(&mut near, &mut far);
                vec![near, far]
            }
        };

        for hop in hops {
            let what = format!("{} has {} s left in {}", state.name, state.seconds, hop.name);
            eventually(&what, || {
                let least = state.seconds.saturating_sub(started.elapsed().as_secs() as u32 + 2);
                tracked(&hop.namespace, hop.server).iter().any(|it| {
                    it.destination_port() == Some(state.port)
                        && it.state == Some(state.number)
                        && (least..=state.seconds).contains(&it.seconds)
                })
            })
            .await;
        }
    }
}

#[test]
fn each_tcp_state_has_its_timeout_on_the_way_to_a_virtual_ip() {
    in_lab(2, async |lab| {
        let network = lab.add_network(1).to_string();
        let service = lab.add_service(1, 1, &[]);
        lab.add_task(1, 0, 10, None);
        lab.add_task(1, 1, 20, Some(service));
        lab.update_all().await;
        let client = namespace_of(&lab.attach(0, &wanted("client", &[1], 10)).await.netns);
        let server = namespace_of(&lab.attach(1, &wanted("server", &[1], 20)).await.netns);

        let hops = [
            hop("the client's overlay", &sandbox(lab, 0, &network), v4(1, 20)),
            hop("the server's overlay", &sandbox(lab, 1, &network), v4(1, 20)),
        ];
        check_states(&client, v4(1, 201), &server, &hops).await;
    });
}

#[test]
fn each_tcp_state_has_its_timeout_on_the_way_to_a_published_port() {
    in_lab(2, async |lab| {
        lab.add_network(INGRESS);
        let web = lab.add_service(INGRESS, 2, &STATES.map(|state| (state.port, state.port)));
        lab.add_task(INGRESS, 1, 20, Some(web));
        lab.update_all().await;
        let server = namespace_of(&lab.attach(1, &wanted("server", &[INGRESS], 20)).await.netns);
        let entry = &lab.hosts[0];
        set_foreign_timeouts(&entry.namespace);

        let mesh = entry.path.inner.node().links.mesh_v4().into();
        let hops = [
            hop("the host", &entry.namespace, mesh),
            hop("the entry node's mesh", &sandbox(lab, 0, "mesh"), v4(INGRESS, 20)),
            hop("the server's mesh", &sandbox(lab, 1, "mesh"), v4(INGRESS, 20)),
        ];
        check_states(&lab.client, entry.address, &server, &hops).await;
    });
}

#[test]
fn an_open_connection_keeps_its_timeouts_when_the_rules_are_replaced() {
    in_lab(1, async |lab| {
        lab.add_network(INGRESS);
        let web = lab.add_service(INGRESS, 2, &[(86, 86)]);
        lab.add_task(INGRESS, 0, 20, Some(web));
        lab.update_all().await;
        let server = namespace_of(&lab.attach(0, &wanted("server", &[INGRESS], 20)).await.netns);
        let host = &lab.hosts[0];
        let listener = enter(&server, || TcpListener::bind(("0.0.0.0", 86))).unwrap();
        let mut client = enter(&lab.client, || TcpStream::connect((host.address, 86))).unwrap();
        let (mut accepted, _) = listener.accept().unwrap();

        // The second repair starts from a table that has been refilled already.
        for _ in 0..2 {
            let tables = run_in(&host.namespace, "nft list tables");
            for table in tables.lines() {
                run_in(&host.namespace, &format!("nft flush {table}"));
            }
            assert!(host.path.repair().await.unwrap() > 0);
            assert_eq!(host.path.repair().await.unwrap(), 0);
        }

        half_close(&mut client, &mut accepted);
        let mesh = host.path.inner.node().links.mesh_v4().into();
        eventually("the half-closed connection has an hour left", || {
            let all = tracked(&host.namespace, mesh);
            all.iter().any(|it| it.state == Some(5) && (3_500..=3_600).contains(&it.seconds))
        })
        .await;
    });
}

#[test]
fn each_tcp_state_has_its_timeout_on_the_way_out() {
    in_lab(1, async |lab| {
        lab.add_network(1);
        lab.add_task(1, 0, 10, None);
        lab.update_all().await;
        let client = namespace_of(&lab.attach(0, &wanted("client", &[1], 10)).await.netns);
        set_foreign_timeouts(&lab.hosts[0].namespace);

        let outside = IpAddr::from([192, 0, 2, 100]);
        let hops = [
            hop("the mesh", &sandbox(lab, 0, "mesh"), outside),
            hop("the host", &lab.hosts[0].namespace, outside),
        ];
        check_states(&client, outside, &lab.client, &hops).await;
    });
}

/// Starts a standalone container on an overlay, which publishes these ports through the mesh.
async fn publish(lab: &mut Lab, protocol: PortProtocol, ports: &[u16]) -> OwnedFd {
    let network = lab.add_network(1);
    lab.add_task(1, 0, 10, None);
    lab.update_all().await;

    let mut wanted = on("web", &[network]);
    wanted.container.links[0].v4 = Some([10, 0, 1, 10].into());
    let request =
        |&port| PortRequest { protocol, target: port, host: None, first: port, last: port };
    wanted.ports = ports.iter().map(request).collect();
    attach(&lab.hosts[0].path, &wanted).await.0
}

#[test]
fn each_tcp_state_has_its_timeout_inside_a_container_with_published_ports() {
    in_lab(1, async |lab| {
        let server = publish(lab, PortProtocol::Tcp, &STATES.map(|state| state.port)).await;
        set_foreign_timeouts(&server);

        let hops = [hop("the container", &server, v4(1, 10))];
        check_states(&lab.client, lab.hosts[0].address, &server, &hops).await;
    });
}

#[test]
fn our_namespaces_have_the_hosts_timeouts_for_udp_and_sctp() {
    in_lab(1, async |lab| {
        lab.add_network(1);
        lab.update_all().await;

        for name in ["mesh", &id::<NetworkId>(1001).to_string()] {
            let read = |file: &str| {
                let file = format!("/proc/sys/net/netfilter/nf_conntrack_{file}");
                enter(&sandbox(lab, 0, name), || std::fs::read_to_string(file))
            };
            assert_eq!(read("udp_timeout_stream").unwrap(), "180\n");
            // Not every kernel tracks SCTP.
            if let Ok(seconds) = read("sctp_timeout_established") {
                assert_eq!(seconds, "432000\n");
            }
        }
    });
}

/// The table of the container that [`publish`] has started.
fn inbound_table(lab: &Lab, clients: SetLimits) -> Table {
    let container = lab.hosts[0].path.container("web").unwrap();
    let mesh = &container.link(None).unwrap().interface;
    let own = [10, 0, 1, 10].into();
    InboundTable { mesh, own, clients: Some(clients), has_timeouts: false }.table()
}

/// Adds clients to the container's set, which is much faster than sending from that many ports.
fn add_clients(socket: &mut NftSocket, table: &Table, count: u32) {
    let client = |number: u32| {
        let key = ElementBytes::new(&[number.to_be_bytes(), [0; 4], [0; 4]].concat()).unwrap();
        ElementEdit::Put { set: CLIENTS, key, value: ElementValue::Member }
    };
    socket.edit(table, &Vec::from_iter((0..count).map(client)), UNKNOWN).unwrap();
}

#[test]
fn a_containers_udp_port_serves_more_than_65535_clients() {
    in_lab(1, async |lab| {
        let inside = publish(lab, PortProtocol::Udp, &[53]).await;
        let _server = Server::start_in(&inside, "web", 53);

        let mut socket = enter(&inside, NftSocket::open).unwrap();
        add_clients(&mut socket, &inbound_table(lab, client_set()), 65_535);
        let reply = request_udp(&lab.client, (lab.hosts[0].address, 53));
        assert_eq!(reply.unwrap(), "web 192.0.2.100");
    });
}

#[test]
fn a_full_set_of_udp_clients_is_reported() {
    in_lab(1, async |lab| {
        let inside = publish(lab, PortProtocol::Udp, &[53]).await;
        let _server = Server::start_in(&inside, "web", 53);
        let Host { path, address, .. } = &lab.hosts[0];
        let audit = async || {
            path.repair().await.unwrap();
            let conditions = path.inner.node().conditions().unwrap();
            conditions.into_iter().find(|it| it.code == ConditionCode::ConntrackFull)
        };
        request_udp(&lab.client, (*address, 53)).unwrap();
        assert_eq!(audit().await, None);

        let small = inbound_table(lab, SetLimits { elements_max: 4, ..FLOW_SET });
        let mut socket = enter(&inside, NftSocket::open).unwrap();
        socket.install(&small, &[]).unwrap();
        add_clients(&mut socket, &small, 4);
        send_from(&lab.client, [192, 0, 2, 100].into(), (*address, 53));
        let has_arrived = || socket.counts(&small).unwrap().values().any(|count| *count > 0);
        eventually("the request has arrived", has_arrived).await;

        let message = audit().await.unwrap().message;
        assert!(
            message.starts_with("the table of UDP clients of container web is full"),
            "{message}"
        );
    });
}
