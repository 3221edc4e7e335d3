//! Tests network paths between nodes: unreachable peers, and what `network check` reports about
//! them.

use std::collections::BTreeSet;
use std::net::{IpAddr, SocketAddr, TcpListener};

use integration::{Host, IMAGE, LONG, Lab, SHORT, Task, eventually, in_namespace, joined};

/// The managers' port.
const API: &str = "2377";
fn create(host: &Host, words: &[&str]) {
    let args = [&["service", "create", "-d"], words, &[IMAGE]].concat();
    host.shoal(&args).unwrap().ok().unwrap();
}

fn of<'a>(tasks: &'a [Task], host: &Host) -> &'a Task {
    tasks.iter().find(|task| task.node == host.name()).unwrap()
}

fn addresses(lab: &Lab, task: &Task, name: &str) -> Vec<IpAddr> {
    eventually(name, SHORT, || Ok(Some(lab.host_of(task).resolve(&task.id, "a", name)?))).unwrap()
}

/// A network with a server and a client on each node.
fn with_services(managers: usize, workers: usize) -> (Lab, Vec<Task>, Vec<Task>) {
    let lab = joined(managers, workers).unwrap();
    let manager = lab.host(1);
    let count = managers + workers;
    manager.shoal(&["network", "create", "-d", "overlay", "back"]).unwrap().ok().unwrap();
    create(manager, &["--name", "db", "--network", "back", "--mode", "global"]);
    create(manager, &["--name", "web", "--network", "back", "--mode", "global"]);
    let servers = manager.wait_for_running("db", count, LONG).unwrap();
    let clients = manager.wait_for_running("web", count, LONG).unwrap();
    lab.settle().unwrap();
    (lab, servers, clients)
}

#[test]
fn a_node_that_hears_no_manager_keeps_its_connections_from_a_peer_that_does_not_answer() {
    let (lab, servers, clients) = with_services(1, 2);
    let cut = lab.host(2);
    let dead = lab.host(3);
    let client = of(&clients, cut);
    let vip = SocketAddr::new(addresses(&lab, client, "db")[0], 80);
    let [own, gone] = [cut, dead].map(|host| of(&servers, host).name.clone());
    let reached = |client: &Task, count: usize| -> anyhow::Result<BTreeSet<String>> {
        (0..count).map(|_| Ok(lab.whoami_from(client, vip)?.task)).collect()
    };
    eventually("every task is reached", SHORT, || Ok(reached(client, 20)?.len() == 3)).unwrap();
    // The node can't reach the managers, but can reach the other nodes.
    let rule = ["pref", "1", "ipproto", "tcp", "dport", API, "blackhole"];
    cut.inside("ip", &[&["rule", "add"], &rule[..]].concat()).unwrap().ok().unwrap();
    // The managers' packets still arrive, and say whom to spare.
    let other = of(&clients, lab.host(1));
    eventually("others spare it", SHORT, || Ok(!reached(other, 30)?.contains(&own))).unwrap();
    dead.cut().unwrap();
    eventually("no connection goes to the dead peer", LONG, || {
        let seen = reached(client, 30)?;
        anyhow::ensure!(seen.len() == 2 && !seen.contains(&gone), "{seen:?}\n{}", cut.log_tail(30));
        Ok(true)
    })
    .unwrap();
    assert_eq!(addresses(&lab, client, "tasks.db").len(), 2, "its address is not given out");

    dead.reconnect().unwrap();
    cut.inside("ip", &[&["rule", "del"], &rule[..]].concat()).unwrap().ok().unwrap();
    lab.host(1).wait_for_nodes(3, LONG).unwrap();
    eventually("every task is reached again", LONG, || Ok(reached(client, 20)?.len() == 3))
        .unwrap();
}

#[test]
fn a_node_avoids_a_peer_that_it_cannot_reach_although_the_managers_can() {
    let (lab, _, clients) = with_services(1, 1);
    let client = of(&clients, lab.host(1));
    let vip = SocketAddr::new(addresses(&lab, client, "db")[0], 80);
    let wait_for_backends = |count: usize| {
        let has_count = || Ok(addresses(&lab, client, "tasks.db").len() == count);
        eventually(&format!("{count} backends"), SHORT, has_count).unwrap();
    };
    let block = |verb: &str| {
        let rule = ["rule", verb, "pref", "1", "ipproto", "udp", "dport", "4789", "blackhole"];
        lab.host(2).inside("ip", &rule).unwrap().ok().unwrap();
    };
    wait_for_backends(2);

    block("add");
    let blocked = std::time::Instant::now();
    wait_for_backends(1);
    println!("the peer was avoided after {:?}", blocked.elapsed());
    for _ in 0..20 {
        lab.whoami_from(client, vip).unwrap();
    }

    block("del");
    wait_for_backends(2);
}

/// Exit code, standard output and error of a check.
fn check(host: &Host, words: &[&str]) -> (i32, String, String) {
    let answer = host.shoal(&[&["network", "check"], words].concat()).unwrap();
    (answer.code, answer.out, answer.err)
}

fn problems(host: &Host) -> String {
    let format = "{{range .Peers}}{{range .Problems}}{{.}};{{end}}{{end}}";
    let words = ["network", "inspect", "--verbose", "--format", format, "back"];
    host.shoal(&words).unwrap().ok().unwrap().trim().to_owned()
}

/// Returns the service's reason, as `service ls` shows it.
fn reason(host: &Host, service: &str) -> String {
    let format = "{{.Name}} {{.Reason}}";
    let all = host.shoal(&["service", "ls", "--format", format]).unwrap().ok().unwrap();
    all.lines().find(|line| line.starts_with(service)).unwrap().to_owned()
}

fn conditions(host: &Host, node: &str) -> String {
    let format = "{{.Hostname}} {{.Conditions}}";
    let all = host.shoal(&["node", "ls", "--format", format]).unwrap().ok().unwrap();
    all.lines().find(|line| line.starts_with(node)).unwrap().to_owned()
}

#[test]
fn network_check_explains_problems_between_nodes() {
    let (lab, ..) = with_services(1, 2);
    let manager = lab.host(1);
    let (code, table, error) = check(manager, &[]);
    assert_eq!(code, 0, "{table}\n{error}");
    // Two networks, three nodes, two peers each, plus the header.
    assert_eq!(table.lines().count(), 13, "{table}");
    assert!(table.lines().skip(1).all(|line| line.ends_with("ok")), "{table}");
    assert_eq!(check(manager, &["-q"]), (0, String::new(), String::new()));
    let (code, _, error) = check(manager, &["nonesuch"]);
    assert_eq!(code, 1);
    assert!(error.contains("nonesuch"), "{error}");

    let narrow = lab.host(3);
    let deaf = lab.host(2);
    narrow.limit_mtu(1_400).unwrap();
    let (code, json, error) = check(manager, &["--format", "json", "back"]);
    assert_eq!(code, 1, "{json}");
    assert!(error.contains("found 4 network problems"), "{error}");
    let bad: Vec<&str> = json.lines().filter(|line| line.contains("wrong MTU")).collect();
    assert_eq!(bad.len(), 4, "{json}");
    // A bridge accepts four bytes more than its port's MTU, for a VLAN tag.
    assert!(bad.iter().all(|line| line.contains("packets over 1354 bytes are dropped")), "{json}");
    narrow.limit_mtu(1_500).unwrap();

    let rule = ["pref", "1", "ipproto", "udp", "dport", "4789", "blackhole"];
    deaf.inside("ip", &[&["rule", "add"], &rule[..]].concat()).unwrap().ok().unwrap();
    let (code, words, _) = check(manager, &["-q", "back"]);
    assert_eq!(code, 1);
    assert_eq!(words.lines().count(), 4, "{words}");
    let expected = "back: h2 -> h1: no response: UDP port 4789 is blocked between";
    assert!(words.contains(expected), "{words}");
    eventually("the node says so by itself", LONG, || {
        Ok(conditions(manager, "h2").contains("no response over the data path"))
    })
    .unwrap();
    eventually("and so does the network", LONG, || Ok(!problems(manager).is_empty())).unwrap();
    let expected = "not reachable from every node: h1 - h2 (back): no response over the data path";
    eventually("and its services", SHORT, || {
        let output = reason(manager, "db");
        anyhow::ensure!(output.contains(expected), "{output} / {}", problems(manager));
        Ok(true)
    })
    .unwrap();
    eventually("one problem for all of it", SHORT, || {
        let status = manager.attempt("status")?.out;
        let expected = "between node h2 and h1, h3 over UDP port 4789; this affects services";
        anyhow::ensure!(status.starts_with("1 problem:") && status.contains(expected), "{status}");
        Ok(true)
    })
    .unwrap();
    deaf.inside("ip", &[&["rule", "del"], &rule[..]].concat()).unwrap().ok().unwrap();
    eventually("nothing is said any more", LONG, || {
        Ok(!conditions(manager, "h2").contains("over the data path")
            && problems(manager).is_empty()
            && !reason(manager, "db").contains("not reachable"))
    })
    .unwrap();
    assert_eq!(check(manager, &["-q"]).0, 0);

    narrow.kill().unwrap();
    eventually("a node without a daemon is said to be away", LONG, || {
        let (code, words, _) = check(manager, &["-q", "back"]);
        Ok(code == 1
            && (words.contains("h3: it is down")
                || words.contains("h3: it disconnected from the managers")
                || words.contains("h3: it is not connected to the managers")))
    })
    .unwrap();
}

#[test]
fn a_port_in_use_on_a_host_is_shown_on_the_node_and_the_service() {
    let mut lab = joined(1, 2).unwrap();
    lab.add_client().unwrap();
    let manager = lab.host(1);
    let taken = lab.host(2);
    let held = in_namespace(&taken.netns(), || Ok(TcpListener::bind("0.0.0.0:8080")?)).unwrap();
    create(manager, &["--name", "web", "-p", "8080:80", "--replicas", "3"]);
    create(manager, &["--name", "quiet", "--replicas", "1"]);
    manager.wait_for_running("web", 3, LONG).unwrap();
    let expected = "8080/tcp on h2";
    eventually("the port on its service", LONG, || Ok(reason(manager, "web").contains(expected)))
        .unwrap();
    assert!(conditions(manager, "h2").contains("port 8080/tcp is in use by a host process"));
    assert!(!reason(manager, "quiet").contains("8080"));
    let inspected = manager.shoal(&["service", "inspect", "web"]).unwrap().json().unwrap();
    assert_eq!(inspected[0]["Reasons"][0]["Code"], "port-taken");
    eventually("the others answer", SHORT, || {
        lab.client().whoami(manager.port_v4(8080)).map(|_| true)
    })
    .unwrap();

    // The process gets its port back after a restart, also if the daemon has started before it.
    drop(held);
    taken.kill().unwrap();
    taken.start().unwrap();
    lab.settle().unwrap();
    assert!(lab.client().whoami(taken.port_v4(8080)).is_err());
    let held = in_namespace(&taken.netns(), || Ok(TcpListener::bind("0.0.0.0:8080")?)).unwrap();

    drop(held);
    eventually("the command that takes the port", LONG, || {
        Ok(manager.attempt("status")?.out.contains("shoal service update --force web"))
    })
    .unwrap();
    manager.run("service update -d --force web").unwrap();
    eventually("the node answers", LONG, || {
        Ok(lab.client().whoami(taken.port_v4(8080)).is_ok()
            && !reason(manager, "web").contains("8080"))
    })
    .unwrap();
}

#[test]
fn a_firewall_reload_leaves_no_wrong_path_mtu_between_ipv6_nodes() {
    let lab = integration::booted(2).unwrap();
    let [manager, worker] = [1, 2].map(|number| lab.host(number));
    let [first, second] = [1, 2].map(integration::v6_address);
    manager.run(&format!("swarm init --advertise-addr {first}")).unwrap();
    let token = manager.run("swarm join-token -q worker").unwrap();
    let join = format!("swarm join --advertise-addr {second} --token {token} [{first}]:2377");
    worker.run(&join).unwrap();
    integration::load_image(&lab).unwrap();
    manager.run(&format!("service create --name web -p 8080:80/udp {IMAGE}")).unwrap();
    let has_limit = || {
        let route = worker.inside("ip", &["route", "get", &first])?.ok()?;
        anyhow::Ok(route.contains(" mtu "))
    };

    // The datagram fits the link, but not the mesh.
    worker.freeze().unwrap();
    worker.inside("nft", &["flush", "ruleset"]).unwrap().ok().unwrap();
    let socket = in_namespace(&worker.netns(), || Ok(std::net::UdpSocket::bind("[::]:0")?));
    let socket = socket.unwrap();
    eventually("the mesh's MTU to be learned", SHORT, || {
        socket.send_to(&[0; 1_440], format!("[{first}]:8080"))?;
        has_limit()
    })
    .unwrap();

    worker.thaw().unwrap();
    eventually("the repair", SHORT, || Ok(!has_limit()?)).unwrap();
}
