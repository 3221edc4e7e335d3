//! Makes disks hang or turn read-only. The cluster has to report that, and work around it.

use std::fs;
use std::time::Duration;

use integration::steps::advice::follow_advice;
use integration::{IMAGE, LONG, Lab, eventually, load_image};

use super::volume_failover::{create, directory, wait_for_copy, wait_for_status, wait_for_sync};

/// Starts a cluster of three hosts, one of which has a disk of its own. The first one leads.
fn with_own_disk(host: usize, role: &str) -> Lab {
    let lab = Lab::new(3).unwrap();
    let first = lab.host(1);
    lab.host(host).mount_data_disk().unwrap();
    lab.hosts().iter().for_each(|host| host.start().unwrap());

    first.run(&format!("swarm init --advertise-addr {}", first.address())).unwrap();
    lab.hosts()[1..].iter().for_each(|host| host.join(first, role).unwrap());
    first.wait_for_nodes(3, LONG).unwrap();
    lab
}

#[test]
fn a_leader_whose_disk_hangs_makes_way_and_catches_up() {
    let lab = with_own_disk(1, "manager");
    let hung = lab.host(1);
    let other = lab.host(2);

    let stalled = hung.stall_disk().unwrap();
    // Its result may be unknown, because the leader changes before it is answered.
    other.attempt("node update --label-add first=1 h2").unwrap();
    eventually("a write", LONG, || other.run("node update --label-add next=1 h3").map(|_| true))
        .unwrap();
    assert_ne!(other.leader().unwrap(), hung.name());
    // The other managers send the administrator here.
    assert_ne!(hung.attempt("status").unwrap().code, 0);
    drop(stalled);

    eventually("a sound cluster", LONG, || other.run("status").map(|_| true)).unwrap();
    assert!(hung.run("node inspect h3").unwrap().contains("\"next\""));
}

#[test]
fn a_worker_with_a_read_only_disk_is_reported_and_gets_no_tasks() {
    let lab = with_own_disk(2, "worker");
    load_image(&lab).unwrap();
    let manager = lab.host(1);
    let sick = lab.host(2);

    sick.fail_disk().unwrap();
    eventually("the report", LONG + Duration::from_secs(10), || {
        let problem = format!("node h2: the disk of {} is read-only", sick.data_dir().display());
        Ok(manager.attempt("status")?.out.contains(&problem))
    })
    .unwrap();

    manager.run(&format!("service create --name web --replicas 3 {IMAGE}")).unwrap();
    let tasks = manager.tasks("web").unwrap();
    assert!(tasks.iter().all(|task| task.node != sick.name()), "{tasks:#?}");
}

/// Node h2 is the primary and h3 the standby.
fn replicate(lab: &Lab) {
    let manager = lab.host(1);
    manager.run("node update --availability pause h1").unwrap();
    lab.host(2).run("volume create data").unwrap();
    create(lab, lab.host(2), &["shoal.copies=1", "shoal.max-loss=12s"], &[]);
    wait_for_copy(manager, lab.host(3));
    wait_for_sync(lab.host(2), lab.host(3), "before");
    wait_for_status(manager, "No problems");
}

fn assert_fails_over(lab: &Lab) {
    let standby = directory(lab.host(3));
    eventually("the task on the standby", LONG, || {
        let status = lab.host(1).attempt("volume ls --cluster")?.out;
        anyhow::ensure!(
            fs::read_to_string(standby.join("found"))?.lines().count() == 2,
            "{status}"
        );
        Ok(true)
    })
    .unwrap();
    assert!(standby.join("before").exists());
    wait_for_status(lab.host(1), "lost up to 12 s");
}

#[test]
fn a_primary_whose_data_disk_hangs_fails_over() {
    if !testkit::is_long_run() {
        return testkit::skip("set SHOAL_LONG_TESTS=1 to wait until the disk counts as hanging");
    }
    let lab = with_own_disk(2, "worker");
    replicate(&lab);
    let _stall = lab.host(2).stall_disk().unwrap();
    assert_fails_over(&lab);
}

/// Without changes, the syncs keep succeeding. The primary also has to find the next leader while
/// its disk hangs.
#[test]
fn an_idle_primary_that_leads_fails_over_soon_after_its_disk_has_hung() {
    if !testkit::is_long_run() {
        return testkit::skip("set SHOAL_LONG_TESTS=1 to wait until the disk counts as hanging");
    }
    let lab = with_own_disk(1, "manager");
    load_image(&lab).unwrap();
    let [hung, other] = [1, 2].map(|number| lab.host(number));
    hung.run("volume create data").unwrap();
    fs::write(directory(hung).join("before"), "").unwrap();
    let mount = "--mount source=data,target=/data,volume-label=shoal.copies=1";
    hung.run(&format!("service create --name db {mount} {IMAGE}")).unwrap();
    assert_eq!(hung.running_tasks("db").unwrap()[0].node, "h1");
    wait_for_status(hung, "No problems");
    std::thread::sleep(Duration::from_secs(20));

    let _stall = hung.stall_disk().unwrap();
    let task = eventually("the failover", Duration::from_secs(100), || {
        Ok(other.running_tasks("db")?.into_iter().find(|task| task.node != "h1"))
    })
    .unwrap();
    let standby = lab.hosts().iter().find(|host| host.name() == task.node).unwrap();
    assert!(directory(standby).join("before").exists());
    wait_for_status(hung, "hangs");
}

#[test]
fn a_primary_whose_volume_disk_hangs_fails_over_and_never_writes_again() {
    if !testkit::is_long_run() {
        return testkit::skip("set SHOAL_LONG_TESTS=1 to wait until the disk counts as hanging");
    }
    let lab = Lab::new(3).unwrap();
    let [manager, primary] = [1, 2].map(|number| lab.host(number));
    primary.mount_volumes_disk().unwrap();
    lab.hosts().iter().for_each(|host| host.start().unwrap());
    manager.run(&format!("swarm init --advertise-addr {}", manager.address())).unwrap();
    lab.hosts()[1..].iter().for_each(|host| host.join(manager, "worker").unwrap());
    replicate(&lab);

    let stall = primary.stall_volumes_disk().unwrap();
    let log = fs::File::open(directory(primary).join("log")).unwrap();
    let length = log.metadata().unwrap().len();
    assert_fails_over(&lab);
    drop(stall);
    wait_for_copy(manager, primary);
    assert!(log.metadata().unwrap().len() <= length + 2, "only the write that hung may complete");
}

#[test]
fn a_standby_takes_over_after_both_nodes_have_lost_power() {
    if !testkit::is_long_run() {
        return testkit::skip("set SHOAL_LONG_TESTS=1 to wait for the leases to expire");
    }
    let lab = integration::joined(1, 2).unwrap();
    replicate(&lab);
    std::thread::sleep(Duration::from_secs(2));
    lab.host(2).power_off().unwrap();
    lab.host(3).power_off().unwrap();
    lab.host(3).reconnect().and_then(|()| lab.host(3).start()).unwrap();
    assert_fails_over(&lab);
}

#[test]
fn a_disk_in_another_machine_is_reported_until_that_is_confirmed() {
    const WITH_UUID: &str = "mount --make-rprivate /sys && mount -t tmpfs none /sys/class && \
        mkdir -p /sys/class/dmi/id && echo $0 >/sys/class/dmi/id/product_uuid && exec \"$@\"";
    let lab = integration::joined(1, 1).unwrap();
    let worker = lab.host(2);
    for uuid in ["4c4c4544-0050-3510-8052-b7c04f4e4b32", "ec2a1f6e-7d21-09b3-5c44-0e8d2b7a9f10"] {
        worker.stop().unwrap();
        let unshare = ["unshare", "-m", "--propagation=unchanged"];
        worker.set_wrapper_command(&[&unshare[..], &["sh", "-c", WITH_UUID, uuid]].concat());
        worker.start().unwrap();
        worker.run("info").unwrap();
    }
    follow_advice(&lab, lab.host(1), "node-unhealthy");
}
