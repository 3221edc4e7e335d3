//! Tests adding and removing managers: catching up, demotion, and the quorum checks.

use std::io::{Read, Write};
use std::net::UdpSocket;
use std::os::unix::net::UnixStream;

use integration::{Host, IMAGE, LONG, booted, eventually, in_namespace, joined};

#[test]
fn a_manager_with_an_empty_disk_catches_up_with_a_thousand_services() {
    let lab = booted(2).unwrap();
    let first = lab.host(1);
    let second = lab.host(2);
    first.shoal(&["swarm", "init", "--advertise-addr", first.address()]).unwrap().ok().unwrap();
    (0..1_000).for_each(|number| create_service(first, number));
    second.join(first, "manager").unwrap();
    first.wait_for_nodes(2, LONG).unwrap();
    eventually("all services on the new manager", LONG, || {
        let lines = second.shoal(&["service", "ls", "-q"])?.lines()?;
        anyhow::ensure!(lines.len() == 1_000, "{} services", lines.len());
        Ok(true)
    })
    .unwrap();
}

/// Without a process for each.
fn create_service(manager: &Host, number: usize) {
    let body = format!(
        r#"{{"Name":"s{number}","TaskTemplate":{{"ContainerSpec":{{"Image":"x/y:1"}}}},
        "Mode":{{"Replicated":{{"Replicas":0}}}}}}"#
    );
    let mut socket = UnixStream::connect(manager.socket()).unwrap();
    write!(
        socket,
        "POST /services/create HTTP/1.1\r\nHost: shoal\r\nContent-Type: application/json\r\n\
         Content-Length: {}\r\nConnection: close\r\n\r\n{body}",
        body.len()
    )
    .unwrap();
    let mut answer = String::new();
    socket.read_to_string(&mut answer).unwrap();
    assert!(answer.starts_with("HTTP/1.1 201 "), "{answer}");
}

#[test]
fn managers_are_demoted_and_removed_and_the_last_one_stays() {
    let lab = joined(3, 0).unwrap();
    let first = lab.host(1);
    let tokens = || ["manager", "worker"].map(|it| first.run(&format!("swarm join-token -q {it}")));
    let [for_managers, for_workers] = tokens().map(Result::unwrap);
    first.run("node demote h3").unwrap();
    let now = tokens().map(Result::unwrap);
    assert!(now[0] != for_managers && now[1] == for_workers, "only the managers' token changes");
    first.run("node promote h3").unwrap();
    eventually("h3 to vote again", LONG, || {
        Ok(first.run("node ls -f name=h3 --format {{.ManagerStatus}}")? == "Reachable\n")
    })
    .unwrap();
    for name in ["h2", "h3"] {
        let text = first.shoal(&["node", "demote", name]).unwrap().ok().unwrap();
        assert_eq!(text, format!("Manager {name} demoted in the swarm.\n"));
        // The next step may follow at once.
        let filter = format!("name={name}");
        let args = ["node", "ls", "--filter", &filter, "--format", "{{.ManagerStatus}}"];
        assert_eq!(first.shoal(&args).unwrap().ok().unwrap().trim(), "");
    }
    let rejected = first.shoal(&["node", "demote", "h1"]).unwrap().failure().unwrap();
    assert!(rejected.contains("last manager"), "{rejected}");

    let rejected = first.shoal(&["node", "rm", "h1"]).unwrap().failure().unwrap();
    assert!(rejected.contains("manager"), "{rejected}");
    let rejected = first.shoal(&["node", "rm", "h2"]).unwrap().failure().unwrap();
    assert!(rejected.contains("is not down"), "{rejected}");
    lab.host(3).kill().unwrap();
    eventually("h3 to be down", LONG, || {
        let args = ["node", "ls", "--filter", "name=h3", "--format", "{{.Status}}"];
        Ok(first.shoal(&args)?.ok()?.starts_with("Down"))
    })
    .unwrap();
    first.shoal(&["node", "rm", "h3"]).unwrap().ok().unwrap();
    let names = first.shoal(&["node", "ls", "--format", "{{.Hostname}}"]).unwrap();
    assert_eq!(names.lines().unwrap(), ["h1", "h2"]);

    let text = first.shoal(&["node", "promote", "h2"]).unwrap().ok().unwrap();
    assert_eq!(text, "Node h2 promoted to a manager in the swarm.\n");
    assert_eq!(first.run("node ls -f name=h2 --format {{.ManagerStatus}}").unwrap(), "Reachable\n");
}

#[test]
fn a_manager_can_vote_as_soon_as_it_has_joined() {
    let lab = booted(3).unwrap();
    let [first, second, third] = lab.hosts() else { panic!("three hosts") };
    first.shoal(&["swarm", "init", "--advertise-addr", first.address()]).unwrap().ok().unwrap();
    for host in [second, third] {
        host.join(first, "manager").unwrap();
        let state = host.shoal(&["info", "--format", "{{.Swarm.LocalNodeState}}"]).unwrap();
        assert_eq!(state.ok().unwrap().trim(), "active");
    }
    // Two of three are a majority, if both may vote.
    first.kill().unwrap();
    let args = ["service", "create", "-d", "--name", "x", "--replicas", "0", IMAGE];
    eventually("another leader", LONG, || second.shoal(&args)?.ok().map(|_| true)).unwrap();
}

#[test]
fn hosts_without_ipv4_become_a_cluster() {
    let lab = booted(2).unwrap();
    let [first, second] = lab.hosts() else { panic!("two hosts") };
    for host in lab.hosts() {
        host.inside("ip", &["-4", "addr", "flush", "dev", "eth0"]).unwrap().ok().unwrap();
    }
    let address = integration::v6_address(1);
    first.shoal(&["swarm", "init", "--advertise-addr", &address]).unwrap().ok().unwrap();
    let token = first.shoal(&["swarm", "join-token", "-q", "worker"]).unwrap().ok().unwrap();
    // IPv6 uses the default port too.
    let join = ["swarm", "join", "--token", token.trim(), &format!("[{address}]")];
    second.shoal(&join).unwrap().ok().unwrap();
    first.wait_for_nodes(2, LONG).unwrap();
}

#[test]
fn leaving_needs_force_on_a_manager_and_not_on_a_worker() {
    let lab = joined(1, 1).unwrap();
    let manager = lab.host(1);
    let worker = lab.host(2);
    let rejected = manager.shoal(&["swarm", "leave"]).unwrap().failure().unwrap();
    assert!(rejected.contains("--force"), "{rejected}");
    let text = worker.shoal(&["swarm", "leave"]).unwrap().ok().unwrap();
    assert_eq!(text, "Node left the swarm.\n");
    assert_eq!(manager.run("node inspect -f {{.Status.State}} h2").unwrap(), "down\n");
    let rejected = worker.shoal(&["swarm", "leave"]).unwrap().failure().unwrap();
    assert!(rejected.contains("not part of a swarm"), "{rejected}");
    manager.shoal(&["swarm", "leave", "--force"]).unwrap().ok().unwrap();
    let rejected = manager.shoal(&["node", "ls"]).unwrap().failure().unwrap();
    assert!(rejected.contains("swarm init"), "{rejected}");
}

#[test]
fn a_host_whose_udp_ports_are_in_use_cannot_join() {
    let lab = booted(2).unwrap();
    let first = lab.host(1);
    let second = lab.host(2);
    let take = |host: &integration::Host, port: u16| {
        let taken = in_namespace(&host.netns(), move || Ok(UdpSocket::bind(("0.0.0.0", port))?));
        taken.unwrap()
    };
    let own = format!("(PID {})", std::process::id());
    let init = ["swarm", "init", "--advertise-addr", first.address()];
    let chosen = [&init[..], &["--encryption-ports", "5001,5002"]].concat();
    let taken = take(first, 5_001);
    let rejected = first.shoal(&chosen).unwrap().failure().unwrap();
    assert!(rejected.contains("UDP port 5001") && rejected.contains(&own), "{rejected}");
    drop(taken);
    first.shoal(&chosen).unwrap().ok().unwrap();
    let info = first.shoal(&["info"]).unwrap().ok().unwrap();
    assert!(info.contains("\n  Encryption Ports: 5001, 5002\n"), "{info}");

    for port in [5_002, 4_789] {
        let taken = take(second, port);
        let rejected = second.join(first, "worker").unwrap_err().to_string();
        assert!(rejected.contains(&format!("UDP port {port}")), "{rejected}");
        assert!(rejected.contains(&own), "{rejected}");
        drop(taken);
    }
    // Nothing is left behind, and ports that the cluster doesn't use stay free.
    assert_eq!(first.shoal(&["node", "ls", "-q"]).unwrap().lines().unwrap().len(), 1);
    let other = take(second, 4_793);
    second.join(first, "worker").unwrap();
    first.wait_for_nodes(2, LONG).unwrap();
    drop(other);

    for port in ["5001", "5002"] {
        let publish = format!("{port}:80/udp");
        let args = ["service", "create", "-d", "--publish", &publish, "--name", "web", IMAGE];
        let rejected = first.shoal(&args).unwrap().failure().unwrap();
        let words = format!("port {port}/udp is reserved for the cluster's encrypted networks");
        assert!(rejected.contains(&words), "{rejected}");
    }
    // A member that starts again has its own devices on these ports.
    second.kill().unwrap();
    second.start().unwrap();
    first.wait_for_nodes(2, LONG).unwrap();
}

#[test]
fn a_demoted_leader_can_be_switched_off_and_removed_at_once() {
    // The command runs on the leader itself, and then on a follower that is left as the only voter.
    let lab = joined(3, 0).unwrap();
    let mut left: Vec<_> = lab.hosts().iter().collect();
    for asks_leader in [true, false] {
        let name = left[0].leader().unwrap();
        let leader = left.remove(left.iter().position(|host| host.name() == name).unwrap());
        let asked = if asks_leader { leader } else { left[0] };
        asked.run(&format!("node demote {name}")).unwrap();
        leader.kill().unwrap();
        left[0].run(&format!("node rm --force {name}")).unwrap();
    }
}

#[test]
fn info_prints_warnings_only_without_a_format() {
    let lab = booted(2).unwrap();
    let host = lab.host(1);
    host.run(&format!("swarm init --advertise-addr {}", host.address())).unwrap();
    lab.host(2).join(host, "manager").unwrap();
    eventually("the warning", LONG, || Ok(host.attempt("info")?.err.contains("two-manager")))
        .unwrap();

    let formatted = host.attempt("info --format json").unwrap();
    assert!(formatted.out.contains("two-manager"), "{formatted:?}");
    assert!(!formatted.err.contains("two-manager"), "{formatted:?}");
}

#[test]
fn the_leader_of_two_managers_leaves_a_working_cluster_behind() {
    let lab = joined(2, 0).unwrap();
    let [leader, other] = [1, 2].map(|number| lab.host(number));
    let warning = leader.attempt("swarm leave").unwrap().failure().unwrap();
    assert!(warning.contains("keeps the swarm running"), "{warning}");

    leader.run("swarm leave --force").unwrap();

    // This needs a quorum, and a node that is demoted and down.
    other.run("node rm h1").unwrap();
}

#[test]
fn an_excluded_manager_rejoins_while_it_cannot_renew_its_certificate() {
    if !integration::steps::sites::is_long_run() {
        return;
    }
    let lab = joined(3, 0).unwrap();
    let [leader, excluded] = [1, 3].map(|number| lab.host(number));
    excluded.stop().unwrap();
    leader.run("node demote h3").unwrap();
    leader.run("node promote h3").unwrap();

    // By this clock, every new certificate is already due for renewal.
    excluded.set_clock_offset("+80d");
    excluded.start().unwrap();

    eventually("h3 to vote again", LONG, || {
        Ok(leader.run("node ls -f name=h3 --format {{.ManagerStatus}}")? == "Reachable\n")
    })
    .unwrap();
}
