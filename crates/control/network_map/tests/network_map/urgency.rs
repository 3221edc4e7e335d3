//! Tests which changes are pushed, and which wait for a heartbeat.

use network_map::Urgency;
use types::web::HTTP;

use super::*;

/// The urgency of the changes since the last call, for a node that has no tasks.
fn urgency(world: &mut World) -> Option<Urgency> {
    world.network_map.take_dirty(&world.view).get(&node_id("d")).copied()
}

fn set_label(world: &mut World, service: &str, key: &str, value: &str) {
    let old = world.view.service(service_id(service)).unwrap();
    let mut spec = (*old.spec).clone();
    spec.labels.insert(key.into(), value.into());
    let id = old.id;
    let expect = old.meta.spec_version;
    world.apply(ChangeAuthor::Api, Change::UpdateService { id, expect, spec: Arc::new(spec) });
}

#[test]
fn an_endpoint_that_arrives_is_routine_and_one_that_leaves_is_not() {
    for (nodes, arrival) in [(0, Urgency::Routine), (600, Urgency::Bulk)] {
        let mut world = World::new();
        let ingress = world.make_network(1, true);
        (0..nodes).for_each(|number| large::join(&mut world, number));
        urgency(&mut world);

        let task = large::start_on_ingress(&mut world, ingress, "a", 1);
        assert_eq!(urgency(&mut world), Some(arrival));
        world.report(task, TaskState::Running);
        assert_eq!(urgency(&mut world), Some(arrival));

        let stop = Change::SetDesiredState { desired: TaskState::Shutdown, tasks: vec![task] };
        world.apply(ChangeAuthor::Orchestrator, stop);
        assert_eq!(urgency(&mut world), Some(Urgency::Urgent));
        world.report(task, TaskState::Shutdown);
        assert_eq!(urgency(&mut world), Some(Urgency::Urgent));
    }
}

#[test]
fn access_rules_and_keys_are_never_routine() {
    let mut world = World::new();
    urgency(&mut world);

    set_label(&mut world, "web", HTTP, "shop.example.com:80");
    assert_eq!(urgency(&mut world), Some(Urgency::Routine));
    set_label(&mut world, "web", "shoal.http-allow", "10.0.0.0/8");
    assert_eq!(urgency(&mut world), Some(Urgency::Urgent));

    set_label(&mut world, "db", "shoal.http-allow", "10.0.0.0/8");
    set_label(&mut world, "db", HTTP, "admin.example.com:80");
    assert_eq!(urgency(&mut world), Some(Urgency::Urgent));

    let expect = world.view.cluster().unwrap().network_key_generation;
    world.apply(ChangeAuthor::Api, Change::RotateNetworkKey { expect });
    assert_eq!(urgency(&mut world), Some(Urgency::Urgent));
}
