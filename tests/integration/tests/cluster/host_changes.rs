//! Tests hosts that get a new address, are cloned, shut down, or stay down.

use std::process::Command;

use anyhow::ensure;
use integration::steps::busybox::create;
use integration::{Host, IMAGE, LONG, booted, containers, eventually, joined, load_image};

/// Replaces the host's IPv4 address.
fn move_to(host: &Host, address: &str) {
    host.inside("ip", &["-4", "addr", "flush", "dev", "eth0"]).unwrap().ok().unwrap();
    let address = format!("{address}/24");
    host.inside("ip", &["addr", "add", &address, "dev", "eth0"]).unwrap().ok().unwrap();
}

fn wait_for_output(host: &Host, command: &str, text: &str) {
    eventually(&format!("`{command}` to show {text}"), LONG, || {
        let output = host.attempt(command)?;
        ensure!(output.out.contains(text), "{output:?}");
        Ok(true)
    })
    .unwrap();
}

#[test]
fn a_lone_manager_follows_its_interface_and_keeps_its_tasks() {
    let lab = booted(1).unwrap();
    let host = lab.host(1);
    host.run("swarm init").unwrap();
    load_image(&lab).unwrap();
    host.run(&format!("service create -d --name web {IMAGE}")).unwrap();
    host.wait_for_running("web", 1, LONG).unwrap();
    let before = containers(host).unwrap();
    // A VPN has the host's only address while the real interface waits for its lease.
    let ip = |line: &str| host.inside("ip", &line.split(' ').collect::<Vec<_>>())?.ok();
    eventually("the interface to be recorded", LONG, || {
        Ok(host.data_dir().join("swarm/interface").exists())
    })
    .unwrap();
    ip("link add vpn0 up type bridge").unwrap();
    ip("addr add 100.64.0.1/32 dev vpn0").unwrap();
    ip("-4 addr flush dev eth0").unwrap();
    wait_for_output(host, "node ls", "does not have its address 10.254.0.1");
    move_to(host, "10.254.0.77");
    wait_for_output(host, "swarm join-token worker", "10.254.0.77:2377");
    wait_for_output(host, "node inspect -f {{.ManagerStatus.Addr}} self", "10.254.0.77:2377");
    host.run("service scale -d web=2").unwrap();
    host.wait_for_running("web", 2, LONG).unwrap();
    assert!(containers(host).unwrap().is_superset(&before));
}

#[test]
fn a_manager_that_lost_its_given_address_votes_again_after_one_command() {
    let lab = joined(3, 0).unwrap();
    let [first, second, moved] = lab.hosts() else { unreachable!() };
    move_to(moved, "10.254.0.77");
    wait_for_output(first, "status", "does not have its address");
    let error = moved.attempt("swarm set-address 10.254.0.78").unwrap().failure().unwrap();
    assert!(error.contains("does not have the address"), "{error}");
    moved.run("swarm set-address 10.254.0.77").unwrap();
    wait_for_output(first, "status", "No problems.");
    second.kill().unwrap();
    eventually("a write with its vote", LONG, || {
        moved.run("node update --label-add moved=yes self").map(|_| true)
    })
    .unwrap();
}

#[test]
fn a_manager_that_returns_with_an_older_disk_catches_up() {
    let lab = joined(3, 0).unwrap();
    let [first, second, restored] = lab.hosts() else { unreachable!() };
    let swarm = restored.data_dir().join("swarm");
    let older = lab.folder().join("older");
    restored.stop().unwrap();
    assert!(Command::new("cp").arg("-a").args([&swarm, &older]).status().unwrap().success());
    restored.start().unwrap();
    let label = |host: &Host, value: u32| {
        let command = format!("node update --label-add value={value} self");
        eventually("a write", LONG, || host.run(&command).map(|_| true)).unwrap();
    };
    // With the second manager gone, each write needs the restored one.
    second.stop().unwrap();
    (1..5).for_each(|value| label(first, value));
    second.start().unwrap();
    wait_for_output(first, "status", "No problems.");
    restored.kill().unwrap();
    std::fs::rename(&swarm, lab.folder().join("newer")).unwrap();
    std::fs::rename(older, swarm).unwrap();
    // If both others could vouch for the state, it would give up its vote just as the second stops.
    restored
        .inside("ip", &["route", "add", "unreachable", second.address()])
        .unwrap()
        .ok()
        .unwrap();
    restored.start().unwrap();
    second.stop().unwrap();
    label(restored, 5);
    assert!(!first.log().contains("panicked"));
}

#[test]
fn a_clone_is_rejected_and_stays_out_when_the_original_restarts() {
    let lab = booted(3).unwrap();
    let [manager, original, clone] = lab.hosts() else { unreachable!() };
    manager.run(&format!("swarm init --advertise-addr {}", manager.address())).unwrap();
    original.join(manager, "worker").unwrap();
    load_image(&lab).unwrap();
    clone.stop().unwrap();
    let mut copy = Command::new("cp");
    copy.arg("-a").arg(original.data_dir().join("swarm")).arg(clone.data_dir());
    assert!(copy.status().unwrap().success());
    let on_worker = "--constraint node.role==worker";
    manager.run(&format!("service create -d --name db {on_worker} {IMAGE}")).unwrap();
    let tasks = manager.wait_for_running("db", 1, LONG).unwrap();

    clone.start().unwrap();
    wait_for_output(clone, "info --format {{.Swarm.Error}}", original.address());
    wait_for_output(manager, "node ls", &format!("is running at {}", clone.address()));
    assert!(original.log().contains("a copy of this node is running"));
    original.stop().unwrap();
    clone.stop().unwrap();
    clone.start().unwrap();
    wait_for_output(clone, "info --format {{.Swarm.Error}}", original.address());
    original.start().unwrap();
    assert_eq!(manager.wait_for_running("db", 1, LONG).unwrap(), tasks);
    assert!(containers(clone).unwrap().is_empty());
}

#[test]
fn a_shutdown_stops_each_task_before_those_that_it_depends_on() {
    let lab = joined(1, 0).unwrap();
    let host = lab.host(1);
    let order = lab.folder().join("order");
    let mount = format!("--mount type=bind,source={},target=/lab", lab.folder().display());
    for (name, options, pause) in [("db", "", 0), ("app", " --depends-on db", 1)] {
        let on_stop = format!("/bin/busybox sleep {pause}; echo {name} >>/lab/order; exit");
        let script = format!("trap '{on_stop}' TERM; echo up; /bin/busybox sleep 1000 & wait");
        create(host, &format!("--name {name} --restart-delay 0s {mount}{options}"), &script);
    }
    wait_for_output(host, "service logs app", "up");
    host.run("system stop").unwrap();
    assert_eq!(std::fs::read_to_string(order).unwrap(), "app\ndb\n");
    assert_eq!(host.run("ps -q").unwrap(), "");
    host.stop().unwrap();
    host.start().unwrap();
    host.wait_for_running("app", 1, LONG).unwrap();
}

#[test]
fn dead_nodes_hold_up_no_command_and_are_removed_unless_they_have_data() {
    let lab = joined(1, 2).unwrap();
    let [manager, empty, with_data] = lab.hosts() else { unreachable!() };
    let stack = "--label com.docker.stack.namespace=shop";
    manager.run(&format!("service create -d --name web --mode global {stack} {IMAGE}")).unwrap();
    let pinned = format!("--constraint node.hostname=={}", with_data.name());
    let volume = "--mount type=volume,source=orders,target=/data";
    manager.run(&format!("service create -d --name db {pinned} {volume} {IMAGE}")).unwrap();
    manager.wait_for_running("web", 3, LONG).unwrap();
    manager.wait_for_running("db", 1, LONG).unwrap();
    empty.cut().unwrap();
    with_data.cut().unwrap();
    manager.wait_for_nodes(1, LONG).unwrap();

    manager.run("service update --env-add A=1 --update-monitor 1s web").unwrap();
    let removed = manager.attempt("stack rm shop").unwrap();
    assert!(removed.code == 0 && removed.err.contains(empty.name()), "{removed:?}");
    manager.run("swarm update --remove-down-nodes 10s").unwrap();
    eventually("the empty node to go", LONG, || Ok(manager.run("node ls -q")?.lines().count() < 3))
        .unwrap();
    let explained = manager.run(&format!("explain {}", with_data.name())).unwrap();
    assert!(explained.contains("the only copy of orders"), "{explained}");
}
