//! Checks that invalid input is rejected with an error that names the field.

use integration::{IMAGE, LONG, SHORT, booted, eventually, joined};

#[test]
fn errors_name_the_invalid_field() {
    let lab = joined(1, 1).unwrap();
    let manager = lab.host(1);
    let worker = lab.host(2);
    let deep = format!("A={{{{{}1{}}}}}", "(".repeat(30_000), ")".repeat(30_000));
    let file = manager.folder().join("template");
    std::fs::write(&file, &deep).unwrap();
    let file = file.to_str().unwrap();
    for (args, names) in [
        (&["service", "create", "--constraint", "node.rol==x", IMAGE][..], "--constraint"),
        (&["service", "create", "--limit-memory", "5x", IMAGE], "--limit-memory"),
        (&["service", "create", "--limit-memory", "1k", IMAGE], "--limit-memory"),
        (&["service", "create", "--limit-cpu", "0.0001", IMAGE], "--limit-cpu"),
        (&["service", "create", "--name=-x-", IMAGE], "--name"),
        (&["service", "create", "--mode", "sometimes", IMAGE], "--mode"),
        (&["service", "create", "--schedule", "@daily", IMAGE], "only jobs can run on a schedule"),
        (&["service", "create", "--mode=global-job", "--schedule=0 24 * * *", IMAGE], "hour"),
        (&["service", "create", "--isolation-stop", "5s", IMAGE], "between 15s and 12h"),
        (&["service", "create", "--depends-on", "db:ready", IMAGE], "completed"),
        (&["service", "create", "--generic-resource", "gpu", IMAGE], "--generic-resource"),
        (&["service", "create", "--update-order", "sideways", IMAGE], "--update-order"),
        (&["service", "create", "--mount", "a:/b", IMAGE], "--mount"),
        (&["service", "create", "--publish", "80:99999", IMAGE], "--publish"),
        (&["service", "create", "--publish", "2377:80", IMAGE], "--publish"),
        (&["service", "create", "--network", "nosuch", IMAGE], "--network"),
        (&["network", "create", "--subnet", "10.254.0.0/16", "clash"], "--subnet"),
        (&["network", "create", "-d", "overlay", "--subnet", "10.254.0.0/16", "clash"], "--subnet"),
        (&["service", "create", "--stop-signal", "SIGNOPE", IMAGE], "--stop-signal"),
        (&["service", "create", "--cap-add", "FLY", IMAGE], "--cap-"),
        (&["service", "create", "Not An Image"], "image"),
        (&["service", "update", "nosuch", "--replicas", "1"], "nosuch"),
        (&["service", "scale", "nosuch=1"], "nosuch"),
        (&["service", "ls", "--filter", "colour=red"], "colour"),
        (&["service", "ls", "--format", "{{.Nope"], "--format"),
        (&["service", "ls", "--format", &deep], "--format"),
        (&["service", "create", "--env", &deep, IMAGE], "--env"),
        (&["config", "create", "--template-driver=golang", "a", file], "--template-driver"),
        (&["node", "update", "--availability", "maybe", "h1"], "--availability"),
        (&["node", "inspect", "nosuch"], "nosuch"),
        (&["swarm", "init"], "already part of a swarm"),
        (&["swarm", "update", "--cert-expiry", "1m"], "--cert-expiry"),
        (&["swarm", "update", "--default-addr-pool", "10.0.0.0/28"], "--default-addr-pool"),
        (&["swarm", "update", "--default-addr-pool", "10.7.0.0/16"], "overlaps with 10.0.0.0/8"),
        (&["swarm", "update", "--dispatcher-heartbeat", "soon"], "--dispatcher-heartbeat"),
    ] {
        let error = manager.shoal(args).unwrap().failure().unwrap();
        assert!(error.contains(names), "{args:?}: {error}");
    }
    for args in [&["node", "ls"][..], &["service", "ls"], &["service", "create", IMAGE]] {
        let error = worker.shoal(args).unwrap().failure().unwrap();
        assert!(error.contains("This node is not a swarm manager. Worker nodes can't"), "{error}");
    }
    assert!(manager.shoal(&["service", "ls", "-q"]).unwrap().ok().unwrap().is_empty());
    let args = ["swarm", "update", "--default-addr-pool", "172.30.0.0/16"];
    manager.shoal(&args).unwrap().ok().unwrap();
    let info = manager.shoal(&["info", "--format", "json"]).unwrap().json().unwrap();
    let pools = info["Swarm"]["Cluster"]["DefaultAddrPool"].clone();
    assert_eq!(pools, serde_json::json!(["10.0.0.0/8", "172.30.0.0/16"]), "{info}");
}

#[test]
fn an_image_that_nobody_has_is_rejected_with_its_name() {
    let lab = joined(1, 0).unwrap();
    let manager = lab.host(1);
    let image = "127.0.0.1:1/no/such:1";
    let args = ["service", "create", "-d", "--name", "none", "--restart-delay", "1s", image];
    manager.shoal(&args).unwrap().ok().unwrap();
    let task = eventually("a rejected task", LONG, || {
        Ok(manager.tasks("none")?.into_iter().find(|task| task.state == "Rejected"))
    })
    .unwrap();
    assert!(task.error.contains(image) && task.error.contains("h1"), "{task:?}");
    assert_eq!(task.node, "h1");
}

#[test]
fn invalid_and_foreign_tokens_are_rejected() {
    let lab = booted(3).unwrap();
    let first = lab.host(1);
    let other = lab.host(2);
    let joiner = lab.host(3);
    for host in [first, other] {
        host.shoal(&["swarm", "init", "--advertise-addr", host.address()]).unwrap().ok().unwrap();
    }
    let of = |host: &integration::Host| {
        host.shoal(&["swarm", "join-token", "-q", "worker"])
            .unwrap()
            .ok()
            .unwrap()
            .trim()
            .to_owned()
    };
    let remote = format!("{}:2377", first.address());
    let good = of(first);
    let (head, secret) = good.rsplit_once('-').unwrap();
    let changed: String = secret.chars().rev().collect();
    for token in ["SWMTKN-1-bad", &of(other), &format!("{head}-{changed}")] {
        let args = ["swarm", "join", "--token", token, &remote];
        let error = joiner.shoal(&args).unwrap().failure().unwrap();
        assert!(error.contains("--token: "), "{token}: {error}");
    }
    first.shoal(&["swarm", "join-token", "--rotate", "-q", "worker"]).unwrap().ok().unwrap();
    let args = ["swarm", "join", "--token", &good, &remote];
    let error = joiner.shoal(&args).unwrap().failure().unwrap();
    assert!(error.contains("--token: "), "{error}");
    joiner.join(first, "worker").unwrap();
}

#[test]
fn without_a_quorum_writes_fail_and_reads_work() {
    let lab = joined(3, 0).unwrap();
    let first = lab.host(1);
    lab.host(2).kill().unwrap();
    lab.host(3).kill().unwrap();
    eventually("a write to be refused", SHORT, || {
        let args = ["service", "create", "-d", "--name", "x", IMAGE];
        let error = first.shoal(&args)?.failure()?;
        Ok(error.contains("quorum") || error.contains("leader"))
    })
    .unwrap();
    let listed = first.shoal(&["node", "ls", "-q"]).unwrap();
    assert!(listed.err.contains("no leader"), "{listed:?}");
    assert_eq!(listed.lines().unwrap().len(), 3);
}
