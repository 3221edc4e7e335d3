//! Tests standalone containers next to a cluster: on its networks, with published ports, and while
//! nodes join and leave.

use std::net::{IpAddr, Ipv6Addr, SocketAddr};

use integration::{
    Host, IMAGE, LONG, SHORT, booted, eventually, in_namespace, joined, load_image, whoami_tcp,
};

fn done(host: &Host, line: &str) -> String {
    let words: Vec<&str> = line.split(' ').collect();
    host.shoal(&words).unwrap().ok().unwrap().trim().to_owned()
}

fn refused(host: &Host, line: &str, part: &str) {
    let words: Vec<&str> = line.split(' ').collect();
    let error = host.shoal(&words).unwrap().failure().unwrap();
    assert!(error.contains(part), "{line}: {error}");
}

/// Starts a container; returns the name of its network namespace.
fn run(host: &Host, options: &str) -> String {
    let id = done(host, &format!("run -d {options} {IMAGE}"));
    types::task_of_container(&id).unwrap().to_string()
}

/// Looks a name up in a container and calls it; returns its address.
fn call(host: &Host, from: &str, name: &str) -> anyhow::Result<IpAddr> {
    let address = host.resolve(from, "a", name)?[0];
    in_namespace(&host.task_netns(from), move || whoami_tcp(SocketAddr::new(address, 80)))?;
    Ok(address)
}

#[test]
fn a_workers_container_is_on_an_overlay_until_it_or_its_node_leaves() {
    let lab = joined(1, 1).unwrap();
    let manager = lab.host(1);
    let worker = lab.host(2);
    done(manager, "network create -d overlay --attachable --subnet 10.7.0.0/24 shop");
    done(manager, "network create -d overlay closed");
    let place = "--constraint node.hostname==h1 --network shop";
    done(manager, &format!("service create -d --name web {place} {IMAGE}"));
    let task = manager.wait_for_running("web", 1, LONG).unwrap().remove(0);
    refused(worker, &format!("run --network closed {IMAGE}"), "not manually attachable");
    let fixed = "--network shop --ip 10.7.0.99";
    let db = run(worker, &format!("--name db {fixed} --network-alias store -p 8080:80"));
    let own = IpAddr::from([10, 7, 0, 99]);
    let found = |name| eventually(name, SHORT, || Ok(call(manager, &task.id, name)? == own));
    found("db").unwrap();
    found("store").unwrap();
    call(worker, &db, "web").unwrap();
    manager.whoami(worker.port_v4(8080)).unwrap();
    refused(manager, &format!("run {fixed} {IMAGE}"), "Address already in use");

    for driver in ["overlay", "bridge"] {
        done(
            manager,
            &format!("network create -d {driver} --scope swarm --attachable by-{driver}"),
        );
        done(worker, &format!("network connect --alias here by-{driver} db"));
        assert_ne!(call(worker, &db, "here").unwrap(), own);
        refused(manager, &format!("network rm by-{driver}"), "in use by container db on node h2");
        done(worker, &format!("network disconnect by-{driver} db"));
        done(manager, &format!("network rm by-{driver}"));
    }

    worker.kill().unwrap();
    assert_eq!(call(manager, &task.id, "db").unwrap(), own);
    worker.start().unwrap();
    done(worker, "rename db cache");
    found("cache").unwrap();

    // Remove one while no manager is reachable and no daemon remembers it.
    run(worker, "--name brief --network shop --ip 10.7.0.98");
    manager.kill().unwrap();
    done(worker, "restart cache");
    done(worker, "rm -f brief");
    worker.kill().unwrap();
    manager.start().unwrap();
    worker.start().unwrap();
    done(manager, &format!("create --name heir --network shop --ip 10.7.0.98 {IMAGE}"));
    eventually("the address", SHORT, || manager.shoal(&["start", "heir"])?.ok().map(|_| true))
        .unwrap();
    found("cache").unwrap();

    done(worker, "swarm leave");
    let links = worker.inside_task(&db, "ip", &["-o", "link"]).unwrap().lines().unwrap();
    assert_eq!(links.len(), 1, "{links:?}");
    assert_eq!(done(worker, "ps --format {{.Names}}"), "cache");
    run(manager, fixed);
    done(worker, "stop cache");
    refused(worker, "start cache", "not found");
}

#[test]
fn a_container_keeps_its_port_and_names_through_a_clusters_life() {
    let lab = booted(2).unwrap();
    load_image(&lab).unwrap();
    let manager = lab.host(1);
    let host = lab.host(2);
    run(host, "--name first -p 8080:80 -p [::1]:8081:80");
    let other = run(host, "--link first:friend");
    let before = manager.whoami(host.port_v4(8080)).unwrap().task;
    let is_untouched = || {
        assert_eq!(manager.whoami(host.port_v4(8080)).unwrap().task, before);
        for port in [8080, 8081] {
            assert_eq!(host.whoami((Ipv6Addr::LOCALHOST, port).into()).unwrap().task, before);
        }
        assert_eq!(call(host, &other, "first").unwrap(), call(host, &other, "friend").unwrap());
    };
    is_untouched();
    // Closed connections of the last run must not hold the port.
    done(host, "stop first");
    done(host, "start first");
    done(manager, &format!("swarm init --advertise-addr {}", manager.address()));
    host.join(manager, "worker").unwrap();
    done(manager, &format!("service create -d --name web -p 8080:80 -p 9090:80 {IMAGE}"));
    for at in [host.port_v4(9090), manager.port_v4(8080)] {
        eventually("the service", LONG, || Ok(manager.whoami(at)?.task == "web.1")).unwrap();
    }
    is_untouched();
    refused(host, &format!("run -p 9090:80 {IMAGE}"), "already allocated by service web");
    let output = "port 8080/tcp is in use by container first: not published for service web";
    eventually(output, SHORT, || {
        let answer = manager.shoal(&["node", "ls"])?;
        Ok(format!("{answer:?}").contains(output))
    })
    .unwrap();

    host.kill().unwrap();
    is_untouched();
    host.start().unwrap();
    is_untouched();
    done(host, "swarm leave");
    is_untouched();
    host.stop().unwrap();
    is_untouched();
}
