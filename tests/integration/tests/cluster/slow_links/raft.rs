//! Raft's entries and snapshots.

use std::thread::sleep;
use std::time::Duration;

use integration::steps::sites::is_long_run;
use integration::{Host, LONG, Lab, booted, eventually, joined};

use super::{FAST, SLOW, create_configs, hang_midway};

fn problems(manager: &Host) -> anyhow::Result<String> {
    Ok(manager.attempt("status --format {{.Kind}}")?.out)
}

/// Returns three managers, of which the last lacks some configs, and is receiving them slowly.
fn with_lagging_manager(configs: usize) -> Lab {
    let lab = joined(3, 0).unwrap();
    lab.host(3).stop().unwrap();
    create_configs(&lab, configs);
    lab.host(3).limit_link(FAST, SLOW).unwrap();
    lab.host(3).start().unwrap();
    lab
}

/// Stores three megabytes that a new manager can only get from a snapshot.
fn fill_snapshot(lab: &Lab) {
    lab.host(1).run("swarm update --snapshot-interval 20").unwrap();
    create_configs(lab, 6);

    // The log keeps 500 entries behind its snapshot.
    for number in 0..560 {
        lab.host(1).run(&format!("node update --label-add n={number} h1")).unwrap();
    }
}

fn assert_catches_up(lab: &Lab) {
    eventually("no problem", LONG, || Ok(lab.host(1).attempt("status")?.code == 0)).unwrap();

    // Now the cluster can really lose another manager.
    lab.host(2).kill().unwrap();
    let write = || Ok(lab.host(1).attempt("network create -d overlay after")?.code == 0);
    eventually("a write", Duration::from_secs(15), write).unwrap();
}

#[test]
fn a_manager_catches_up_and_is_reported_until_it_has() {
    let lab = with_lagging_manager(4);
    eventually("the lag to be reported", LONG, || {
        let kinds = problems(lab.host(1))?;
        anyhow::ensure!(kinds == "quorum-at-risk\nmanager-behind\n", "{kinds}");
        Ok(true)
    })
    .unwrap();
    assert_catches_up(&lab);
}

#[test]
fn a_manager_catches_up_after_it_has_hung_during_the_transfer() {
    if !is_long_run() {
        return;
    }
    let lab = with_lagging_manager(4);
    sleep(Duration::from_secs(4));
    lab.host(3).freeze().unwrap();
    sleep(Duration::from_secs(25));
    assert!(problems(lab.host(1)).unwrap().contains("quorum-at-risk"));

    lab.host(3).thaw().unwrap();
    assert_catches_up(&lab);
}

#[test]
fn a_manager_joins_from_a_snapshot_over_a_busy_link() {
    if !is_long_run() {
        return;
    }
    let lab = booted(2).unwrap();
    let [first, second] = [1, 2].map(|number| lab.host(number));
    first.run(&format!("swarm init --advertise-addr {}", first.address())).unwrap();
    fill_snapshot(&lab);
    second.limit_link(FAST, SLOW).unwrap();
    let _busy = first.fill_queue_to(second).unwrap();

    second.join(first, "manager").unwrap();
    assert!(second.log().contains("snapshot installed"), "{}", second.log());
    first.run("config rm c0").unwrap();
    assert_eq!(second.run("config ls -q").unwrap().lines().count(), 5);
}

#[test]
fn a_promotion_waits_for_the_transfer() {
    if !is_long_run() {
        return;
    }
    let lab = joined(2, 1).unwrap();
    create_configs(&lab, 8);
    lab.host(3).limit_link(FAST, SLOW).unwrap();
    sleep(Duration::from_secs(10));

    lab.host(1).run("node promote h3").unwrap();
    assert_catches_up(&lab);
}

#[test]
fn a_snapshot_is_sent_again_after_its_receiver_has_hung() {
    if !is_long_run() {
        return;
    }
    let lab = joined(3, 0).unwrap();
    let slow = lab.host(3);
    slow.stop().unwrap();
    fill_snapshot(&lab);
    slow.limit_link(FAST, SLOW).unwrap();
    slow.start().unwrap();

    hang_midway(slow);
    assert!(!slow.log().contains("snapshot installed"));
    assert_catches_up(&lab);
    assert!(slow.log().contains("snapshot installed"));
}

#[test]
fn a_quorum_over_a_busy_link_keeps_its_leader_and_accepts_writes() {
    if !is_long_run() {
        return;
    }
    let lab = joined(3, 0).unwrap();
    let [leader, slow] = [1, 2].map(|number| lab.host(number));
    lab.host(3).kill().unwrap();
    slow.limit_link(FAST, SLOW).unwrap();
    let _busy = leader.fill_queue_to(slow).unwrap();

    for number in 0..20 {
        leader.run(&format!("node update --label-add n={number} h1")).unwrap();
    }
    assert_eq!(leader.leader().unwrap(), "h1");
}
