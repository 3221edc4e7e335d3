//! Tests things that scripts and tools for Docker rely on, on one host outside a cluster.

use integration::{IMAGE, Lab, booted, load_image};

const BUSYBOX: &str = "-v /bin/busybox:/bin/busybox:ro --entrypoint /bin/busybox";

fn workstation() -> Lab {
    let lab = booted(1).unwrap();
    load_image(&lab).unwrap();
    lab
}

#[test]
fn a_network_with_any_name_resolves_names_and_sets_the_default_host_address() {
    let lab = workstation();
    let host = lab.host(1);
    let name = format!("ci.{}_", "0123456789".repeat(8));
    let binding = "com.docker.network.bridge.host_binding_ipv4=127.0.0.1";
    host.run(&format!("network create -o {binding} -o note=mine {name}")).unwrap();
    let ports = format!("-p 8080:80 -p {}:8081:81", host.address());
    host.run(&format!("run -d --name web --network {name} {ports} {IMAGE}")).unwrap();
    host.stop().unwrap();
    host.start().unwrap();
    assert_eq!(host.run("port web 80").unwrap(), "127.0.0.1:8080\n");
    assert_eq!(host.run("port web 81").unwrap(), format!("{}:8081\n", host.address()));
    assert!(host.whoami(host.port_v4(8080)).is_err());
    host.run(&format!("run --rm --network {name} {BUSYBOX} {IMAGE} nslookup -type=a web")).unwrap();
}
