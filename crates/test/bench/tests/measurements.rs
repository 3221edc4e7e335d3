//! The parts of the benchmarks that need neither root nor a peer.

use std::time::Duration;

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
