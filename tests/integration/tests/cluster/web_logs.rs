//! Tests `shoal web logs` with requests through several nodes.

use anyhow::ensure;
use integration::steps::web::{curl, get_json, lab_with_client, status, wait_for_status};
use integration::{IMAGE, LONG, eventually};

#[test]
fn the_log_has_the_requests_of_all_nodes_and_the_reasons_for_errors() {
    let lab = lab_with_client(1, 1);
    let manager = lab.host(1);
    let worker = lab.host(2);
    manager.run("swarm update --api-name api.test").unwrap();
    for (name, route) in [("shop", "a.test"), ("blog", "a.test/blog:81")] {
        let options = format!("--label com.docker.stack.namespace={name} --http {route}");
        manager.run(&format!("service create -d --name {name} {options} {IMAGE}")).unwrap();
    }
    let wait_for_output = |command: &str, text: &str| {
        eventually(text, LONG, || {
            let output = manager.run(command)?;
            ensure!(output.contains(text), "{output}");
            Ok(true)
        })
        .unwrap();
    };

    wait_for_status(&lab, manager, "https://a.test/json", "200");
    wait_for_status(&lab, worker, "https://a.test/blog?key=1", "502");
    assert!(status(&lab, worker, "https://unknown.test/").is_err());
    wait_for_output("web logs shop", "GET a.test/json 200");
    wait_for_output("web logs --status 5xx --since 1h a.test", "a.test/blog?... 502");
    wait_for_output("web logs --errors --format json unknown.test", "no certificate");
    wait_for_output("explain blog", "cannot connect to the task on port 81");

    let first = get_json(manager, "/shoal/web/logs?name=blog").unwrap();
    let next = format!("/shoal/web/logs?name=blog&cursor={}", first["Cursor"].as_str().unwrap());
    status(&lab, worker, "https://a.test/blog/next").unwrap();
    let is_next = || Ok(get_json(manager, &next)?["Entries"][0]["Path"] == "/blog/next");
    eventually("the request after the cursor", LONG, is_next).unwrap();

    let token = manager.run("token create ci --role view --stack shop").unwrap();
    let url = format!("--oauth2-bearer {} https://api.test/shoal/web/logs?name=", token.trim());
    wait_for_status(&lab, manager, &format!("{url}blog"), "403");
    for name in ["", "a.test"] {
        let seen = curl(&lab, manager, &format!("{url}{name}")).unwrap();
        assert!(seen.contains("/json") && !seen.contains("/blog/next"), "{seen}");
        assert!(!seen.contains("api.test"), "{seen}");
    }

    worker.kill().unwrap();
    let partial = get_json(manager, "/shoal/web/logs").unwrap();
    assert!(partial["Missing"][0].as_str().unwrap().starts_with(worker.name()), "{partial}");
}
