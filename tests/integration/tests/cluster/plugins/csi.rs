//! Tests cluster volumes against a strict CSI driver that keeps them on loop devices.

mod failures;
mod options;
mod storage;

use integration::steps::busybox::script;
use integration::{LONG, joined};

use self::storage::{Storage, wait_for_text};
use super::mock::{assert_has, failure};

const STACK: &str = "
services:
  web:
    image: shoal/whoami:latest
    volumes: [{ type: cluster, source: 'group:pool', target: /data }]
";

#[test]
fn a_volume_follows_its_task_with_every_call_in_order() {
    let lab = joined(1, 1).unwrap();
    let storage = Storage::install(&lab, "");
    let manager = lab.host(1);
    let worker = lab.host(2);
    let docker = |line: &str| {
        let words: Vec<&str> = line.split(' ').collect();
        manager.docker(lab.folder(), &words).unwrap().ok().unwrap()
    };

    docker("volume create -d disks --type mount --required-bytes 9M -o tier=fast data");
    assert_eq!(storage.volume("data")["parameters"]["tier"], "fast");
    assert_has(&docker("volume ls --cluster"), "created");
    assert_has(&docker(&format!("node inspect {}", worker.name())), "\"NodeID\": \"disk-host-2\"");

    storage.create_writer(manager, "--name db --constraint node.role==worker", "data");
    let first = manager.wait_for_running("db", 1, LONG).unwrap().remove(0);
    script(worker, &first.id, "echo kept > /data/file").unwrap();
    assert_has(&docker("volume ls --cluster"), "in use (1 node)");
    assert_has(&docker("volume inspect data"), "\"CapacityBytes\": 9437184");
    assert_has(&manager.run("volume ls --cluster").unwrap(), "CSI: in use on");
    assert_has(&failure(manager, "volume rm data"), "in use by service db");
    assert_has(&failure(worker, "plugin disable disks"), "data");

    // Neither a restart of the daemon nor a second replica disturbs the task.
    worker.kill().unwrap();
    worker.start().unwrap();
    manager.run("service scale --detach db=2").unwrap();
    wait_for_text(manager, "explain db", &format!("volume data is in use on {}", worker.name()));
    manager.run("service scale --detach db=1").unwrap();
    assert_eq!(manager.wait_for_running("db", 1, LONG).unwrap()[0].id, first.id);

    docker("service update --detach --constraint-rm node.role==worker db");
    manager.run(&format!("node drain {}", worker.name())).unwrap();
    assert!(storage.volume("data")["attached"].get("disk-host-2").is_none());
    let moved = storage.wait_for_writer(manager, "db", manager);
    assert_eq!(script(manager, &moved.id, "cat /data/file").unwrap().trim(), "kept");

    docker("volume update --availability drain data");
    storage.wait_until_released();
    wait_for_text(manager, "explain db", "volume data is drained");
    docker("service rm db");
    docker("volume rm data");

    let visit = |node: u32| {
        let calls = "ControllerPublish NodeStage NodePublish NodeUnpublish NodeUnstage \
                     ControllerUnpublish";
        calls.split(' ').map(move |call| format!("{call}Volume disk-host-{node}"))
    };
    let calls = storage.calls();
    assert_eq!([&calls[0], &calls[calls.len() - 1]], ["CreateVolume", "DeleteVolume"]);
    assert_eq!(calls[1..4], visit(2).collect::<Vec<_>>()[..3]);
    assert_eq!(calls[calls.len() - 10..calls.len() - 1], {
        visit(2).skip(3).chain(visit(1)).collect::<Vec<_>>()
    });

    storage.assert_no_violations();

    // Docker's `stack deploy` mounts volumes, but doesn't create them.
    docker("volume create -d disks --type mount --group pool spare");
    std::fs::write(lab.folder().join("stack.yml"), STACK).unwrap();
    docker("stack deploy --detach=true --resolve-image never -c stack.yml shop");
    manager.wait_for_running("shop_web", 1, LONG).unwrap();
    assert_has(&docker("volume inspect spare"), "\"State\": \"published\"");
}
