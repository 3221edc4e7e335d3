//! Tests that the names, interfaces and ports of tasks behave as Swarm's workloads expect.

use integration::steps::busybox::{create, script};
use integration::steps::cli::{raw_request, run};
use integration::{Host, LONG, SHORT, booted, eventually, joined, load_image};

fn start(host: &Host, options: &str) {
    create(host, &format!("--stop-signal KILL {options}"), "exec /bin/busybox sleep 999");
}

/// Waits until a name resolves to these addresses, and to no others.
fn assert_resolves(host: &Host, task: &str, name: &str, expected: &[&str]) {
    eventually(name, SHORT, || {
        let output = script(host, task, &format!("nslookup -type=a {name}. || true"))?;
        let found = output.split_whitespace().filter(|word| word.starts_with("10."));
        Ok(found.eq(expected.iter().copied()))
    })
    .unwrap();
}

#[test]
fn host_names_resolve_before_a_task_is_healthy_and_the_own_stack_comes_first() {
    let lab = joined(1, 0).unwrap();
    let host = lab.host(1);
    run(host, "network create -d overlay --subnet 10.61.0.0/24 shared");
    run(host, "network create -d overlay --subnet 10.62.0.0/24 back");

    let stack = "--label com.docker.stack.namespace";
    let member = "--hostname member-{{.Task.Slot}} --health-cmd false --health-start-period 1h";
    for (name, network) in [
        ("shop", "back,ip=10.62.0.50,vip=10.62.0.60"),
        ("shop_test", "shared,alias=other,ip=10.61.0.50,vip=10.61.0.60"),
    ] {
        let network = format!("--network name={network},alias=db");
        start(host, &format!("--name {name}_db {stack}={name} {network} {member}"));
    }
    let networks = "--network name=shared,ip=10.61.0.51 --network back";
    start(host, &format!("--name shop_web {stack}=shop {networks}"));
    let web = host.wait_for_running("shop_web", 1, LONG).unwrap().remove(0).id;
    let container = run(host, "ps -q --filter name=shop_web");

    for (name, address) in [
        ("member-1.shared", "10.61.0.50"),
        ("MEMBER-1", "10.62.0.50"),
        ("other", "10.61.0.60"),
        ("db", "10.62.0.60"),
        ("db.shared", "10.61.0.60"),
        (container.as_str(), "10.61.0.51"),
    ] {
        assert_resolves(host, &web, name, &[address]);
    }
}

#[test]
fn a_worker_with_two_addresses_runs_a_task_whose_networks_can_be_inspected_and_removed() {
    let lab = booted(2).unwrap();
    let [manager, worker] = lab.hosts() else { unreachable!() };
    run(manager, &format!("swarm init --advertise-addr {}", manager.address()));
    worker.inside("ip", &["address", "add", "10.63.0.9/32", "dev", "lo"]).unwrap().ok().unwrap();
    worker.join(manager, "worker").unwrap();
    assert_eq!(run(worker, "info -f {{.Swarm.NodeAddr}}"), worker.address());
    load_image(&lab).unwrap();

    run(manager, "network create -d overlay --subnet 0.0.0.0/26 --ipam-opt a=b back");
    let option = "driver-opt=com.docker.network.endpoint";
    let sysctl = "net.ipv4.conf.IFNAME.arp_announce=2";
    let network = format!("--network name=back,{option}.ifname=db0,{option}.sysctls={sysctl}");
    start(manager, &format!("--name web -p 8080:80 --constraint node.role==worker {network}"));
    let task = manager.wait_for_running("web", 1, LONG).unwrap().remove(0).id;
    lab.settle().unwrap();
    let value = script(worker, &task, "cat /proc/sys/net/ipv4/conf/db0/arp_announce");
    assert_eq!(value.unwrap(), "2\n");

    let inspect = |host: &Host| host.attempt("network inspect -v back").unwrap().json().unwrap();
    let shown = inspect(manager)[0].take();
    let subnet = shown["IPAM"]["Config"][0]["Subnet"].as_str().unwrap();
    let usage = serde_json::json!({ "IPsInUse": 5, "DynamicIPsAvailable": 59 });
    assert_eq!(shown["Status"]["IPAM"]["Subnets"][subnet], usage);
    assert_eq!(shown["IPAM"]["Options"]["a"], "b");

    // The worker lists the task once the leader has sent it the next network map.
    eventually("the task on the worker's network", SHORT, || {
        Ok(inspect(worker)[0]["Services"]["web"]["Tasks"][0]["EndpointID"] == task)
    })
    .unwrap();

    run(manager, "service update -d --publish-rm 80 --network-rm back web");
    let request = b"DELETE /networks/ingress HTTP/1.1\r\nHost: shoal\r\n\r\n";
    let (head, _) = raw_request(manager, request);
    assert!(head.starts_with("HTTP/1.1 204"), "{head}");
    run(manager, "network rm back");
}

#[test]
fn concurrent_requests_by_size_each_get_a_subnet() {
    let lab = joined(1, 0).unwrap();
    let host = lab.host(1);
    std::thread::scope(|scope| {
        for number in 0..12 {
            let command = format!("network create -d overlay --subnet 0.0.0.0/26 sized{number}");
            scope.spawn(move || run(host, &command));
        }
    });
    assert_eq!(run(host, "network ls -q --filter name=sized").lines().count(), 12);
}
