//! Tests `swarm init` and `swarm join` with forwarded, mistyped and unusable addresses.

use std::net::TcpListener;

use integration::steps::cli::run;
use integration::{BackgroundCommand, Host, LONG, booted, eventually, in_namespace};

/// Forwards port 5000 to port 4000 for other hosts only, like a router without hairpin NAT. Returns
/// the options for that.
fn forward_port(host: &Host) -> String {
    let rules = "add table ip router; \
        add chain ip router inbound { type nat hook prerouting priority -101; }; \
        add rule ip router inbound tcp dport 5000 redirect to :4000";
    host.inside("nft", &[rules]).unwrap().ok().unwrap();
    format!("--listen-addr 0.0.0.0:4000 --advertise-addr {}:5000", host.address())
}

fn join_command(manager: &Host, role: &str) -> String {
    format!("swarm join --token {}", run(manager, &format!("swarm join-token -q {role}")))
}

fn local_state(host: &Host) -> String {
    run(host, "info --format {{.Swarm.LocalNodeState}}")
}

#[test]
fn a_mistyped_address_gives_a_working_manager_and_can_be_corrected() {
    let lab = booted(2).unwrap();
    let [manager, worker] = [1, 2].map(|number| lab.host(number));

    let init = manager.attempt("swarm init --advertise-addr 10.245.0.1").unwrap();
    for text in ["10.245.0.1", "10.254.0.1 on eth0", "swarm set-address"] {
        assert!(init.code == 0 && init.err.contains(text), "{init:?}");
    }
    assert_eq!(run(manager, "node ls --format {{.Status}}"), "Ready");

    // A rotation makes the worker call the leader by its advertised address.
    worker.join(manager, "worker").unwrap();
    run(manager, "swarm ca --rotate -q");
    assert_eq!(run(manager, "node inspect -f {{.Status.Addr}} h2"), worker.address());

    let corrected = manager.attempt("swarm set-address 10.254.0.1:2377").unwrap();
    assert!(corrected.code == 0 && corrected.err.is_empty(), "{corrected:?}");
    assert!(run(manager, "swarm join-token worker").contains("10.254.0.1:2377"));
}

#[test]
fn managers_with_forwarded_ports_lead_after_a_promotion_and_a_restart() {
    let lab = booted(2).unwrap();
    let [first, second] = [1, 2].map(|number| lab.host(number));
    run(first, &format!("swarm init {}", forward_port(first)));
    let join = join_command(first, "worker");
    run(second, &format!("{join} {} {}:5000", forward_port(second), first.address()));

    run(first, "node promote h2");
    run(first, "node demote h1");
    second.stop().unwrap();
    second.start().unwrap();

    eventually("a session with itself", LONG, || Ok(local_state(second) == "active")).unwrap();
    second.wait_for_nodes(2, LONG).unwrap();
}

fn take_manager_port(host: &Host) -> TcpListener {
    in_namespace(&host.netns(), || Ok(TcpListener::bind("0.0.0.0:2377")?)).unwrap()
}

fn assert_fails_cleanly(host: &Host, command: &str, reason: &str) {
    let error = host.attempt(command).unwrap().failure().unwrap();
    assert!(error.contains(reason), "{error}");
    assert_eq!(local_state(host), "inactive");
}

#[test]
fn a_failed_init_or_join_leaves_nothing_behind() {
    let lab = booted(2).unwrap();
    let [first, second] = [1, 2].map(|number| lab.host(number));
    let earlier_log = first.data_dir().join("swarm/raft/log");
    std::fs::create_dir_all(earlier_log.parent().unwrap()).unwrap();
    std::fs::write(&earlier_log, "").unwrap();

    let taken = take_manager_port(first);
    assert_fails_cleanly(first, "swarm init", "cannot listen");
    assert!(earlier_log.exists());
    drop(taken);
    run(first, "swarm init");

    let join = format!("{} {}", join_command(first, "manager"), first.address());
    let taken = take_manager_port(second);
    assert_fails_cleanly(second, &join, "cannot listen");
    assert_eq!(run(first, "node ls --format {{.Hostname}}"), "h1");
    drop(taken);

    assert_fails_cleanly(second, &format!("{join}:2378"), "cannot connect to manager");
    run(second, &join);
}

#[test]
fn an_interrupted_join_says_how_to_cancel_it() {
    let lab = booted(2).unwrap();
    let [manager, host] = [1, 2].map(|number| lab.host(number));
    run(manager, "swarm init");
    let silent = take_manager_port(host);
    let join = format!("{} {}", join_command(manager, "worker"), host.address());

    let command = BackgroundCommand::start(host, &join, "").unwrap();
    let _connection = silent.accept().unwrap();
    command.interrupt().unwrap();

    let output = command.finish(|| Ok(())).unwrap();
    assert!(output.err.contains("swarm leave --force"), "{output:?}");
}
