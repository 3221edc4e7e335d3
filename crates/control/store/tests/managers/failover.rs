//! A leader whose port is closed is replaced without waiting for its lease.

use base::Millis;
use store::{RaftTiming, StoreTuning};

use crate::support::{Cluster, leader, propose, small_floor, value, wait};

/// No election timeout expires while a test runs.
fn patient() -> StoreTuning {
    let hour = Millis::from_secs(3_600);
    let timing =
        RaftTiming { election_min: hour, election_max: hour.saturating_mul(2), ..RaftTiming::LAN };
    StoreTuning { timing, ..small_floor() }
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_leader_that_has_exited_is_replaced_before_any_timeout() {
    let cluster = Cluster::new(patient());
    let mut nodes = cluster.managers(3).await;
    propose(&nodes, "before=kept").await;
    let first = leader(&nodes).await;
    nodes[first].kill().await;
    propose(&nodes, "after=stored").await;
    for node in nodes.iter().enumerate().filter(|(at, _)| *at != first).map(|(_, node)| node) {
        wait("the new entry", || value(node, "after").is_some()).await;
        assert_eq!(value(node, "before").as_deref(), Some("kept"));
    }
    for node in &mut nodes {
        node.kill().await;
    }
}
