//! Tests services that need plugins, and plugins that the cluster installs.

use std::fs;

use integration::{IMAGE, LONG, Registry, SHORT, booted, eventually, joined, load_image};

use super::mock::{REMOTE, SocketPlugin, assert_has, failure, publish};

const STACK: &str = "
services:
  app:
    image: shoal/whoami:latest
    stop_grace_period: 1s
    volumes: [data:/data]
    networks: [lan]
    logging: { driver: mock }
    deploy: { replicas: 2 }
volumes:
  data: { driver: mock, driver_opts: { size: 1g } }
networks:
  lan: { driver: mock }
";

#[test]
fn tasks_wait_for_a_node_with_their_plugins_and_release_them_when_they_stop() {
    let lab = joined(1, 1).unwrap();
    let manager = lab.host(1);
    let file = lab.folder().join("stack.yml");
    fs::write(&file, STACK).unwrap();
    let deploy = format!("stack deploy --detach=true -c {} shop", file.display());
    assert_has(&failure(manager, &deploy), "no node has a network plugin named mock");
    manager.run(&format!("service create -d --name early --log-driver mock {IMAGE}")).unwrap();
    eventually("the explanation", SHORT, || {
        Ok(manager.attempt("explain early")?.out.contains("no node has the log plugin mock"))
    })
    .unwrap();

    let mock = SocketPlugin::mock(lab.host(2));
    manager.wait_for_running("early", 1, LONG).unwrap();
    manager.run("service rm early").unwrap();
    mock.wait_for_count("streams", 0);

    manager.run(&deploy).unwrap();
    let tasks = manager.wait_for_running("shop_app", 2, LONG).unwrap();
    assert!(tasks.iter().all(|task| task.node == lab.host(2).name()));
    assert_eq!(
        ["volumes", "mounts", "streams", "networks", "joins"].map(|it| mock.count(it)),
        [1, 1, 2, 1, 2]
    );
    assert_eq!(mock.state()["requests"]["Create"]["Opts"]["size"], "1g");
    let name = tasks[1].name.as_str();
    assert_eq!(lab.host(2).resolve(&tasks[0].id, "A", name).unwrap().len(), 1, "{name}");
    assert_has(&manager.run(&format!("node inspect {}", lab.host(2).name())).unwrap(), "\"mock\"");
    let mount = "--mount source=db,target=/db,volume-driver=mock,volume-label=shoal.copies=1";
    assert_has(
        &failure(manager, &format!("service create {mount} {IMAGE}")),
        "a plugin stores its own volumes",
    );

    assert_has(
        &failure(manager, "network create -d overlay --ipam-driver mock wide"),
        "--ipam-driver",
    );

    // A finished task keeps its container, but not its volume or its address.
    manager.run("service update --force --detach --replicas 0 shop_app").unwrap();
    for kind in ["mounts", "streams", "endpoints"] {
        mock.wait_for_count(kind, 0);
    }
    // The name alone is enough, and the cluster does not take the volume for a local one.
    let options = "--constraint node.role==worker --mount source=shop_data,target=/data";
    manager.run(&format!("service create --name plain {options} {IMAGE}")).unwrap();
    assert_eq!(mock.count("mounts"), 1);
    manager.run("stack rm shop").unwrap();
    mock.wait_for_count("networks", 0);
    assert_eq!(mock.state()["violations"], serde_json::json!([]));
}

#[test]
fn a_cluster_plugin_reaches_matching_nodes_and_never_restarts_under_a_user() {
    let lab = booted(2).unwrap();
    load_image(&lab).unwrap();
    let _registry = Registry::serve(&lab, None).unwrap();
    let manager = lab.host(1);
    let late = lab.host(2);
    publish(manager, "1");
    publish(manager, "2");
    manager.run(&format!("swarm init --advertise-addr {}", manager.address())).unwrap();
    let options = "--cluster --grant-all-permissions";
    let plugin = format!("--alias mock --constraint node.labels.no!=1 {REMOTE}:1 DEBUG=secret");
    manager.run(&format!("plugin install {options} {plugin}")).unwrap();
    assert_has(&manager.run("plugin logs mock").unwrap(), "DEBUG=secret");
    assert_has(&failure(manager, "plugin disable mock"), "managed by the cluster");
    late.run(&format!("plugin create mock {}", manager.folder().join("plugin").display())).unwrap();
    let states = || manager.run("plugin ls --cluster --format {{.State}}");
    late.join(manager, "worker").unwrap();
    eventually("the conflict", LONG, || {
        Ok(manager.run("plugin ls --cluster")?.contains("has its own plugin mock"))
    })
    .unwrap();
    late.run("plugin rm mock").unwrap();
    eventually("the new node's plugin", LONG, || Ok(states()? == "ready\nready\n")).unwrap();
    assert!(!manager.run("plugin ls --cluster --format json").unwrap().contains("secret"));

    late.run(&format!("run -d --name user --volume-driver mock -v data:/data {IMAGE}")).unwrap();
    let error = failure(manager, &format!("plugin upgrade {options} mock {REMOTE}:2"));
    assert_has(&error, &format!("{}: cannot restart it yet", late.name()));
    let version =
        |host: &integration::Host| host.run("plugin ls --format {{.Description}}").unwrap();
    assert_eq!([version(manager), version(late)], ["version 2\n", "version 1\n"]);
    late.run("rm --force user").unwrap();
    eventually("the upgrade", LONG, || Ok(states()? == "ready\nready\n")).unwrap();
    assert_eq!(version(late), "version 2\n");
    assert_has(&late.run("plugin logs mock").unwrap(), "DEBUG=secret");

    manager.run(&format!("node update --label-add no=1 {}", manager.name())).unwrap();
    eventually("the removal", SHORT, || Ok(version(manager).is_empty())).unwrap();
    assert_has(&failure(manager, "plugin rm --cluster mock"), "in use by volume data");
    late.run("volume rm data").unwrap();
    eventually("the removal", SHORT, || Ok(states()?.is_empty() && version(late).is_empty()))
        .unwrap();

    // A node that doesn't respond may still be running the plugin.
    manager.run(&format!("plugin install {options} --alias other {REMOTE}:1")).unwrap();
    late.kill().unwrap();
    let removed = manager.attempt("plugin rm --cluster --wait-timeout 1s other").unwrap();
    assert_has(&removed.err, late.name());
}
