//! A membership change waits quietly while the leader has no quorum.

use std::time::Duration;

use tracing::Level;
use tracing::instrument::WithSubscriber as _;

use crate::support::{Cluster, id, leader, small_floor, wait};

/// Long enough for ten retries.
const QUIET_PERIOD: Duration = Duration::from_millis(200);

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_membership_change_without_a_quorum_stores_nothing_and_logs_no_error() {
    let cluster = Cluster::new(small_floor());
    let mut nodes = cluster.managers(2).await;
    let first = leader(&nodes).await;
    let address = nodes[1 - first].addr.to_string();
    nodes[1 - first].kill().await;
    let store = nodes[first].store();
    wait("the lease to expire", || store.leadership().borrow().leader.is_none()).await;

    let log = tempfile::NamedTempFile::new().unwrap();
    let subscriber =
        tracing_subscriber::fmt().with_max_level(Level::ERROR).with_writer(log.reopen().unwrap());
    let errors = || std::fs::read_to_string(log.path()).unwrap().lines().count();
    let adding = store.add_learner(3, id(3), &address).with_subscriber(subscriber.finish());
    tokio::select! {
        biased;
        added = adding => assert!(added.is_err()),
        () = tokio::time::sleep(QUIET_PERIOD) => {}
    }

    assert_eq!((errors(), store.members().len()), (0, 2));
    nodes[first].kill().await;
}
