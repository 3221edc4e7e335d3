//! A standby is replaced without a gap if it is healthy, and promptly if its disk hangs.

use std::fs;

use integration::steps::cli::run;
use integration::{LONG, Lab, eventually};

use super::volume_failover::{
    create, directory, status, wait_for_column, wait_for_copy, wait_for_status, wait_for_sync,
};

/// Node h2 is the primary and h3 the standby. The volumes of `stalling` have their own disk.
fn replicated(stalling: usize) -> Lab {
    let lab = Lab::new(4).unwrap();
    let manager = lab.host(1);
    lab.host(stalling).mount_volumes_disk().unwrap();
    lab.hosts().iter().for_each(|host| host.start().unwrap());
    run(manager, &format!("swarm init --advertise-addr {}", manager.address()));
    lab.hosts()[1..].iter().for_each(|host| host.join(manager, "worker").unwrap());
    for name in ["h1", "h4"] {
        run(manager, &format!("node update --availability pause {name}"));
    }

    run(lab.host(2), "volume create data");
    create(&lab, lab.host(2), &["shoal.copies=1", "shoal.max-loss=6s"], &[]);
    wait_for_status(manager, "No problems");
    wait_for_copy(manager, lab.host(3));
    run(manager, "node update --availability active h4");
    lab
}

#[test]
fn a_drained_standby_is_synced_until_its_successor_has_a_copy() {
    let lab = replicated(4);
    let [manager, primary, standby, successor] = [1, 2, 3, 4].map(|number| lab.host(number));
    let stall = successor.stall_volumes_disk().unwrap();
    run(manager, "node update --availability drain h3");
    wait_for_column(manager, "Status", |status| status.contains("h4 becomes the standby"));
    wait_for_sync(primary, standby, "written meanwhile");
    assert!(run(manager, "explain node h3").contains("still draining"));

    drop(stall);
    run(manager, "node drain h3");
    wait_for_copy(manager, successor);
    wait_for_sync(primary, successor, "written afterwards");
    wait_for_status(manager, "No problems");

    run(manager, "volume move data h4");
    for name in ["written meanwhile", "written afterwards"] {
        assert_eq!(fs::read_to_string(directory(successor).join(name)).unwrap(), name);
    }
    assert!(!run(manager, "volume ls --cluster").contains("kept"));
}

#[test]
fn a_standby_whose_disk_hangs_is_replaced() {
    if !testkit::is_long_run() {
        return testkit::skip("set SHOAL_LONG_TESTS=1 to wait until the disk counts as hanging");
    }
    let lab = replicated(3);
    let manager = lab.host(1);
    let _stall = lab.host(3).stall_volumes_disk().unwrap();
    wait_for_status(manager, "the standby's copy of volume data is");

    eventually("the disk to be the only problem", 2 * LONG, || {
        let text = status(manager);
        Ok(text.contains("1 problem") && text.contains("node h3: the disk of"))
    })
    .unwrap();
    wait_for_sync(lab.host(2), lab.host(4), "written afterwards");
}
