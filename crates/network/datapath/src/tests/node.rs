//! Tests a single host with an uplink: outbound traffic, and daemon restarts.

use std::collections::BTreeSet;
use std::io::Write;
use std::net::{Ipv4Addr, TcpListener};
use std::thread::JoinHandle;
use std::time::Duration;

use interfaces::network::{ContainerNetwork, NodeNetworking};
use linux_net::netns::enter;
use linux_net::nft::table::NftSocket;
use linux_net::route::RouteSocket;
use nix::sched::{CloneFlags, unshare};
use types::{NetworkId, NetworkMapUpdate};

use super::lab::*;
use crate::DataPath;

fn plain(id: &str) -> ContainerNetwork {
    ContainerNetwork { id: id.to_owned(), hostname: id.to_owned(), ..ContainerNetwork::default() }
}

/// Answers one connection with the address it comes from, beyond the uplink.
fn serve(lab: &Lab) -> JoinHandle<()> {
    let namespace = lab.client.try_clone().unwrap();
    let (ready, wait) = std::sync::mpsc::sync_channel(1);
    let server = std::thread::spawn(move || {
        testkit::netns::move_thread(&namespace).unwrap();
        let listener = TcpListener::bind("192.0.2.100:80").unwrap();
        ready.send(()).unwrap();
        let (mut stream, peer) = listener.accept().unwrap();
        writeln!(stream, "{}", peer.ip()).unwrap();
    });
    wait.recv().unwrap();
    server
}

/// Checks that a container's outbound traffic has the host's address.
fn reaches_the_world(lab: &Lab, netns: &std::path::Path) {
    let server = serve(lab);
    let beyond = "192.0.2.100".parse().unwrap();
    assert_eq!(request(&namespace_of(netns), (beyond, 80)).unwrap(), "192.0.2.11");
    server.join().unwrap();
}

fn addresses_of(path: &DataPath) -> BTreeSet<Ipv4Addr> {
    let node = path.inner.node();
    let ends = node.planner.containers().values().flat_map(|container| &container.links);
    ends.filter_map(|end| end.v4).collect()
}

#[test]
fn tasks_reach_the_world_with_the_hosts_address_and_not_each_other() {
    in_lab(1, async |lab| {
        let path = &lab.hosts[0].path;
        let attached = path.attach(&plain("task1")).await.unwrap();
        assert_eq!(path.attach(&plain("task1")).await.unwrap(), attached);
        reaches_the_world(lab, &attached.netns);
        let own = addresses_of(path).into_iter().next().unwrap();
        assert_eq!(attached.hosts[0], (own.into(), "task1".to_owned()));
        assert!(attached.hosts[1].0.is_ipv6() && attached.hosts.len() == 2);

        // Tasks on one node can't reach each other's mesh addresses.
        let other = path.attach(&plain("task2")).await.unwrap();
        assert_eq!(addresses_of(path).len(), 2);
        let _server = Server::start(&other.netns, "task2", 8080);
        let to = other.hosts[0].0;
        let rejection = request(&namespace_of(&attached.netns), (to, 8080)).unwrap_err();
        assert_ne!(rejection.kind(), std::io::ErrorKind::TimedOut, "refused, not left waiting");
        let loopback = Ipv4Addr::LOCALHOST.into();
        let itself = request(&namespace_of(&other.netns), (loopback, 8080)).unwrap();
        assert_eq!(itself, "task2 127.0.0.1");
    });
}

#[test]
fn it_is_a_network() {
    in_lab(1, async |lab| {
        testkit::conformance::network::check(&lab.hosts[0].path).await;
    });
}

#[test]
fn a_new_daemon_keeps_and_repairs() {
    in_lab(1, async |lab| {
        let path = lab.hosts[0].path.clone();
        let kept = path.attach(&plain("kept")).await.unwrap();
        path.attach(&plain("gone")).await.unwrap();
        let before = addresses_of(&path);
        let options = || host_options(lab.hosts[0].dir.path(), "h1", None);
        drop(path);

        let path = open_in(&lab.hosts[0].namespace, options()).await;
        assert_eq!(path.list_attached().await.unwrap(), ["gone", "kept"]);
        assert_eq!(addresses_of(&path), before);
        reaches_the_world(lab, &kept.netns);
        // Manually remove the table, the forwarding setting and a link.
        let table = path.inner.node().names.table.clone();
        enter(&lab.hosts[0].namespace, move || {
            NftSocket::open()?.remove(linux_net::nft::INET, &table)?;
            std::fs::write("/proc/sys/net/ipv4/ip_forward", "0")
        })
        .unwrap();
        let mesh = namespace_of(&lab.hosts[0].dir.path().join("sandboxes/mesh"));
        let link = path.inner.node().planner.containers()["kept"].links[0].link.clone();
        run_in(&mesh, &format!("ip link del {link}"));
        assert_eq!(path.attach(&plain("kept")).await.unwrap(), kept);
        assert!(path.repair().await.unwrap() > 0);
        reaches_the_world(lab, &kept.netns);
    });
}

#[test]
fn the_gateway_link_and_its_routes_are_restored() {
    in_lab(1, async |lab| {
        let host = &lab.hosts[0];
        let container = host.path.attach(&plain("one")).await.unwrap();
        let mesh = namespace_of(&host.dir.path().join("sandboxes/mesh"));
        let gateway = host.path.inner.node().names.gateway.clone();

        for (namespace, removal) in [
            (&host.namespace, format!("ip -4 route flush dev {gateway}")),
            (&host.namespace, format!("ip link set {gateway} down")),
            (&mesh, "ip -4 route flush proto kernel".to_owned()),
        ] {
            let before = run_in(namespace, "ip -4 route");
            run_in(namespace, &removal);
            assert_ne!(run_in(namespace, "ip -4 route"), before, "{removal}");

            assert!(host.path.repair().await.unwrap() > 0, "{removal}");
            assert_eq!(run_in(namespace, "ip -4 route"), before, "{removal}");
            reaches_the_world(lab, &container.netns);
        }
        assert_eq!(host.path.repair().await.unwrap(), 0);
    });
}

/// Checks that a container has links to these networks in order, reaches `far` on them from its own
/// addresses, and has outbound access.
fn is_connected(lab: &Lab, netns: &std::path::Path, networks: &[u8], number: u8) {
    let inside = namespace_of(netns);
    for network in networks {
        let answer = request(&inside, (v4(*network, 100), 80)).unwrap();
        assert_eq!(answer, format!("far {}", v4(*network, number)));
        let answer = request(&inside, (v6(*network, 100), 80)).unwrap();
        assert_eq!(answer, format!("far {}", v6(*network, u16::from(number))));
    }
    reaches_the_world(lab, netns);
    let links = enter(&inside, || RouteSocket::open()?.links()).unwrap();
    let mut seen: Vec<_> = links.iter().map(|link| (link.name.clone(), link.mtu)).collect();
    seen.retain(|(name, _)| name != "lo");
    seen.sort();
    let mtu = |at: usize| if at < networks.len() { 1450 } else { 1500 };
    let expected = (0..=networks.len()).map(|at| (format!("eth{at}"), mtu(at)));
    assert_eq!(seen, expected.collect::<Vec<_>>());
}

/// Containers that follow others on the same networks get links that were created in advance.
#[test]
fn containers_that_follow_each_other_are_connected_alike() {
    in_lab(2, async |lab| {
        let rows: [&[u8]; 4] = [&[1], &[2, 1], &[1, 2], &[]];
        let number = |row: usize, at: usize| (10 + 10 * row + at) as u8;
        for network in [1, 2] {
            lab.add_network(network);
            lab.add_task(network, 1, 100, None);
            lab.add_task(network, 0, 90, None);
            for (row, _) in rows.iter().enumerate().filter(|(_, all)| all.contains(&network)) {
                (0..4).for_each(|at| lab.add_task(network, 0, number(row, at), None));
            }
        }
        lab.update_all().await;
        let far = lab.attach(1, &wanted("far", &[1, 2], 100)).await;
        let _far = Server::start(&far.netns, "far", 80);
        let path = lab.hosts[0].path.clone();
        for (row, networks) in rows.iter().enumerate() {
            for at in 0..4 {
                let name = format!("c{row}{at}");
                let number = number(row, at);
                let item = lab.attach(0, &wanted(&name, networks, number)).await;
                is_connected(lab, &item.netns, networks, number);
                assert_eq!(path.repair().await.unwrap(), 0, "after {name}");
                // Attaching it again keeps its links, whether or not they came from the pool.
                let plan = || path.inner.node().planner.containers()[&name].clone();
                let before = plan();
                lab.attach(0, &wanted(&name, networks, number)).await;
                assert_eq!(plan(), before);
                // The next container gets the namespace that is prepared meanwhile.
                tokio::time::sleep(Duration::from_millis(30)).await;
            }
        }
        // A network is removed with its prepared namespaces, and is created again.
        let gone =
            NetworkMapUpdate { removed_networks: vec![id(1001)], ..NetworkMapUpdate::default() };
        path.update(gone).await.unwrap();
        lab.update_all().await;
        let last = lab.attach(0, &wanted("last", &[1, 2], 90)).await;
        is_connected(lab, &last.netns, &[1, 2], 90);
        for id in path.list_attached().await.unwrap() {
            path.detach(&id).await.unwrap();
        }
    });
}

/// On the network, in the mesh, or both.
#[test]
fn a_prepared_link_that_vanished_is_recreated() {
    in_lab(2, async |lab| {
        lab.add_network(1);
        lab.add_task(1, 1, 100, None);
        (10..20).for_each(|number| lab.add_task(1, 0, number, None));
        lab.update_all().await;
        let far = lab.attach(1, &wanted("far", &[1], 100)).await;
        let _far = Server::start(&far.netns, "far", 80);
        let path = lab.hosts[0].path.clone();
        let sandboxes = lab.hosts[0].dir.path().join("sandboxes");
        let places = [id::<NetworkId>(1001).to_string(), "mesh".to_owned()];
        let mut taken = 0;
        for (number, gone) in
            (10..).zip([&places[..0], &places[..0], &places[..1], &places[1..], &places])
        {
            eventually("spare namespaces", || path.inner.node().pool.are_ready()).await;
            for place in gone {
                let place = namespace_of(&sandboxes.join(place));
                for link in enter(&place, || RouteSocket::open()?.links()).unwrap() {
                    if link.name.starts_with('t') && link.alias.is_empty() {
                        run_in(&place, &format!("ip link del {}", link.name));
                        taken += 1;
                    }
                }
            }
            let name = format!("c{number}");
            let item = lab.attach(0, &wanted(&name, &[1], number)).await;
            is_connected(lab, &item.netns, &[1], number);
            assert_eq!(path.repair().await.unwrap(), 0, "after {name}");
            for place in &places {
                let place = namespace_of(&sandboxes.join(place));
                let whose = format!("/{name}");
                eventually(&whose, || run_in(&place, "ip link show").contains(&whose)).await;
            }
        }
        assert!(taken >= 8, "{taken}");
    });
}

#[test]
fn removal_leaves_nothing_and_spares_others() {
    in_lab(1, async |lab| {
        let host = &lab.hosts[0];
        let two = tempfile::tempdir().unwrap();
        let a = &host.path;
        let b = open_in(&host.namespace, host_options(two.path(), "b", None)).await;
        let first = a.attach(&plain("same")).await.unwrap().netns;
        let second = b.attach(&plain("same")).await.unwrap().netns;
        assert!(addresses_of(a).is_disjoint(&addresses_of(&b)), "no address is given twice");
        a.detach("same").await.unwrap();
        a.detach("same").await.unwrap();
        assert!(!first.exists());
        assert!(addresses_of(a).is_empty());
        assert_eq!(b.list_attached().await.unwrap(), ["same"]);
        reaches_the_world(lab, &second);
        let tables = || {
            let table = |path: &DataPath| path.inner.node().names.table.clone();
            let item = table(a);
            let two = table(&b);
            enter(&host.namespace, move || {
                let mut socket = NftSocket::open()?;
                let chains = socket.base_chains()?;
                Ok([item, two].map(|name| chains.iter().any(|chain| chain.table == name)))
            })
            .unwrap()
        };
        assert_eq!(tables(), [true, true]);
        a.remove_all().await.unwrap();
        assert_eq!(tables(), [false, true]);
        assert!(second.exists());
        b.remove_all().await.unwrap();
        assert_eq!(tables(), [false, false]);
        let links = enter(&host.namespace, || RouteSocket::open()?.links()).unwrap();
        let mut names: Vec<&str> = links.iter().map(|link| link.name.as_str()).collect();
        names.sort_unstable();
        assert_eq!(names, ["eth0", "lo"]);
        let mounts = std::fs::read_to_string("/proc/self/mountinfo").unwrap();
        assert!(!mounts.contains(host.dir.path().to_str().unwrap()));
    });
}

#[test]
fn a_link_without_a_namespace_is_removed() {
    in_lab(1, async |lab| {
        let path = &lab.hosts[0].path;
        let netns = path.attach(&plain("lost")).await.unwrap().netns;
        // A process holds the namespace, its mount is gone: a crash half-way through a removal.
        let held = std::fs::File::open(&netns).unwrap();
        path.inner.node().containers.remove("lost").unwrap();
        let mesh = namespace_of(&lab.hosts[0].dir.path().join("sandboxes/mesh"));
        let name = path.inner.node().planner.containers()["lost"].links[0].link.clone();
        let links = || {
            let links = enter(&mesh, || RouteSocket::open()?.links()).unwrap();
            links.iter().filter(|link| link.name == name).count()
        };
        assert_eq!((addresses_of(path).len(), links()), (1, 1));
        assert!(path.list_attached().await.unwrap().is_empty());
        assert_eq!((addresses_of(path).len(), links()), (0, 0));
        drop(held);
    });
}

#[test]
fn removal_reaches_the_mount_namespaces_of_shims() {
    in_lab(1, async |lab| {
        let network = &lab.hosts[0].path;
        let path = network.attach(&plain("task")).await.unwrap().netns;
        let (ready, wait) = std::sync::mpsc::sync_channel(0);
        let (go, gone) = std::sync::mpsc::sync_channel(0);
        let shim = std::thread::spawn(move || {
            unshare(CloneFlags::CLONE_FS | CloneFlags::CLONE_NEWNS).unwrap();
            let none = None::<&str>;
            let slave = nix::mount::MsFlags::MS_SLAVE;
            let flags = nix::mount::MsFlags::MS_REC | slave;
            nix::mount::mount(none, "/", none, flags, none).unwrap();
            let seen = || {
                let mounts = std::fs::read_to_string("/proc/thread-self/mountinfo").unwrap();
                mounts.contains(path.to_str().unwrap())
            };
            let before = seen();
            ready.send(()).unwrap();
            gone.recv().unwrap();
            (before, seen())
        });
        wait.recv().unwrap();
        network.detach("task").await.unwrap();
        go.send(()).unwrap();
        assert_eq!(shim.join().unwrap(), (true, false));
    });
}

#[test]
fn many_tasks_are_attached_and_removed() {
    in_lab(1, async |lab| {
        let network = lab.hosts[0].path.clone();
        let begin = std::time::Instant::now();
        for number in 0..40 {
            network.attach(&plain(&format!("task{number}"))).await.unwrap();
        }
        let attached = begin.elapsed();
        assert_eq!(addresses_of(&network).len(), 40);
        // All at once, as the removal of a service does it.
        let leaving: Vec<_> = (0..40)
            .map(|number| {
                let network = network.clone();
                tokio::spawn(async move { network.detach(&format!("task{number}")).await })
            })
            .collect();
        for task in leaving {
            task.await.unwrap().unwrap();
        }
        println!("40 tasks: {attached:?} to attach, {:?} in all", begin.elapsed());
        assert!(network.list_attached().await.unwrap().is_empty());
    });
}
