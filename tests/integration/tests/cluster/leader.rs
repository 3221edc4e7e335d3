//! Kills the leader, and checks that another manager takes over, writes work, and containers keep
//! running.

use std::collections::BTreeMap;

use integration::{Host, IMAGE, LONG, Lab, eventually, running};

fn host_named<'a>(lab: &'a Lab, name: &str) -> &'a Host {
    lab.hosts().iter().find(|host| host.name() == name).expect("every node is a host")
}

/// A manager that is not `name`.
fn other_than<'a>(lab: &'a Lab, name: &str) -> &'a Host {
    lab.hosts().iter().take(3).find(|host| host.name() != name).expect("there are three managers")
}

fn new_leader(requested: &Host, old: &str) -> String {
    eventually("another leader", LONG, || {
        let leader = requested.leader()?;
        Ok((leader != old).then_some(leader))
    })
    .unwrap()
}

#[test]
fn a_killed_leader_is_replaced_and_adopts_its_containers_when_it_is_back() {
    let lab = running(3, 0, "web", 6).unwrap();
    let before = lab.host(1).running_tasks("web").unwrap();
    let old = lab.host(1).leader().unwrap();
    host_named(&lab, &old).kill().unwrap();

    let requested = other_than(&lab, &old);
    let leader = new_leader(requested, &old);
    assert_ne!(leader, old);
    requested
        .shoal(&["service", "update", "-d", "--label-add", "x=y", "web"])
        .unwrap()
        .ok()
        .unwrap();

    host_named(&lab, &old).start().unwrap();
    requested.wait_for_nodes(3, LONG).unwrap();
    let after = requested.wait_for_running("web", 6, LONG).unwrap();
    let ids = |tasks: &[integration::Task]| {
        let mut ids: Vec<String> = tasks.iter().map(|task| task.id.clone()).collect();
        ids.sort();
        ids
    };
    assert_eq!(ids(&after), ids(&before), "no container was replaced");
}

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
