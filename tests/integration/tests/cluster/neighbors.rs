//! Tests what a host on the same network reaches if it uses a node as its router.

mod matrix;

use std::collections::BTreeSet;
use std::net::{IpAddr, SocketAddr};

use integration::{
    Host, IMAGE, LONG, Lab, eventually, in_namespace, program, v6_address, whoami_tcp, whoami_udp,
};

/// The node's address on a second network, and the addresses of another machine there.
const SECOND_ADDRESS: &str = "10.253.0.1";
const BEHIND: [&str; 2] = ["10.253.0.2", "fd53::2"];

fn shell(host: &Host, script: &str) -> String {
    host.inside("sh", &["-ec", script]).unwrap().ok().unwrap()
}

/// Host 1 is the node, and doesn't forward yet. The client sends it everything, even packets for
/// 127.0.0.1. Host 2 is on the node's second network.
fn neighborhood() -> Lab {
    let mut lab = Lab::new(2).unwrap();
    lab.add_client().unwrap();
    let node = format!(
        "cd /proc/sys/net; echo 0 >ipv4/ip_forward; echo 0 >ipv6/conf/default/accept_dad
         ip link add lan up type veth peer name lan netns {}
         ip addr add {SECOND_ADDRESS}/24 dev lan; ip addr add fd53::1/64 dev lan",
        lab.host(2).namespace()
    );
    shell(lab.host(1), &node);

    let [v4, v6] = BEHIND;
    let behind = format!(
        "ip link del eth0; ip link set lan up
         ip addr add {v4}/24 dev lan; ip route add default via {SECOND_ADDRESS}
         ip addr add {v6}/64 dev lan nodad; ip route add default via fd53::1"
    );
    shell(lab.host(2), &behind);

    let client = format!(
        "ip addr del 127.0.0.1/8 dev lo; echo 1 >/proc/sys/net/ipv4/conf/all/route_localnet
         ip route add default via {}; ip route add default via {}",
        lab.host(1).address(),
        v6_address(1)
    );
    shell(lab.client(), &client);
    lab
}

/// Returns whether the client reaches the second network over IPv4, and over IPv6.
fn is_router(lab: &Lab) -> [bool; 2] {
    BEHIND.map(|to| lab.client().inside("ping", &["-c1", "-W0.5", to]).unwrap().code == 0)
}

/// Returns the addresses to which the host translates ports that go through the mesh.
fn mesh_addresses(host: &Host) -> Vec<IpAddr> {
    let listed = shell(host, "ip neigh show nud permanent | cut -d' ' -f1");
    listed.lines().map(|line| line.parse().unwrap()).collect()
}

/// Tries all targets at once, and returns those at which `whoami` responds, with the protocol.
fn reached(from: &Host, targets: Vec<SocketAddr>) -> BTreeSet<(SocketAddr, &'static str)> {
    let probe = |to: SocketAddr| {
        let tcp = std::thread::spawn(move || whoami_tcp(to).ok().map(|_| (to, "tcp")));
        [tcp, std::thread::spawn(move || whoami_udp(to).ok().map(|_| (to, "udp")))]
    };
    in_namespace(&from.netns(), move || {
        let probes: Vec<_> = targets.into_iter().flat_map(probe).collect();
        Ok(probes.into_iter().filter_map(|probe| probe.join().unwrap()).collect())
    })
    .unwrap()
}

/// Publishes `ports` on 127.0.0.1 with `deploy`, and checks them after a restart of the daemon. If
/// `SHOAL_OLD_BIN` names a release without these protections, the restart is an upgrade from it.
/// `bindings` counts each port once for each of its protocols.
fn check_private_ports(ports: &[u16], bindings: usize, deploy: impl Fn(&Host)) {
    let lab = neighborhood();
    let host = lab.host(1);
    let old = std::env::var_os("SHOAL_OLD_BIN");
    if let Some(old) = &old {
        host.set_program(old.into());
    }
    host.start().unwrap();
    host.run(&format!("load -i {}", whoami_archive(&lab))).unwrap();
    host.run(&format!("run -d --name plain {IMAGE}")).unwrap();
    deploy(host);

    let on = |address: IpAddr| ports.iter().map(move |port| SocketAddr::new(address, *port));
    let loopback = IpAddr::from([127, 0, 0, 1]);
    let serves = || Ok(reached(host, on(loopback).collect()).len() == bindings);
    eventually("the host to reach its ports", LONG, serves).unwrap();
    let exposed = || {
        let addresses = mesh_addresses(host).into_iter().chain([loopback, host.port_v4(0).ip()]);
        reached(lab.client(), addresses.flat_map(on).collect())
    };
    if old.is_some() {
        assert!(exposed().len() >= bindings);
        assert_eq!(is_router(&lab), [true, true]);
    }

    let ids = host.run("ps -q").unwrap().trim().replace('\n', " ");
    let pids = || host.run(&format!("inspect -f {{{{.State.Pid}}}} {ids}")).unwrap();
    let before = pids();
    host.stop().unwrap();
    host.set_program(program("shoal", "SHOAL_BIN", false).unwrap());
    host.start().unwrap();

    assert_eq!(exposed(), BTreeSet::new());
    if old.is_some() {
        // The manual gives this step, because the older release didn't record who enabled IPv4.
        assert_eq!(is_router(&lab), [true, false]);
        shell(host, "echo 0 >/proc/sys/net/ipv4/ip_forward");
        let is_on = || Ok(shell(host, "cat /proc/sys/net/ipv4/ip_forward") == "1\n");
        eventually("Shoal to enable forwarding", LONG, is_on).unwrap();
    }
    assert_eq!(is_router(&lab), [false, false]);
    let trusting = "cd /proc/sys/net; cat ipv6/conf/s*-*/accept_ra */conf/s*-*/accept_redirects";
    assert_eq!(shell(host, &format!("{trusting} | sort -u")), "0\n");
    let pid = host.run("inspect -f {{.State.Pid}} plain").unwrap();
    let read =
        format!("nsenter -n -t {} cat /proc/sys/net/ipv6/conf/eth0/disable_ipv6", pid.trim());
    assert_eq!(shell(host, &read), "1\n");
    eventually("the host to reach its ports", LONG, serves).unwrap();
    assert_eq!(pids(), before);
}

fn whoami_archive(lab: &Lab) -> String {
    let archive = format!("{}/whoami.tar", lab.folder().display());
    let whoami = program("whoami", "WHOAMI_BIN", true).unwrap();
    lab.host(1).inside(whoami.to_str().unwrap(), &["image", &archive]).unwrap().ok().unwrap();
    archive
}

#[test]
fn loopback_ports_of_a_cluster_are_closed_to_neighbors() {
    check_private_ports(&[8080, 8081, 8082], 5, |host| {
        host.run(&format!("swarm init --advertise-addr {}", host.address())).unwrap();
        for (port, mode) in [(8080, "ingress"), (8081, "host")] {
            let tcp = format!("-p target=80,published={port},address=127.0.0.1,mode={mode}");
            host.run(&format!("service create -d {tcp} {tcp},protocol=udp {IMAGE}")).unwrap();
        }
        host.run("network create -d overlay --attachable shop").unwrap();
        host.run(&format!("run -d --network shop -p 127.0.0.1:8082:80 {IMAGE}")).unwrap();
    });
}

#[test]
fn loopback_ports_outside_a_cluster_are_closed_to_neighbors() {
    check_private_ports(&[8080], 1, |host| {
        // Without a bridge, the port goes through the mesh.
        host.run("network create -d macvlan -o parent=eth0 --subnet 10.77.0.0/24 back").unwrap();
        host.run(&format!("run -d --network back -p 127.0.0.1:8080:80 {IMAGE}")).unwrap();
    });
}

#[test]
fn dockers_setting_keeps_a_router_open() {
    let lab = neighborhood();
    let host = lab.host(1);
    let config = format!("{}/config", host.folder().display());
    std::fs::write(&config, r#"{"ip-forward-no-drop": true}"#).unwrap();
    std::fs::write(&config, host.run(&format!("daemon --convert {config}")).unwrap()).unwrap();
    host.set_daemon_options(&["--config", &config]);
    host.start().unwrap();
    eventually("the host to route", LONG, || Ok(is_router(&lab) == [true, true])).unwrap();
}

#[test]
fn a_port_that_docker_would_keep_closed_gets_a_warning() {
    let lab = integration::joined(1, 0).unwrap();
    let host = lab.host(1);
    host.run("network create --internal back").unwrap();
    host.run("network create --internal -d overlay --attachable wide").unwrap();
    host.run("network create -d macvlan -o parent=eth0 --subnet 10.254.0.0/24 lan").unwrap();
    for (options, warning) in [
        ("back -p 8080:80", "won't be published"),
        ("wide -p 8080:80", "won't be published"),
        ("lan --network back -p 80", "Docker ignores"),
        ("back", ""),
        ("back --network bridge -p 8080:80", ""),
    ] {
        let created = host.attempt(&format!("create --network {options} {IMAGE}")).unwrap();
        assert_eq!((created.code, created.err.is_empty()), (0, warning.is_empty()), "{options}");
        assert!(created.err.contains(warning), "{options}: {}", created.err);
    }

    host.run(&format!("run -d --name inner --network back -p 8080:80 {IMAGE}")).unwrap();
    assert!(host.whoami(host.port_v4(8080)).is_err());
    host.run("network connect bridge inner").unwrap();
    eventually("the port", integration::SHORT, || host.whoami(host.port_v4(8080)).map(|_| true))
        .unwrap();
}
