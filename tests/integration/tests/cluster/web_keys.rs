//! Tests which nodes get the proxy's private keys, and how the keys are replaced.

use std::collections::BTreeMap;
use std::net::TcpListener;

use anyhow::{Result, ensure};
use integration::steps::web::{curl, get_json, lab_with_client, status, wait_for_status};
use integration::{Host, IMAGE, LONG, Lab, eventually, in_namespace};

/// Waits until the node has the keys of exactly these names, and returns their IDs.
fn wait_for_keys(host: &Host, names: &[&str]) -> BTreeMap<String, String> {
    let keys = || -> Result<BTreeMap<String, String>> {
        Ok(serde_json::from_value(get_json(host, "/shoal/node/web/keys")?)?)
    };
    eventually(&format!("the keys {names:?} on {}", host.name()), LONG, || {
        let found = keys()?;
        ensure!(found.keys().eq(names), "it has {:?}", found.keys());
        Ok(true)
    })
    .unwrap();
    keys().unwrap()
}

/// Creates or updates the secret `own`, with a new certificate for `*.a.test`. Returns its key.
fn store_wildcard(lab: &Lab, verb: &str) -> String {
    let now = base::Timestamp(std::time::UNIX_EPOCH.elapsed().unwrap().as_millis() as u64);
    let (ca, key) = pki::web::generate_ca("own", now).unwrap();
    let pair = pki::web::issue((&ca, &key), "*.a.test", now).unwrap();
    let file = lab.folder().join("own.pem");
    std::fs::write(&file, pair.chain + &pair.key).unwrap();
    lab.host(1).run(&format!("secret {verb} own {}", file.display())).unwrap();
    pair.key
}

/// Serves `/cgi-bin/client`, which responds with `X-Forwarded-For`.
fn serve_client_address(lab: &Lab, names: &str) {
    let script = lab.folder().join("client.cgi");
    let text = "#!/busybox sh\necho Content-Type: text/plain\necho\necho $HTTP_X_FORWARDED_FOR\n";
    std::fs::write(&script, text).unwrap();
    lab.host(1).run(&format!("config create client {}", script.display())).unwrap();
    lab.host(1)
        .run(&format!(
            "service create -d --name apps --http {names} --entrypoint /busybox \
             --mount type=bind,src=/bin/busybox,dst=/busybox,readonly \
             --config source=client,target=/cgi-bin/client,mode=0555 {IMAGE} httpd -f"
        ))
        .unwrap();
}

#[test]
fn a_worker_gets_no_key_that_is_valid_for_the_apis_name() {
    let lab = lab_with_client(1, 1);
    let manager = lab.host(1);
    let worker = lab.host(2);
    let key = store_wildcard(&lab, "create");
    serve_client_address(&lab, "*.a.test,b.test");
    let own = "--name own --http own.a.test --label shoal.http-cert=own";
    manager.run(&format!("service create -d {own} {IMAGE}")).unwrap();
    let shared = wait_for_keys(worker, &["*.a.test", "b.test", "own.a.test"]);
    let dirs = [worker.data_dir(), worker.run_dir()].map(|dir| dir.display().to_string());
    let search = ["-rlsF", "-e", key.lines().nth(2).unwrap(), &dirs[0], &dirs[1]];
    assert_eq!(worker.inside("grep", &search).unwrap().out, "", "a key is on the worker's disk");

    // The worker loses both wildcards' keys, and they are replaced or reported.
    manager.run("swarm update --api-name api.a.test").unwrap();
    let all = ["*.a.test", "api.a.test", "b.test", "own.a.test"];
    eventually("a new key", LONG, || {
        Ok(wait_for_keys(manager, &all)["*.a.test"] != shared["*.a.test"])
    })
    .unwrap();
    let is_reported = || Ok(manager.run("web ls")?.contains("workers have had its key"));
    eventually("the report", LONG, is_reported).unwrap();
    wait_for_keys(worker, &["b.test"]);
    store_wildcard(&lab, "update");
    eventually("the new secret", LONG, || {
        Ok(wait_for_keys(manager, &all)["own.a.test"] != shared["own.a.test"])
    })
    .unwrap();
    assert!(!is_reported().unwrap());
    wait_for_keys(worker, &["b.test"]);

    // It still serves their names, but not the API.
    let forged = "-H X-Forwarded-For:192.0.2.1 https://x.a.test/cgi-bin/client";
    wait_for_status(&lab, worker, forged, "200");
    assert_eq!(curl(&lab, worker, forged).unwrap().trim(), lab.client().address());
    wait_for_status(&lab, worker, "-k --http1.1 https://own.a.test/", "200");
    wait_for_status(&lab, manager, "https://api.a.test/_ping", "200");
    assert!(status(&lab, worker, "-k https://api.a.test/_ping").is_err());
    for name in ["b.test", "x.a.test"] {
        let args = format!("-H Host:api.a.test https://{name}/_ping");
        assert_eq!(status(&lab, worker, &args).unwrap(), "421", "{name}");
    }

    manager.run(&format!("node promote {}", worker.name())).unwrap();
    wait_for_keys(worker, &all);
    manager.run(&format!("node demote {}", worker.name())).unwrap();
    wait_for_keys(worker, &["b.test"]);
    manager.run("swarm update --api-name api.test").unwrap();
    wait_for_keys(worker, &["*.a.test", "b.test", "own.a.test"]);
}

#[test]
fn a_node_that_does_not_serve_the_web_gets_no_keys() {
    let lab = lab_with_client(1, 1);
    let manager = lab.host(1);
    let worker = lab.host(2);
    let label = |flag: &str| manager.run(&format!("node update {flag} {}", worker.name()));
    let placed = "--constraint node.role==worker";
    manager.run(&format!("service create -d --name a --http a.test {placed} {IMAGE}")).unwrap();
    wait_for_keys(worker, &["a.test"]);

    assert!(label("--label-add shoal.web=no").is_err());
    label("--label-add shoal.web=false").unwrap();
    wait_for_keys(worker, &[]);
    wait_for_status(&lab, manager, "https://a.test/", "200");
    label("--label-rm shoal.web").unwrap();
    wait_for_status(&lab, worker, "https://a.test/", "200");

    let config = lab.folder().join("shoal.toml");
    std::fs::write(&config, "web = false").unwrap();
    worker.set_daemon_options(&["--config", config.to_str().unwrap()]);
    worker.kill().unwrap();
    worker.start().unwrap();
    wait_for_keys(worker, &[]);
}

#[test]
fn rotating_keys_succeeds_only_once_every_node_has_switched() {
    let lab = lab_with_client(1, 1);
    let manager = lab.host(1);
    let worker = lab.host(2);
    let create = |flags: &str| manager.run(&format!("service create -d {flags} {IMAGE}")).unwrap();
    manager.run("swarm update --api-name api.test").unwrap();
    create("--name b --http b.test");
    wait_for_keys(worker, &["b.test"]);
    wait_for_keys(manager, &["api.test", "b.test"]);
    let served = || {
        [(manager, "api.test"), (worker, "b.test")].map(|(host, name)| {
            curl(&lab, host, &format!("-o /dev/null -w %{{certs}} https://{name}/")).unwrap()
        })
    };
    let before = served();

    worker.freeze().unwrap();
    std::thread::scope(|scope| {
        let rotation = scope.spawn(|| manager.run("web rotate-keys"));
        let switched = eventually("the manager's new key", LONG, || Ok(served()[0] != before[0]));
        // This takes as long as the leader waits for a node.
        let progress = get_json(manager, "/shoal/web/keys");
        let has_waited = !rotation.is_finished();
        worker.thaw().unwrap();

        switched.unwrap();
        assert!(has_waited && progress.unwrap()["Unconfirmed"].to_string().contains(worker.name()));
        rotation.join().unwrap().unwrap();
    });
    assert_ne!(served()[1], before[1]);

    store_wildcard(&lab, "create");
    create("--name own --http own.a.test --label shoal.http-cert=own");
    wait_for_keys(worker, &["b.test", "own.a.test"]);
    let failure = manager.attempt("web rotate-keys").unwrap().failure().unwrap();
    assert!(failure.contains("own.a.test: its key is in a secret"), "{failure}");
    assert!(manager.run("web rotate-keys --skip-secrets").unwrap().contains("Skipped own.a.test"));
}

#[test]
fn a_removed_worker_gives_up_its_keys_and_ports() {
    let lab = lab_with_client(1, 1);
    let [manager, worker] = [1, 2].map(|number| lab.host(number));
    manager.run(&format!("service create -d --name a --http a.test {IMAGE}")).unwrap();
    wait_for_keys(worker, &["a.test"]);

    manager.run("node rm --force h2").unwrap();

    wait_for_keys(worker, &[]);
    eventually("a free port", LONG, || {
        in_namespace(&worker.netns(), || Ok(TcpListener::bind("0.0.0.0:443").is_ok()))
    })
    .unwrap();
}
