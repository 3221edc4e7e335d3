//! Ports from before the upgrade stay open behind a firewall, and new ones follow it.

use std::path::Path;

use integration::steps::compose::PLUGIN;
use integration::steps::ports::{FIREWALL, await_reach, nft};
use integration::{IMAGE, LONG, booted, eventually, joined, load_image};
use types::limits::FORMAT_LEVEL;

use crate::{level, upgrade};

#[test]
fn a_service_keeps_its_port_and_a_listed_one_is_withheld_from_the_previous_release() {
    let mut lab = joined(1, 1).unwrap();
    lab.add_client().unwrap();
    let [manager, worker] = [1, 2].map(|number| lab.host(number));
    let create = |options: &str| manager.attempt(&format!("service create -d {options} {IMAGE}"));
    create("--name old -p 8080:80").unwrap().ok().unwrap();
    lab.hosts().iter().for_each(|host| nft(host, FIREWALL));

    upgrade(manager).unwrap();
    eventually("the new level", LONG, || Ok(level(manager) == FORMAT_LEVEL)).unwrap();
    manager.wait_for_nodes(2, LONG).unwrap();
    lab.hosts().iter().for_each(|host| await_reach(&lab, host.port_v4(8080), true));

    let client = lab.client().port_v4(0).ip();
    let listed = create(&format!("--name listed -p 8081:80 --port-allow {client}")).unwrap();
    assert!(listed.err.contains("stays closed on h2"), "{}", listed.err);
    await_reach(&lab, manager.port_v4(8081), true);
    assert!(lab.client().whoami(worker.port_v4(8081)).is_err());

    upgrade(worker).unwrap();
    await_reach(&lab, worker.port_v4(8081), true);
    assert!(manager.whoami(worker.port_v4(8081)).is_err());

    manager.run("service rm old").unwrap();
    await_reach(&lab, worker.port_v4(8080), false);
    let refusal = create("--name other -p 8080:80").unwrap().failure().unwrap();
    assert!(refusal.contains("the firewall closes port 8080/tcp"), "{refusal}");
    create("--name old -p 8080:80").unwrap().ok().unwrap();
    lab.hosts().iter().for_each(|host| await_reach(&lab, host.port_v4(8080), true));
    eventually("the report", LONG, || {
        Ok(manager.attempt("status")?.out.contains("bypass the firewall on port 8080/tcp"))
    })
    .unwrap();
}

#[test]
fn a_container_outside_a_cluster_keeps_its_port_when_it_is_recreated() {
    let mut lab = booted(1).unwrap();
    lab.add_client().unwrap();
    load_image(&lab).unwrap();
    let host = lab.host(1);
    let file = lab.folder().join("compose.yaml");
    let project =
        format!("{{name: shop, services: {{web: {{image: {IMAGE}, ports: ['8081:80']}}}}}}");
    std::fs::write(&file, project).unwrap();
    let up = format!("compose -f {} up -d --force-recreate", file.display());
    let run = |options: &str| host.attempt(&format!("run -d {options} {IMAGE}")).unwrap();
    run("--name old -p 8080:80").ok().unwrap();
    host.run(&up).unwrap();
    nft(host, FIREWALL);

    upgrade(host).unwrap();
    let await_old_ports = || [8080, 8081].map(|port| await_reach(&lab, host.port_v4(port), true));
    await_old_ports();
    assert!(run("-p 8082:80").failure().unwrap().contains("firewall closes port 8082/tcp"));
    run("-p 8083:80 -l shoal.port-allow=203.0.113.1").ok().unwrap();
    run("-p 8084:80 -l shoal.port-allow=anyone").ok().unwrap();
    await_reach(&lab, host.port_v4(8084), true);
    assert!(lab.client().whoami(host.port_v4(8083)).is_err());

    host.run("rm -f old").unwrap();
    run("--name other -p 8080:80").failure().unwrap();
    run("--name old -p 8080:80").ok().unwrap();
    host.run(&up).unwrap();
    await_old_ports();

    if !Path::new(PLUGIN).is_file() {
        return testkit::skip(
            "docker compose is left out: tests/compat/clients/docker installs it",
        );
    }
    let words = Vec::from_iter(up.split(' ').skip(1));
    host.docker_of(Path::new(PLUGIN), lab.folder(), &words).unwrap().ok().unwrap();
    await_old_ports();
}
