//! Tests the life of a managed plugin, with Shoal's CLI and with Docker's.

use std::fs;
use std::path::Path;

use integration::steps::busybox::{idle, script};
use integration::steps::cli::workstation;
use integration::{IMAGE, Registry, SHORT, eventually};
use serde_json::json;

use super::mock::{REMOTE, assert_has, failure, managed_mock, publish, write_plugin};

#[test]
fn a_managed_plugin_is_installed_used_upgraded_and_removed() {
    let lab = workstation();
    let host = lab.host(1);
    let _registry = Registry::serve(&lab, None).unwrap();
    let docker =
        |line: &str| host.docker(lab.folder(), &line.split(' ').collect::<Vec<_>>()).unwrap();
    publish(host, "1");
    let dir = write_plugin(&lab.folder().join("second"), managed_mock("version 2"));
    for command in
        [format!("create {REMOTE}:2 {dir}"), format!("push {REMOTE}:2"), format!("rm {REMOTE}:2")]
    {
        docker(&format!("plugin {command}")).ok().unwrap();
    }

    let prompt = failure(host, &format!("plugin install {REMOTE}:1"));
    assert_has(&prompt, " - mount: [/usr]\n - capabilities: [CAP_SYS_ADMIN]");
    assert_eq!(host.run("plugin ls -q").unwrap(), "");
    let install = format!("plugin install --grant-all-permissions --alias mock {REMOTE}:1");
    assert_has(&failure(host, &format!("{install} MANAGED=0")), "is not settable");
    let crash = docker(&format!("{install} DEBUG=crash")).failure().unwrap();
    assert_has(&crash, "the configuration is broken");
    host.run("plugin rm mock").unwrap();
    host.run(&format!("{install} --disable DEBUG=1")).unwrap();
    assert_has(&failure(host, "volume create -d mock data"), "found but disabled");
    docker("plugin set mock args=-v").ok().unwrap();
    docker("plugin enable mock").ok().unwrap();
    assert_has(&host.run("plugin logs mock").unwrap(), "starting with DEBUG=1 ['-v']");
    assert_has(&docker("plugin ls").ok().unwrap(), "mock:latest");
    assert_eq!(host.run("ps -aq").unwrap(), "", "its container is hidden");

    idle(host, "--name user --volume-driver mock -v data:/data --log-driver mock");
    script(host, "user", "echo kept >/data/file").unwrap();
    assert_has(&failure(host, "plugin disable mock"), "is in use by volume data");
    assert_has(&failure(host, "plugin set mock DEBUG=2"), "cannot set on an active plugin");
    host.kill().unwrap();
    host.start().unwrap();
    assert_eq!(host.run("plugin logs mock").unwrap().matches("starting").count(), 1);
    host.run("rm --force user").unwrap();

    // As after a reboot, the next daemon starts the plugin again.
    host.run("system stop").unwrap();
    host.stop().unwrap();
    host.start().unwrap();
    eventually("the plugin", SHORT, || Ok(host.run("info")?.contains("local mock:latest")))
        .unwrap();
    host.run("plugin disable --force mock").unwrap();
    host.run(&format!("plugin upgrade --grant-all-permissions mock {REMOTE}:2")).unwrap();
    host.run("plugin enable mock").unwrap();
    let shown = host.attempt("plugin inspect mock").unwrap().json().unwrap();
    assert_eq!(shown[0]["Config"]["Description"], "version 2");
    assert_eq!(shown[0]["Settings"]["Env"], json!(["MANAGED=1", "DEBUG=1"]));
    idle(host, "--name user -v data:/data");
    assert_eq!(script(host, "user", "cat /data/file").unwrap(), "kept\n");
    host.run("rm --force user").unwrap();

    let removed = host.attempt("plugin rm --force mock").unwrap();
    let kept = removed.err.trim().rsplit(' ').next().unwrap();
    assert_eq!(fs::read_to_string(Path::new(kept).join("data/data/file")).unwrap(), "kept\n");
    assert!(!fs::read_to_string("/proc/self/mountinfo").unwrap().contains(kept));

    let config = json!({ "interface": { "types": ["docker.authz/1.0"], "socket": "a.sock" } });
    let dir = write_plugin(&lab.folder().join("authz"), config);
    assert_has(
        &failure(host, &format!("plugin create guard {dir}")),
        "authorization plugins are not supported",
    );
    host.run(&format!("tag {IMAGE} {REMOTE}:image")).unwrap();
    host.run(&format!("push {REMOTE}:image")).unwrap();
    assert_has(
        &failure(host, &format!("plugin install {REMOTE}:image")),
        "is an image, not a plugin",
    );
}
