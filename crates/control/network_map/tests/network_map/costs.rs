//! Counts the work and the bytes that each event causes, in a small cluster and in a larger one.

use super::*;

const SIZES: [u128; 2] = [40, 400];

/// Returns a cluster with as many running tasks as further nodes, and its first task.
fn cluster(size: u128) -> (World, TaskId) {
    let mut world = World::new();
    world.make_network(1, true);
    (0..size as usize).for_each(|number| large::join(&mut world, number));
    for number in [2, 3] {
        let network = world.make_network(number, false);
        world.attach("web", network);
    }

    let start = |seed: u128| world.start("web", NODES[seed as usize % NODES.len()], seed);
    let tasks = Vec::from_iter((1..=size).map(start));
    tasks.iter().for_each(|task| world.report(*task, TaskState::Running));
    world.send_updates();
    (world, tasks[0])
}

fn sent_bytes(session: &Session) -> usize {
    session.message.slices.iter().map(|slice| slice.len()).sum()
}

#[test]
fn one_endpoint_costs_one_encoding_per_network_for_all_nodes() {
    for size in SIZES {
        let (mut world, task) = cluster(size);
        let before = world.network_map.encodings();
        world.report(task, TaskState::Failed);
        world.send_updates();

        assert_eq!(world.network_map.encodings() - before, 2, "{size}");
        let first = &world.sessions[&node_id("a")].message.slices;
        for session in world.sessions.values() {
            assert_eq!(session.message.slices.len(), 2, "{size}");
            assert!(sent_bytes(session) <= 2 * 2_000, "{size}: {}", sent_bytes(session));
            assert_eq!(session.message.slices[0].as_ptr(), first[0].as_ptr(), "shared bytes");
        }
    }
}

#[test]
fn a_new_leader_sends_no_slice_that_a_node_already_has() {
    for size in SIZES {
        let (mut world, _) = cluster(size);
        world.fail_over();

        let mut session = world.sessions.remove(&node_id("a")).unwrap();
        let update = world.update(node_id("a"), &mut session).unwrap();
        assert_eq!(sent_bytes(&session), 0, "{size}");
        assert!(update.is_empty(), "the data path has nothing to do: {update:?}");
    }
}

#[test]
fn a_change_that_a_node_has_missed_costs_only_its_bucket() {
    let (mut world, task) = cluster(SIZES[0]);
    world.report(task, TaskState::Failed);
    world.fail_over();

    let mut session = world.sessions.remove(&node_id("a")).unwrap();
    let update = world.update(node_id("a"), &mut session).unwrap();
    assert_eq!((update.len(), update.removed_endpoints.len()), (2, 2));
    let cleared = session.message.cleared.iter().map(|it| it.buckets.count_ones());
    assert_eq!(Vec::from_iter(cleared), [1, 1]);
}

#[test]
fn deriving_the_map_again_sends_nothing() {
    let (mut world, _) = cluster(SIZES[0]);
    world.network_map.rebuild(&world.view);
    world.send_updates();
    assert_eq!(world.sessions.values().map(sent_bytes).sum::<usize>(), 0);
}

#[test]
fn a_node_that_has_missed_many_changes_gets_each_slice_once() {
    let (mut world, _) = cluster(SIZES[0]);
    // The node keeps one task, so that it stays a peer.
    for task in Vec::from_iter(world.view.task_ids_on_node(node_id("b")).skip(1)) {
        world.report(task, TaskState::Failed);
        world.dirty.extend(world.network_map.take_dirty(&world.view).into_keys());
    }

    world.send_updates();
    assert_eq!(world.sessions[&node_id("a")].message.slices.len(), 2 * 2);
}

#[test]
fn a_suspicion_costs_one_small_slice_however_many_tasks_the_node_has() {
    for size in SIZES {
        let (mut world, _) = cluster(size);
        let before = world.network_map.encodings();
        world.network_map.set_suspected(&world.view, node_id("b"), true);

        let concerned = std::collections::BTreeSet::from_iter(
            world.network_map.take_dirty(&world.view).into_keys(),
        );
        assert_eq!(concerned, NODES.map(node_id).into(), "{size}");
        assert_eq!(world.network_map.encodings() - before, 1, "{size}");

        world.dirty = concerned;
        world.send_updates();
        assert!(sent_bytes(&world.sessions[&node_id("a")]) < 50, "{size}");
        assert_eq!(world.serving("a"), 2 * size as usize * 3 / 4);
    }
}

#[test]
fn an_update_reads_only_the_networks_that_have_changed() {
    for networks in [2, 12] {
        let mut world = World::new();
        for (service, number) in std::iter::repeat_n("web", networks).chain(["db"]).zip(1..) {
            let network = world.make_network(number, false);
            world.attach(service, network);
        }
        world.start("web", "a", 1);
        let task = world.start("db", "a", 2);
        world.send_updates();

        world.report(task, TaskState::Running);
        let before = world.network_map.journal_reads();
        let mut session = world.sessions.remove(&node_id("a")).unwrap();
        assert_eq!(world.update(node_id("a"), &mut session).unwrap().endpoints.len(), 1);
        assert_eq!(world.network_map.journal_reads() - before, 1, "{networks}");
    }
}
