//! Checks that a worker needs no TLS handshake to follow a change of leader.

use std::collections::BTreeMap;

use integration::{Host, IMAGE, LONG, eventually, running};

use crate::leader::{host_named, new_leader, other_than};

/// Returns the local end of each connection from `worker` to `manager`, with its received bytes.
fn connections(worker: &Host, manager: &Host) -> anyhow::Result<BTreeMap<String, u64>> {
    let destination = format!("{}:2377", manager.address());
    let listing = worker.inside("ss", &["-HtniO", "state", "established", "dst", &destination])?;
    let parse = |line: &str| {
        let received = line.split_whitespace().find_map(|it| it.strip_prefix("bytes_received:"));
        Some((line.split_whitespace().nth(2)?.to_owned(), received?.parse().ok()?))
    };
    Ok(listing.ok()?.lines().filter_map(parse).collect())
}

#[test]
fn a_worker_reaches_the_new_leader_over_a_connection_that_it_already_had() {
    let lab = running(3, 1, "web", 1).unwrap();
    let worker = lab.host(4);
    let old = lab.host(1).leader().unwrap();
    let mut before = BTreeMap::new();
    for follower in lab.hosts().iter().take(3).filter(|host| host.name() != old) {
        before.extend(
            eventually("a connection to the follower", LONG, || {
                Ok(Some(connections(worker, follower)?).filter(|all| !all.is_empty()))
            })
            .unwrap(),
        );
    }

    host_named(&lab, &old).kill().unwrap();
    let leader = host_named(&lab, &new_leader(other_than(&lab, &old), &old));
    // The worker can only start this task after it has received this much in its new session.
    let padding = format!("PADDING={}", "x".repeat(100_000));
    let pinned = format!("node.hostname=={}", worker.name());
    let create = ["service", "create", "-d", "--name", "new", "--constraint", &pinned];
    leader.shoal(&[&create[..], &["-e", &padding, IMAGE]].concat()).unwrap().ok().unwrap();
    leader.wait_for_running("new", 1, LONG).unwrap();

    let after = connections(worker, leader).unwrap();
    let session = after.iter().find(|(_, received)| **received > 100_000).unwrap().0;
    assert!(before.contains_key(session), "{before:?} {after:?}");
}
