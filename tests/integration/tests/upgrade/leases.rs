//! Cuts off the workers of a cluster that mixes two releases. Whichever release leads, a task with
//! an isolation timeout keeps running while its worker is connected, and never runs twice.
//!
//! Hosts 1 to 3 are managers. The first one leads, and the other two run the other release.

use std::collections::{BTreeMap, BTreeSet};
use std::thread::sleep;
use std::time::Duration;

use anyhow::{Context, Result, ensure};
use integration::{Host, IMAGE, LONG, Lab, Task, containers, eventually, joined, program, watched};

const LEADER: usize = 1;
/// A manager that is never cut off.
const FOLLOWER: usize = 2;
const OLD_WORKER: usize = 4;
const NEW_WORKER: usize = 5;
/// Takes the replacements.
const SPARE_WORKER: usize = 6;
const WORKERS: [usize; 2] = [OLD_WORKER, NEW_WORKER];

/// When a worker is marked as down, the first lease has expired and the second hasn't.
const LEASES: [&str; 2] = ["15s", "30s"];
/// Longer than either lease with its margin and its stop grace period.
const PAST_LEASES: Duration = Duration::from_secs(40);

#[test]
fn leases_are_safe_under_an_old_leader() {
    let lab = mixed_cluster(&[2, 3, NEW_WORKER, SPARE_WORKER]).unwrap();
    run_scenarios(&lab).unwrap();
}

#[test]
fn leases_are_safe_under_a_new_leader() {
    let lab = mixed_cluster(&[LEADER, NEW_WORKER]).unwrap();
    run_scenarios(&lab).unwrap();
}

fn run_scenarios(lab: &Lab) -> Result<()> {
    check(lab, "connected", |tasks| {
        sleep(PAST_LEASES);
        let running = all_containers(lab)?;
        ensure!(tasks.iter().all(|task| running.contains(&task.id)), "a lease wasn't renewed");
        Ok(())
    })?;

    check(lab, "early-return", |_| {
        partition(lab, &WORKERS, || wait_until_down(lab))?;
        // A replacement that wasn't cancelled would start in this time.
        sleep(PAST_LEASES);
        Ok(())
    })?;

    check(lab, "late-return", |tasks| {
        partition(lab, &WORKERS, || wait_until_replaced(lab, tasks))
    })?;

    // The workers still reach the old leader, which must stop renewing their leases.
    check(lab, "with-leader", |tasks| {
        partition(lab, &[LEADER, OLD_WORKER, NEW_WORKER], || wait_until_replaced(lab, tasks))
    })
}

fn mixed_cluster(upgraded: &[usize]) -> Result<Lab> {
    let lab = joined(3, 3)?;
    for host in upgraded.iter().map(|number| lab.host(*number)) {
        host.stop()?;
        host.set_program(program("shoal", "SHOAL_NEW_BIN", false)?);
        host.start()?;
        lab.settle()?;
    }
    Ok(lab)
}

/// Restarts each other leader until the intended one wins an election.
fn elect_leader(lab: &Lab) -> Result<()> {
    let intended = lab.host(LEADER);
    eventually("the intended leader", 3 * LONG, || {
        let name = intended.leader()?;
        if name != intended.name() {
            let other = lab.hosts().iter().find(|it| it.name() == name).context("no such host")?;
            other.kill()?;
            eventually("an election", LONG, || Ok(intended.leader()? != name))?;
            other.start()?;
        }

        lab.settle()?;
        Ok(intended.leader()? == intended.name())
    })
}

/// Runs a scenario with new services, and checks that each ends with one task and never had two.
fn check(lab: &Lab, name: &str, scenario: impl FnOnce(&[Task]) -> Result<()>) -> Result<()> {
    println!("scenario: {name}");
    elect_leader(lab)?;
    let manager = lab.host(FOLLOWER);
    let mut tasks = Vec::new();
    for worker in WORKERS {
        for lease in LEASES {
            tasks.push(start_task(lab, lab.host(worker), lease)?);
        }
    }

    let (samples, ()) = watched(lab.hosts(), || {
        scenario(&tasks)?;
        lab.settle()?;
        eventually("one container for each service", LONG, || {
            let mut listed = BTreeSet::new();
            for task in &tasks {
                listed.insert(manager.wait_for_running(service_of(task), 1, LONG)?.remove(0).id);
            }
            Ok(all_containers(lab)? == listed)
        })
    })?;

    let mut slots = BTreeMap::new();
    for service in tasks.iter().map(service_of) {
        slots.extend(manager.tasks(service)?.into_iter().map(|task| (task.id, task.name)));
        manager.run(&format!("service rm {service}"))?;
    }
    // A sample reads the hosts in turn, so a single one can show both sides of a clean handover.
    for pair in samples.windows(2) {
        let twice = pair[0].duplicate_slots(&slots);
        let lasts = pair[1].duplicate_slots(&slots).keys().any(|slot| twice.contains_key(slot));
        ensure!(!lasts, "tasks ran twice: {twice:?}");
    }
    eventually("the tasks to exit", LONG, || Ok(all_containers(lab)?.is_empty()))
}

fn start_task(lab: &Lab, worker: &Host, lease: &str) -> Result<Task> {
    let name = format!("{}-{lease}", worker.name());
    let on_worker = format!("node.hostname=={}", worker.name());
    let on_spare = format!("node.hostname=={}", lab.host(SPARE_WORKER).name());
    let allowed = format!("--constraint={on_worker} || {on_spare}");
    let preferred = format!("--constraint=prefer {on_worker}");
    let create =
        format!("service create -d --name {name} --isolation-stop {lease} --stop-grace-period 1s");

    let manager = lab.host(FOLLOWER);
    manager
        .shoal(&Vec::from_iter(create.split(' ').chain([&*allowed, &*preferred, IMAGE])))?
        .ok()?;
    let task = manager.wait_for_running(&name, 1, LONG)?.remove(0);
    ensure!(task.node == worker.name(), "{task:?} is on the wrong node");
    Ok(task)
}

/// Lets the hosts of `side` reach only each other while `wait` runs.
fn partition(lab: &Lab, side: &[usize], wait: impl FnOnce() -> Result<()>) -> Result<()> {
    let others = (1..=lab.hosts().len()).filter(|number| !side.contains(number));
    let others = Vec::from_iter(others.map(|number| lab.host(number).address())).join(", ");
    let nft = |rules: &str| {
        side.iter().try_for_each(|number| lab.host(*number).inside("nft", &[rules])?.ok().map(drop))
    };

    nft(&format!(
        "table ip partition {{
            chain in {{ type filter hook input priority -400; ip saddr {{ {others} }} drop; }}
            chain out {{ type filter hook output priority -400; ip daddr {{ {others} }} drop; }}
        }}"
    ))?;
    wait()?;
    nft("delete table ip partition")
}

fn wait_until_down(lab: &Lab) -> Result<()> {
    eventually("both workers to be down", LONG, || {
        let states = lab.host(FOLLOWER).run("node ls --format {{.Status}}")?;
        Ok(states.matches("Down").count() == WORKERS.len())
    })
}

fn wait_until_replaced(lab: &Lab, tasks: &[Task]) -> Result<()> {
    let spare = lab.host(SPARE_WORKER);
    eventually("the replacements", LONG, || Ok(containers(spare)?.len() == tasks.len()))
}

fn all_containers(lab: &Lab) -> Result<BTreeSet<String>> {
    let lists = lab.hosts().iter().map(containers).collect::<Result<Vec<_>>>()?;
    Ok(lists.into_iter().flatten().collect())
}

fn service_of(task: &Task) -> &str {
    task.name.trim_end_matches(".1")
}
