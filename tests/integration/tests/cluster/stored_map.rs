//! Tests that a daemon starts from its last network map if no manager is reachable.

use std::path::PathBuf;

use integration::steps::busybox::SERVICE_BUSYBOX;
use integration::steps::web::{lab_with_client, wait_for_status};
use integration::{Host, IMAGE, LONG, Lab, eventually};

const RESTORED: &str = "starting from the stored network map";

fn map_file(host: &Host) -> PathBuf {
    host.run_dir().join("network-map/slices")
}

fn restart(host: &Host) {
    host.kill().unwrap();
    host.start().unwrap();
}

fn assert_port_survives_a_firewall_reload(lab: &Lab, host: &Host) {
    host.inside("nft", &["flush", "ruleset"]).unwrap().ok().unwrap();
    eventually("the published port", LONG, || lab.client().whoami(host.port_v4(8080)).map(Some))
        .unwrap();
}

#[test]
fn ports_and_the_proxy_survive_restarts_without_a_usable_manager() {
    let lab = lab_with_client(1, 1);
    let manager = lab.host(1);
    let worker = lab.host(2);
    let create = "service create -d --constraint node.hostname==h2";
    manager.run(&format!("{create} --name web -p 8080:80 {IMAGE}")).unwrap();
    let server = format!("{SERVICE_BUSYBOX} {IMAGE} httpd -f");
    manager.run(&format!("{create} --name site --http a.test {server}")).unwrap();
    manager.run("swarm update --autolock").unwrap();
    manager.wait_for_running("web", 1, LONG).unwrap();
    wait_for_status(&lab, worker, "https://a.test/", "404");
    lab.settle().unwrap();

    // The manager comes back locked, and only forwards to the worker's task.
    restart(manager);
    restart(worker);
    for host in [worker, manager] {
        assert_port_survives_a_firewall_reload(&lab, host);
    }
    assert_eq!(manager.run("info --format {{.Swarm.LocalNodeState}}").unwrap().trim(), "locked");
    wait_for_status(&lab, worker, "https://a.test/", "404");

    assert!(map_file(manager).exists());
    manager.run("swarm leave --force").unwrap();
    assert!(!map_file(manager).exists());

    let restores = worker.log().matches(RESTORED).count();
    assert_eq!(restores, 1);
    worker.pull_plug().unwrap();
    worker.start().unwrap();
    eventually("the map to be dropped", LONG, || Ok(!map_file(worker).exists())).unwrap();
    assert_eq!(worker.log().matches(RESTORED).count(), restores);
}
