//! Tests which peers a node has on the ingress network of a large cluster.

use types::limits::FULL_MESH_NODES_MAX;

use super::*;

/// A cluster with as many nodes as still form a full mesh.
fn crowded() -> (World, NetworkId) {
    let mut world = World::new();
    let ingress = world.make_network(1, true);
    (NODES.len()..FULL_MESH_NODES_MAX).for_each(|number| join(&mut world, number));
    world.send_updates();
    (world, ingress)
}

fn extra(number: usize) -> NodeId {
    id(5_000 + number as u128)
}

pub(super) fn join(world: &mut World, number: usize) {
    let mut node = (**world.view.node(node_id("a")).unwrap()).clone();
    node.id = extra(number);
    node.number = 100 + number as u32;
    world.apply(ChangeAuthor::Api, Change::CreateNode(Box::new(node)));
}

pub(super) fn start_on_ingress(
    world: &mut World,
    ingress: NetworkId,
    node: &str,
    slot: u32,
) -> TaskId {
    let service = service_id("web");
    let revision = world.view.service(service).unwrap().revision;
    let slots = vec![(slot, slot)];
    let desired = TaskState::Running;
    let seed = slot.into();
    let creation = Change::CreateTasks { service, revision, seed, desired, slots, nodes: vec![] };
    world.apply(ChangeAuthor::Orchestrator, creation);
    let task = world.view.new_tasks(service).next().unwrap();
    let attachments =
        vec![Attachment { network: ingress, v4: Some(world.address(ingress)), v6: None }];
    let network = TaskNetwork { attachments, ..TaskNetwork::default() };
    world.apply(ChangeAuthor::Allocator, Change::AttachTasks(vec![(task, network)]));
    world.apply(ChangeAuthor::Scheduler, Change::AssignTasks(vec![(task, node_id(node))]));
    task
}

fn peers_of(world: &World, node: &str) -> Vec<NodeId> {
    world.map_of(node).peers.keys().map(|(_, node)| *node).collect()
}

#[test]
fn nodes_without_tasks_know_only_the_nodes_with_tasks() {
    let (mut world, ingress) = crowded();
    assert_eq!(peers_of(&world, "b").len(), FULL_MESH_NODES_MAX - 1);
    join(&mut world, FULL_MESH_NODES_MAX);
    world.send_updates();
    assert_eq!(peers_of(&world, "b"), []);

    let task = start_on_ingress(&mut world, ingress, "a", 1);
    world.send_updates();
    assert_eq!(peers_of(&world, "b"), [node_id("a")]);
    assert_eq!(peers_of(&world, "a").len(), FULL_MESH_NODES_MAX, "any node may forward to it");

    world.report(task, TaskState::Failed);
    world.send_updates();
    assert_eq!((peers_of(&world, "a"), peers_of(&world, "b")), (vec![], vec![]));
}

#[test]
fn a_first_or_last_task_does_not_resend_the_whole_map() {
    let (mut world, ingress) = crowded();
    join(&mut world, FULL_MESH_NODES_MAX);
    let mut session = Session::default();
    let mut networks_sent = |world: &mut World| {
        let update = world.update(node_id("a"), &mut session).unwrap();
        assert_eq!(update.full, !update.networks.is_empty());
        update.networks.len()
    };
    assert_eq!(networks_sent(&mut world), 1);

    let task = start_on_ingress(&mut world, ingress, "a", 1);
    assert_eq!(networks_sent(&mut world), 0);
    world.report(task, TaskState::Failed);
    assert_eq!(networks_sent(&mut world), 0);
}

#[test]
fn a_join_concerns_only_the_nodes_with_tasks() {
    let (mut world, ingress) = crowded();
    join(&mut world, FULL_MESH_NODES_MAX);
    start_on_ingress(&mut world, ingress, "a", 1);
    world.send_updates();
    join(&mut world, FULL_MESH_NODES_MAX + 1);
    assert_eq!(
        std::collections::BTreeSet::from_iter(
            world.network_map.take_dirty(&world.view).into_keys()
        ),
        [node_id("a"), extra(FULL_MESH_NODES_MAX + 1)].into()
    );
}

#[test]
fn updates_add_up_while_the_cluster_grows_and_shrinks_around_the_limit() {
    for seed in 0..10 {
        let mut random = IdGenerator::new(seed);
        let (mut world, ingress) = crowded();
        let mut extras: Vec<usize> = (NODES.len()..FULL_MESH_NODES_MAX).collect();
        let mut tasks = Vec::new();
        for step in 1..=100 {
            let node = NODES[random.random_below(4) as usize];
            match random.random_below(6) {
                0 => {
                    extras.push(FULL_MESH_NODES_MAX + step as usize);
                    join(&mut world, FULL_MESH_NODES_MAX + step as usize);
                }
                1 if world.view.node_count() >= FULL_MESH_NODES_MAX => {
                    world.apply(ChangeAuthor::Api, Change::RemoveNode(extra(extras.remove(0))));
                }
                2 if tasks.len() < 3 => {
                    tasks.push(start_on_ingress(&mut world, ingress, node, step))
                }
                3 if !tasks.is_empty() => world.report(tasks.remove(0), TaskState::Complete),
                4 => world
                    .describe(node, |path| path.address = Some([198, 51, 100, step as u8].into())),
                _ => world.send_updates(),
            }
        }
        world.send_updates();
    }
}

#[test]
fn a_partial_update_keeps_the_peers_that_are_no_longer_idle() {
    let mut world = World::new();
    let ingress = world.make_network(1, true);
    world.send_updates();
    for (node, slot) in NODES.into_iter().zip(1..) {
        start_on_ingress(&mut world, ingress, node, slot);
    }

    world.check_partial_update(node_id("a"), ingress);
    world.send_updates();
}
