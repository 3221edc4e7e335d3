//! Pins what events cost in netlink requests. The counters belong to the process, so these tests
//! can't share it with others that run at the same time.

use std::io::Write;
use std::net::TcpListener;

use base::Millis;
use interfaces::network::{DrainLimits, NodeNetworking};
use linux_net::conntrack;
use linux_net::netlink::NetlinkSocket;
use linux_net::netns::enter;
use linux_net::request_counts::RequestKind;
use netplan::NamespaceId;
use types::{NetworkId, NetworkMapUpdate};

use super::lab::*;
use crate::DataPath;
use crate::repair::Audit;

#[derive(Debug, PartialEq)]
struct Cost {
    conntrack_dumps: u64,
    socket_dumps: u64,
    batches: u64,
}

/// Includes the work that the event leaves to the background.
async fn cost_of(path: &DataPath, event: impl Future) -> Cost {
    let kinds = [RequestKind::ConntrackDump, RequestKind::SocketDump, RequestKind::Batch];
    eventually("earlier scans have ended", || !path.is_scanning()).await;
    let before = kinds.map(RequestKind::count);
    event.await;
    eventually("the scans have ended", || !path.is_scanning()).await;

    let [conntrack_dumps, socket_dumps, batches] =
        std::array::from_fn(|at| kinds[at].count() - before[at]);
    Cost { conntrack_dumps, socket_dumps, batches }
}

/// Takes a task out of rotation on the first host, and then removes it, as a stop does.
async fn stop(lab: &Lab, number: u128, is_closed: bool) -> Cost {
    let mut parts = lab.network_map.endpoints.clone();
    parts.retain(|part| part.task == id(3000 + number));
    parts.iter_mut().for_each(|part| part.serving = false);
    let keys: Vec<_> = parts.iter().map(|part| (part.network, part.task)).collect();

    let draining = NetworkMapUpdate { endpoints: parts, ..NetworkMapUpdate::default() };
    let removal = NetworkMapUpdate {
        closed_endpoints: keys.iter().copied().filter(|_| is_closed).collect(),
        removed_endpoints: keys,
        ..NetworkMapUpdate::default()
    };
    let path = &lab.hosts[0].path;
    cost_of(path, async {
        path.update(draining).await.unwrap();
        path.update(removal).await.unwrap();
    })
    .await
}

#[test]
fn a_clean_stop_on_another_node_needs_no_dump_unless_the_task_had_udp_flows() {
    in_lab(2, async |lab| {
        lab.add_network(1);
        let tcp = lab.add_service(1, 1, &[]);
        let udp = lab.add_service(1, 2, &[]);
        // Each full update would make the other host check a standalone client's connections.
        let clients = lab.add_service(1, 3, &[]);
        lab.add_task(1, 0, 10, Some(clients));
        lab.add_task(1, 1, 20, Some(tcp));
        lab.add_task(1, 1, 21, Some(udp));
        lab.update_all().await;
        let client = namespace_of(&lab.attach(0, &wanted("client", &[1], 10)).await.netns);
        let mut servers = Vec::new();
        for (name, number) in [("tcp", 20), ("udp", 21)] {
            let attached = lab.attach(1, &wanted(name, &[1], number)).await;
            servers.push(Server::start(&attached.netns, name, 80));
        }
        request(&client, (v4(1, 201), 80)).unwrap();
        request_udp(&client, (v6(1, 202), 80)).unwrap();

        for others in [30..32, 32..130] {
            others.for_each(|number| lab.add_task(1, 1, number, Some(tcp)));
            // Spare namespaces are prepared in the background, which can add batches to a try.
            for tries_left in (0..50).rev() {
                lab.update_all().await;
                let cost = stop(lab, 20, true).await;
                assert_eq!((cost.conntrack_dumps, cost.socket_dumps), (0, 0));
                if cost.batches <= 4 {
                    break;
                }
                assert!(tries_left > 0, "{cost:?}");
            }
        }

        let with_udp = stop(lab, 21, true).await;
        assert_eq!((with_udp.conntrack_dumps, with_udp.socket_dumps), (1, 0));
        let unconfirmed = stop(lab, 30, false).await;
        assert!(unconfirmed.conntrack_dumps > 0 && unconfirmed.socket_dumps > 0);
    });
}

#[test]
fn udp_flows_that_are_older_than_their_table_are_still_flushed() {
    in_lab(1, async |lab| {
        let _server = start_udp_flow(lab).await;

        // An upgrade replaces the table in the same way.
        let sandbox = overlay_of(lab, 0);
        run_in(&sandbox, "nft flush chain inet shoal raw");
        assert!(lab.hosts[0].path.repair().await.unwrap() > 0);
        assert!(!tracks_nothing(lab, 0));
        stop(lab, 20, true).await;
        assert!(tracks_nothing(lab, 0));
    });
}

#[test]
fn udp_flows_leave_a_task_that_stopped_while_the_daemon_was_down() {
    in_lab(1, async |lab| {
        let _server = start_udp_flow(lab).await;

        lab.network_map.endpoints.pop();
        let host = &mut lab.hosts[0];
        let options = host_options(host.dir.path(), "h1", Some(host.address));
        host.path = open_in(&host.namespace, options).await;
        cost_of(&lab.hosts[0].path, lab.update_all()).await;
        assert!(tracks_nothing(lab, 0));
    });
}

/// The server is the last endpoint, with the number 20.
async fn start_udp_flow(lab: &mut Lab) -> Server {
    lab.add_network(1);
    let service = lab.add_service(1, 1, &[]);
    lab.add_task(1, 0, 10, None);
    lab.add_task(1, 0, 20, Some(service));
    lab.update_all().await;

    let client = namespace_of(&lab.attach(0, &wanted("client", &[1], 10)).await.netns);
    let attached = lab.attach(0, &wanted("server", &[1], 20)).await;
    let server = Server::start(&attached.netns, "server", 80);
    request_udp(&client, (v4(1, 201), 80)).unwrap();
    assert!(!tracks_nothing(lab, 0));
    server
}

fn overlay_of(lab: &Lab, host: usize) -> std::os::fd::OwnedFd {
    let scope = NamespaceId::Overlay(id::<NetworkId>(1001));
    lab.hosts[host].path.inner.node().namespace_of(scope).unwrap().unwrap()
}

fn tracks_nothing(lab: &Lab, host: usize) -> bool {
    let check = || conntrack::is_empty(&mut NetlinkSocket::open(libc::NETLINK_NETFILTER)?);
    enter(&overlay_of(lab, host), check).unwrap()
}

#[test]
fn the_usage_of_conntrack_matches_its_sysctls() {
    in_lab(1, async |lab| {
        let _server = start_udp_flow(lab).await;
        enter(&overlay_of(lab, 0), || {
            let usage = conntrack::usage(&mut NetlinkSocket::open(libc::NETLINK_NETFILTER)?)?;
            for (name, value) in [("count", usage.entries), ("max", usage.limit)] {
                let file = format!("/proc/sys/net/netfilter/nf_conntrack_{name}");
                assert_eq!(std::fs::read_to_string(file)?.trim(), value.to_string());
            }
            Ok(())
        })
        .unwrap();
    });
}

#[test]
fn probes_are_not_tracked() {
    in_lab(2, async |lab| {
        let network = lab.add_network(1);
        lab.add_service(1, 1, &[]);
        lab.update_all().await;

        let check = lab.hosts[0].path.diagnose(network).await.unwrap();
        assert!(check.paths[0].answered > 0);
        assert!(tracks_nothing(lab, 0) && tracks_nothing(lab, 1));
    });
}

#[test]
fn a_drain_lists_conntrack_only_once_the_sockets_have_closed() {
    in_lab(1, async |lab| {
        lab.add_network(1);
        let service = lab.add_service(1, 1, &[]);
        lab.add_task(1, 0, 10, None);
        lab.add_task(1, 0, 20, Some(service));
        lab.update_all().await;
        let client = namespace_of(&lab.attach(0, &wanted("client", &[1], 10)).await.netns);
        let attached = lab.attach(0, &wanted("server", &[1], 20)).await;
        let _server = Server::start(&attached.netns, "server", 80);
        let open = connect(&client, (v4(1, 201), 80)).unwrap();

        let path = &lab.hosts[0].path;
        let limits = DrainLimits { min: Millis(0), max: Millis(500), holds_volume: false };
        let cost = cost_of(path, path.drain("server", limits)).await;
        assert!(cost.conntrack_dumps == 0 && cost.socket_dumps > 0, "{cost:?}");

        drop(open);
        let limits = DrainLimits { max: Millis(60_000), ..limits };
        assert!(cost_of(path, path.drain("server", limits)).await.conntrack_dumps > 0);
    });
}

#[test]
fn a_container_that_exits_with_unsent_data_has_not_closed_its_connections() {
    in_lab(1, async |lab| {
        lab.add_network(1);
        lab.add_task(1, 0, 10, None);
        lab.add_task(1, 0, 20, None);
        lab.update_all().await;
        let client = namespace_of(&lab.attach(0, &wanted("client", &[1], 10)).await.netns);
        let server = namespace_of(&lab.attach(0, &wanted("server", &[1], 20)).await.netns);
        let listener = enter(&server, || TcpListener::bind("0.0.0.0:80")).unwrap();
        let dial = || enter(&client, || std::net::TcpStream::connect((v4(1, 20), 80))).unwrap();
        let path = &lab.hosts[0].path;

        // This client keeps its end open, as a connection pool does.
        let _idle = dial();
        drop(listener.accept().unwrap());
        assert!(path.wait_until_closed("server").await || path.wait_until_closed("server").await);

        let _slow = dial();
        let (mut stream, _) = listener.accept().unwrap();
        stream.set_nonblocking(true).unwrap();
        while stream.write(&[0; 65_536]).is_ok() {}
        drop(stream);
        assert!(!path.wait_until_closed("server").await);
    });
}

#[test]
fn a_pass_without_changes_lists_only_the_namespace_that_it_audits() {
    in_lab(1, async |lab| {
        let path = lab.hosts[0].path.clone();
        let mut most = Vec::new();
        for networks in [1..3, 3..9] {
            for network in networks {
                lab.add_network(network);
                lab.update_all().await;
                lab.attach(0, &wanted(&format!("c{network}"), &[network], 10)).await;
            }

            // Spare namespaces are prepared in the background, which can add dumps to a try.
            let mut tries = Vec::new();
            for _ in 0..3 {
                path.repair().await.unwrap();
                path.repair().await.unwrap();
                let mut dumps = Vec::new();
                for audit in [Audit::Nothing].into_iter().chain([Audit::Next; 25]) {
                    let before = RequestKind::Dump.count();
                    path.reconcile(audit).await.differences.unwrap();
                    dumps.push(RequestKind::Dump.count() - before);
                }
                tries.push((dumps[0], dumps.into_iter().max()));
            }
            most.extend(tries.into_iter().min());
        }
        assert_eq!(most[0], most[1]);
        assert_eq!(most[0].0, 0);
    });
}

#[test]
fn a_map_update_does_not_wait_for_the_queue_of_other_changes() {
    in_lab(1, async |lab| {
        let path = &lab.hosts[0].path;
        let _queue = path.inner.lock.block_ordinary_changes().await;

        let mut update = lab.update_for(0);
        let applied = async {
            path.update(update.clone()).await.unwrap();
            path.apply_suspicions(&mut update).await.unwrap();
        };
        tokio::time::timeout(std::time::Duration::from_secs(10), applied).await.unwrap();
    });
}
