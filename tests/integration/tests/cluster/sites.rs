//! Tests clusters whose nodes are in different sites, behind nftables routers.
//!
//! To include the long tests: `SHOAL_LONG_TESTS=1 cargo xtask test -p integration -- sites::`.

use std::collections::BTreeMap;
use std::io::{Read as _, Write as _};
use std::net::{SocketAddr, TcpListener, TcpStream, UdpSocket};
use std::time::{Duration, Instant};

use anyhow::{Result, ensure};
use integration::Uplink::{Cone, Double, Firewall, Home, Leaky, NoUdp, Open, Random};
use integration::steps::images::{create_image, has};
use integration::steps::sites::{current_path, is_long_run};
use integration::{
    Capture, Host, IMAGE, LONG, Lab, PlacedTask, Sites, Uplink, deploy_everywhere, eventually,
    in_namespace, joined, load_image, v6_address, whoami_with_marker,
};

const MARKER: &str = "words-between-sites";

fn call(from: &PlacedTask<'_>, to: &PlacedTask<'_>) -> Result<bool> {
    let to = SocketAddr::new(to.address, 80);
    in_namespace(&from.netns(), move || whoami_with_marker(to, MARKER)).map(|_| true)
}

fn connect_all(places: &[PlacedTask<'_>]) {
    for from in places {
        for to in places {
            let what = format!("{} to reach {}", from.host.name(), to.host.name());
            eventually(&what, LONG, || call(from, to)).unwrap();
        }
    }
}

/// Returns the path that each node has to each other one, as `network check` shows it.
fn paths(lab: &Lab, network: &str) -> Result<BTreeMap<String, String>> {
    let rows = lab.host(1).run(&format!(
        "network check --format {{{{.Node}}}}-{{{{.Peer}}}}={{{{.Path}}}} {network}"
    ))?;
    Ok(rows
        .lines()
        .filter_map(|row| row.split_once('='))
        .map(|(pair, path)| (pair.into(), path.into()))
        .collect())
}

fn wait_for_paths(lab: &Lab, network: &str, expected: &[(&str, &str)]) {
    eventually("the paths", LONG, || {
        let found = paths(lab, network)?;
        ensure!(expected.iter().all(|(pair, path)| found[*pair] == *path), "{found:?}");
        Ok(true)
    })
    .unwrap();
}

/// Sends datagrams until `fault` has happened and replies have resumed, and prints the longest gap.
/// A TCP connection from before the fault must still carry a large message.
fn survive(what: &str, from: &PlacedTask<'_>, to: &PlacedTask<'_>, fault: impl FnOnce()) {
    let at = SocketAddr::new(to.address, 0);
    let bind = move || Ok((TcpListener::bind(at)?, UdpSocket::bind(at)?));
    let (listener, echo) = in_namespace(&to.netns(), bind).unwrap();
    let port = listener.local_addr().unwrap();
    let open = move || Ok((TcpStream::connect(port)?, UdpSocket::bind("0.0.0.0:0")?));
    let (mut client, socket) = in_namespace(&from.netns(), open).unwrap();
    let mut server = listener.accept().unwrap().0;
    socket.connect(echo.local_addr().unwrap()).unwrap();
    [&socket, &echo].iter().for_each(|it| it.set_nonblocking(true).unwrap());
    let exchange = |time: Duration| {
        let started = Instant::now();
        let mut last_reply = started;
        let mut gap = Duration::ZERO;
        while started.elapsed() < time || last_reply.elapsed() > Duration::from_millis(200) {
            assert!(started.elapsed() < LONG, "no replies after {what}");
            let _ = socket.send(b"ping");
            std::thread::sleep(Duration::from_millis(20));
            while let Ok((_, sender)) = echo.recv_from(&mut [0; 4]) {
                let _ = echo.send_to(b"pong", sender);
            }
            while socket.recv(&mut [0; 4]).is_ok() {
                gap = gap.max(std::mem::replace(&mut last_reply, Instant::now()).elapsed());
            }
        }
        gap
    };
    exchange(Duration::from_millis(1_500));
    fault();
    println!("{what}: no replies for {:?}", exchange(Duration::from_secs(3)));
    let message = MARKER.repeat(10_000);
    let mut received = vec![0; message.len()];
    server.set_read_timeout(Some(LONG)).unwrap();
    std::thread::scope(|scope| {
        scope.spawn(|| client.write_all(message.as_bytes()).unwrap());
        server.read_exact(&mut received).unwrap();
    });
    assert!(received == message.as_bytes());
}

#[test]
fn nodes_behind_nat_take_full_part_and_send_nothing_in_the_clear() {
    let sites = Sites::new(&[Open, Home, Home, Random, NoUdp]).unwrap();
    let lab = &sites.lab;
    let manager = lab.host(1);
    let capture = Capture::start(lab, &[MARKER]).unwrap();
    sites.form_cluster().unwrap();
    let places = deploy_everywhere(lab, "back", "", "-p 8080:80").unwrap();
    connect_all(&places);
    let expected = [
        ("h2-h1", "direct"),
        ("h2-h3", "direct"),
        ("h2-h4", "relay h1"),
        ("h5-h1", "direct (TCP)"),
        ("h5-h2", "relay h1 (TCP)"),
    ];
    wait_for_paths(lab, "back", &expected);
    let listed = manager.run("node ls").unwrap();
    assert!(listed.contains("SITE") && listed.contains("direct (TCP)"), "{listed}");

    let door = format!("{}:8080", Sites::public(1)).parse().unwrap();
    let mut served = std::collections::BTreeSet::new();
    eventually("every task to serve the client", LONG, || {
        let response = lab.client().whoami(door)?;
        assert_eq!(response.client.ip().to_string(), Sites::client_address());
        served.insert(response.task);
        Ok(served.len() == places.len())
    })
    .unwrap();
    let refused = manager.attempt("node promote h2").unwrap().failure().unwrap();
    assert!(refused.contains("cannot reach it at 192.168.1.2:2377"), "{refused}");

    manager.run("swarm update --worker-images on").unwrap();
    let image = create_image(lab.host(2), IMAGE, "home/app", 2_000_000);
    manager.run("service create --name app --constraint node.hostname==h3 home/app").unwrap();
    assert!(has(lab.host(3), &image));
    assert!(!lab.host(3).log().contains("relaying through the leader"));

    let outsider = lab.host(5);
    outsider.run("swarm leave").unwrap();
    let token = manager.run("swarm join-token -q manager").unwrap();
    let join = outsider.attempt(&format!("swarm join --token {} 198.18.1.2", token.trim()));
    assert!(join.unwrap().failure().unwrap().contains("h5 cannot be a manager"));
    assert_eq!(manager.run("node ls -q -f name=h5").unwrap().lines().count(), 1);

    survive("a new address", &places[1], &places[2], || sites.change_public_address(2, 9).unwrap());
    survive("a killed netd", &places[2], &places[3], || lab.host(3).kill_netd().unwrap());
    survive("a killed manager", &places[2], &places[3], || manager.kill().unwrap());
    lab.host(3).kill().unwrap();
    call(&places[2], &places[3]).unwrap();
    lab.host(3).kill_netd().unwrap();
    assert!(call(&places[2], &places[3]).is_err());
    assert_eq!(capture.counts().unwrap().clear, BTreeMap::new());
    assert_eq!(capture.occurrences(MARKER).unwrap(), 0);
}

#[test]
fn a_label_moves_a_node_between_sites_and_keys_rotate_across_them() {
    let lab = joined(1, 2).unwrap();
    let manager = lab.host(1);
    let has_tunnel = || !manager.inside("ss", &["-Huln", "sport = :2377"]).unwrap().out.is_empty();
    let plain = deploy_everywhere(&lab, "plain", "", "").unwrap();
    assert!(!has_tunnel() && !manager.run("node ls").unwrap().contains("SITE"));
    let label = || _ = manager.run("node update --label-add shoal.site=fra h3").unwrap();
    survive("a new site", &plain[1], &plain[2], label);
    let sealed = deploy_everywhere(&lab, "sealed", "--opt encrypted", "").unwrap();
    connect_all(&sealed);
    wait_for_paths(&lab, "plain", &[("h1-h2", ""), ("h2-h3", "direct, same LAN")]);
    survive("new keys", &sealed[1], &sealed[2], || {
        _ = manager.run("swarm rotate-network-key").unwrap()
    });
    lab.host(3).stop().unwrap();
    let moved = manager.attempt("node update --label-rm shoal.site h3").unwrap();
    assert!(moved.code == 0 && moved.err.contains("not in effect yet"), "{}", moved.err);
    lab.host(3).start().unwrap();
    eventually("the tunnel to close", LONG, || Ok(!has_tunnel())).unwrap();
    connect_all(&plain);
    connect_all(&sealed);
}

#[test]
fn one_reachable_manager_is_enough_even_if_it_does_not_lead() {
    let lab = integration::booted(4).unwrap();
    let leader = lab.host(1);
    leader.run(&format!("swarm init --advertise-addr {}", leader.address())).unwrap();
    lab.hosts()[1..3].iter().for_each(|host| host.join(leader, "manager").unwrap());
    let worker = lab.host(4);
    let rule = "type filter hook output priority 0; ip daddr { 10.254.0.1, 10.254.0.2 } drop;";
    worker
        .inside("nft", &[&format!("table ip own {{ chain out {{ {rule} }}; }}")])
        .unwrap()
        .ok()
        .unwrap();
    let rejected = format!("{:#}", worker.join(lab.host(3), "manager").unwrap_err());
    assert!(rejected.contains("cannot reach the leader at 10.254.0.1:2377"), "{rejected}");
    worker.join(lab.host(3), "worker").unwrap();
    let refused = leader.attempt("node promote h4").unwrap().failure().unwrap();
    assert!(refused.contains("cannot reach the leader at 10.254.0.1:2377"), "{refused}");
    assert_eq!(leader.run("node ls -q").unwrap().lines().count(), 4);
    load_image(&lab).unwrap();
    leader
        .run(&format!("service create --name web --constraint node.role==worker {IMAGE}"))
        .unwrap();
    assert!(!leader.run("service logs web").unwrap().is_empty());
}

/// Gives the worker a public address while the leader can't place it again. `family` is `ip` or
/// `ip6`, as nftables names them.
fn move_out_of_site(family: &str, [leader, old, new]: [&str; 3]) {
    let lab = integration::booted(2).unwrap();
    let [manager, mover] = [1, 2].map(|number| lab.host(number));
    let script = |host: &Host, text: &str| host.inside("sh", &["-ec", text]).unwrap().ok().unwrap();
    manager.run(&format!("swarm init --advertise-addr {leader}")).unwrap();
    let token = manager.run("swarm join-token -q worker").unwrap();
    let nodad = if family == "ip6" { "nodad" } else { "" };
    if family == "ip6" {
        script(mover, "ip -4 addr flush eth0");
    }
    let entry = SocketAddr::new(leader.parse().unwrap(), 2377);
    mover
        .run(&format!("swarm join --token {} --advertise-addr eth0 {entry}", token.trim()))
        .unwrap();
    load_image(&lab).unwrap();
    let places = deploy_everywhere(&lab, "back", "", "").unwrap();
    connect_all(&places);
    let socket = in_namespace(&places[1].netns(), || Ok(UdpSocket::bind("0.0.0.0:0")?)).unwrap();
    let send = || _ = socket.send_to(MARKER.as_bytes(), (places[0].address, 9));
    script(manager, &format!("ip route add {new} dev eth0"));

    manager.freeze().unwrap();
    script(mover, &format!("ip addr flush eth0 to {old}; ip addr add {new} dev eth0 {nodad}"));
    script(mover, &format!("ip route add {leader} dev eth0"));
    let count = "type filter hook postrouting priority 900; udp dport 4789 counter;";
    script(mover, &format!("nft 'table {family} own {{ chain late {{ {count} }}; }}'"));
    eventually("the new address", LONG, || {
        send();
        Ok(mover.log().contains("this node has a new address"))
    })
    .unwrap();
    for _ in 0..50 {
        send();
        std::thread::sleep(Duration::from_millis(20));
    }
    manager.thaw().unwrap();
    eventually("the node's new site", LONG, || {
        send();
        Ok(manager.run("node ls --format {{.Site}}")? == "default\nnone\n")
    })
    .unwrap();
    connect_all(&places);
    let counted = script(mover, &format!("nft list table {family} own"));
    assert!(counted.contains("counter packets 0 "), "{counted}");
}

#[test]
fn a_node_that_moves_out_of_its_site_sends_no_plain_vxlan_from_there() {
    move_out_of_site("ip", ["10.254.0.1", "10.254.0.2", "198.18.0.2"]);
}

#[test]
fn a_node_that_moves_out_of_its_site_sends_no_plain_vxlan_over_ipv6() {
    if is_long_run() {
        move_out_of_site("ip6", [&v6_address(1), &v6_address(2), "2001:db8::2"]);
    }
}

#[test]
fn a_manager_behind_nat_needs_its_public_address_to_promote_a_worker() {
    if !is_long_run() {
        return;
    }
    let sites = Sites::new(&[Cone, Open]).unwrap();
    let [manager, worker] = [1, 2].map(|number| sites.lab.host(number));
    sites.lab.hosts().iter().for_each(|host| host.start().unwrap());
    manager.run("swarm init --advertise-addr 198.18.1.2").unwrap();
    let token = manager.run("swarm join-token -q worker").unwrap();
    worker.run(&format!("swarm join --token {} 198.18.1.2", token.trim())).unwrap();
    assert_eq!(
        manager.run("node ls --format {{.Site}}/{{.Status}}").unwrap(),
        "none/Ready\n".repeat(2)
    );
    eventually("a path", LONG, || manager.run("network check").map(|_| true)).unwrap();

    let moved = manager.attempt("swarm set-address 198.18.1.2").unwrap();
    assert!(moved.code == 0 && moved.err.contains("router forwards"), "{}", moved.err);
    manager.run("swarm set-address 192.168.1.2").unwrap();
    worker.run("swarm rejoin 198.18.1.2").unwrap();
    let refused = manager.attempt("node promote h2").unwrap().failure().unwrap();
    assert!(refused.contains("cannot reach the leader at 192.168.1.2:2377"), "{refused}");
}

#[test]
fn a_manager_behind_nat_follows_its_dns_name() {
    if !is_long_run() {
        return;
    }
    let sites = Sites::new(&[Open, Open, Cone, Home]).unwrap();
    let lab = &sites.lab;
    let [leader, home] = [1, 3].map(|number| lab.host(number));
    let hosts = lab.folder().join("hosts");
    let publish = |address| std::fs::write(&hosts, format!("{address} home.test\n")).unwrap();
    publish("198.18.3.2");
    let mount = format!("mount --bind {} /etc/hosts && exec \"$@\"", hosts.display());
    home.set_wrapper_command(&["unshare", "-m", "--propagation", "slave", "sh", "-c", &mount, "-"]);
    lab.hosts().iter().for_each(|host| host.start().unwrap());
    leader.run("swarm init").unwrap();
    for (number, role, options) in
        [(2, "manager", ""), (3, "manager", "--advertise-addr home.test"), (4, "worker", "")]
    {
        let token = leader.run(&format!("swarm join-token -q {role}")).unwrap();
        let join = format!("swarm join --token {} {options} 198.18.1.2", token.trim());
        lab.host(number).run(&join).unwrap();
    }
    let wait_for_address = |address: &str| {
        eventually(address, LONG, || {
            let format = "{{.ManagerStatus.Addr}}/{{.ManagerStatus.Reachability}}";
            let found = leader.run(&format!("node inspect --format {format} h3"))?;
            ensure!(found.trim() == format!("{address}:2377/reachable"), "{found}");
            leader.run("network check")?;
            leader.run("status").map(|_| true)
        })
        .unwrap();
    };
    wait_for_address("198.18.3.2");
    assert_eq!(leader.run("node ls --format {{.Site}}").unwrap(), "none\n".repeat(4));
    sites.change_public_address(3, 9).unwrap();
    publish("198.18.3.9");
    wait_for_address("198.18.3.9");
    home.stop().unwrap();
    home.start().unwrap();
    sites.change_public_address(3, 10).unwrap();
    publish("198.18.3.10");
    wait_for_address("198.18.3.10");
}

#[test]
fn all_kinds_of_nat_connect_and_most_go_direct() {
    if !is_long_run() {
        return;
    }
    let kinds = [Open, Firewall, Cone, Home, Leaky, Double, Random];
    let uplinks: Vec<Uplink> = [&[Open][..], &kinds, &kinds].concat();
    let sites = Sites::new(&uplinks).unwrap();
    let lab = &sites.lab;
    sites.form_cluster().unwrap();
    let places = deploy_everywhere(lab, "back", "", "").unwrap();
    let pairs =
        (0..kinds.len()).flat_map(|first| (first..kinds.len()).map(move |second| (first, second)));
    let pairs: Vec<_> =
        pairs.map(|(first, second)| (first + 1, second + 1 + kinds.len())).collect();
    let slowest = pairs.iter().map(|(from, to)| {
        let started = Instant::now();
        eventually("a response", LONG, || call(&places[*from], &places[*to])).unwrap();
        started.elapsed()
    });
    println!("the slowest pair connected in {:?}", slowest.max().unwrap());
    eventually("direct paths", LONG, || {
        let mut others = Vec::new();
        for &(from, to) in &pairs {
            let path = current_path(places[from].host, places[to].host);
            if path != "direct" {
                others.push(format!("{:?} - {:?}: {path}", uplinks[from], uplinks[to]));
            }
        }
        let direct = pairs.len() - others.len();
        println!("{direct} of 28 are direct, all except {others:?}");
        Ok(direct >= 23)
    })
    .unwrap();
}

/// Holds each packet that the TUN device `slow` gets for 80 ms.
const DELAY_LINE: &str = "
import collections, fcntl, os, select, struct, time
tun = os.open('/dev/net/tun', os.O_RDWR)
fcntl.ioctl(tun, 0x400454CA, struct.pack('16sH', b'slow', 0x1001))
held = collections.deque()
while True:
    if select.select([tun], [], [], max(0, held[0][0] - time.monotonic()) if held else None)[0]:
        held.append((time.monotonic() + 0.08, os.read(tun, 65536)))
    while held and held[0][0] <= time.monotonic():
        os.write(tun, held.popleft()[1])
";

#[test]
fn delay_and_loss_replace_no_task_and_failed_paths_fall_back() {
    if !is_long_run() {
        return;
    }
    let sites = Sites::new(&[Open, Home, Home, Random, NoUdp]).unwrap();
    let lab = &sites.lab;
    let script = lab.folder().join("delay.py");
    std::fs::write(&script, DELAY_LINE).unwrap();
    // The script ends when its device is removed with the lab.
    sites
        .run_on_internet(&format!(
            "ip tuntap add slow mode tun; ip link set slow up
             timeout 1000 python3 {} >/dev/null 2>&1 &
             ip route add default dev slow table 9; ip rule add iif lo lookup main priority 5
             ip rule add iif slow lookup main priority 10; ip rule add lookup 9 priority 20
             for all in /proc/sys/net/ipv4/conf/*; do echo 0 >$all/rp_filter; done",
            script.display()
        ))
        .unwrap();
    sites.filter_internet("iifname slow numgen random mod 100 0 drop").unwrap();
    sites.form_cluster().unwrap();
    let places = deploy_everywhere(lab, "back", "", "").unwrap();
    let started = Instant::now();
    while started.elapsed() < Duration::from_secs(600) {
        connect_all(&places);
        assert_eq!(lab.host(1).run("node ls --format {{.Status}}").unwrap(), "Ready\n".repeat(5));
    }
    println!("{}", lab.host(1).attempt("network check back").unwrap().out);
    assert_eq!(lab.host(1).tasks("back").unwrap().len(), places.len());
}

#[test]
fn a_failed_path_or_relay_is_replaced() {
    if !is_long_run() {
        return;
    }
    let sites = Sites::new(&[Open, Home, Home, Random, Open, Open]).unwrap();
    let lab = &sites.lab;
    sites.form_cluster().unwrap();
    lab.host(1).run("node promote h5 h6").unwrap();
    let places = deploy_everywhere(lab, "back", "", "").unwrap();
    wait_for_paths(lab, "back", &[("h2-h3", "direct")]);
    let block = |rule: &str| sites.filter_internet(&format!("{rule} drop")).unwrap();
    survive("a blocked path", &places[1], &places[2], || {
        block("ip saddr 198.18.2.2 ip daddr 198.18.3.2")
    });
    let relay: usize =
        paths(lab, "back").unwrap()["h2-h4"].trim_start_matches("relay h").parse().unwrap();
    survive("a failed relay", &places[1], &places[3], || {
        block(&format!("udp length > 0 ip daddr 198.18.{relay}.2"))
    });
    survive("a smaller MTU", &places[2], &places[3], || {
        block("ip saddr 198.18.3.2 udp length > 1272")
    });
    survive("blocked UDP", &places[1], &places[3], || block("ip protocol udp ip saddr 198.18.2.2"));
}
