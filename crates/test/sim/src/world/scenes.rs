//! Scripted scenarios for situations that random faults would rarely produce.
//!
//! They are in the library because in a test binary all of the daemon's loops would be compiled a
//! second time.

pub mod silence;

use state::Change;
use types::{EndpointSpec, PortSpec, ServiceSpec, labels};

use super::users::spec;
use super::volumes::PeerLinks;
use super::*;

async fn create(world: &mut World, replicas: u64) -> ServiceId {
    let id = ServiceId(world.random.generate());
    let spec = Arc::new(spec("s1".into(), replicas, "app:1"));
    assert!(world.write(Change::CreateService { id, spec }).await);
    world.known.insert(id);
    id
}

pub fn a_suspended_leader_is_replaced_and_notices_late() {
    in_virtual_time(async {
        let mut world = World::new(SimPlan::new(5)).await;
        create(&mut world, 4).await;
        let old = world.group.leader().expect("the cluster was founded");
        let until = Some(Millis(world.clock.monotonic().0 + 20_000));
        world.stop(old, until);
        assert_eq!(world.group.leader(), None);
        sleep(Duration::from_secs(5)).await;
        let new = world.group.leader().expect("two of three are a majority");
        assert_ne!(new, old);
        let still = world.group.store(old).leadership().borrow().is_leader;
        assert!(still, "it has not heard of it");
        let term = world.group.store(new).leadership().borrow().term;
        sleep(Duration::from_secs(20)).await;
        world.heal_due(Millis::MAX);
        sleep(Duration::from_secs(1)).await;
        let received = world.group.store(old).leadership().borrow().clone();
        assert!(!received.is_leader && received.term >= term, "{received:?}");
        assert_eq!(world.settle().await, Ok(()));
    });
}

/// Losing and regaining leadership between two checks still counts as a change. Reports that could
/// not be stored meanwhile were dropped, so the nodes have to send them again.
pub fn a_leader_that_is_elected_again_at_once_loses_no_report() {
    in_virtual_time(async {
        let mut world = World::new(SimPlan::new(3)).await;
        create(&mut world, 8).await;
        assert_eq!(world.settle().await, Ok(()));
        for offset in 0..60 {
            let leader = world.group.leader().expect("calm");
            let other = (leader + 1) % 3;
            world.hosts[3].host.exit_nth(offset, 1);
            world.hosts[4].host.exit_nth(offset, 1);
            sleep(Duration::from_millis(offset)).await;
            world.set_stopped(leader, true);
            world.kill_daemon(other);
            sleep(Duration::from_secs(1)).await;
            world.set_stopped(leader, false);
            sleep(Duration::from_millis(300)).await;
            world.start_daemon(other);
            assert_eq!(world.settle().await, Ok(()), "stopped after {offset} ms");
        }
    });
}

/// The node may have spoken to the leader in between, and got a lease from it.
pub fn a_leader_forgets_the_silences_of_an_earlier_term() {
    in_virtual_time(async {
        let mut world = World::new(SimPlan::new(4)).await;
        world.use_default_timing().await;
        sleep(Duration::from_secs(5)).await;
        world.cut(4, true);
        sleep(Duration::from_secs(10)).await;
        world.group.skip_term(Millis::ZERO);
        for is_lost in [false, true] {
            sleep(Duration::from_secs(10)).await;
            let view = world.group.committed();
            assert_eq!(view.node(world.hosts[4].node).map(|node| node.is_lost()), Some(is_lost));
        }
    });
}

/// The loops decide on stale state, because they haven't seen the new term yet.
pub fn decisions_of_an_earlier_term_are_not_stored() {
    in_virtual_time(async {
        let mut world = World::new(SimPlan::new(4)).await;
        world.use_default_timing().await;
        sleep(Duration::from_secs(5)).await;
        world.cut(4, true);
        sleep(Duration::from_secs(5)).await;
        world.group.skip_term(Millis::from_secs(16));
        create(&mut world, 2).await;
        for (seconds, is_lost, has_tasks) in [(15, false, false), (25, true, true)] {
            sleep(Duration::from_secs(seconds)).await;
            let view = world.group.committed();
            assert_eq!(view.node(world.hosts[4].node).map(|node| node.is_lost()), Some(is_lost));
            assert_eq!(view.tasks().next().is_some(), has_tasks);
        }
    });
}

/// Covers the lease of a replicated volume whose standby may be the leader, and that of
/// `--isolation-stop`. The other half is a margin for a busy node or a hung manager.
pub fn a_node_with_a_lease_finds_the_next_leader_within_half_of_it() {
    let mut checked = [0, 0];
    for seed in 0..24 {
        in_virtual_time(async {
            let plan = SimPlan { managers: 5, ..SimPlan::for_volumes(seed) };
            let mut world = World::new(plan).await;
            let mut lines = PeerLinks::default();
            world.use_default_timing().await;
            if seed % 2 == 0 {
                world.create_database().await;
            } else {
                let mut spec = spec("ledger".into(), 1, "app:1");
                spec.task.container.labels.insert(labels::ISOLATION_STOP.into(), "15s".into());
                let id = ServiceId(world.random.generate());
                let spec = Arc::new(spec);
                assert!(world.write(Change::CreateService { id, spec }).await);
            }
            assert_eq!(world.pass(&mut lines, 300).await, Ok(()));
            let old = world.group.leader().expect("calm");
            let Some((host, _)) = world.seen().0.pop().filter(|(host, _)| *host != old) else {
                return;
            };
            world.stop(old, Some(Millis::MAX));
            world.net.take_dialled(host);
            assert_eq!(world.pass(&mut lines, 75).await, Ok(()));
            let dialled = world.net.take_dialled(host);
            assert_eq!(dialled.last().copied(), world.group.leader(), "seed {seed}");
            assert!(dialled.len() <= 2, "seed {seed}: a redirect was lost: {dialled:?}");
            checked[seed as usize % 2] += 1;
        });
    }
    assert!(checked.iter().all(|count| *count >= 4), "{checked:?}");
}

/// Adding a published port changes no task, so nothing else would cause an update to be sent.
pub fn a_new_published_port_reaches_the_nodes_without_a_task_change() {
    in_virtual_time(async {
        let mut world = World::new(SimPlan::new(4)).await;
        let id = types::NetworkId(world.random.generate());
        let ingress = Arc::new(types::NetworkSpec::ingress());
        assert!(world.write(Change::CreateNetwork { id, spec: ingress }).await);
        let updated = |world: &World| -> Vec<u64> {
            world.hosts.iter().map(|state| state.host.updated()).collect()
        };
        for port in [8080, 8081] {
            sleep(Duration::from_secs(60)).await;
            let before = updated(&world);
            sleep(Duration::from_secs(5)).await;
            assert_eq!(updated(&world), before, "nothing happens");
            let ports = vec![PortSpec { target: 80, published: port, ..PortSpec::default() }];
            let endpoint = Some(EndpointSpec { ports, ..EndpointSpec::default() });
            let spec = ServiceSpec { endpoint, ..spec(format!("s{port}"), 0, "app:1") };
            let id = ServiceId(world.random.generate());
            assert!(world.write(Change::CreateService { id, spec: Arc::new(spec) }).await);
            sleep(Duration::from_secs(1)).await;
            let after = updated(&world);
            assert!(after.iter().zip(&before).all(|(after, before)| after > before), "{after:?}");
        }
    });
}
