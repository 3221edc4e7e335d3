//! Tests floating IPs from a client on the nodes' subnet.

mod goals;

use std::net::SocketAddr;

use integration::steps::floating_ip::{has_address, listed_owner, sole_holder};
use integration::steps::web::lab_with_client;
use integration::{Host, IMAGE, Lab, SHORT, eventually, v6_address};

const V4: &str = "10.254.0.50";
const V6: &str = "fd54:5348::50";

fn published(address: &str) -> SocketAddr {
    SocketAddr::new(address.parse().unwrap(), 8080)
}

fn ip(host: &Host, args: &str) -> String {
    host.inside("ip", &args.split(' ').collect::<Vec<_>>()).unwrap().ok().unwrap()
}

/// Waits until only this host has the two addresses, and the published port responds on both.
fn wait_for_holder(lab: &Lab, host: &Host) {
    for address in [V4, V6] {
        eventually(&format!("{address} on {}", host.name()), SHORT, || {
            lab.client().whoami(published(address))?;
            Ok(sole_holder(lab.hosts(), address)?.name() == host.name())
        })
        .unwrap();
    }
}

#[test]
fn an_address_serves_ports_and_names_until_it_is_removed() {
    let lab = lab_with_client(1, 1);
    let manager = lab.host(1);
    let worker = lab.host(2);
    let options = "-p 8080:80 --http shop.test:80 --constraint node.role==manager";
    manager.run(&format!("service create --name shop {options} {IMAGE}")).unwrap();

    manager.run(&format!("swarm update --floating-ip {V4},{V6}")).unwrap();
    for address in [V4, V6] {
        assert!(has_address(worker, address).unwrap());
        assert_eq!(listed_owner(manager, address).unwrap(), "h2");
    }
    assert!(manager.run("node ls").unwrap().contains("FLOATING IP"));
    wait_for_holder(&lab, worker);

    let ca = lab.folder().join("ca.pem").display().to_string();
    for target in [format!("::{V4}:"), format!("::[{V6}]:")] {
        let args = ["-sSfm5", "--cacert", &ca, "--connect-to", &target, "https://shop.test/"];
        eventually("HTTPS", SHORT, || lab.client().inside("curl", &args)?.ok().map(Some)).unwrap();
    }

    // These destinations share more bits with the floating IPs than with the host's addresses.
    assert!(ip(worker, "route get 10.254.0.51").contains("src 10.254.0.2 "));
    assert!(ip(worker, "route get fd54:5348::51").contains(&format!("src {} ", v6_address(2))));

    // The worker has no containers, so only the addresses keep its netd and its rules in place.
    worker.stop().unwrap();
    wait_for_holder(&lab, worker);
    worker.start().unwrap();
    wait_for_holder(&lab, worker);

    manager.run("node drain h2").unwrap();
    assert!(has_address(manager, V4).unwrap() && has_address(manager, V6).unwrap());
    wait_for_holder(&lab, manager);

    manager.run(&format!("swarm update --floating-ip-rm {V4},{V6}")).unwrap();
    assert!(!has_address(manager, V4).unwrap() && !has_address(manager, V6).unwrap());
    assert!(!manager.run("node ls").unwrap().contains("FLOATING IP"));
}

#[test]
fn an_address_that_is_in_use_is_reported_and_taken_once_it_is_free() {
    let lab = lab_with_client(1, 0);
    let manager = lab.host(1);
    let failure = |address: &str| {
        let output = manager.attempt(&format!("swarm update --floating-ip {address}"));
        output.unwrap().failure().unwrap()
    };
    assert!(failure("10.254.0.50/24").contains("without a prefix"));
    assert!(failure(manager.address()).contains("is the address of node h1"));

    ip(lab.client(), &format!("address add {V4}/32 dev eth0"));
    ip(lab.client(), &format!("address add {V6}/128 dev eth0 nodad"));
    assert!(failure(&format!("{V4},{V6}")).contains("already in use"));
    eventually("both conflicts", SHORT, || {
        Ok(manager.attempt("status")?.out.matches("address conflict").count() == 2)
    })
    .unwrap();
    assert!(!has_address(manager, V4).unwrap() && !has_address(manager, V6).unwrap());

    ip(lab.client(), &format!("address del {V4}/32 dev eth0"));
    eventually("the takeover", SHORT, || has_address(manager, V4)).unwrap();

    let own = manager.attempt(&format!("swarm set-address {V4}")).unwrap().failure().unwrap();
    assert!(own.contains("does not have the address"), "{own}");

    manager.run("swarm leave --force").unwrap();
    assert!(!has_address(manager, V4).unwrap());
}

#[test]
fn a_hook_routes_an_address_from_outside_the_subnet() {
    const ROUTED: &str = "10.253.0.50";

    let lab = lab_with_client(1, 1);
    let manager = lab.host(1);
    let file = |name: &str| lab.folder().join(name).display().to_string();
    let netns = lab.client().netns().display().to_string();
    let hook =
        format!("#!/bin/sh\nnsenter --net={netns} ip route replace $1 via 10.254.0.${{2#h}}\n");
    std::fs::write(file("hook"), hook).unwrap();
    std::fs::write(file("shoal.toml"), format!("floating_ip_hook = '{}'", file("hook"))).unwrap();
    manager.inside("chmod", &["+x", &file("hook")]).unwrap().ok().unwrap();

    manager.set_daemon_options(&["--config", &file("shoal.toml")]);
    manager.stop().unwrap();
    manager.start().unwrap();
    manager.wait_for_nodes(2, SHORT).unwrap();
    manager.run(&format!("service create --name web --mode global -p 8080:80 {IMAGE}")).unwrap();

    let route = || ip(lab.client(), &format!("route get {ROUTED}"));
    let connect = || lab.client().whoami(published(ROUTED)).map(Some);
    manager.run(&format!("swarm update --floating-ip {ROUTED}")).unwrap();
    assert!(route().contains("via 10.254.0.2 "));
    eventually("a response", SHORT, connect).unwrap();

    manager.run("node update --label-add shoal.floating-ip=false h2").unwrap();
    eventually("the move", SHORT, || Ok(sole_holder(lab.hosts(), ROUTED)?.name() == "h1")).unwrap();
    assert!(route().contains("via 10.254.0.1 "));
    eventually("a response", SHORT, connect).unwrap();
}
