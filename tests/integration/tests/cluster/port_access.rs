//! A port is open only to those whom the user has named.

use std::net::TcpListener;

use integration::steps::ports::{FIREWALL, await_reach, nft};
use integration::steps::web::{lab_with_client, wait_for_status};
use integration::{Host, IMAGE, LONG, Lab, SHORT, eventually, in_namespace, joined};

fn start(managers: usize, workers: usize) -> Lab {
    let mut lab = joined(managers, workers).unwrap();
    lab.add_client().unwrap();
    lab
}

/// Runs the commands that a message has between backticks. `N` is the last rule that drops.
fn follow_advice(host: &Host, message: &str) {
    let commands = Vec::from_iter(message.split('`').filter(|part| part.starts_with("nft ")));
    assert!(!commands.is_empty(), "{message}");
    let last_drop = "$(nft -a list table inet wall | awk '/ drop #/ { n = $NF } END { print n }')";
    let script = commands.join("; ").replace("handle N", &format!("handle {last_drop}"));
    host.inside("sh", &["-ec", &script]).unwrap().ok().unwrap();
}

/// Replaces the firewall with one chain, which accepts established connections.
fn load_chain(host: &Host, place: &str, rules: &str) {
    let chain = format!("type filter hook {place}; ct state established accept; {rules}");
    nft(host, "add table inet wall; delete table inet wall");
    nft(host, &format!("table inet wall {{ chain only {{ {chain}; }}; }}"));
}

#[test]
fn a_list_changes_without_a_restart_and_holds_without_managers() {
    let lab = start(1, 1);
    let [manager, worker] = [1, 2].map(|number| lab.host(number));
    let client = lab.client().port_v4(0).ip();
    let ports = "-p 8080:80 -p mode=host,published=8081,target=80";
    manager
        .run(&format!(
            "service create -d --name db --mode global {ports} --port-allow {client} {IMAGE}"
        ))
        .unwrap();
    let ids = || Vec::from_iter(manager.running_tasks("db").unwrap().into_iter().map(|it| it.id));
    manager.wait_for_running("db", 2, LONG).unwrap();
    let tasks = ids();
    [8080, 8081].into_iter().for_each(|port| await_reach(&lab, worker.port_v4(port), true));
    assert!(manager.whoami(worker.port_v4(8081)).is_err());
    assert!(manager.run("service ls").unwrap().contains(&client.to_string()));

    let own = manager.port_v4(0).ip();
    manager.run(&format!("service update -q --label-add shoal.port-allow.8081={own} db")).unwrap();
    await_reach(&lab, worker.port_v4(8081), false);
    assert_eq!(ids(), tasks);

    manager.kill().unwrap();
    worker.kill().unwrap();
    nft(worker, "flush ruleset");
    worker.start().unwrap();
    eventually("the port", LONG, || manager.whoami(worker.port_v4(8081)).map(|_| true)).unwrap();
    assert!(lab.client().whoami(worker.port_v4(8081)).is_err());
}

#[test]
fn a_port_that_the_firewall_closes_is_refused_with_advice_that_works() {
    let lab = start(1, 1);
    let [manager, worker] = [1, 2].map(|number| lab.host(number));
    lab.hosts().iter().for_each(|host| nft(host, FIREWALL));

    let create = format!("service create -d --name db -p 8080:80 {IMAGE}");
    let refusal = manager.attempt(&create).unwrap().failure().unwrap();
    assert!(refusal.contains("shoal.port-allow=anyone"), "{refusal}");
    follow_advice(manager, &refusal);
    let warning = manager.attempt(&create).unwrap().err;
    assert!(warning.contains("the firewall closes port 8080/tcp on h2"), "{warning}");
    await_reach(&lab, manager.port_v4(8080), true);
    assert!(lab.client().whoami(worker.port_v4(8080)).is_err());

    let status = eventually("the problem", LONG, || {
        Ok(Some(manager.attempt("status")?.out).filter(|it| it.contains("8080/tcp of service db")))
    });
    follow_advice(worker, &status.unwrap());
    await_reach(&lab, worker.port_v4(8080), true);

    let run =
        |options: &str| worker.attempt(&format!("run -d -p 9090:80 {options} {IMAGE}")).unwrap();
    assert!(run("").failure().unwrap().contains("firewall closes port 9090/tcp"));
    assert!(run("-l shoal.ports-allow=anyone").failure().unwrap().contains("shoal.port-allow"));
    run("-l shoal.port-allow=anyone").ok().unwrap();
    await_reach(&lab, worker.port_v4(9090), true);
}

#[test]
fn a_port_that_a_chain_on_its_way_drops_is_refused_even_with_a_list() {
    let lab = start(1, 0);
    let host = lab.host(1);
    host.run("network create --subnet 172.29.0.0/24 own").unwrap();
    let late = "prerouting priority 0";
    let early = "prerouting priority -150";
    let to_own = "iif eth0 ip daddr 172.29.0.0/24 drop";
    let not_local = "iif eth0 fib daddr type != local drop";
    let only_ssh = "tcp dport { 22, 23 } accept; iif eth0 meta l4proto tcp drop";
    let cases = [
        (late, to_own, "run --network own"),
        (late, not_local, "run -l shoal.port-allow=anyone"),
        (late, not_local, "service create -l shoal.port-allow=anyone"),
        (late, only_ssh, "run"),
        (early, only_ssh, "run"),
        (early, only_ssh, "service create -l shoal.port-allow=anyone"),
    ];
    for (port, (place, rules, command)) in (8080..).zip(cases) {
        load_chain(host, place, rules);
        let command = format!("{command} -d -p {port}:80 {IMAGE}");
        let refusal = host.attempt(&command).unwrap().failure().expect(&command);
        assert!(!refusal.contains("port-allow"), "{refusal}");
        follow_advice(host, &refusal);
        host.run(&command).unwrap();
        await_reach(&lab, host.port_v4(port), true);
    }

    // Only ports that go to that subnet are closed.
    load_chain(host, late, to_own);
    host.run(&format!("run -d -p 8088:80 {IMAGE}")).unwrap();
    await_reach(&lab, host.port_v4(8088), true);
    let status = eventually("the problem", LONG, || {
        Ok(Some(host.attempt("status")?.out).filter(|it| it.contains("8080/tcp of container")))
    });
    assert!(!status.unwrap().contains("port-allow"));
}

#[test]
fn no_advice_lifts_a_ban_and_only_a_certain_drop_is_refused() {
    let lab = start(1, 0);
    let host = lab.host(1);
    let early = "prerouting priority -150";
    let client = lab.client().port_v4(0).ip();
    let cases = [
        ("input priority 0; policy drop", ""),
        ("input priority 0", "; iif eth0 drop"),
        ("forward priority 0", "; iif eth0 drop"),
        (early, "; iif eth0 drop"),
        ("prerouting priority 0", "; iif eth0 fib daddr type != local drop"),
    ];
    for (port, (place, last_rule)) in (8070..).zip(cases) {
        // As with fail2ban, the chain of bans is empty at first.
        let chain = format!("type filter hook {place}; ct state established accept; jump bans");
        nft(host, "add table inet wall; delete table inet wall");
        let chains = format!("chain bans {{ }}; chain only {{ {chain}{last_rule}; }}");
        nft(host, &format!("table inet wall {{ {chains}; }}"));
        let run = format!("run -d -p {port}:80 {IMAGE}");
        follow_advice(host, &host.attempt(&run).unwrap().failure().expect(place));
        host.run(&run).unwrap();
        await_reach(&lab, host.port_v4(port), true);
        nft(host, &format!("add rule inet wall bans ip saddr {client} drop"));
        await_reach(&lab, host.port_v4(port), false);
    }

    // As in `DOCKER-USER`, the ban and the drop share a chain. Other ports stay closed.
    load_chain(host, "forward priority 0", "counter");
    nft(host, "table inet wall { chain user { iif eth0 drop; }; chain only { jump user; }; }");
    let run = format!("run -d -p 8079:80 {IMAGE}");
    follow_advice(host, &host.attempt(&run).unwrap().failure().unwrap());
    host.run(&run).unwrap();
    await_reach(&lab, host.port_v4(8079), true);
    await_reach(&lab, host.port_v4(8070), false);
    nft(host, &format!("insert rule inet wall user ip saddr {client} drop"));
    await_reach(&lab, host.port_v4(8079), false);

    // A default drop only limits a port that its chain names.
    let for_another = "ip saddr 192.0.2.7 meta l4proto tcp ct original proto-dst 8079 accept";
    load_chain(host, "forward priority 0; policy drop", for_another);
    await_reach(&lab, host.port_v4(8070), true);
    await_reach(&lab, host.port_v4(8079), false);
    nft(
        host,
        &format!(
            "add rule inet wall only {}",
            for_another.replace("192.0.2.7", &client.to_string())
        ),
    );
    await_reach(&lab, host.port_v4(8079), true);

    // The advice names every chain, and a port that is only left open over IPv6 is refused.
    let chain = "type filter hook input priority 10; policy drop; ct state established accept";
    nft(host, &format!("table ip second {{ chain only {{ {chain}; }}; }}"));
    for (port, rule) in [(8088, "tcp dport 8088 accept"), (8089, "iif lo accept")] {
        load_chain(host, "input priority 0; policy drop", rule);
        let run = format!("run -d -p {port}:80 {IMAGE}");
        follow_advice(host, &host.attempt(&run).unwrap().failure().expect(rule));
        host.run(&run).unwrap();
        await_reach(&lab, host.port_v4(port), true);
    }
    nft(host, "delete table ip second");

    // Shoal opens a default drop by itself, and can't tell whom a named set admits.
    load_chain(host, "forward priority 0", "drop");
    let set = format!("set office {{ type ipv4_addr; elements = {{ {client} }}; }}");
    let chain = format!("type filter hook {early}; ip saddr @office accept; iif eth0 drop");
    nft(host, &format!("table inet wall {{ {set}; chain early {{ {chain}; }}; }}"));
    host.run(&format!("run -d -p 8090:80 {IMAGE}")).unwrap();
    await_reach(&lab, host.port_v4(8090), true);

    // Only the first service gets the port that is open.
    load_chain(host, "input priority 0", "tcp dport 30000 accept; iif eth0 drop");
    host.run(&format!("service create -d -p 80 {IMAGE}")).unwrap();
    eventually("its port", SHORT, || Ok(host.run("service ls")?.contains(":30000->"))).unwrap();
    for command in ["run", "service create"] {
        let refusal = host.attempt(&format!("{command} -d -p 80 {IMAGE}")).unwrap().failure();
        assert!(refusal.unwrap().contains("publish a fixed port"));
    }
}

#[test]
fn a_program_on_one_address_keeps_it_and_the_others_are_published() {
    let lab = start(1, 0);
    let host = lab.host(1);
    let listen = |port: u16| {
        in_namespace(&host.netns(), move || Ok(TcpListener::bind(("127.0.0.53", port))?))
    };
    let held = [53, 54].map(|port| listen(port).unwrap());
    host.run(&format!("service create -d --name dns -p 53:80 {IMAGE}")).unwrap();
    host.run(&format!("run -d -p 54:80 {IMAGE}")).unwrap();
    [53, 54].into_iter().for_each(|port| await_reach(&lab, host.port_v4(port), true));
    eventually("no problem", SHORT, || Ok(host.attempt("status")?.code == 0)).unwrap();

    drop(held);
    for port in [53, 54] {
        assert!(host.whoami(([127, 0, 0, 53], port).into()).is_err());
        listen(port).expect("the program can restart");
    }
}

#[test]
fn a_private_site_is_served_to_private_and_attached_networks_and_no_port_bypasses_its_list() {
    let lab = lab_with_client(1, 0);
    let host = lab.host(1);
    let ip = |host: &Host, line: &str| {
        host.inside("ip", &Vec::from_iter(line.split(' '))).unwrap().ok().unwrap()
    };
    ip(lab.client(), "address add 203.0.113.5/32 dev eth0");
    ip(host, "route add 203.0.113.5/32 dev eth0");
    host.run(&format!("service create -d --name wiki --http wiki.internal:80 {IMAGE}")).unwrap();

    let from_afar = "--interface 203.0.113.5 https://wiki.internal/";
    wait_for_status(&lab, host, "https://wiki.internal/", "200");
    wait_for_status(&lab, host, from_afar, "403");
    ip(host, "address add 203.0.113.1/24 dev eth0");
    wait_for_status(&lab, host, from_afar, "200");

    let warning = host.attempt("service update -d --publish-add 8081:80 wiki").unwrap().err;
    assert!(warning.contains("8081/tcp is open only to private networks"), "{warning}");
    let url = format!("http://{}:8081/", host.address());
    let reaches = |source: &str| {
        let args = ["-sS", "--noproxy", "*", "-m", "1", "--interface", source, &url];
        lab.client().inside("curl", &args).map(|output| output.code == 0)
    };
    ip(lab.client(), "address add 198.51.100.5/32 dev eth0");
    ip(host, "route add 198.51.100.5/32 dev eth0");
    eventually("the port", LONG, || reaches("203.0.113.5")).unwrap();
    assert!(!reaches("198.51.100.5").unwrap());
    assert!(host.run("service ls").unwrap().contains("*:8081->80/tcp from private networks"));
    let public = "--label-add shoal.http=192.0.2.9:80 --label-add shoal.http-allow=10.0.0.0/8";
    let refusal = host.attempt(&format!("service update -d {public} wiki")).unwrap();
    assert!(refusal.failure().unwrap().contains("would bypass"));
    host.run("service update -d --label-rm shoal.http wiki").unwrap();
    for audience in ["only to private networks", "to every source", "only to private networks"] {
        let warning = host.attempt("service rollback -d wiki").unwrap().err;
        assert!(warning.contains(&format!("8081/tcp is open {audience}")), "{warning}");
    }
    host.run("service update -d --publish-rm 80 wiki").unwrap();

    host.run("service update -d --label-add shoal.http-allow=10.0.0.0/8 wiki").unwrap();
    let refusal = host.attempt("service update -d --publish-add 8080:80 wiki").unwrap();
    assert!(refusal.failure().unwrap().contains("would bypass"));
    host.run("service update -d --publish-add 8080:80 --port-allow 10.0.0.0/8 wiki").unwrap();
    host.attempt("service update -d --port-allow off wiki").unwrap().failure().unwrap();
}
