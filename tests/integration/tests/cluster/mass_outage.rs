//! Tests the time in which nodes are silent, but the leader hasn't given up on their tasks.

use std::time::Duration;

use integration::steps::advice::follow_advice;
use integration::{IMAGE, LONG, eventually, joined, load_image};

#[test]
fn tasks_stay_on_silent_nodes_until_a_user_ends_the_wait() {
    let lab = joined(1, 3).unwrap();
    let manager = lab.host(1);
    manager.run(&format!("service create -q --name web --replicas 4 {IMAGE}")).unwrap();
    assert!(manager.run("swarm replace-tasks").unwrap().contains("No node's tasks"));

    lab.hosts()[1..].iter().for_each(|host| host.cut().unwrap());
    eventually("the workers to be down", LONG, || {
        let states = manager.run("node ls --format {{.Status}}")?;
        Ok(states.lines().filter(|state| state.starts_with("Down")).count() == 3)
    })
    .unwrap();
    let status = manager.shoal(&["status"]).unwrap().out;
    assert!(status.contains("3 silent nodes") && status.contains("replace-tasks"), "{status}");
    assert_eq!(manager.tasks("web").unwrap().len(), 4);

    let ended = follow_advice(&lab, manager, "replacement-delayed");
    assert_eq!(ended.trim(), "Replacing the tasks of h2, h3, h4.");
    assert!(!manager.shoal(&["status"]).unwrap().out.contains("replace-tasks"));
    eventually("the tasks to move", LONG, || Ok(manager.spread("web")?.get("h1") == Some(&4)))
        .unwrap();
}

#[test]
fn a_node_without_a_session_gets_no_tasks_before_it_is_marked_as_down() {
    let lab = joined(1, 1).unwrap();
    load_image(&lab).unwrap();
    let manager = lab.host(1);
    manager.run("swarm update --dispatcher-heartbeat 2m").unwrap();
    lab.host(2).kill().unwrap();
    let is_noticed = || Ok(manager.attempt("status --format {{.Kind}}")?.out.contains("node-down"));
    eventually("the end of the session", LONG, is_noticed).unwrap();
    std::thread::sleep(Duration::from_secs(4));

    manager.run(&format!("service create --name web --replicas 2 {IMAGE}")).unwrap();
    assert_eq!(manager.run("node inspect --format {{.Status.State}} h2").unwrap().trim(), "ready");
    let tasks = manager.tasks("web").unwrap();
    assert!(tasks.iter().all(|task| task.node == "h1"), "{tasks:#?}");
}
