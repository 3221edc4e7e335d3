//! Tests `status`, and alerts from real managers to a webhook, across a change of leader.

use anyhow::ensure;
use integration::{IMAGE, LONG, Webhook, eventually, joined};
use serde_json::Value;

#[test]
fn a_dead_leader_is_one_alert_and_one_all_clear() {
    let mut lab = joined(3, 0).unwrap();
    lab.add_client().unwrap();
    let webhook = Webhook::serve(lab.client()).unwrap();
    let name = lab.host(1).leader().unwrap();
    let leader = lab.hosts().iter().find(|host| host.name() == name).unwrap();
    let other = lab.hosts().iter().find(|host| host.name() != name).unwrap();
    let pinned = format!("--constraint node.hostname=={name} --restart-delay 0s");
    other.run(&format!("service create -d --name db {pinned} {IMAGE}")).unwrap();
    other.wait_for_running("db", 1, LONG).unwrap();
    other.run(&format!("alert add ops --after 3s --url {}", webhook.url("/secret"))).unwrap();
    other.run(&format!("alert add alive --heartbeat 1s --url {}", webhook.url("/beat"))).unwrap();
    assert!(!other.run("alert ls --format json").unwrap().contains("secret"));
    other.run("alert test ops").unwrap();
    assert_eq!(other.run("status").unwrap().trim(), "No problems.");

    let messages = || -> Vec<Value> {
        let bodies = webhook.received("/secret").into_iter().skip(1);
        bodies.map(|body| serde_json::from_str(&body).unwrap()).collect()
    };
    leader.kill().unwrap();
    let beats = webhook.received("/beat").len();
    eventually("the alert", LONG, || Ok(!messages().is_empty())).unwrap();
    assert!(webhook.received("/beat").len() > beats + 1);
    eventually("the problems", LONG, || {
        let status = other.attempt("status --format {{.Kind}}")?;
        ensure!(status.out == "node-down\nquorum-at-risk\nbelow-replicas\n", "{status:?}");
        Ok(status.code == 1)
    })
    .unwrap();
    leader.start().unwrap();
    eventually("the all-clear", LONG, || Ok(messages().len() > 1)).unwrap();
    other.run("status").unwrap();
    let [alert, clear] = &messages()[..] else { panic!("{:#?}", messages()) };
    assert_eq!([&alert["status"], &clear["status"]], ["firing", "resolved"]);
    assert_eq!(alert["cause"], clear["cause"]);
    assert_eq!(alert["problems"][0]["object"], name);
    assert_eq!(alert["problems"].as_array().unwrap().len(), 3, "{alert}");
    assert!(lab.hosts().iter().all(|host| !host.log().contains("/secret")));
}

#[test]
fn status_names_a_node_that_has_not_returned_with_its_manager() {
    let lab = joined(1, 1).unwrap();
    let [manager, worker] = [1, 2].map(|number| lab.host(number));
    // The grace period of two heartbeats outlasts the test.
    manager.run("swarm update --dispatcher-heartbeat 200s").unwrap();
    manager.kill().unwrap();
    worker.kill().unwrap();
    manager.start().unwrap();

    eventually("the missing node", LONG, || {
        let status = manager.attempt("status")?;
        assert_ne!(status.code, 0, "{status:?}");
        Ok(status.out.contains("node h2 "))
    })
    .unwrap();

    worker.start().unwrap();
    eventually("no problems", LONG, || manager.run("status").map(|_| true)).unwrap();
}
