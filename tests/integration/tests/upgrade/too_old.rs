//! Upgrades node by node from a release that this one doesn't work with, which has to stop without
//! harm. `SHOAL_BIN` is that release.

use std::collections::BTreeSet;
use std::thread::sleep;
use std::time::Duration;

use integration::{Host, IMAGE, LONG, Lab, containers, eventually, joined};
use types::limits::{DOWN_GRACE_DEFAULT, FORMAT_LEVEL, OLDEST_PEER_LEVEL};
use types::volume_policy::LEASE;

use crate::{level, upgrade};

const WORKER: usize = 4;

fn all_containers(lab: &Lab) -> BTreeSet<String> {
    lab.hosts().iter().flat_map(|host| containers(host).unwrap()).collect()
}

fn wait_for_status(host: &Host, text: &str) {
    eventually(text, LONG, || Ok(host.attempt("status")?.out.contains(text))).unwrap();
}

/// Waits for longer than the grace period, and than the tasks' isolation timeout.
fn assert_undisturbed(lab: &Lab, before: &BTreeSet<String>) {
    sleep(Duration::from_millis(DOWN_GRACE_DEFAULT.0) + Duration::from_secs(10));
    assert_eq!(all_containers(lab), *before);
    let states = lab.host(1).run("node ls --format {{.Status}}").unwrap();
    assert_eq!(states, "Ready\n".repeat(lab.hosts().len()));
}

/// Every node but h2, which gets paused, has a task that stops unless its lease is renewed.
fn cluster_with_leases() -> Lab {
    let lab = joined(3, 1).unwrap();
    let options = "--name web --mode global --isolation-stop 15s --constraint node.hostname!=h2";
    lab.host(1).run(&format!("service create -q {options} -p 8080:80 {IMAGE}")).unwrap();
    lab
}

/// Starts a task with a replicated volume on the worker, and returns the standby's host.
fn create_database(lab: &Lab) -> &Host {
    let manager = lab.host(1);
    let mount = "--mount src=db,dst=/db,volume-label=shoal.copies=1";
    manager.run("node update --availability pause h1").unwrap();
    manager.run("node update --availability pause h3").unwrap();
    let create = format!("service create -q --name db --constraint node.hostname!=h2 {mount}");
    manager.run(&format!("{create} {IMAGE}")).unwrap();
    manager.run("service update -q --constraint-rm node.hostname!=h2 db").unwrap();
    eventually("the standby", LONG, || Ok(manager.run("volume ls --cluster")?.contains("h2")))
        .unwrap();
    for name in ["h1", "h3"] {
        manager.run(&format!("node update --availability active {name}")).unwrap();
    }
    wait_for_status(manager, "No problems");
    lab.host(2)
}

#[test]
fn the_upgrade_waits_for_the_last_node() {
    let lab = cluster_with_leases();
    let manager = lab.host(3);
    let standby = create_database(&lab);
    let before = all_containers(&lab);

    upgrade(manager).unwrap();
    wait_for_status(manager, "node h4 has not connected with 0.5 or later");
    manager.attempt("service rm web").unwrap().failure().unwrap();
    assert_undisturbed(&lab, &before);

    [2, 1].into_iter().for_each(|number| upgrade(lab.host(number)).unwrap());
    wait_for_status(manager, "node h4 runs a release before 0.5");
    manager.attempt("service rm web").unwrap().failure().unwrap();
    manager.attempt("swarm replace-tasks").unwrap().failure().expect("every node is alive");
    // The database then depends on the waiting leader for its lease.
    let paused = standby.pause();
    sleep(LEASE.as_duration() + Duration::from_secs(5));
    drop(paused);
    assert_undisturbed(&lab, &before);
    assert!(level(manager) < OLDEST_PEER_LEVEL);

    upgrade(lab.host(WORKER)).unwrap();
    eventually("the new level", LONG, || Ok(level(manager) == FORMAT_LEVEL)).unwrap();
    wait_for_status(manager, "No problems");
    assert_eq!(all_containers(&lab), before);
    manager.run("service update -q --env-add A=b web").unwrap();
}

#[test]
fn a_worker_that_goes_back_to_it_is_refused_and_keeps_its_tasks() {
    let lab = cluster_with_leases();
    let manager = lab.host(1);
    let worker = lab.host(WORKER);
    let before = all_containers(&lab);
    lab.hosts().iter().rev().for_each(|host| upgrade(host).unwrap());
    eventually("the new level", LONG, || Ok(level(manager) == FORMAT_LEVEL)).unwrap();

    worker.stop().unwrap();
    worker.set_program(integration::program("shoal", "SHOAL_BIN", false).unwrap());
    worker.start().unwrap();
    wait_for_status(manager, "node h4 runs a release before 0.5, so it keeps its tasks");
    assert_undisturbed(&lab, &before);

    // This would never finish if the worker were given a task.
    manager.run(&format!("service create -q --name other --replicas 4 {IMAGE}")).unwrap();
    upgrade(worker).unwrap();
    wait_for_status(manager, "No problems");
    assert!(all_containers(&lab).is_superset(&before));
}
