//! Tests things that scripts and tools for Docker rely on, on one host outside a cluster.

use integration::{Host, IMAGE, Lab, booted, load_image};

const BUSYBOX: &str = "-v /bin/busybox:/bin/busybox:ro --entrypoint /bin/busybox";

fn workstation() -> Lab {
    let lab = booted(1).unwrap();
    load_image(&lab).unwrap();
    lab
}

fn rejection(host: &Host, command: &str) -> String {
    host.attempt(command).unwrap().failure().unwrap()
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

#[test]
fn a_container_finds_its_id_and_passes_no_terminal_type_to_a_plain_exec() {
    let lab = workstation();
    let host = lab.host(1);
    let id = host.run(&format!("run -dt --name app -h front {BUSYBOX} {IMAGE} sleep 99")).unwrap();
    host.run("restart -t 0 app").unwrap();
    let mounts = host.run("exec app /bin/busybox cat /proc/self/mountinfo").unwrap();
    assert!(mounts.contains(&format!("/containers/{}/hostname ", id.trim())), "{mounts}");
    assert_eq!(host.run("exec app /bin/busybox cat /etc/hostname").unwrap(), "front\n");
    assert!(!host.run("exec app /bin/busybox env").unwrap().contains("TERM"));
}

#[test]
fn a_running_container_keeps_its_image() {
    let lab = workstation();
    let host = lab.host(1);
    let id = host.run(&format!("image ls -q docker.io/{IMAGE}")).unwrap();
    assert_eq!(id.lines().count(), 1);
    assert!(rejection(host, &format!("image tag {IMAGE} sha256:x")).contains("ambiguous"));
    host.run(&format!("run -d --name web {IMAGE}")).unwrap();
    assert!(rejection(host, &format!("image rm {IMAGE}")).contains("(must be forced) - container"));
    assert!(rejection(host, &format!("image rm -f {id}")).contains("(cannot be forced)"));
    assert!(!host.run(&format!("image rm -f {IMAGE}")).unwrap().contains("Deleted"));
    host.run(&format!("image inspect {id}")).unwrap();
    host.run("stop web").unwrap();
    assert!(host.run(&format!("image rm -f {id}")).unwrap().contains("Deleted"));
}
