//! Tests rotating the cluster's CA.

use integration::{Host, IMAGE, LONG, booted, eventually, load_image};

fn token(host: &Host) -> String {
    let shown = host.shoal(&["swarm", "join-token", "-q", "worker"]).unwrap().ok().unwrap();
    shown.trim().to_owned()
}

fn join(host: &Host, manager: &Host, token: &str) -> integration::CommandOutput {
    let remote = format!("{}:2377", manager.address());
    let own = ["--advertise-addr", host.address()];
    host.shoal(&[&["swarm", "join", "--token", token], &own[..], &[&remote]].concat()).unwrap()
}

fn wait_for_ready(manager: &Host, count: usize) {
    eventually("every node to be ready, with a certificate that is right", LONG, || {
        let args = ["node", "ls", "--format", "{{.Status}} {{.TLSStatus}}"];
        let lines = manager.shoal(&args)?.lines()?;
        anyhow::ensure!(lines == vec!["Ready Ready"; count], "{lines:?}");
        Ok(true)
    })
    .unwrap();
}

#[test]
fn every_node_follows_a_new_ca_and_old_tokens_are_rejected() {
    let lab = booted(4).unwrap();
    let first = lab.host(1);
    let down = lab.host(3);
    let late = lab.host(4);
    let shoal = |args: &[&str]| first.shoal(args).unwrap().ok().unwrap();
    shoal(&["swarm", "init", "--advertise-addr", first.address()]);
    lab.host(2).join(first, "manager").unwrap();
    down.join(first, "worker").unwrap();
    load_image(&lab).unwrap();
    wait_for_ready(first, 3);
    shoal(&["service", "create", "-d", "--name", "web", "--mode", "global", IMAGE]);
    let tasks = first.wait_for_running("web", 3, LONG).unwrap();
    let old = token(first);
    let before = shoal(&["swarm", "ca"]);

    // The rotation waits for a node that is down, which would otherwise be locked out. Both CAs are
    // trusted meanwhile.
    down.kill().unwrap();
    assert_eq!(shoal(&["swarm", "ca", "--rotate", "-d"]), "");
    eventually("the nodes that are there to follow", LONG, || {
        let args = ["node", "ls", "--format", "{{.Hostname}} {{.TLSStatus}}"];
        let mut lines = first.shoal(&args)?.lines()?;
        lines.sort();
        anyhow::ensure!(lines == ["h1 Ready", "h2 Ready", "h3 Needs Rotation"], "{lines:?}");
        Ok(true)
    })
    .unwrap();
    assert_eq!((token(first), shoal(&["swarm", "ca"])), (old.clone(), before.clone()));
    join(late, first, &old).ok().unwrap();
    down.start().unwrap();
    eventually("the new authority", LONG, || Ok(first.shoal(&["swarm", "ca"])?.ok()? != before))
        .unwrap();
    wait_for_ready(first, 4);

    late.shoal(&["swarm", "leave"]).unwrap().ok().unwrap();
    let rejected = join(late, first, &old).failure().unwrap();
    assert!(rejected.contains("remote CA does not match fingerprint"), "{rejected}");
    join(late, first, &token(first)).ok().unwrap();
    shoal(&["node", "rm", "--force", &departed(first)]);

    // All that they need is on their disks.
    for host in lab.hosts() {
        host.kill().unwrap();
    }
    for host in lab.hosts() {
        host.start().unwrap();
    }
    wait_for_ready(first, 4);
    let kept: Vec<_> = first.wait_for_running("web", 4, LONG).unwrap();
    assert!(tasks.iter().all(|task| kept.iter().any(|now| now.id == task.id)), "{kept:?}");

    // The Docker CLI waits for the rotation to finish and prints the new CA.
    let between = shoal(&["swarm", "ca"]);
    let dir = lab.folder();
    let shown = first.docker(dir, &["swarm", "ca", "--rotate"]).unwrap().ok().unwrap();
    let now = shoal(&["swarm", "ca"]);
    assert!(now != between && shown.trim_end().ends_with(now.trim_end()), "{shown}");
    assert_eq!(shoal(&["swarm", "ca", "--rotate", "--quiet"]), "");
    assert_ne!(shoal(&["swarm", "ca"]), now);
    wait_for_ready(first, 4);
}

/// The record of the node that left.
fn departed(manager: &Host) -> String {
    let mut found = String::new();
    eventually("the node that left to be down", LONG, || {
        let lines = manager.shoal(&["node", "ls", "--format", "{{.ID}} {{.Status}}"])?.lines()?;
        let down = lines.iter().find_map(|line| line.strip_suffix(" Down"));
        found = down.unwrap_or_default().to_owned();
        Ok(!found.is_empty())
    })
    .unwrap();
    found
}
