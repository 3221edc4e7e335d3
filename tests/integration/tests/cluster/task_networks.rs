//! Tests that the names, interfaces and ports of tasks behave as Swarm's workloads expect.

use integration::steps::busybox::{create, script};
use integration::steps::cli::run;
use integration::{Host, LONG, SHORT, joined, wait_until};

fn start(host: &Host, options: &str) {
    create(host, &format!("--stop-signal KILL {options}"), "exec /bin/busybox sleep 999");
}

/// Waits until a name resolves to these addresses, and to no others.
fn assert_resolves(host: &Host, task: &str, name: &str, expected: &[&str]) {
    wait_until(name, SHORT, || {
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
