//! Tests failing drivers, lost nodes, crashes around every call, and restores.

use std::time::{Duration, Instant};

use integration::steps::backups::{backup, restore};
use integration::steps::busybox::script;
use integration::{Host, LONG, Lab, Registry, SHORT, eventually, joined};
use serde_json::json;

use super::storage::{Storage, wait_for_text};
use crate::plugins::mock::{assert_has, failure};

const CREATE: &str = "volume create -d disks --type mount data";
const CALLS: [&str; 8] = [
    "CreateVolume",
    "ControllerPublishVolume",
    "NodeStageVolume",
    "NodePublishVolume",
    "NodeUnpublishVolume",
    "NodeUnstageVolume",
    "ControllerUnpublishVolume",
    "DeleteVolume",
];

fn set_availability(manager: &Host, host: &Host, availability: &str) {
    manager.run(&format!("node update --availability {availability} {}", host.name())).unwrap();
}

/// Starts the service `db` on host 2, with host 1 as the only other place for it.
fn start_on_worker(lab: &Lab, storage: &Storage, options: &str) {
    let manager = lab.host(1);
    manager.run(CREATE).unwrap();
    set_availability(manager, manager, "pause");
    storage.create_writer(manager, &format!("--name db {options}"), "data");

    let task = storage.wait_for_writer(manager, "db", lab.host(2));
    script(lab.host(2), &task.id, "echo kept > /data/file && sync /data/file /data").unwrap();
    set_availability(manager, manager, "active");
}

fn assert_moves_with_its_data(storage: &Storage, manager: &Host, host: &Host) {
    let task = storage.wait_for_writer(manager, "db", host);
    assert_eq!(script(host, &task.id, "cat /data/file").unwrap().trim(), "kept");
}

#[test]
fn failed_calls_are_reported_and_repeated_and_never_skipped() {
    let lab = joined(1, 1).unwrap();
    let storage = Storage::install(&lab, "");
    let manager = lab.host(1);
    start_on_worker(&lab, &storage, "--replicas 1");

    let steps = ["NodeUnpublish", "NodeUnstage", "ControllerUnpublish", "ControllerPublish"];
    for step in steps {
        storage.set(&format!("fail-{step}Volume"), "INTERNAL");
    }
    storage.set("fail-NodeStageVolume", "UNAVAILABLE");
    manager.run("service update --detach --constraint-add node.role==manager db").unwrap();
    for step in steps.into_iter().chain(["NodeStage"]) {
        wait_for_text(manager, "explain db", &format!("{step}Volume failed"));
        wait_for_text(manager, "status", &format!("{step}Volume failed"));
        assert!(manager.running_tasks("db").unwrap().is_empty());
        storage.clear(&format!("fail-{step}Volume"));
    }
    assert_moves_with_its_data(&storage, manager, manager);

    // A node that can't mount the volume gives it back, and the task runs elsewhere.
    storage.set("fail-NodePublishVolume-disk-host-2", "INTERNAL");
    let only_worker = "--constraint-rm node.role==manager --constraint-add node.role==worker";
    manager.run(&format!("service update --detach {only_worker} db")).unwrap();
    wait_for_text(manager, "service ps --no-trunc db", "NodePublishVolume failed");
    storage.set("fail-NodePublishVolume-disk-host-2", "OK");
    wait_for_text(manager, "service ps --no-trunc db", "has mounted nothing");
    set_availability(manager, lab.host(2), "drain");
    manager.run("service update --detach --constraint-rm node.role==worker db").unwrap();
    assert_moves_with_its_data(&storage, manager, manager);

    manager.run("service rm db").unwrap();
    storage.set("fail-DeleteVolume", "INTERNAL");
    assert_has(&failure(manager, "volume rm data"), "DeleteVolume failed");
    wait_for_text(manager, "status", "volume data is being deleted");
    assert_has(&manager.attempt("volume rm --force data").unwrap().err, "still exists in disks");
    assert_eq!(storage.volumes().len(), 1);
    storage.wait_until_released();
    storage.assert_no_violations();
}

#[test]
fn a_driver_that_stages_nothing_does_not_put_the_task_on_the_hosts_disk() {
    let lab = joined(1, 0).unwrap();
    let storage = Storage::install(&lab, "");
    let manager = lab.host(1);
    storage.set("bare-disk-host-1", "");

    manager.run("volume create --driver disks --type mount data").unwrap();
    let mount = "--mount type=cluster,source=data,target=/data";
    manager
        .run(&format!("service create --detach --name db {mount} {}", integration::IMAGE))
        .unwrap();
    wait_for_text(manager, "service ps --no-trunc db", "has mounted nothing");
}

#[test]
fn a_daemon_or_driver_that_dies_around_any_call_leaves_no_second_writer_and_no_attachment() {
    let lab = joined(1, 1).unwrap();
    let storage = Storage::install(&lab, "");
    let points = CALLS.into_iter().flat_map(|call| [(call, "before"), (call, "after")]);
    let is_short = |point| point == ("ControllerPublishVolume", "after");

    for (call, moment) in points.filter(|point| testkit::is_long_run() || is_short(*point)) {
        let hold = format!("hold-{call}-{moment}");
        storage.set(&hold, "");
        std::thread::scope(|scope| {
            scope.spawn(|| use_a_volume_on_both_hosts(&lab, &storage));
            let host = lab.host(storage.wait_until_held());
            host.kill().unwrap();
            host.start().unwrap();
            storage.clear(&hold);
        });

        if testkit::is_long_run() {
            let crash = format!("crash-{call}-{moment}");
            storage.set(&crash, "");
            use_a_volume_on_both_hosts(&lab, &storage);
            assert!(!storage.has(&crash));
        }
        println!("survived a kill {moment} {call}");
    }
}

/// Repeats each command until it succeeds, because the manager may be restarting.
fn use_a_volume_on_both_hosts(lab: &Lab, storage: &Storage) {
    let manager = lab.host(1);
    let run = |line: &str| eventually(line, LONG, || manager.run(line).map(|_| true)).unwrap();
    run(CREATE);
    storage.create_writer(manager, "--name db --constraint node.role==worker", "data");
    let task = storage.wait_for_writer(manager, "db", lab.host(2));
    script(lab.host(2), &task.id, "echo kept > /data/file").unwrap();
    assert_eq!(storage.volumes().len(), 1);

    let only_manager = "--constraint-rm node.role==worker --constraint-add node.role==manager";
    run(&format!("service update --detach {only_manager} db"));
    assert_moves_with_its_data(storage, manager, manager);

    run("service rm db");
    storage.wait_until_released();
    eventually("the removal", LONG, || {
        manager.attempt("volume rm data")?;
        Ok(manager.run("volume ls -q")?.trim().is_empty())
    })
    .unwrap();
    assert!(storage.volumes().is_empty());
    storage.assert_no_violations();
}

#[test]
fn a_new_leader_finishes_the_calls_of_the_old_one() {
    if !testkit::is_long_run() {
        return testkit::skip("it needs three managers and two elections");
    }
    let lab = joined(3, 1).unwrap();
    let storage = Storage::install(&lab, "");
    lab.host(1).run(CREATE).unwrap();
    storage.create_writer(
        lab.host(1),
        "--name db --replicas 0 --constraint node.role==worker",
        "data",
    );

    for (call, replicas) in [("ControllerPublishVolume", 1), ("ControllerUnpublishVolume", 0)] {
        let hold = format!("hold-{call}-after");
        storage.set(&hold, "");
        lab.host(1).run(&format!("service scale --detach db={replicas}")).unwrap();
        let number = storage.wait_until_held();
        lab.host(number).kill().unwrap();
        storage.clear(&hold);

        let other = lab.host(number % 3 + 1);
        match replicas {
            0 => wait_for_text(other, "volume ls --cluster", "not in use"),
            _ => drop(storage.wait_for_writer(other, "db", lab.host(4))),
        }
        lab.host(number).start().unwrap();
        wait_for_text(lab.host(number), "volume ls --cluster", "data");
    }
    storage.wait_until_released();
    storage.assert_no_violations();
}

#[test]
fn a_leased_volume_fails_over_within_five_seconds_of_the_leases_end() {
    if !testkit::is_long_run() {
        return testkit::skip("it waits for a lease to end");
    }
    let lab = joined(1, 1).unwrap();
    let storage = Storage::install(&lab, "");
    let manager = lab.host(1);
    let worker = lab.host(2);
    start_on_worker(&lab, &storage, "--isolation-stop 15s --stop-grace-period 1s");
    let lease = Duration::from_millis(15_000 + 750 + 1000);

    storage.set("lost-disk-host-2", "");
    let cut_at = Instant::now();
    worker.cut().unwrap();
    eventually("the node's failure", LONG, || Ok(manager.run("node ls")?.contains("Down")))
        .unwrap();
    let down_at = Instant::now();
    storage.wait_for_writer(manager, "db", manager);
    let wait = down_at.elapsed();
    println!("down after {:?}; writing {wait:?} later, lease {lease:?}", down_at - cut_at);
    assert!(wait < lease + Duration::from_secs(5) && cut_at.elapsed() > lease);
    assert_moves_with_its_data(&storage, manager, manager);

    // The old node removes its dead mount, and can then get the volume again.
    worker.reconnect().unwrap();
    eventually("the old mount's removal", LONG, || {
        Ok(storage.volume("data")["staged"].get("disk-host-2").is_none())
    })
    .unwrap();
    storage.clear("lost-disk-host-2");
    set_availability(manager, manager, "drain");
    assert_moves_with_its_data(&storage, manager, worker);
    storage.assert_no_violations();
}

#[test]
fn without_a_lease_a_volume_waits_for_its_node_or_for_the_nodes_removal() {
    if !testkit::is_long_run() {
        return testkit::skip("it waits twice for a node to be marked as down");
    }
    let lab = joined(1, 1).unwrap();
    let storage = Storage::install(&lab, "");
    let manager = lab.host(1);
    let worker = lab.host(2);
    start_on_worker(&lab, &storage, "--replicas 1");
    let advice = format!("shoal node rm --force {}", worker.name());
    let lose_worker = || {
        worker.power_off().unwrap();
        eventually("the advice", LONG, || Ok(manager.attempt("explain db")?.out.contains(&advice)))
            .unwrap();
        wait_for_text(manager, "status", &advice);
        assert!(storage.volume("data")["attached"].get("disk-host-2").is_some());
    };

    lose_worker();
    set_availability(manager, manager, "pause");
    worker.reconnect().and_then(|()| worker.start()).unwrap();
    assert_moves_with_its_data(&storage, manager, worker);

    set_availability(manager, manager, "active");
    lose_worker();
    storage.set("lost-disk-host-2", "");
    assert_has(&failure(manager, &format!("node rm {}", worker.name())), "may still be writing");
    manager.run(&format!("node rm --force {}", worker.name())).unwrap();
    assert_moves_with_its_data(&storage, manager, manager);
    storage.assert_no_violations();
}

#[test]
fn a_restored_cluster_does_not_trust_the_attachments_in_its_backup() {
    if !testkit::is_long_run() {
        return testkit::skip("it restores a cluster");
    }
    let lab = joined(1, 2).unwrap();
    let storage = Storage::install(&lab, "");
    let manager = lab.host(1);
    set_availability(manager, lab.host(3), "pause");
    start_on_worker(&lab, &storage, "--constraint node.role==worker");
    set_availability(manager, lab.host(3), "active");
    backup(&lab, manager);
    set_availability(manager, lab.host(2), "drain");
    assert_moves_with_its_data(&storage, manager, lab.host(3));

    let old_manager = manager.run("node inspect --format {{.ID}} self").unwrap();
    lab.host(3).cut().unwrap();
    manager.kill().unwrap();
    #[expect(clippy::disallowed_methods, reason = "the test's own files")]
    std::fs::remove_dir_all(manager.data_dir().join("swarm")).unwrap();
    manager.start().unwrap();
    let calls = storage.calls();
    restore(&lab, manager).ok().unwrap();
    let rejoin = format!("swarm rejoin {}", manager.address());
    lab.host(2).run(&rejoin).unwrap();
    manager.run(&format!("node rm --force {old_manager}")).unwrap();
    wait_for_text(manager, "status", &format!("may be mounted on {}", lab.host(3).name()));
    assert_eq!(storage.calls(), calls);

    lab.host(3).reconnect().unwrap();
    eventually("the rejoin", SHORT, || lab.host(3).run(&rejoin).map(|_| true)).unwrap();
    set_availability(manager, lab.host(3), "drain");
    assert_moves_with_its_data(&storage, manager, lab.host(2));
    storage.assert_no_violations();
}

#[test]
fn a_driver_that_neither_attaches_nor_stages_gets_only_the_other_calls() {
    let lab = joined(1, 0).unwrap();
    let storage = Storage::install(&lab, "LACKS=PUBLISH_UNPUBLISH_VOLUME,STAGE_UNSTAGE_VOLUME");
    let manager = lab.host(1);
    manager.run(CREATE).unwrap();
    storage.create_writer(manager, "--name db", "data");
    storage.wait_for_writer(manager, "db", manager);
    manager.run("service rm db").unwrap();
    manager.run("volume rm data").unwrap();

    let calls = "CreateVolume, NodePublishVolume disk-host-1, NodeUnpublishVolume disk-host-1, \
                 DeleteVolume";
    assert_eq!(storage.calls().join(", "), calls);
    storage.assert_no_violations();
}

#[test]
fn a_call_that_hangs_is_repeated_and_delays_no_other_volume() {
    if !testkit::is_long_run() {
        return testkit::skip("it waits two minutes for a call to time out");
    }
    let lab = joined(1, 0).unwrap();
    let storage = Storage::install(&lab, "");
    let manager = lab.host(1);
    manager.run(CREATE).unwrap();
    storage.set("hold-ControllerPublishVolume-after", "");
    storage.create_writer(manager, "--name db", "data");
    storage.wait_until_held();

    manager.run("volume create -d disks --type mount other").unwrap();
    manager.run("volume rm other").unwrap();
    manager.run("service rm db").unwrap();
    eventually("the second attempt", 2 * LONG, || {
        Ok(manager.run("volume ls --cluster")?.contains("another call is pending"))
    })
    .unwrap();
    assert_ne!(storage.volume("data")["attached"], json!({}));

    storage.clear("hold-ControllerPublishVolume-after");
    storage.wait_until_released();
    storage.assert_no_violations();
}

#[test]
fn nodes_that_get_one_id_from_a_cluster_plugin_do_not_both_get_volumes() {
    if !testkit::is_long_run() {
        return testkit::skip("it pushes the driver to a registry");
    }
    let lab = joined(1, 1).unwrap();
    let _registry = Registry::serve(&lab, None).unwrap();
    let storage = Storage::install_for_cluster(&lab);
    let manager = lab.host(1);
    let create = "volume create -d disks --type mount --scope multi --sharing all data";
    eventually("the driver", SHORT, || manager.run(create).map(|_| true)).unwrap();
    wait_for_text(manager, "status", "reports the same CSI node ID");

    storage.create_writer(manager, "--name db --mode global", "data");
    wait_for_text(manager, "service ps --no-trunc db", "reports the same CSI node ID");
    wait_for_text(manager, "service ls", "1/2");
    storage.assert_no_violations();
}

#[test]
fn a_node_that_leaves_the_cluster_unmounts_its_volumes() {
    if !testkit::is_long_run() {
        return testkit::skip("it is left out to keep the default run short");
    }
    let lab = joined(1, 1).unwrap();
    let storage = Storage::install(&lab, "");
    let manager = lab.host(1);
    let worker = lab.host(2);
    start_on_worker(&lab, &storage, "--replicas 1");

    worker.run("swarm leave").unwrap();
    eventually("the unmount", SHORT, || Ok(storage.volume("data")["staged"] == json!({}))).unwrap();
    let remove = format!("node rm --force {}", worker.name());
    eventually("the removal", LONG, || manager.run(&remove).map(|_| true)).unwrap();
    assert_moves_with_its_data(&storage, manager, manager);
    storage.assert_no_violations();
}
