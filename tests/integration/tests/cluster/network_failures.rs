//! Tests networks that can't be set up as asked, settings that meet an existing host network, and
//! key rotations in which a node can't take part.

use std::net::UdpSocket;
use std::time::Duration;

use integration::{
    Host, IMAGE, LONG, Lab, MACHINE_IMAGE, MACHINE_MOUNT, SHORT, eventually, import_machine,
    in_namespace, joined, load_image,
};

fn on_host(host: &Host, script: &str) -> String {
    host.inside("sh", &["-ec", script]).unwrap().ok().unwrap()
}

fn assert_refused(host: &Host, command: &str, reason: &str) {
    let error = host.attempt(command).unwrap().failure().unwrap();
    assert!(error.contains(reason), "{command}: {error}");
}

fn start_container(host: &Host, network: &str) -> String {
    let id = host.run(&format!("run -d --network {network} {IMAGE}")).unwrap();
    let format = format!("{{{{.NetworkSettings.Networks.{network}.IPAddress}}}}");
    host.run(&format!("container inspect --format {format} {id}")).unwrap().trim().to_owned()
}

#[test]
fn a_network_that_cannot_be_set_up_is_reported_and_stops_no_other() {
    let lab = joined(1, 0).unwrap();
    let host = lab.host(1);
    let option = "com.docker.network.driver.overlay.vxlanid_list=5000";
    on_host(host, "ip link add foreign type vxlan id 5000 dstport 4789");
    host.run(&format!("network create -d overlay -o {option} clash")).unwrap();
    host.run("network create -d overlay fine").unwrap();
    for name in ["clash", "fine"] {
        host.run(&format!("service create -d --name {name} --network {name} {IMAGE}")).unwrap();
    }

    let cause = "cannot set up network clash: another VXLAN device on this host uses its ID 5000";
    host.wait_for_running("fine", 1, SHORT).unwrap();
    eventually("the cause", LONG, || {
        let status = host.attempt("status")?.out;
        anyhow::ensure!(status.contains(cause), "{status}");
        Ok(true)
    })
    .unwrap();
    assert_eq!(host.running_tasks("clash").unwrap(), []);

    on_host(host, "ip link delete foreign");
    host.wait_for_running("clash", 1, LONG).unwrap();
}

#[test]
fn an_overlay_that_could_carry_no_traffic_is_rejected() {
    let lab = Lab::new(1).unwrap();
    let host = lab.host(1);
    on_host(host, "ip link set eth0 mtu 1280");
    host.start().unwrap();
    let address = host.address();
    host.run(&format!("swarm init --advertise-addr {address} --default-addr-pool 10.9.0.0/23"))
        .unwrap();
    load_image(&lab).unwrap();
    host.run("network create -d overlay --attachable last").unwrap();
    host.run(&format!("run -d --name guest --network last {IMAGE}")).unwrap();

    assert_refused(host, "network create -d overlay more", "no IPv4 subnet is left");
    assert_refused(host, "network create -d overlay last", "already exists");
    let own_subnet = "network create -d overlay --subnet 10.8.0.0/24";
    assert_refused(host, &format!("{own_subnet} --ipv6 more"), "IPv6 needs an MTU of 1280");
    host.run(&format!("{own_subnet} more")).unwrap();

    // The container outlives its network.
    host.run("swarm leave --force").unwrap();
    assert_refused(host, "restart guest", "shoal network disconnect");
    host.run("network disconnect last guest").unwrap();
    host.run("start guest").unwrap();
}

#[test]
fn local_networks_follow_the_host_and_its_settings() {
    let lab = Lab::new(1).unwrap();
    let host = lab.host(1);
    on_host(host, "ip link add br-lan up type bridge; ip addr add 192.168.70.9/24 dev br-lan");
    let config = lab.folder().join("shoal.toml");
    let settings = r#"
        bridge = "br-lan"
        default_network_opts.bridge = { "com.docker.network.enable_ipv4" = "false" }
    "#;
    std::fs::write(&config, settings).unwrap();
    host.set_daemon_options(&["--config", config.to_str().unwrap()]);
    host.start().unwrap();
    load_image(&lab).unwrap();

    assert_eq!(start_container(host, "bridge"), "192.168.70.1");
    assert_eq!(on_host(host, "ip -4 -oneline addr show br-lan").lines().count(), 1);

    let bare = "--ipv4 --internal -o com.docker.network.bridge.inhibit_ipv4=true";
    host.run(&format!("network create {bare} --subnet 192.168.60.0/31 pair")).unwrap();
    assert_eq!(start_container(host, "pair"), "192.168.60.0");
    assert_eq!(start_container(host, "pair"), "192.168.60.1");

    host.run("network create --ipv6 -o com.docker.network.bridge.name=br-six six").unwrap();
    assert_eq!(start_container(host, "six"), "");
    on_host(host, "ip route delete fe80::/64 dev br-six");
    let route = || on_host(host, "ip -6 route show fe80::/64 dev br-six");
    eventually("the link-local route", SHORT, || Ok(!route().is_empty())).unwrap();
}

#[test]
fn a_wildcard_udp_server_in_a_standalone_container_on_an_overlay_replies() {
    let mut lab = joined(1, 0).unwrap();
    lab.add_client().unwrap();
    import_machine(&lab).unwrap();
    let host = lab.host(1);
    let server = format!("-v {}:/echo -e ID=alone -e PORT=80", env!("CARGO_BIN_EXE_echo_server"));
    host.run("network create -d overlay --attachable net").unwrap();
    let options = format!("--network net -p 5000:80/udp {MACHINE_MOUNT} {server}");
    host.run(&format!("run -d {options} {MACHINE_IMAGE} /echo")).unwrap();

    let socket = in_namespace(&lab.client().netns(), || Ok(UdpSocket::bind("0.0.0.0:0")?)).unwrap();
    socket.connect((host.address(), 5000)).unwrap();
    socket.set_read_timeout(Some(Duration::from_secs(1))).unwrap();
    let expected = format!("alone {} ?\n", lab.client().address());
    eventually("a reply", SHORT, || {
        let mut buffer = [0; 100];
        socket.send(b"?")?;
        let length = socket.recv(&mut buffer)?;
        Ok(buffer[..length] == *expected.as_bytes())
    })
    .unwrap();
}

/// A cluster whose nodes all have a task on the encrypted network `secret`.
fn with_tunnels(workers: usize) -> Lab {
    let lab = joined(1, workers).unwrap();
    let manager = lab.host(1);
    manager.run("network create -d overlay -o encrypted secret").unwrap();
    manager
        .run(&format!("service create -d --name db --mode global --network secret {IMAGE}"))
        .unwrap();
    manager.wait_for_running("db", 1 + workers, LONG).unwrap();
    wait_for_tunnels(manager);
    lab
}

fn wait_for_tunnels(manager: &Host) {
    eventually("the tunnels", LONG, || manager.run("network check -q secret").map(|_| true))
        .unwrap();
}

/// Waits until these nodes have no other key than that of this generation.
fn wait_for_keys(manager: &Host, nodes: &[&str], generation: &str) {
    eventually("the new keys", SHORT, || {
        for node in nodes {
            let shown =
                manager.shoal(&["node", "inspect", "--format", "{{json .}}", node])?.json()?;
            let keys = &shown["Description"]["Encryption"]["Keys"];
            let is_done = keys.as_object().is_some_and(|keys| keys.keys().eq([generation]));
            anyhow::ensure!(is_done, "{node}: {keys}");
        }
        Ok(true)
    })
    .unwrap();
}

#[test]
fn a_node_that_is_down_holds_up_no_key_rotation_and_catches_up() {
    if !testkit::is_long_run() {
        return testkit::skip("SHOAL_LONG_TESTS is not set");
    }
    let lab = with_tunnels(2);
    let manager = lab.host(1);
    lab.host(3).cut().unwrap();
    eventually("h3 to be down", LONG, || Ok(manager.run("node ls")?.contains("Down"))).unwrap();

    manager.run("swarm rotate-network-key --detach").unwrap();
    wait_for_keys(manager, &["h1", "h2"], "2");

    lab.host(3).reconnect().unwrap();
    wait_for_keys(manager, &["h1", "h2", "h3"], "2");
    wait_for_tunnels(manager);
}

#[test]
fn a_key_rotation_waits_for_a_node_whose_containers_run_without_their_daemon() {
    if !testkit::is_long_run() {
        return testkit::skip("SHOAL_LONG_TESTS is not set");
    }
    let lab = with_tunnels(1);
    let manager = lab.host(1);
    lab.host(2).kill().unwrap();
    eventually("h2 to be down", LONG, || Ok(manager.run("node ls")?.contains("Down"))).unwrap();

    manager.run("swarm rotate-network-key --detach").unwrap();
    std::thread::sleep(Duration::from_secs(15));
    eventually("the wait to be named", LONG, || {
        let refusal = manager.attempt("swarm rotate-network-key --detach")?.failure()?;
        Ok(refusal.contains("h1 is waiting for handshakes with the new key (h2)"))
    })
    .unwrap();

    lab.host(2).start().unwrap();
    wait_for_keys(manager, &["h1", "h2"], "2");
    wait_for_tunnels(manager);
}

#[test]
fn the_tunnels_use_the_key_that_has_replaced_a_damaged_one() {
    let lab = with_tunnels(1);
    let manager = lab.host(1);
    let key = lab.host(2).data_dir().join("swarm/network-keys/network-key-1");
    let published = || manager.run("node inspect --format {{.Description.Encryption.Keys}} h2");
    let before = published().unwrap();

    lab.host(2).kill().unwrap();
    std::fs::write(key, "").unwrap();
    lab.host(2).start().unwrap();
    let has_new_key = || Ok(published().is_ok_and(|it| it != before && it.contains("1:")));
    eventually("a new key", LONG, has_new_key).unwrap();
    wait_for_tunnels(manager);
}

#[test]
fn a_key_that_cannot_be_written_is_reported_and_the_rotation_names_its_node() {
    if !testkit::is_long_run() {
        return testkit::skip("SHOAL_LONG_TESTS is not set");
    }
    let lab = with_tunnels(1);
    let manager = lab.host(1);
    // A directory can't be replaced by the key's file.
    let obstacle = lab.host(2).data_dir().join("swarm/network-keys/network-key-2");
    std::fs::create_dir(&obstacle).unwrap();

    manager.run("swarm rotate-network-key --detach").unwrap();
    eventually("the cause", LONG, || {
        let status = manager.attempt("status")?.out;
        let expected = "node h2: cannot prepare the network encryption keys";
        anyhow::ensure!(status.contains(expected) && status.contains("network-key-2"), "{status}");
        Ok(true)
    })
    .unwrap();
    let wait = "h1 is waiting for handshakes with the new key (h2)";
    assert_refused(manager, "swarm rotate-network-key --detach", wait);

    std::fs::remove_dir(&obstacle).unwrap();
    wait_for_keys(manager, &["h1", "h2"], "2");
    eventually("no problems", SHORT, || manager.run("status").map(|_| true)).unwrap();
}
