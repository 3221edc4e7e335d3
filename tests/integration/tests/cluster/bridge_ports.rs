//! Tests that a standalone container's network looks like Docker's from the inside.

use std::time::Duration;

use integration::steps::busybox::{BUSYBOX, idle, script};
use integration::steps::cli::workstation;
use integration::{Host, IMAGE, eventually};

const WAIT: Duration = Duration::from_secs(30);

/// Starts a server on 0.0.0.0:80 that replies with the client's address.
fn serve(host: &Host, container: &str) {
    serve_on(host, container, "0.0.0.0");
}

fn serve_on(host: &Host, container: &str, address: &str) {
    let page = "mkdir -p /w/cgi-bin; cd /w/cgi-bin; \
                printf '#!/bin/busybox sh\\necho; echo -n $REMOTE_ADDR' >a; chmod +x a";
    script(host, container, &format!("{page}; httpd -h /w -p {address}:80")).unwrap();
}

fn fetch(address: &str) -> String {
    format!("wget -qO- http://{address}:8080/cgi-bin/a")
}

fn seen_from(client: &Host, address: &str) -> anyhow::Result<String> {
    client.inside("/bin/busybox", &["timeout", "5", "sh", "-c", &fetch(address)])?.ok()
}

#[test]
fn published_ports_arrive_on_the_only_interface_and_the_host_is_the_gateway() {
    let mut lab = workstation();
    lab.add_client().unwrap();
    let host = lab.host(1);
    idle(host, "--name web -p 8080:80");
    serve(host, "web");
    assert_eq!(host.run("port web 80").unwrap(), "0.0.0.0:8080\n[::]:8080\n");
    assert_eq!(script(host, "web", "ls /sys/class/net | grep -e eth -e mesh").unwrap(), "eth0\n");
    for own in ["127.0.0.1", "[::1]", host.address()] {
        assert_eq!(seen_from(host, own).unwrap(), "172.17.0.1", "{own}");
    }
    assert_eq!(seen_from(lab.client(), host.address()).unwrap(), lab.client().address());
    let v6 = format!("[{}]", integration::v6_address(1));
    assert_eq!(seen_from(lab.client(), &v6).unwrap(), "172.17.0.1");

    host.run("network create --subnet 172.30.0.0/16 other").unwrap();
    host.run("network create --internal closed").unwrap();
    idle(host, "--name neighbour");
    idle(host, "--name stranger --network other --add-host gate:host-gateway");
    idle(host, "--name prisoner --network closed");
    for client in ["web", "neighbour", "stranger"] {
        assert_eq!(script(host, client, &fetch(host.address())).unwrap(), "172.17.0.1", "{client}");
    }
    assert!(script(host, "stranger", "grep 172.17.0.1 /etc/hosts").unwrap().contains("gate"));
    assert!(script(host, "stranger", "nc -w 1 172.17.0.2 80").is_err(), "only the host's port");
    assert!(script(host, "prisoner", &format!("nc -w 1 {} 8080", host.address())).is_err());
}

#[test]
fn gateway_modes_decide_what_a_routed_neighbour_reaches_and_sees() {
    let mut lab = workstation();
    lab.add_client().unwrap();
    let host = lab.host(1);
    let client = lab.client();
    let shell = |on: &Host, line: String| on.inside("sh", &["-c", &line]).unwrap().ok().unwrap();
    shell(client, format!("ip route add 10.77.0.0/16 via {}", host.address()));
    let bridge = "-o com.docker.network.bridge";
    let networks = [
        ("nat", "-o com.docker.network.host_ipv4=10.77.9.9".to_owned()),
        ("routed", format!("{bridge}.gateway_mode_ipv4=routed")),
        ("open", format!("{bridge}.gateway_mode_ipv4=nat-unprotected")),
    ];
    shell(host, "ip address add 10.77.9.9/32 dev lo".to_owned());
    for (at, (name, options)) in networks.iter().enumerate() {
        host.run(&format!("network create --subnet 10.77.{at}.0/30 {options} {name}")).unwrap();
        idle(host, &format!("--name {name} --network {name} -p 80"));
        serve(host, name);
        script(host, name, "httpd -p 0.0.0.0:81").unwrap();
    }
    let reaches = |address: &str, port: &str| {
        client.inside("/bin/busybox", &["nc", "-w", "1", address, port, "-e", "/bin/true"]).unwrap()
    };
    let reached = ["10.77.0.2", "10.77.1.2", "10.77.2.2"]
        .map(|address| ["80", "81"].map(|port| reaches(address, port).ok().is_ok()));
    assert_eq!(reached, [[false, false], [true, false], [true, true]]);

    let listen = || Ok(std::net::TcpListener::bind("0.0.0.0:70")?);
    let listener = integration::in_namespace(&client.netns(), listen).unwrap();
    for (name, source) in [("nat", "10.77.9.9"), ("routed", "10.77.1.2"), ("open", host.address())]
    {
        script(host, name, &format!("nc -w 5 {} 70 -e /bin/busybox true", client.address()))
            .unwrap();
        assert_eq!(listener.accept().unwrap().1.ip().to_string(), source);
    }
}

#[test]
fn a_bridge_can_leave_the_gateway_to_another_machine_and_name_its_interfaces() {
    let lab = workstation();
    let host = lab.host(1);
    let options = "-o com.docker.network.bridge.inhibit_ipv4=1 \
                   -o com.docker.network.container_iface_prefix=lan";
    host.run(&format!("network create --subnet 169.254.170.0/24 {options} own")).unwrap();
    idle(host, "--name first --network own");
    idle(host, "--name second --network own --add-host *.test:192.0.2.1");
    script(host, "second", "ping -c 1 -W 5 -I lan0 first && grep -F '*.test' /etc/hosts").unwrap();
    let addresses = host.inside("ip", &["-o", "-4", "address"]).unwrap().ok().unwrap();
    assert!(!addresses.contains("169.254.170."), "{addresses}");
}

#[test]
fn a_port_on_loopback_is_closed_to_a_neighbour_that_routes_there() {
    let mut lab = workstation();
    lab.add_client().unwrap();
    let host = lab.host(1);
    idle(host, "--name web -p 127.0.0.1:8080:80");
    serve(host, "web");
    assert_eq!(seen_from(host, "127.0.0.1").unwrap(), "172.17.0.1");
    let reroute = format!(
        "ip address del 127.0.0.1/8 dev lo && ip route add 127.0.0.1 via {} && \
         echo 1 >/proc/sys/net/ipv4/conf/all/route_localnet",
        host.address()
    );
    lab.client().inside("sh", &["-c", &reroute]).unwrap().ok().unwrap();
    let connect = ["nc", "-w", "1", "127.0.0.1", "8080"];
    assert!(lab.client().inside("/bin/busybox", &connect).unwrap().ok().is_err());
}

#[test]
fn each_run_starts_with_a_clean_network_and_keeps_its_address_and_ports() {
    let lab = workstation();
    let host = lab.host(1);
    idle(host, "--name vpn --cap-add NET_ADMIN -p 8080:80 -p 81");
    let ports = host.run("port vpn").unwrap();
    let state = "ip -o -4 address | cut -d' ' -f2-7; ls /sys/class/net; ip rule; ip route";
    let clean = script(host, "vpn", state).unwrap();
    let change = "ip link add tunnel0 type veth && ip rule add from 192.0.2.1 table 7";
    script(host, "vpn", change).unwrap();
    host.run("restart vpn").unwrap();
    assert_eq!(script(host, "vpn", state).unwrap(), clean);
    assert_eq!(host.run("port vpn").unwrap(), ports);
    // Without the dot, BusyBox asks only in the search domains, if the machine has any.
    script(host, "vpn", "nslookup -type=a vpn.").unwrap();

    // A container that shares the network must not lose its tunnel.
    idle(host, "--name app --network container:vpn");
    script(host, "vpn", change).unwrap();
    host.run("restart vpn").unwrap();
    script(host, "app", "ip link show tunnel0").unwrap();
    serve(host, "app");
    eventually("the joined container to answer", WAIT, || {
        seen_from(host, "127.0.0.1").map(|_| true)
    })
    .unwrap();
}

#[test]
fn nested_containers_reach_the_resolver_and_neighbours_do_not() {
    let lab = workstation();
    let host = lab.host(1);
    idle(host, "--name outer --privileged");
    idle(host, "--name neighbour");
    let server = script(host, "outer", "awk '/^nameserver/ {print $2}' /etc/resolv.conf").unwrap();
    let nested = format!(
        "unshare -n sleep 99 >/dev/null 2>&1 & pid=$!
         while [ $(readlink /proc/$pid/ns/net) = $(readlink /proc/self/ns/net) ]; do :; done
         ip link add inner type veth && ip link set veth0 netns $pid &&
         ip address add 192.0.2.1/24 dev inner && ip link set inner up &&
         nsenter -n -t $pid /bin/busybox sh -c 'ip address add 192.0.2.2/24 dev veth0 &&
             ip link set veth0 up && ip route add default via 192.0.2.1 &&
             nslookup -type=a neighbour {server}'"
    );
    assert!(script(host, "outer", &nested).unwrap().contains("172.17.0.3"));

    let detour = format!("ip route add {} via 172.17.0.2", server.trim());
    host.inside("sh", &["-c", &detour]).unwrap().ok().unwrap();
    let connect = ["nc", "-w", "1", server.trim(), "53"];
    assert!(host.inside("/bin/busybox", &connect).unwrap().ok().is_err());
}

#[test]
fn the_daemons_settings_shape_networks_and_containers() {
    let lab = workstation();
    let host = lab.host(1);
    host.run(&format!("run --rm {BUSYBOX} {IMAGE} true")).unwrap();
    let docker = host.folder().join("daemon.json");
    let settings = r#"{"bip": "10.200.0.9/24", "dns-search": ["corp.example"], "init": true,
        "default-address-pools": [{"base": "10.201.0.0/16", "size": 26}], "mtu": 1400,
        "default-ulimits": {"nofile": {"Name": "nofile", "Soft": 500, "Hard": 600}},
        "log-opts": {"max-size": "1m"}}"#;
    std::fs::write(&docker, format!("\u{feff}{settings}")).unwrap();
    let config = host.folder().join("converted.toml");
    std::fs::write(&config, host.run(&format!("daemon --convert {}", docker.display())).unwrap())
        .unwrap();
    host.stop().unwrap();
    host.set_daemon_options(&["--config", config.to_str().unwrap()]);
    host.start().unwrap();

    idle(host, "--name app");
    let facts = "ip route; cat /etc/resolv.conf /sys/class/net/eth0/mtu /proc/1/comm; ulimit -n";
    let facts = script(host, "app", facts).unwrap();
    for expected in ["default via 10.200.0.9", "search corp.example", "1400\nshoal-init\n500\n"] {
        assert!(facts.contains(expected), "{expected}: {facts}");
    }
    assert!(host.run("inspect app").unwrap().contains(r#""max-size": "1m""#));
    host.run("network create pooled").unwrap();
    assert!(host.run("network inspect pooled").unwrap().contains("10.201.0.0/26"));
}

#[test]
fn a_port_keeps_its_address_when_the_networks_change() {
    let lab = workstation();
    let host = lab.host(1);
    host.run("network create -o com.docker.network.bridge.host_binding_ipv4=127.0.0.1 private")
        .unwrap();
    idle(host, "--name closed --network private --network bridge -p 8080:80");
    idle(host, "--name open -p 8081:80");
    host.run("network disconnect private closed").unwrap();
    host.run("network connect private open").unwrap();
    assert_eq!(host.run("port closed 80").unwrap(), "127.0.0.1:8080\n");
    assert_eq!(host.run("port open 80").unwrap(), "0.0.0.0:8081\n[::]:8081\n");
    host.run("restart closed open").unwrap();
}

#[test]
fn an_ipv6_client_reaches_a_port_on_an_ipv6_bridge() {
    let mut lab = workstation();
    lab.add_client().unwrap();
    let host = lab.host(1);
    host.run("network create --ipv6 --subnet fd10:1::/64 dual").unwrap();
    idle(host, "--name web --network dual -p 8080:80");
    serve_on(host, "web", "[::]");
    let seen = seen_from(lab.client(), &format!("[{}]", integration::v6_address(1))).unwrap();
    assert!(seen.starts_with("[fd54:5348::"), "{seen}");
}

#[test]
fn a_container_keeps_the_routes_that_it_sets_itself() {
    let lab = workstation();
    let host = lab.host(1);
    host.run("network create other").unwrap();
    let changes = [
        (
            "vpn",
            "ip link add tun0 type veth && ip link set tun0 up && \
             ip route replace default dev tun0",
        ),
        ("switch", "ip route del default"),
        ("down", "ip link set eth0 down"),
    ];
    for (name, change) in changes {
        idle(host, &format!("--name {name} --cap-add NET_ADMIN"));
        script(host, name, change).unwrap();
    }
    host.run("network connect other vpn").unwrap();
    host.stop().unwrap();
    host.start().unwrap();
    // The periodic repair runs every five seconds, and there is no event to wait for.
    std::thread::sleep(Duration::from_secs(7));
    let default = |name| script(host, name, "ip route | grep default | cut -d ' ' -f 1-3").unwrap();
    assert_eq!(changes.map(|(name, _)| default(name)), ["default dev tun0\n", "", ""]);

    idle(host, "--name plain --network bridge --network other");
    host.stop().unwrap();
    host.start().unwrap();
    let before = default("plain");
    host.run("network disconnect bridge plain").unwrap();
    assert!(![before.as_str(), ""].contains(&default("plain").as_str()), "{before}");
}

#[test]
fn the_daemons_settings_shape_or_remove_the_default_bridge() {
    let lab = workstation();
    let host = lab.host(1);
    let config = lab.folder().join("shoal.toml");
    host.set_daemon_options(&["--config", config.to_str().unwrap()]);
    let start_with = |text: &str| {
        std::fs::write(&config, text).unwrap();
        host.start().unwrap();
    };
    let shell = |line: &str| host.inside("sh", &["-c", line]).unwrap().ok().unwrap();
    let run = |options: &str, command: &str| {
        host.run(&format!("run --rm {options} {BUSYBOX} {IMAGE} {command}")).unwrap()
    };

    host.stop().unwrap();
    let ipv6 = "default_network_opts.bridge.'com.docker.network.enable_ipv6' = 'true'";
    start_with(&format!("bridge = 'docker0'\nipv6 = true\n{ipv6}"));
    assert!(host.run("network inspect bridge").unwrap().contains("172.17.0.1"));
    assert!(shell("ip address show docker0").contains("172.17.0.1/16"));
    assert_eq!(run("--add-host gate:host-gateway", "grep -c gate /etc/hosts"), "2\n");

    host.run("network create six").unwrap();
    host.run("network create --ipv6=false --subnet 10.64.0.0/31 a+b").unwrap();
    assert_eq!(host.run("network inspect -f {{.EnableIPv6}} six a+b").unwrap(), "true\nfalse\n");
    run("--network a+b", "ping -c 1 10.64.0.0");

    host.stop().unwrap();
    shell("echo 0 >/proc/sys/net/ipv4/ip_forward");
    start_with("bridge = 'none'\nip_forward = false");
    assert!(!run("--name alone", "ip link").contains("eth0"));
    assert!(host.run("network inspect bridge").is_err());
    assert_eq!(shell("cat /proc/sys/net/ipv4/ip_forward"), "0\n");
}
