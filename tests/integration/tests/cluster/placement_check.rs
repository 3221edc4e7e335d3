//! The scheduler's dry run, which the plan of `swarm import` relies on.

use integration::joined;
use serde_json::{Value, json};

fn service(name: &str, template: &Value) -> Value {
    let mut spec = json!({ "Name": name, "TaskTemplate": template });
    spec["TaskTemplate"]["ContainerSpec"]["Image"] = json!("app:1");
    spec["TaskTemplate"]["Networks"] = json!([{ "Target": "not-created-yet" }]);
    json!({ "Spec": spec, "Tasks": 1 })
}

#[test]
fn the_check_names_the_services_without_a_node_and_changes_nothing() {
    let lab = joined(1, 0).unwrap();
    let manager = lab.host(1);
    let shoal = |line: &str| manager.shoal(&Vec::from_iter(line.split(' '))).unwrap().ok().unwrap();
    let node = shoal("node ls -q").trim().to_owned();

    let zone = |zone: &str| {
        let constraint = format!("node.labels.zone=={zone}");
        json!({ "Placement": { "Constraints": [constraint] } })
    };
    let options = json!({ "Labels": { "shoal.copies": "1" } });
    let mount =
        json!({ "Type": "volume", "Source": "data", "Target": "/data", "VolumeOptions": options });
    let request = json!({
        "NodeLabels": { &node: { "zone": "a" } },
        "Services": [
            service("labelled", &zone("a")),
            service("elsewhere", &zone("b")),
            service("db", &json!({ "ContainerSpec": { "Mounts": [mount] } })),
        ],
    });
    let socket = manager.socket().display().to_string();
    let body = request.to_string();
    let url = "http://localhost/shoal/placement/check";
    let args = ["-sS", "--noproxy", "*", "--unix-socket", &socket, "--json", &body, url];
    let response = manager.inside("curl", &args).unwrap().json().unwrap();

    let reason = "no suitable node (scheduling constraints not satisfied on 1 node)";
    assert_eq!(response, json!({ "Unplaced": { "elsewhere": reason } }));
    assert_eq!(shoal("service ls -q"), "");
    assert!(!shoal("node inspect h1").contains("zone"));
}
