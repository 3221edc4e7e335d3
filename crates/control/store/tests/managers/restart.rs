//! Tests that a restarted manager serves at least what it served before, even without a quorum.

use std::io::{self, Read};

use store::{ApplyHalt, Machine, ProposeError, RaftStore, Recovered, SpaceNeeded, StoreOptions};

use crate::support::{Cluster, Map, leader, propose, small_floor, value, wait};

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_lone_manager_serves_everything_it_served_before() {
    let cluster = Cluster::new(small_floor());
    let mut nodes = cluster.managers(3).await;
    for number in 0..100 {
        propose(&nodes, &format!("{number}=x")).await;
    }
    wait("everything", || nodes[2].store().view().values.len() == 100).await;
    for node in &mut nodes {
        node.kill().await;
    }
    nodes[2].start(&cluster).await;
    assert!(nodes[2].store().is_caught_up());
    assert_eq!(nodes[2].store().view().values.len(), 100);

    // Without the record, as in older versions, only a leader can say what is committed.
    nodes[2].kill().await;
    std::fs::remove_file(nodes[2].dir.path().join("applied")).unwrap();
    nodes[2].start(&cluster).await;
    assert!(!nodes[2].store().is_caught_up());
    nodes[1].start(&cluster).await;
    wait("the copy is whole", || nodes[2].store().is_caught_up()).await;
    assert_eq!(value(&nodes[2], "99").as_deref(), Some("x"));
    for node in &mut nodes {
        node.kill().await;
    }
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_snapshot_is_written_after_as_many_entries_as_the_cluster_says() {
    let cluster = Cluster::new(small_floor());
    let mut nodes = cluster.managers(1).await;
    for number in 0..20 {
        propose(&nodes, &format!("{number}=x")).await;
    }
    let store = nodes[0].store().clone();
    assert_eq!(store.metrics().snapshot_index, 0);
    store.set_snapshot_entries(10);
    wait("a snapshot", || store.metrics().snapshot_index >= 20).await;
    nodes[0].kill().await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_proposal_of_an_earlier_term_is_refused_by_the_same_leader() {
    let cluster = Cluster::new(small_floor());
    let mut nodes = cluster.managers(1).await;
    propose(&nodes, "first=x").await;
    let earlier = nodes[0].store().leadership().borrow().term;
    nodes[0].kill().await;
    nodes[0].start(&cluster).await;
    let store = nodes[leader(&nodes).await].store().clone();
    let term = store.leadership().borrow().term;
    assert!(term > earlier);

    let rejected =
        store.propose_with(b"earlier=x".to_vec(), SpaceNeeded::Plenty, Some(earlier)).await;
    assert!(matches!(rejected, Err(ProposeError::NotLeader { .. })), "{rejected:?}");
    store.propose_with(b"now=x".to_vec(), SpaceNeeded::Plenty, Some(term)).await.unwrap();
    assert_eq!(store.view().values.keys().collect::<Vec<_>>(), ["first", "now"]);
    nodes[0].kill().await;
}

/// A version that knows none of the entries.
struct Older;

impl Machine for Older {
    type Reply = ();
    type View = ();

    fn apply(&mut self, _: u64, _: &[u8]) -> Result<(), ApplyHalt> {
        Err(ApplyHalt { reason: "this change is newer".into() })
    }

    fn view(&self) {}

    fn encode_snapshot(_: &(), _: &mut dyn FnMut(&[u8]) -> io::Result<()>) -> io::Result<()> {
        Ok(())
    }

    fn restore(_: &mut dyn Read) -> io::Result<Self> {
        Ok(Self)
    }
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn an_older_version_opens_a_newer_log_and_says_why_it_has_stopped() {
    let cluster = Cluster::new(small_floor());
    let mut nodes = cluster.managers(1).await;
    propose(&nodes, "a=1").await;
    nodes[0].kill().await;
    let node = &nodes[0];
    let StoreOptions { dir, key, raft_id, node: id, address, tls, tuning, .. }: StoreOptions<Map> =
        cluster.options(node.number, node.addr, node.dir.path(), node.tls.clone());
    let on_apply = Box::new(|_: store::ApplyEvent<'_, ()>| {});
    let older = StoreOptions {
        dir,
        key,
        raft_id,
        node: id,
        address,
        tls,
        machine: Older,
        on_apply,
        tuning,
    };
    let store = RaftStore::open(older).await.unwrap();
    let reason = store.halted().borrow().clone().unwrap();
    assert!(reason.contains("this change is newer"), "{reason}");
    assert!(!store.is_caught_up());
    store.shutdown().await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn force_new_cluster_keeps_every_entry() {
    let cluster = Cluster::new(small_floor());
    let mut nodes = cluster.managers(3).await;
    for number in 0..50 {
        propose(&nodes, &format!("{number}=x")).await;
    }
    wait("everything", || nodes[1].store().view().values.len() == 50).await;
    for node in &mut nodes {
        node.kill().await;
    }
    let left = &nodes[1];
    let mut options = cluster.options(2, left.addr, left.dir.path(), left.tls.clone());
    options.raft_id = 12;
    let recovered = store::recover(&options.dir, &options.key, Map::default());
    let Recovered { mut view, index, .. } = recovered.unwrap();
    std::sync::Arc::make_mut(&mut view.values).insert("begun".into(), "again".into());
    store::seed_store(&options, &view, index).unwrap();
    let alone = RaftStore::open(options).await.unwrap();
    let mut leadership = alone.leadership();
    leadership.wait_for(|now| now.ready).await.unwrap();
    assert_eq!(alone.view().values.len(), 51);
    assert_eq!(alone.members().len(), 1);
    let index = alone.propose(b"after=x".to_vec()).await.unwrap();
    assert!(index > alone.view().values.len() as u64);
    alone.shutdown().await;
}
