//! Tests network and IPAM plugins with standalone containers.

use std::path::Path;
use std::process::Command;

use integration::steps::busybox::{idle, script};
use integration::steps::cli::workstation;
use integration::{IMAGE, SHORT, eventually};
use serde_json::json;

use super::mock::{SocketPlugin, assert_has, failure};

#[test]
fn containers_get_links_addresses_routes_and_names_in_dockers_order() {
    let lab = workstation();
    let host = lab.host(1);
    let mock = SocketPlugin::mock(host);
    host.run("network create -d mock --ipam-driver mock --ipam-opt zone=a -o mode=b lan").unwrap();
    let requests = mock.state()["requests"].take();
    assert_eq!(requests["RequestPool"]["Options"], json!({ "zone": "a" }));
    assert_eq!(requests["CreateNetwork"]["Options"]["com.docker.network.generic"]["mode"], "b");
    let format = "{{.Driver}}/{{.IPAM.Driver}}";
    assert_eq!(host.run(&format!("network inspect -f {format} lan")).unwrap(), "mock/mock\n");
    idle(host, "--name web --network lan");
    let routes = script(host, "web", "ip route").unwrap();
    for route in ["default via 10.77.0.254", "192.0.2.0/24 via 10.77.0.254", "src 10.77.0.253"] {
        assert_has(&routes, route);
    }
    assert_has(&failure(host, "network rm lan"), "has active endpoints");
    host.run("stop web").unwrap();
    let expected = "RequestPool RequestAddress CreateNetwork RequestAddress CreateEndpoint Join \
        ProgramExternalConnectivity RevokeExternalConnectivity Leave DeleteEndpoint ReleaseAddress";
    assert_eq!(mock.calls(), expected);

    host.run("start web").unwrap();
    idle(host, "--name client");
    host.run("network connect --ip 10.77.0.7 lan client").unwrap();
    host.run("restart web").unwrap();
    script(host, "client", "ping -c 1 web").unwrap();
    host.run("network disconnect lan client").unwrap();
    assert_eq!(mock.count("endpoints"), 1);

    // The driver assigns the address, as net-dhcp does.
    host.run("network create -d mock --ipam-driver null dhcp").unwrap();
    host.run("network connect dhcp client").unwrap();
    assert_has(&script(host, "client", "ip address").unwrap(), "02:00:00:00:00:50");
    assert_has(&host.run("inspect client").unwrap(), "\"IPAddress\": \"10.88.0.50\"");
    script(host, "client", "ping -c 1 10.88.0.1").unwrap();
    // Either plugin also works without the other.
    host.run("network create -d mock --subnet 10.66.0.0/24 own").unwrap();
    host.run("network create --ipam-driver mock bridged").unwrap();
    host.run("network connect own client").unwrap();
    host.run("network connect bridged client").unwrap();
    let addresses = script(host, "client", "ip address").unwrap();
    assert_has(&addresses, "10.66.0.2/24");
    assert_has(&addresses, "10.77.1.253/24");

    for (method, response, words) in [
        (
            "NetworkDriver.Join",
            json!({ "InterfaceName": { "SrcName": "lo" } }),
            "in use by the host",
        ),
        ("NetworkDriver.Join", json!({ "Gateway": "nowhere" }), "Gateway \"nowhere\""),
        (
            "NetworkDriver.CreateEndpoint",
            json!({ "Interface": { "Address": "10.1.1.1/8" } }),
            "it was given",
        ),
    ] {
        mock.configure(json!({ "override": { method: response } }));
        let error = failure(host, &format!("run --rm --network lan {IMAGE}"));
        assert_has(&error, &format!("plugin mock sent an invalid response to {method}"));
        assert_has(&error, words);
    }
    mock.configure(
        json!({ "override": { "NetworkDriver.GetCapabilities": { "Scope": "global" } } }),
    );
    assert_has(&failure(host, "network create -d mock wide"), "only local scope is supported");

    assert_has(&failure(host, "network create -d weave other"), "could not find plugin weave");
    assert_has(
        &failure(host, "network create --ipam-driver dhcp other"),
        "plugin \"dhcp\" not found",
    );

    host.run("rm --force web client").unwrap();
    host.run("network rm lan dhcp own bridged").unwrap();
    let state = mock.state();
    assert!(state["held"].as_object().unwrap().values().all(|all| all == &json!([])), "{state}");
    assert_eq!(state["violations"], json!([]));
}

#[test]
fn an_ipam_plugin_that_forgets_its_addresses_takes_none_from_a_container() {
    let lab = workstation();
    let host = lab.host(1);
    let mock = SocketPlugin::mock(host);
    host.run("network create --ipam-driver mock lan").unwrap();
    idle(host, "--name first --network lan");
    for address in ["10.77.0.254", "10.77.0.253"] {
        let request = json!({ "PoolID": "10.77.0.0/24", "Address": address });
        mock.call("IpamDriver.ReleaseAddress", &request);
    }
    idle(host, "--name second --network lan");
    assert_has(&script(host, "second", "ip address").unwrap(), "10.77.0.252/24");
    host.run("rm --force second").unwrap();
    assert_eq!(mock.count("addresses"), 2, "those of the gateway and the first container");

    host.run("rm --force first").unwrap();
    mock.configure(json!({ "override": { "IpamDriver.ReleaseAddress": { "Error": "unknown" } } }));
    host.run("network rm lan").unwrap();
}

#[test]
fn a_network_plugin_that_hangs_keeps_its_network_and_lets_the_daemon_start() {
    let lab = workstation();
    let host = lab.host(1);
    let mock = SocketPlugin::mock(host);
    host.run("network create -d mock lan").unwrap();
    mock.configure(json!({ "hang": ["NetworkDriver.Join"] }));
    std::thread::scope(|scope| {
        scope.spawn(|| idle(host, "--name web --network lan"));
        mock.wait_for_count("endpoints", 1);
        let pruned = host.run("network prune --force");
        mock.configure(json!({ "hang": ["NetworkDriver.Leave"] }));
        assert!(!pruned.unwrap().contains("lan"));
    });

    let pid = host.run("inspect -f {{.State.Pid}} web").unwrap();
    host.kill().unwrap();
    assert!(Command::new("kill").args(["-KILL", pid.trim()]).status().unwrap().success());
    eventually("the exit", SHORT, || Ok(!Path::new("/proc").join(pid.trim()).exists())).unwrap();
    host.start().unwrap();
    assert_eq!(mock.count("joins"), 1);
    mock.configure(json!({ "hang": [] }));
    mock.wait_for_count("endpoints", 0);
}
