//! Tests full disks. A cluster keeps working, and a single manager rejects writes with the reason.

use integration::steps::faults::SmallDisk;
use integration::{IMAGE, LONG, Lab, eventually};

#[test]
fn a_single_manager_on_a_full_disk_rejects_writes_and_serves_reads() {
    let lab = Lab::new(1).unwrap();
    let host = lab.host(1);
    let disk = SmallDisk::below(host, 256);
    host.start().unwrap();
    host.shoal(&["swarm", "init", "--advertise-addr", host.address()]).unwrap().ok().unwrap();
    let create = |name: &str| {
        host.shoal(&["service", "create", "-d", "--name", name, "--replicas", "0", IMAGE])
    };
    create("before").unwrap().ok().unwrap();
    disk.fill();
    let mut number = 0;
    eventually("a write to be refused", LONG, || {
        number += 1;
        let error = create(&format!("s{number}"))?.failure()?;
        let path = host.data_dir();
        anyhow::ensure!(error.contains(&*path.to_string_lossy()), "no path in {error}");
        Ok(error.contains("bytes"))
    })
    .unwrap();
    let listed = host.shoal(&["service", "ls", "-q"]).unwrap().lines().unwrap();
    assert!(!listed.is_empty());
    disk.free_space();
    eventually("writes to go on", LONG, || create("after")?.ok().map(|_| true)).unwrap();
}

#[test]
fn an_image_can_be_pruned_from_a_full_disk() {
    let lab = Lab::new(1).unwrap();
    let host = lab.host(1);
    let disk = SmallDisk::below(host, 64);
    host.start().unwrap();
    integration::load_image(&lab).unwrap();
    disk.fill();
    host.run("image prune --all --force").unwrap();
    assert_eq!(host.run("image ls -q").unwrap(), "");
}

#[test]
fn one_of_three_managers_on_a_full_disk_does_not_stop_the_cluster() {
    let lab = Lab::new(3).unwrap();
    let first = lab.host(1);
    let full = lab.host(2);
    let disk = SmallDisk::below(full, 256);
    for host in lab.hosts() {
        host.start().unwrap();
    }
    first.shoal(&["swarm", "init", "--advertise-addr", first.address()]).unwrap().ok().unwrap();
    for host in [full, lab.host(3)] {
        host.join(first, "manager").unwrap();
    }
    first.wait_for_nodes(3, LONG).unwrap();
    disk.fill();
    for number in 0..50 {
        let name = format!("s{number}");
        let args = ["service", "create", "-d", "--name", &name, "--replicas", "0", IMAGE];
        eventually("the cluster to take writes", LONG, || first.shoal(&args)?.ok().map(|_| true))
            .unwrap();
    }
    disk.free_space();
    eventually("the full one to catch up", LONG, || {
        if full.exit_status()?.is_some() {
            drop(full.stop());
            full.spawn()?;
        }
        Ok(full.shoal(&["service", "ls", "-q"])?.lines()?.len() == 50)
    })
    .unwrap();
    first.wait_for_nodes(3, LONG).unwrap();
}
