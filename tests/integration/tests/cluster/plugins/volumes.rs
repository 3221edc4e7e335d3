//! Tests volume plugins with standalone containers.

use std::fs;

use integration::steps::busybox::{BUSYBOX, idle, script};
use integration::steps::cli::workstation;
use integration::{IMAGE, SHORT, eventually};
use serde_json::json;

use super::mock::{SocketPlugin, assert_has, failure};

#[test]
fn a_volume_is_mounted_once_and_only_while_containers_run() {
    let lab = workstation();
    let host = lab.host(1);
    let mock = SocketPlugin::mock(host);
    host.run("volume create -d mock -o size=1 data").unwrap();
    host.run("volume create -d mock data").unwrap();
    assert_eq!(mock.state()["requests"]["Create"]["Opts"], json!({ "size": "1" }));
    let format = "{{.Driver}}/{{.Scope}}/{{.Status.flavour}}";
    assert_eq!(
        host.run(&format!("volume inspect -f {format} data")).unwrap(),
        "mock/global/mock\n"
    );
    assert_has(&failure(host, "volume create data"), "already exists with the mock driver");

    idle(host, "--name first -v data:/data");
    idle(host, "--name second -v data:/data");
    script(host, "first", "echo hello >/data/file").unwrap();
    assert_eq!(fs::read_to_string(host.folder().join("mock/data/data/file")).unwrap(), "hello\n");
    host.run("stop first").unwrap();
    assert_eq!(script(host, "second", "cat /data/file").unwrap(), "hello\n");
    host.run("stop second").unwrap();
    assert_eq!(mock.calls(), "Create Mount Unmount");

    let copy = lab.folder().join("copy");
    host.run(&format!("cp first:/data/file {}", copy.display())).unwrap();
    assert_eq!(fs::read_to_string(&copy).unwrap(), "hello\n");
    host.run(&format!("cp {} first:/data/copy", copy.display())).unwrap();
    assert!(host.folder().join("mock/data/data/copy").exists());
    mock.wait_for_count("mounts", 0);

    assert_has(&failure(host, "volume rm data"), "volume is in use");
    host.run("rm first second").unwrap();
    host.run("volume prune --all --force").unwrap();
    assert_eq!(mock.count("volumes"), 1, "prune leaves a plugin's volumes alone");
    host.run("volume rm data").unwrap();

    // A volume that was created on another host is found by its name alone.
    mock.call("VolumeDriver.Create", &json!({ "Name": "shared" }));
    assert_eq!(host.run("volume ls --format {{.Driver}}/{{.Name}}").unwrap(), "mock/shared\n");
    host.run(&format!("run --rm -v shared:/data {BUSYBOX} {IMAGE} touch /data/seen")).unwrap();
    assert!(host.folder().join("mock/data/shared/seen").exists());
    host.run(&format!("run --rm --volume-driver mock -v /data {BUSYBOX} {IMAGE} true")).unwrap();
    mock.wait_for_count("volumes", 1);

    host.run("volume create -d mock lost").unwrap();
    mock.call("VolumeDriver.Remove", &json!({ "Name": "lost" }));
    let error = failure(host, &format!("run --rm -v lost:/data {IMAGE}"));
    assert_has(&error, "run `shoal volume create --driver mock lost`");
    assert_has(&failure(host, "volume inspect lost"), "no such volume");
    assert_eq!(host.run("volume ls -q").unwrap(), "shared\n");
    host.run("volume create -d mock -o size=2 lost").unwrap();
    assert_eq!(host.run("volume inspect -f {{.Options.size}}{{.Mountpoint}} lost").unwrap(), "2\n");
    mock.call("VolumeDriver.Remove", &json!({ "Name": "lost" }));
    host.run("volume create -d local lost").unwrap();
    assert_eq!(host.run("volume inspect -f {{.Driver}} lost").unwrap(), "local\n");

    mock.configure(
        json!({ "override": { "VolumeDriver.Mount": { "Mountpoint": host.data_dir() } } }),
    );
    let error = failure(host, &format!("run --rm -v shared:/data {IMAGE}"));
    assert_has(&error, "plugin mock sent an invalid response to VolumeDriver.Mount");
    mock.wait_for_count("mounts", 0);
}

#[test]
fn a_plugin_that_hangs_or_is_gone_delays_only_its_own_users() {
    let lab = workstation();
    let host = lab.host(1);
    let mock = SocketPlugin::mock(host);
    host.run(&format!("create --name stuck --volume-driver mock -v data:/data {IMAGE}")).unwrap();
    mock.configure(
        json!({ "hang": ["VolumeDriver.Mount", "VolumeDriver.Get", "VolumeDriver.List"] }),
    );
    std::thread::scope(|scope| {
        let stuck = scope.spawn(|| host.run("start stuck"));
        host.run(&format!("run --rm -v other:/data {BUSYBOX} {IMAGE} true")).unwrap();
        let list = host.attempt("volume ls --format {{.Driver}}/{{.Name}}").unwrap();
        assert_eq!(list.out, "mock/data\nlocal/other\n");
        assert_has(&list.err, "cannot reach plugin mock");
        assert!(!stuck.is_finished());
        mock.configure(json!({ "hang": [] }));
        stuck.join().unwrap().unwrap();
    });

    drop(mock);
    fs::remove_file(host.run_dir().join("plugins/mock.sock")).unwrap();
    host.run("rm --force stuck").unwrap();
    eventually("the plugin to be unlisted", SHORT, || Ok(!host.run("info")?.contains("mock")))
        .unwrap();
    assert_has(&failure(host, "volume rm data"), "plugin \"mock\" not found");
    assert_has(&failure(host, "volume create -d mock new"), "plugin \"mock\" not found");
    host.run("volume rm --force data").unwrap();
    assert!(host.folder().join("mock/data/data").exists(), "only the record is gone");
}

#[test]
fn a_plugin_may_register_after_the_request_that_needs_it() {
    let lab = workstation();
    let host = lab.host(1);
    std::thread::scope(|scope| {
        let created = scope.spawn(|| host.run("volume create -d mock data"));
        // This gives the request a head start.
        host.run("info").unwrap();
        let mock = SocketPlugin::mock(host);
        created.join().unwrap().unwrap();
        assert_eq!(mock.count("volumes"), 1);
    });
}
