//! The parts of the benchmarks that need no peer.

use std::time::Duration;

use bench::cluster;
use bench::create::seconds_of_day;
use bench::raft::{commits, failover};

#[test]
fn times_of_the_log_are_read() {
    let line = "2026-11-22T01:02:03.500000Z DEBUG agent::task: task updated";
    assert_eq!(seconds_of_day(line).expect("a time"), 3_723.5);
    assert!(seconds_of_day("no time").is_err());
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn the_measurements_run() {
    let dir = tempfile::tempdir().unwrap();
    for clients in [1, 500] {
        let path = dir.path().join(clients.to_string());
        let found = commits(&path, clients, Duration::from_secs(3)).await.unwrap();
        println!("{found:?}");
        assert!(found.commits > 20);
    }
    let waits = failover(&dir.path().join("failover"), 3).await.unwrap();
    println!("{waits:?}");
}

/// Only the counts are checked, since they don't depend on the machine's speed.
#[test]
fn a_change_is_sent_only_to_the_simulated_agents_that_it_concerns() {
    if !nix::unistd::geteuid().is_root() {
        return testkit::skip("the managers' network namespaces need root");
    }
    let agents = types::limits::FULL_MESH_NODES_MAX + 20;
    let effort = cluster::Effort { sample: Duration::from_secs(2), trials: 10 };
    let mut figures = Vec::new();
    let mut keep = |figure| {
        figures.push(figure);
        Ok(())
    };
    cluster::measure((agents, 1_500), effort, &mut keep).unwrap();
    let figure = |name: &str| figures.iter().find(|it| it.name.ends_with(name)).unwrap().ours;
    assert!(figure("one replica, messages in total") <= 5.0, "{figures:#?}");
    assert!(figure("one more join, messages in total") <= 15.0, "{figures:#?}");
    for name in ["Raft writes, idle", "a task on each, replaced", "those tasks, replaced"] {
        assert!(figure(name) < 1.0, "{figures:#?}");
    }
}
