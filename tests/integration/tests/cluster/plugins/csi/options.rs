//! Tests groups, topology, secrets, sharing, block volumes and stacks.

use std::fs;

use integration::steps::busybox::{self, script};
use integration::{IMAGE, LONG, joined};

use super::storage::{Storage, wait_for_text};
use crate::plugins::mock::{assert_has, failure};

const CREATE: &str = "volume create -d disks";
const IDLE: &str = "sleep 999";

const STACK: &str = "
services:
  db:
    image: shoal/whoami:latest
    stop_grace_period: 1s
    volumes: [{ type: cluster, source: data, target: /data }]
volumes:
  data:
    driver: disks
    x-cluster-spec:
      access_mode: { mount_volume: { fs_type: ext4, mount_flags: [noatime] } }
      accessibility_requirements: { requisite: [{ segments: { zone: z2 } }] }
      secrets: [{ key: token, secret: token }]
secrets:
  token: { file: token }
";

#[test]
fn a_stack_gets_a_volume_in_its_zone_with_the_drivers_secret() {
    let lab = joined(1, 1).unwrap();
    let storage = Storage::install(&lab, "");
    let manager = lab.host(1);
    let token = lab.folder().join("token");
    fs::write(&token, "open sesame").unwrap();
    manager.run(&format!("secret create storage-token {}", token.display())).unwrap();
    storage.set("secrets", r#"{"token": "open sesame"}"#);

    manager.run(&format!("secret create mounted {}", token.display())).unwrap();
    manager
        .run(&format!("service create -d --name app --replicas 0 --secret mounted {IMAGE}"))
        .unwrap();
    manager.run("service update -d --secret-rm mounted app").unwrap();

    for (options, error) in [
        ("--secret token=mounted", "service app mounts secret mounted, or has mounted it"),
        ("--type mount", "wrong credentials"),
        ("--secret token=storage-token --limit-bytes 1M", "the smallest disk has 8 MiB"),
        ("--secret token=other", "secret other not found"),
        ("--required-bytes 2G --limit-bytes 1G", "must be at least --required-bytes"),
        ("--type mount --label shoal.copies=1", "not supported for a cluster volume"),
    ] {
        assert_has(&failure(manager, &format!("{CREATE} {options} bad")), error);
    }
    assert_has(&failure(manager, "volume create -d other --type mount bad"), "no CSI plugin other");
    assert_has(&failure(lab.host(2), &format!("{CREATE} --type mount bad")), "manager");
    assert_eq!(manager.run("volume ls -q").unwrap().trim(), "");

    let file = lab.folder().join("stack.yml");
    let deploy = format!("stack deploy --detach=true -c {} shop", file.display());
    fs::write(&file, STACK).unwrap();
    let diff = manager.attempt(&format!("stack diff -c {} shop", file.display())).unwrap();
    assert_has(&diff.out, "shop_data");
    assert!(storage.volumes().is_empty());
    manager.run(&deploy).unwrap();
    manager.run(&deploy).unwrap();
    assert_eq!(manager.wait_for_running("shop_db", 1, LONG).unwrap()[0].node, lab.host(2).name());
    assert_has(storage.volume("shop_data")["capability"].as_str().unwrap(), "noatime");
    assert!(!manager.run("volume inspect shop_data").unwrap().contains("sesame"));
    assert!(lab.hosts().iter().all(|host| !host.log().contains("sesame")));
    let binary = lab.folder().join("binary");
    fs::write(&binary, [0xff]).unwrap();
    let update = format!("secret update shop_token {}", binary.display());
    assert_has(&failure(manager, &update), "must be text");

    fs::write(&file, STACK.replace("z2", "z1")).unwrap();
    assert_has(&failure(manager, &deploy), "exists with different settings");
    assert_has(&failure(manager, "stack rm shop"), "in use by cluster volume shop_data");
    manager.run("volume prune --all --force").unwrap();
    assert_eq!(storage.volumes().len(), 1);

    manager.run("volume rm shop_data").unwrap();
    manager.run("stack rm shop").unwrap();
    assert!(storage.volumes().is_empty());
    storage.assert_no_violations();
}

#[test]
fn tasks_share_volumes_only_as_their_access_modes_allow() {
    let lab = joined(1, 1).unwrap();
    let storage = Storage::install(&lab, "VOLUMES_MAX=2");
    let manager = lab.host(1);
    let host_of = |name: &str| lab.hosts().iter().find(|host| host.name() == name).unwrap();
    let start = |name: &str, options: &str, mount: &str| {
        let options = format!("--name {name} {options} --mount type=cluster,{mount}");
        busybox::create(manager, &format!("--stop-signal KILL {options}"), IDLE);
    };

    // Each task gets a block device of its own from the group.
    manager.run(&format!("{CREATE} --group raw raw-1")).unwrap();
    manager.run(&format!("{CREATE} --group raw --availability pause raw-2")).unwrap();
    start("raw", "--replicas 2 --replicas-max-per-node 1", "source=group:raw,target=/dev/disk");
    wait_for_text(manager, "service ls", "1/2");
    manager.run("volume update --availability active raw-2").unwrap();
    for task in manager.wait_for_running("raw", 2, LONG).unwrap() {
        let write = "test -b /dev/disk && echo raw > /dev/disk && head -c 3 /dev/disk";
        assert_eq!(script(host_of(&task.node), &task.id, write).unwrap().trim(), "raw");
    }
    manager.run(&format!("{CREATE} --group raw --availability pause raw-3")).unwrap();
    assert_has(&failure(manager, "volume rm raw-3"), "service raw may need the volume again");
    manager.run("volume update --availability drain raw-3").unwrap();
    manager.run("volume rm raw-3").unwrap();

    manager.run(&format!("{CREATE} --type mount former")).unwrap();
    start("moved", "--replicas 0", "source=former,target=/data");
    manager.run("service update -d --mount-rm /data moved").unwrap();
    assert_has(&failure(manager, "volume rm former"), "service moved may need the volume again");

    manager.run(&format!("{CREATE} --type mount --scope multi --sharing onewriter site")).unwrap();
    start("writer", "--constraint node.role==worker", "source=site,target=/site");
    let writer = manager.wait_for_running("writer", 1, LONG).unwrap().remove(0);
    script(lab.host(2), &writer.id, "echo page > /site/index").unwrap();
    start("readers", "--mode global", "source=site,target=/site,readonly");
    for task in manager.wait_for_running("readers", 2, LONG).unwrap() {
        let read = "! touch /site/other && cat /site/index";
        assert_eq!(script(host_of(&task.node), &task.id, read).unwrap().trim(), "page");
    }
    assert_has(&manager.run("service run readers -- cat /site/index").unwrap(), "page");
    assert_has(&failure(manager, "service run writer -- true"), "--no-volumes");
    start("second", "--replicas 1", "source=site,target=/site");
    wait_for_text(manager, "explain second", "volume site is");

    start("third", "--replicas 1", "source=later-{{.Task.Slot}},target=/data");
    wait_for_text(manager, "explain third", "cluster volume later-1 does not exist");
    manager.run(&format!("{CREATE} --type mount later-1")).unwrap();
    wait_for_text(manager, "explain third", "at the volume limit of CSI plugin disks");
    assert!(manager.running_tasks("second").unwrap().is_empty());
    let mount = "--mount type=cluster,source=later,target=/data";
    assert_has(&failure(manager, &format!("run {mount} {IMAGE}")), "service");

    manager.run("service rm raw writer readers second third").unwrap();
    storage.wait_until_released();
    storage.assert_no_violations();
}
