//! Cuts off most nodes at once, and ends the leader's wait for them as `shoal status` advises.

use integration::steps::advice::follow_advice;
use integration::{IMAGE, LONG, eventually, joined};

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
