//! Upgrades a cluster from the previous release node by node.
//!
//! `tests/machines/upgrade/run` builds both releases, and passes them in `SHOAL_BIN` and
//! `SHOAL_NEW_BIN`.
#![allow(clippy::unwrap_used)]

mod leases;
mod ports;
mod stacks;
mod too_old;
mod unfinished;

use std::collections::BTreeSet;

use anyhow::Result;
use integration::{Host, IMAGE, LONG, Lab, eventually, joined, load_image, program};
use types::limits::{FORMAT_LEVEL, OLDEST_PEER_LEVEL};

fn upgrade(host: &Host) -> Result<()> {
    host.stop()?;
    host.set_program(program("shoal", "SHOAL_NEW_BIN", false)?);
    host.start()
}

fn tasks(host: &Host) -> BTreeSet<String> {
    let tasks = host.wait_for_running("web", 3, LONG).unwrap();
    tasks.into_iter().map(|task| task.id).collect()
}

/// Deploys through each manager, whatever it runs.
fn deploy(lab: &Lab, step: usize) {
    for (at, host) in lab.hosts().iter().enumerate() {
        let name = format!("step{step}-{at}");
        let words = ["service", "create", "-d", "--name", &name, "--env", "A=b", IMAGE];
        host.shoal(&words).unwrap().ok().unwrap();
        host.wait_for_running(&name, 1, LONG).unwrap();
        host.shoal(&["service", "scale", "-d", &format!("{name}=2")]).unwrap().ok().unwrap();
        host.wait_for_running(&name, 2, LONG).unwrap();
        host.shoal(&["service", "logs", &name]).unwrap().ok().unwrap();
        host.shoal(&["service", "rm", &name]).unwrap().ok().unwrap();
    }
}

fn level(host: &Host) -> u32 {
    let format = "{{.Swarm.Cluster.FormatLevel}}";
    host.shoal(&["info", "--format", format]).unwrap().ok().unwrap().trim().parse().unwrap()
}

#[test]
fn every_manager_deploys_at_every_step_and_no_container_is_replaced() {
    let lab = joined(3, 0).unwrap();
    let first = lab.host(1);
    let create = ["service", "create", "-d", "--name", "web", "--replicas", "3", "-p", "8080:80"];
    first.shoal(&[&create[..], &[IMAGE]].concat()).unwrap().ok().unwrap();
    let before = tasks(first);
    deploy(&lab, 0);
    // Upgrade the leader last, as the manual recommends.
    for (step, at) in [3, 2, 1].into_iter().enumerate() {
        let host = lab.host(at);
        upgrade(host).unwrap();
        host.wait_for_nodes(3, LONG).unwrap();
        if at != 1 {
            assert_eq!(level(host), OLDEST_PEER_LEVEL, "an old manager could not read more");
        }
        deploy(&lab, step + 1);
        assert_eq!(tasks(host), before, "after {}", host.name());
    }
    eventually("the managers to write what all of them read", LONG, || {
        Ok(level(first) == FORMAT_LEVEL)
    })
    .unwrap();
    let words = ["service", "update", "-q", "--env-add", "A=c", "web"];
    first.shoal(&words).unwrap().ok().unwrap();
    assert!(tasks(first).is_disjoint(&before));
    // By now, the descriptions that nodes reported earlier are known too.
    eventually("another authority", LONG, || {
        first.shoal(&["swarm", "ca", "--rotate", "-q"])?.ok().map(|_| true)
    })
    .unwrap();
}

#[test]
fn a_manager_of_the_previous_release_joins_an_upgraded_leader() {
    let lab = integration::booted(3).unwrap();
    let leader = lab.host(1);
    leader.run(&format!("swarm init --advertise-addr {}", leader.address())).unwrap();
    // This manager keeps the format level from rising.
    lab.host(2).join(leader, "manager").unwrap();
    upgrade(leader).unwrap();
    eventually("the upgraded manager to lead", LONG, || {
        if leader.leader()? == leader.name() {
            return Ok(true);
        }
        lab.host(2).stop()?;
        lab.host(2).start().map(|()| false)
    })
    .unwrap();

    lab.host(3).join(leader, "manager").unwrap();
    load_image(&lab).unwrap();
    deploy(&lab, 0);
    assert_eq!(level(leader), OLDEST_PEER_LEVEL);
}
