//! Starts the daemon on data directories that releases left behind in a power cut. Each has a Raft
//! log, an image, tasks, containers, volumes and the records of each kind of plugin. They were
//! recorded at another path, so this also covers a data directory that has been moved.
//!
//! `recorded_formats` describes how to record a sample.

use std::path::Path;

use integration::{LONG, Lab, MACHINE_IMAGE, MACHINE_MOUNT, eventually, import_machine};

use super::mock::{SocketPlugin, assert_has, managed_mock, write_plugin};
use crate::recorded_formats::{sample, tar};

fn record(archive: &Path) {
    let lab = Lab::new(1).unwrap();
    let host = lab.host(1);
    host.start().unwrap();
    let _mock = SocketPlugin::mock(host);
    host.run(&format!("swarm init --cert-expiry 87600h --advertise-addr {}", host.address()))
        .unwrap();
    import_machine(&lab).unwrap();

    let plugin = write_plugin(&lab.folder().join("plugin"), managed_mock("recorded"));
    let secret = lab.folder().join("secret");
    std::fs::write(&secret, "sesame").unwrap();
    let idle = format!("--stop-signal KILL {MACHINE_MOUNT} {MACHINE_IMAGE} /bin/sleep 1d");
    for command in [
        format!("plugin create managed {plugin}"),
        "plugin set managed DEBUG=1".into(),
        "plugin enable managed".into(),
        "volume create -d managed inner".into(),
        "volume create -d mock outer".into(),
        "network create -d mock --ipam-driver mock lan".into(),
        "network create --subnet 10.66.0.0/24 local".into(),
        "network create -d overlay --subnet 10.67.0.0/24 wide".into(),
        format!("secret create key {}", secret.display()),
        "token create viewer --role view".into(),
        format!(
            "service create --name db --network wide --secret key --mount src=db,dst=/db {idle}"
        ),
        "service update --env-add VERSION=2 db".into(),
        format!("run -d --name plugged --network lan -v outer:/outer {idle}"),
        format!("run -d --name kept --restart always --network local -v db:/db {idle}"),
        "exec kept /bin/touch /db/row /written".into(),
    ] {
        host.run(&command).unwrap();
    }

    host.power_off().unwrap();
    tar(host, "--create", archive);
}

#[test]
fn a_node_of_format_4_opens_whole() {
    assert_opens_whole(&sample("format-4.tar.gz", record));
}

#[test]
fn a_node_of_format_5_opens_whole() {
    assert_opens_whole(&sample("format-5.tar.gz", record));
}

#[test]
fn a_node_of_format_6_opens_whole() {
    assert_opens_whole(&sample("format-6.tar.gz", record));
}

#[test]
fn a_node_of_format_7_opens_whole() {
    assert_opens_whole(&sample("format-7.tar.gz", record));
}

fn assert_opens_whole(archive: &Path) {
    let lab = Lab::new(1).unwrap();
    let host = lab.host(1);
    tar(host, "--extract", archive);
    let mock = SocketPlugin::mock(host);

    host.start().unwrap();

    let task = "ps -q --filter label=com.docker.swarm.service.name=db";
    let in_task = |command: &str| host.run(&format!("exec {} {command}", host.run(task)?.trim()));
    eventually("the task", LONG, || Ok(in_task("/bin/cat /run/secrets/key")? == "sesame")).unwrap();
    assert_eq!(in_task("/bin/ls /db").unwrap(), "row\n");
    assert_eq!(in_task("/bin/printenv VERSION").unwrap(), "2\n");
    eventually("the container", LONG, || host.run("exec kept /bin/ls /written").map(|_| true))
        .unwrap();
    eventually("the plugin", LONG, || Ok(host.run("info")?.contains("managed:latest"))).unwrap();
    for (command, expected) in [
        ("plugin inspect managed", "DEBUG=1"),
        ("volume inspect -f {{.Driver}} inner", "managed"),
        ("network inspect -f {{.Driver}}/{{.IPAM.Driver}} lan", "mock/mock"),
        ("network inspect local", "10.66.0.0/24"),
        ("network inspect wide", "10.67.0.0/24"),
        ("service inspect db", "PreviousSpec"),
        ("token ls", "viewer"),
        ("inspect -f {{.State.Status}} plugged", "exited"),
    ] {
        assert_has(&host.run(command).unwrap(), expected);
    }

    // Only the plugin records say what the container still held when the power failed.
    for call in ["Unmount", "DeleteEndpoint", "ReleaseAddress"] {
        eventually(call, LONG, || Ok(mock.calls().contains(call))).unwrap();
    }
}
