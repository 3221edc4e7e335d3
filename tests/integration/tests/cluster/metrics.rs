//! Tests a node's metrics, and the tunnels that `network inspect` shows.

use std::net::{SocketAddr, TcpListener, UdpSocket};

use anyhow::Result;
use integration::steps::metrics::{PORT, Scrape, send_request};
use integration::{Host, IMAGE, LONG, Lab, SHORT, Task, eventually, in_namespace, joined};
use serde_json::Value;

/// Two nodes that serve metrics and encrypt in user space.
fn measured() -> Lab {
    let lab = joined(1, 1).unwrap();
    let at = format!("0.0.0.0:{PORT}");
    for host in lab.hosts() {
        host.stop().unwrap();
        host.set_daemon_options(&["--metrics-addr", &at, "--encryption", "user-space"]);
        host.start().unwrap();
    }
    lab.host(1).wait_for_nodes(2, LONG).unwrap();
    for host in lab.hosts() {
        eventually("the membership goes on", SHORT, || {
            Ok(Scrape::of(lab.host(1), host)?.has_any("swarm_node_info{"))
        })
        .unwrap();
    }
    lab
}

fn run(host: &Host, words: &[&str]) -> String {
    host.shoal(words).unwrap().ok().unwrap()
}

fn inspect(host: &Host, network: &str) -> Value {
    let shown = host.shoal(&["network", "inspect", network]).unwrap().json().unwrap();
    shown[0].clone()
}

/// Creates a network with a task on each node, and sends traffic between them.
fn connected(lab: &Lab) -> Vec<Task> {
    let manager = lab.host(1);
    run(manager, &["network", "create", "-d", "overlay", "-o", "encrypted", "back"]);
    let words = ["--name", "db", "--network", "back", "--mode", "global"];
    run(manager, &[&["service", "create", "-d"], &words[..], &[IMAGE]].concat());
    let tasks = manager.wait_for_running("db", 2, LONG).unwrap();
    for (from, to) in [(1, 2), (2, 1)] {
        let from = lab.host(from);
        let to = lab.host(to);
        eventually("a handshake is told", LONG, || {
            let scrape = Scrape::of(to, from)?;
            let labels = [("peer", to.name()), ("generation", "1")];
            let at = scrape.value("shoal_tunnel_peer_last_handshake_timestamp_seconds", &labels);
            let used = scrape.value("shoal_tunnel_peer_in_use", &labels);
            Ok(at.is_some_and(|at| at > 1_600_000_000.0) && used == Some(1.0))
        })
        .unwrap();
    }
    tasks
}

fn traffic(lab: &Lab, from: usize, to: usize) -> (f64, f64) {
    let from = lab.host(from);
    let to = lab.host(to);
    let scrape = Scrape::of(to, from).unwrap();
    let labels = [("peer", to.name()), ("generation", "1")];
    let of = |name: &str| scrape.value(name, &labels).unwrap();
    (of("shoal_tunnel_peer_sent_bytes_total"), of("shoal_tunnel_peer_received_bytes_total"))
}

#[test]
fn a_scrape_has_tunnel_and_cluster_metrics() {
    let lab = measured();
    let manager = lab.host(1);
    let worker = lab.host(2);
    let alone = Scrape::of(manager, worker).unwrap();
    assert!(!alone.has_any("shoal_tunnel_"), "{}", alone.0);
    assert!(!alone.has_any("swarm_manager_"), "a worker knows nothing of it: {}", alone.0);
    assert_eq!(alone.value("swarm_node_manager", &[]), Some(0.0));
    assert!(run(worker, &["info"]).contains(&format!("Metrics Address: 0.0.0.0:{PORT}\n")));

    let tasks = connected(&lab);
    let first = tasks.iter().find(|task| task.node == manager.name()).unwrap();
    let before = (traffic(&lab, 1, 2), traffic(&lab, 2, 1));
    let name = "the address of the service";
    let vip =
        eventually(name, SHORT, || Ok(Some(manager.resolve(&first.id, "a", "db")?[0]))).unwrap();
    for _ in 0..40 {
        lab.whoami_from(first, SocketAddr::new(vip, 80)).unwrap();
    }
    eventually("both ends count what was sent", SHORT, || {
        let now = (traffic(&lab, 1, 2), traffic(&lab, 2, 1));
        let grown = |now: (f64, f64), before: (f64, f64)| {
            now.0 - before.0 > 5_000.0 && now.1 - before.1 > 5_000.0
        };
        Ok(grown(now.0, before.0) && grown(now.1, before.1))
    })
    .unwrap();

    let scrape = Scrape::of(worker, manager).unwrap();
    let of = |name: &str, labels: &[(&str, &str)]| scrape.value(name, labels);
    assert_eq!(of("shoal_encryption_info", &[("backend", "user-space")]), Some(1.0));
    assert_eq!(of("shoal_encryption_key_generation", &[]), Some(1.0));
    assert_eq!(of("shoal_tunnel_up", &[("generation", "1")]), Some(1.0));
    assert_eq!(of("swarm_node_manager", &[]), Some(1.0));
    assert_eq!(of("swarm_manager_leader", &[]), Some(1.0));
    assert_eq!(of("swarm_manager_nodes", &[("state", "ready")]), Some(2.0));
    assert_eq!(of("swarm_manager_nodes", &[("state", "down")]), Some(0.0));
    assert_eq!(of("swarm_manager_tasks_total", &[("state", "running")]), Some(2.0));
    assert_eq!(of("swarm_manager_services_total", &[]), Some(1.0));
    assert_eq!(of("swarm_manager_networks_total", &[]), Some(2.0));
    let id = run(manager, &["info", "--format", "{{.Swarm.NodeID}}"]);
    assert_eq!(of("swarm_node_info", &[("node_id", id.trim())]), Some(1.0));

    run(manager, &["service", "rm", "db"]);
    for host in lab.hosts() {
        eventually("nothing is told of a peer that is gone", LONG, || {
            Ok(!Scrape::of(manager, host)?.has_any("shoal_tunnel_peer_"))
        })
        .unwrap();
    }
}

/// Builds an unencrypted VXLAN packet for a network that requires encryption.
fn clear_packet(vni: u32) -> Vec<u8> {
    let mut packet = vec![8, 0, 0, 0];
    packet.extend((vni << 8).to_be_bytes());
    packet.extend([0; 60]);
    packet
}

fn send(from: &Host, to: SocketAddr, packet: Vec<u8>) {
    in_namespace(&from.netns(), move || {
        let socket = UdpSocket::bind("0.0.0.0:0")?;
        // The send can fail when the host's own rules drop the packet.
        let _ = socket.send_to(&packet, to);
        Ok(())
    })
    .unwrap();
}

#[test]
fn drops_are_counted_by_cause_and_cleartext_packets_by_direction() {
    let lab = measured();
    let near = lab.host(1);
    let far = lab.host(2);
    connected(&lab);
    let to = |port: u16| SocketAddr::new(far.address().parse().unwrap(), port);
    for port in [4793, 4794] {
        for _ in 0..5 {
            send(near, to(port), vec![9; 40]);
        }
    }
    eventually("what is no message is counted", SHORT, || {
        let labels = [("generation", "1"), ("cause", "garbage")];
        let count = Scrape::of(near, far)?.value("shoal_tunnel_dropped_packets_total", &labels);
        Ok(count == Some(5.0))
    })
    .unwrap();

    let vni = near.vni("back").unwrap();
    let clear = |host: &Host, direction: &str| -> Result<Option<f64>> {
        let labels = [("direction", direction)];
        let scrape = Scrape::of(near, host)?;
        Ok(scrape.value("shoal_encryption_clear_text_packets_total", &labels))
    };
    assert_eq!(clear(near, "out").unwrap(), Some(0.0));
    for _ in 0..3 {
        send(near, to(4789), clear_packet(vni));
    }
    eventually("packets in clear are counted", SHORT, || Ok(clear(near, "out")? == Some(3.0)))
        .unwrap();
    assert_eq!(clear(far, "in").unwrap(), Some(0.0), "they did not leave");
}

#[test]
fn network_inspect_shows_the_tunnels_of_the_local_node() {
    let lab = measured();
    connected(&lab);
    for (own, peer) in [(1, 2), (2, 1)] {
        let own = lab.host(own);
        let peer = lab.host(peer);
        // Nodes probe their paths to each other automatically.
        let shown = eventually("bytes are counted", SHORT, || {
            let shown = inspect(own, "back");
            let count = |field: &str| shown["Tunnels"][0][field].as_u64();
            let any = count("SentBytes") > Some(0) && count("ReceivedBytes") > Some(0);
            Ok(any.then_some(shown))
        })
        .unwrap();
        let tunnels = shown["Tunnels"].as_array().unwrap();
        assert_eq!(tunnels.len(), 1, "{shown}");
        let tunnel = &tunnels[0];
        assert_eq!(tunnel["Name"], peer.name());
        assert_eq!(tunnel["IP"], peer.address());
        let id = run(peer, &["info", "--format", "{{.Swarm.NodeID}}"]);
        assert_eq!(tunnel["NodeID"], id.trim());
        assert_eq!(
            (&tunnel["Encryption"], &tunnel["Generation"]),
            (&"user-space".into(), &1.into())
        );
        assert!(tunnel["HandshakeAgeMs"].as_u64().unwrap() < 180_000, "{tunnel}");
        assert_eq!(tunnel["Problem"], "");
        let format = "{{range .Tunnels}}{{.Name}} {{.Generation}}{{end}}";
        let line = run(own, &["network", "inspect", "--format", format, "back"]);
        assert_eq!(line.trim(), format!("{} 1", peer.name()));
    }
    let plain = inspect(lab.host(1), "ingress");
    assert!(plain.get("Tunnels").is_none(), "{plain}");
}

#[test]
fn an_unavailable_address_is_rejected_with_its_setting() {
    let lab = Lab::new(1).unwrap();
    let host = lab.host(1);
    let file = host.folder().join("shoal.toml");
    std::fs::write(&file, "metrics_addr = \"localhost:9323\"\n").unwrap();
    let standby = in_namespace(&host.netns(), || Ok(TcpListener::bind(("127.0.0.1", PORT))?));
    let taken = format!("127.0.0.1:{PORT}");
    for (options, words) in [
        (["--metrics-addr", "9323"], "--metrics-addr: `9323` is not an IP address and a port"),
        (["--config", file.to_str().unwrap()], "metrics_addr: `localhost:9323` is not an IP"),
        (["--metrics-addr", &taken], "--metrics-addr 127.0.0.1:9323: cannot listen: Address"),
        (["--metrics-addr", "192.0.2.99:1"], "--metrics-addr 192.0.2.99:1: cannot listen: Cannot"),
    ] {
        host.set_daemon_options(&options);
        host.spawn().unwrap();
        eventually("the daemon ends", SHORT, || Ok(host.exit_status()?.is_some())).unwrap();
        assert!(host.log_tail(3).contains(words), "{words}\n{}", host.log_tail(3));
    }
    drop(standby);
    host.set_daemon_options(&["--metrics-addr", &taken]);
    host.start().unwrap();
    let to: SocketAddr = taken.parse().unwrap();
    let get = send_request(host, to, "GET /metrics HTTP/1.1\r\nHost: x\r\n\r\n").unwrap();
    assert!(get.contains("\nshoal_build_info{version="), "{get}");
    assert!(!get.contains("swarm_"), "it is in no cluster: {get}");
    let other = send_request(host, to, "GET /debug HTTP/1.1\r\nHost: x\r\n\r\n").unwrap();
    assert!(other.starts_with("HTTP/1.1 404"), "{other}");
    assert!(host.log().contains("serving metrics"), "{}", host.log());
}
