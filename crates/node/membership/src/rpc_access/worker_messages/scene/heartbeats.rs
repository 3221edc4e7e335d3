//! Tests how a real manager paces the heartbeats of a worker.

use types::limits::BEAT_PERIOD_MAX;

use super::*;

/// Sends a heartbeat, and returns when the manager wants the next one.
async fn next_heartbeat_ms(node: &mut TestNode, beat: v1::Heartbeat) -> u64 {
    node.send(FromNode::Heartbeat(beat)).await;
    let ack = node.receive(|message| match message {
        FromManager::Heartbeat(ack) => Some(ack),
        _ => None,
    });
    ack.await.next_ms
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_node_is_idle_only_until_it_is_given_a_task() {
    let manager = TestManager::start_with(None).await;
    let mut node = TestNode::connect(&manager, WORKER, "worker").await;
    // A reply renews leases, so there is none before the leader has accepted the session.
    node.receive(|message| matches!(message, FromManager::Welcome(_)).then_some(())).await;
    let healthy = || v1::Heartbeat { clock_ahead_ms: Some(0), ..v1::Heartbeat::default() };
    let busy = 1..=BEAT_PERIOD_MAX.0;
    let without_clock = v1::Heartbeat::default();
    assert!(busy.contains(&next_heartbeat_ms(&mut node, without_clock).await));
    assert!((4_900..=5_000).contains(&next_heartbeat_ms(&mut node, healthy()).await));

    let mut spec =
        ServiceSpec { name: "web".into(), mode: ServiceMode::Replicated(1), ..Default::default() };
    spec.task.container.image = "nginx".into();
    let change = Change::CreateService { id: SERVICE, spec: Arc::new(spec) };
    let proposal = Proposal::new(wall_now(), vec![ChangeSet::one(ChangeAuthor::Api, change)]);
    assert_eq!(manager.part.store().propose(proposal).await.unwrap().results, [Ok(())]);
    node.receive(|message| matches!(message, FromManager::HeartbeatRequest(_)).then_some(())).await;
    assert!(busy.contains(&next_heartbeat_ms(&mut node, healthy()).await));
    manager.part.stop().await;
}
