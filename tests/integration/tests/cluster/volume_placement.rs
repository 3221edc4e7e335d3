//! Checks that volumes move when their service has to run on another node.

use std::fs;
use std::path::PathBuf;

use integration::steps::backups::{backup, cluster, restore};
use integration::steps::cli::{CREATE, run};
use integration::{Host, IMAGE, LONG, SHORT, containers, eventually};

fn mark(host: &Host, volume: &str) -> PathBuf {
    PathBuf::from(run(host, &format!("volume inspect --format {{{{.Mountpoint}}}} {volume}")))
        .join("mark")
}

#[test]
fn an_update_and_a_rebalancing_take_the_data_along_and_a_restore_finds_it() {
    let lab = cluster(3);
    let [manager, first, second] = [1, 2, 3].map(|number| lab.host(number));
    let both = "--mount source=one,target=/1 --mount source=two,target=/2";
    run(manager, &format!("{CREATE} --name db {both} {IMAGE}"));
    let own = "--mount source=part-{{.Task.Slot}},target=/1 --label shoal.follow-volume=on";
    run(manager, &format!("{CREATE} --name parts --replicas 2 {own} {IMAGE}"));
    for volume in ["one", "two", "part-1", "part-2"] {
        fs::write(mark(first, volume), volume).unwrap();
    }
    second.join(manager, "worker").unwrap();
    backup(&lab, manager);

    run(manager, "service update -q --constraint-add node.hostname==h3 db");
    run(manager, "service rebalance parts");
    eventually("one part on each worker", LONG, || Ok(manager.spread("parts")?.len() == 2))
        .unwrap();
    let moved = run(second, "volume ls -q");
    assert_eq!(moved.lines().count(), 3, "{moved}");
    for volume in moved.lines() {
        assert_eq!(fs::read_to_string(mark(second, volume)).unwrap(), volume);
    }
    assert!(run(manager, "explain service db").contains("two: moved from h2"));

    let running = || [first, second].map(|host| containers(host).unwrap());
    let before = running();
    manager.kill().unwrap();
    #[expect(clippy::disallowed_methods, reason = "the test's own files")]
    fs::remove_dir_all(manager.data_dir().join("swarm")).unwrap();
    manager.start().unwrap();
    restore(&lab, manager).ok().unwrap();
    eventually("the newer place", SHORT, || {
        Ok(run(manager, "explain service db").contains("two: on h3"))
    })
    .unwrap();
    // By the time this returns, the deciders have seen every change.
    run(manager, &format!("{CREATE} --name probe --mode global {IMAGE}"));
    assert_eq!(manager.spread("parts").unwrap().len(), 2);
    assert!(
        running()
            .iter()
            .zip(&before)
            .all(|(now, before)| now.is_superset(before) && now.len() == before.len() + 1)
    );
    assert_eq!(run(first, "volume ls -q").lines().count(), 1);
}
