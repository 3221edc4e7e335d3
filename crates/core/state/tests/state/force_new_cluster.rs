//! Tests continuing a cluster with a single manager.

use testkit::{fixture, node_id};
use types::{ManagerStatus, Node, NodeRole};

#[test]
fn the_surviving_manager_becomes_the_only_one() {
    let view = fixture(
        "now 12:00:00
         node a ready
         node b down
         node c ready",
    )
    .view;
    let status = |raft_id| ManagerStatus { raft_id, address: "x:1".into() };
    let before = view.with_one_manager(view.index() + 1, node_id("b"), &status(7));
    let after = before.with_one_manager(before.index() + 1, node_id("a"), &status(9));
    let managers: Vec<_> = after.nodes().filter(|node| node.manager.is_some()).collect();
    assert_eq!(managers.len(), 1);
    assert_eq!((managers[0].id, managers[0].manager.clone()), (node_id("a"), Some(status(9))));
    let lost = after.node(node_id("b")).unwrap();
    assert_eq!((lost.spec.role, lost.role), (NodeRole::Worker, NodeRole::Worker));
    assert_eq!(lost.meta.spec_version, after.index(), "an update of what it was is refused");
    assert_eq!(after.node(node_id("c")), before.node(node_id("c")));
}

#[test]
fn a_forced_epoch_is_later_than_any_that_the_node_has_followed() {
    let view = fixture("node a ready").view;
    let own = view.raft_group().epoch;
    let status = ManagerStatus { raft_id: 7, address: "x:1".into() };
    let forced = |followed| {
        let view = view.clone().skipping_to_epoch(followed);
        view.with_one_manager(view.index() + 1, node_id("a"), &status).raft_group().epoch
    };
    assert_eq!([forced(0), forced(own), forced(own + 3)], [own + 1, own + 1, own + 4]);
}

#[test]
fn a_state_from_before_the_node_has_joined_gets_it_as_its_manager() {
    let view = fixture("node a ready").view;
    let status = ManagerStatus { raft_id: 7, address: "x:1".into() };
    let node = |name| Node::new(node_id(name), NodeRole::Manager, base::Timestamp::default());
    assert_eq!(view.clone().including(node("a")).node(node_id("a")), view.node(node_id("a")));

    let index = view.index() + 1;
    let forced = view.including(node("b")).with_one_manager(index, node_id("b"), &status);
    assert_eq!(forced.manager_addresses(), ["x:1"]);
}

#[test]
fn only_what_may_still_run_is_remembered_after_its_removal() {
    use state::{Change, ChangeAuthor};

    let file = fixture(
        "node a down
         service web replicas=3
         task web.1 @a orphaned desired=shutdown
         task web.2 @a failed desired=shutdown
         task web.3 @gone orphaned desired=shutdown",
    );
    let mut view = file.view.forced(node_id("a"), file.view.index(), file.now);
    assert!(view.last_fork().unwrap().index > file.view.index() + 1_000_000);
    let mut tasks = Vec::from_iter(view.tasks().cloned());
    tasks.sort_by_key(|task| task.slot);
    let removed =
        |view: &state::Snapshot| Vec::from_iter(tasks.iter().map(|it| view.has_removed(it)));

    let ids = tasks.iter().map(|task| task.id).collect();
    testkit::apply(&mut view, ChangeAuthor::Orchestrator, Change::RemoveTasks(ids));
    assert_eq!(removed(&view), [true, false, false]);

    testkit::apply(&mut view, ChangeAuthor::Api, Change::RemoveService(tasks[0].service));
    assert_eq!(removed(&view), [true, true, true]);
}
