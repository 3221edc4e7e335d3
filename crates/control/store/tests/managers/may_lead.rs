//! A manager that may not lead gives up leadership, and is elected by nobody.

use crate::support::{Cluster, leader, propose, small_floor, wait};

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_barred_manager_leads_only_once_allowed_again() {
    let cluster = Cluster::new(small_floor());
    let mut nodes = cluster.managers(3).await;
    let first = leader(&nodes).await;
    nodes[first].store().set_may_lead(false);
    let mut leadership = nodes[first].store().leadership();
    let gone = leadership.wait_for(|now| !now.is_me && now.leader.is_some());
    tokio::time::timeout(crate::support::TIMEOUT, gone).await.unwrap().unwrap();
    propose(&nodes, "handed=over").await;

    // Of the two that are left only the other one may lead.
    let second = leader(&nodes).await;
    assert_ne!(second, first);
    let third = 3 - first - second;
    let store = nodes[third].store().clone();
    // With a shorter log than the first it could not be elected.
    let last = |node: usize| nodes[node].store().metrics().last_index;
    wait("the other one has the whole log", || last(third) == last(second)).await;
    nodes[second].kill().await;
    wait("the other one leads", || store.leadership().borrow().is_me).await;
    nodes[second].start(&cluster).await;

    // If neither of the others may lead, one does so eventually, even if they first hand over to
    // each other.
    nodes[first].store().set_may_lead(true);
    nodes[second].store().set_may_lead(false);
    nodes[third].store().set_may_lead(false);
    let store = nodes[first].store().clone();
    let mut leadership = store.leadership();
    let leads = leadership.wait_for(|now| now.is_me);
    tokio::time::timeout(crate::support::TIMEOUT, leads).await.unwrap().unwrap();
    for node in &mut nodes {
        node.kill().await;
    }
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_cluster_of_barred_managers_elects_a_leader_after_a_timeout() {
    let patience = base::Millis::from_secs(2);
    let cluster =
        Cluster::new(store::StoreTuning { leaderless_timeout: patience, ..small_floor() });
    let mut nodes = cluster.managers(3).await;
    let first = leader(&nodes).await;
    let others: Vec<usize> = (0..3).filter(|node| *node != first).collect();
    others.iter().for_each(|other| nodes[*other].store().set_may_lead(false));
    let started = std::time::Instant::now();
    nodes[first].kill().await;
    leader(&nodes).await;
    assert!(started.elapsed() >= patience.as_duration(), "{:?}", started.elapsed());

    // It keeps leading until a manager that may lead takes over. On busy cores it may lose an
    // election, but one that gave up voluntarily would do so in every period.
    let mut kept = false;
    for _ in 0..3 {
        let leading = leader(&nodes).await;
        propose(&nodes, "needed=x").await;
        let mut leadership = nodes[leading].store().leadership();
        let lost = leadership.wait_for(|now| !now.is_me);
        kept |= tokio::time::timeout(patience.as_duration(), lost).await.is_err();
        if kept {
            break;
        }
    }
    assert!(kept, "no leader stayed for {patience:?}");
    for node in &mut nodes {
        node.kill().await;
    }
}
