//! Pauses the only manager, and stalls its disk. Neither may stop a worker's task that has an
//! isolation timeout. A stalled disk on the worker must not keep that task running either.

use std::thread::sleep;
use std::time::Duration;

use integration::{IMAGE, LONG, Lab, SHORT, Task, containers, eventually, joined, load_image};
use types::limits::DOWN_GRACE_DEFAULT;

#[test]
fn a_paused_manager_stops_no_task() {
    let lab = joined(1, 1).unwrap();
    let ledger = start_on_worker(&lab, "ledger", "--isolation-stop 10m");

    // The worker resumes last, so that none of its heartbeats is waiting when the manager does.
    let worker = lab.host(2).pause();
    let manager = lab.host(1).pause();
    sleep(DOWN_GRACE_DEFAULT.as_duration() + Duration::from_secs(3));
    drop(manager);
    sleep(Duration::from_millis(300));
    drop(worker);

    sleep(DOWN_GRACE_DEFAULT.as_duration());
    assert_undisturbed(&lab, ledger);
}

#[test]
fn a_manager_with_a_stalled_disk_keeps_renewing_leases() {
    let lab = with_own_disk(1);
    let manager = lab.host(1);
    let worker = lab.host(2);

    start_on_worker(&lab, "other", "--restart-condition none");
    let other = worker.run("ps -q").unwrap();
    // This is the shortest timeout that Shoal accepts.
    let ledger = start_on_worker(&lab, "ledger", "--isolation-stop 15s --stop-grace-period 0s");

    let stalled = manager.stall_disk().unwrap();
    // The exit gives the manager a report to store.
    worker.run(&format!("kill {other}")).unwrap();
    sleep(Duration::from_secs(16));
    eventually("status to report the stall", SHORT, || {
        Ok(manager.shoal(&["status"])?.out.contains("is not storing changes"))
    })
    .unwrap();
    drop(stalled);

    eventually("the report", SHORT, || Ok(manager.running_tasks("other")?.is_empty())).unwrap();
    assert_undisturbed(&lab, ledger);
}

#[test]
fn an_isolated_task_is_killed_although_its_disk_hangs() {
    let lab = with_own_disk(2);
    let worker = lab.host(2);
    let ledger = start_on_worker(&lab, "ledger", "--isolation-stop 15s --stop-grace-period 0s");

    let _stalled = worker.stall_disk().unwrap();
    worker.cut().unwrap();
    eventually("the task to stop", LONG, || Ok(!containers(worker)?.contains(&ledger.id))).unwrap();
}

/// Starts a manager and a worker, one of which has a disk that can be stalled.
fn with_own_disk(host: usize) -> Lab {
    let lab = Lab::new(2).unwrap();
    let manager = lab.host(1);
    lab.host(host).mount_data_disk().unwrap();
    lab.hosts().iter().for_each(|host| host.start().unwrap());

    manager.run(&format!("swarm init --advertise-addr {}", manager.address())).unwrap();
    lab.host(2).join(manager, "worker").unwrap();
    load_image(&lab).unwrap();
    lab
}

fn start_on_worker(lab: &Lab, name: &str, options: &str) -> Task {
    let create = format!("service create -d --name {name} --constraint node.role==worker");
    lab.host(1).run(&format!("{create} {options} {IMAGE}")).unwrap();
    lab.host(1).wait_for_running(name, 1, SHORT).unwrap().remove(0)
}

fn assert_undisturbed(lab: &Lab, ledger: Task) {
    let is_running = containers(lab.host(2)).unwrap().contains(&ledger.id);
    assert_eq!(lab.host(1).tasks("ledger").unwrap(), [ledger]);
    assert!(is_running, "the worker has stopped the task");
}
