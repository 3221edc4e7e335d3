//! Cuts a worker off. Its tasks must start elsewhere, and the duplicates must stop when it returns.
//! Tasks that fit nowhere else keep running.

use std::collections::BTreeSet;

use integration::{IMAGE, LONG, containers, eventually, running};

#[test]
fn tasks_of_a_host_that_is_cut_off_run_elsewhere() {
    let lab = running(1, 2, "web", 6).unwrap();
    let manager = lab.host(1);
    let cut = lab.host(3);
    assert_eq!(manager.spread("web").unwrap().get("h3"), Some(&2));
    let place = ["--constraint", "node.hostname==h3"];
    let create = ["service", "create", "-d", "--name", "ledger", place[0], place[1], IMAGE];
    manager.shoal(&create).unwrap().ok().unwrap();
    let ledger = manager.wait_for_running("ledger", 1, LONG).unwrap().remove(0);

    cut.cut().unwrap();
    eventually("six tasks on the other two", LONG, || {
        let spread = manager.spread("web")?;
        Ok(!spread.contains_key("h3") && spread.values().sum::<usize>() == 6)
    })
    .unwrap();
    let waits = |task: &integration::Task| task.desired == "Ready" && task.state == "Pending";
    assert!(manager.tasks("ledger").unwrap().iter().any(waits), "a replacement finds no place");

    cut.reconnect().unwrap();
    manager.wait_for_nodes(3, LONG).unwrap();
    manager.wait_for_running("web", 6, LONG).unwrap();
    let only = BTreeSet::from([ledger.id.clone()]);
    eventually("only the task that has no other place", LONG, || Ok(containers(cut)? == only))
        .unwrap();
    let left = manager.wait_for_running("ledger", 1, LONG).unwrap();
    assert_eq!(left[0].id, ledger.id, "it was never stopped");
}
