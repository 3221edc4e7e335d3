//! Makes disks hang or turn read-only. The cluster has to report that, and work around it.

use std::time::Duration;

use integration::{IMAGE, LONG, Lab, eventually, load_image};

/// Starts a cluster of three hosts, one of which has a disk of its own. The first one leads.
fn with_own_disk(host: usize, role: &str) -> Lab {
    let lab = Lab::new(3).unwrap();
    let first = lab.host(1);
    lab.host(host).mount_data_disk().unwrap();
    lab.hosts().iter().for_each(|host| host.start().unwrap());

    first.run(&format!("swarm init --advertise-addr {}", first.address())).unwrap();
    lab.hosts()[1..].iter().for_each(|host| host.join(first, role).unwrap());
    first.wait_for_nodes(3, LONG).unwrap();
    lab
}

#[test]
fn a_leader_whose_disk_hangs_makes_way_and_catches_up() {
    let lab = with_own_disk(1, "manager");
    let hung = lab.host(1);
    let other = lab.host(2);

    let stalled = hung.stall_disk().unwrap();
    // Its result may be unknown, because the leader changes before it is answered.
    other.attempt("node update --label-add first=1 h2").unwrap();
    eventually("a write", LONG, || other.run("node update --label-add next=1 h3").map(|_| true))
        .unwrap();
    assert_ne!(other.leader().unwrap(), hung.name());
    drop(stalled);

    eventually("a sound cluster", LONG, || other.run("status").map(|_| true)).unwrap();
    assert!(hung.run("node inspect h3").unwrap().contains("\"next\""));
}

#[test]
fn a_worker_with_a_read_only_disk_is_reported_and_gets_no_tasks() {
    let lab = with_own_disk(2, "worker");
    load_image(&lab).unwrap();
    let manager = lab.host(1);
    let sick = lab.host(2);

    sick.fail_disk().unwrap();
    eventually("the report", LONG + Duration::from_secs(10), || {
        let problem = format!("node h2: the disk of {} is read-only", sick.data_dir().display());
        Ok(manager.attempt("status")?.out.contains(&problem))
    })
    .unwrap();

    manager.run(&format!("service create --name web --replicas 3 {IMAGE}")).unwrap();
    let tasks = manager.tasks("web").unwrap();
    assert!(tasks.iter().all(|task| task.node != sick.name()), "{tasks:#?}");
}
