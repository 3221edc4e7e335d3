//! Suspends the leader for half a minute. No acknowledged write may be lost, and any duplicate task
//! must stop with the resumed node's first report.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::atomic::{AtomicBool, AtomicU32, Ordering};
use std::thread;
use std::time::{Duration, Instant};

use anyhow::{Result, ensure};
use integration::{
    Host, IMAGE, LONG, Lab, SHORT, Sample, Task, containers, eventually, joined, watched,
};
use parking_lot::Mutex;

/// Longer than any election, and than the grace period for a silent node.
const HANG: Duration = Duration::from_secs(30);
/// The time from resuming until no duplicate task runs. It covers a new session and its first
/// report on a busy machine, with 5 s heartbeats.
const SURPLUS_MAX: Duration = Duration::from_secs(8);

#[test]
fn a_leader_that_hangs_loses_nothing_and_runs_nothing_twice_for_long() {
    let lab = joined(3, 0).unwrap();
    for (name, replicas) in [("web", "6"), ("gone", "3")] {
        let args = ["service", "create", "-d", "--name", name, "--replicas", replicas, IMAGE];
        lab.host(1).shoal(&args).unwrap().ok().unwrap();
    }
    lab.host(1).wait_for_running("web", 6, LONG).unwrap();
    lab.host(1).wait_for_running("gone", 3, LONG).unwrap();
    let before = lab.host(1).running_tasks("web").unwrap();
    let name = lab.host(1).leader().unwrap();
    let hung = lab.hosts().iter().find(|host| host.name() == name).unwrap();

    let (samples, hang) = watched(lab.hosts(), || hang(&lab, hung)).unwrap();

    let slots = hang.slots.clone();
    check_duplicates(&samples, &slots, &hang, hung);
    check_others_undisturbed(&samples, &before, hung);
    check_kept(&lab, &hang.acknowledged);
}

/// Observations from the time in which the leader hung.
struct Hang {
    from: Instant,
    to: Instant,
    /// Services whose creation was acknowledged.
    acknowledged: BTreeSet<String>,
    /// The slot of each task that was ever listed.
    slots: BTreeMap<String, String>,
}

fn hang(lab: &Lab, hung: &Host) -> Result<Hang> {
    let requested =
        lab.hosts().iter().find(|host| host.name() != hung.name()).expect("three hosts");
    let writers = Writers::default();
    let (from, to) = thread::scope(|scope| {
        // One client calls the leader itself, before, during and after the hang.
        for host in lab.hosts() {
            scope.spawn(|| writers.write(host));
        }
        let times = (|| {
            eventually("the first writes", SHORT, || Ok(writers.count() >= 5))?;
            let from = Instant::now();
            hung.freeze()?;
            eventually("another leader", LONG, || {
                Ok((requested.leader()? != hung.name()).then_some(()))
            })?;
            let written = writers.count();
            eventually("writes without it", SHORT, || Ok(writers.count() > written))?;
            requested.shoal(&["service", "rm", "gone"])?.ok()?;
            eventually("its tasks to run elsewhere", LONG, || {
                let spread = requested.spread("web")?;
                Ok(!spread.contains_key(hung.name()) && spread.values().sum::<usize>() == 6)
            })?;
            // The test needs this time to pass.
            thread::sleep((from + HANG).saturating_duration_since(Instant::now()));
            hung.thaw()?;
            let to = Instant::now();
            eventually("nothing to run twice", LONG, || {
                let ids: usize =
                    lab.hosts().iter().map(|h| containers(h).map_or(9, |c| c.len())).sum();
                ensure!(ids == 6, "{ids} containers");
                Ok(true)
            })?;
            requested.wait_for_nodes(3, LONG)?;
            requested.wait_for_running("web", 6, LONG)?;
            Ok::<_, anyhow::Error>((from, to))
        })();
        writers.end.store(true, Ordering::Relaxed);
        times
    })?;
    let tasks = requested.tasks("web")?.into_iter();
    let slots = tasks.map(|task| (task.id, task.name)).collect();
    let acknowledged = writers.acknowledged.into_inner();
    Ok(Hang { from, to, acknowledged, slots })
}

/// Callers that create services one after the other, each at one manager.
#[derive(Default)]
struct Writers {
    end: AtomicBool,
    number: AtomicU32,
    acknowledged: Mutex<BTreeSet<String>>,
}

impl Writers {
    fn write(&self, host: &Host) {
        while !self.end.load(Ordering::Relaxed) {
            let name = format!("w{}", self.number.fetch_add(1, Ordering::Relaxed));
            let args = ["service", "create", "-d", "--name", &name, "--replicas", "0", IMAGE];
            // A failed request guarantees nothing.
            if host.shoal(&args).is_ok_and(|answer| answer.code == 0) {
                self.acknowledged.lock().insert(name);
            }
        }
    }

    fn count(&self) -> usize {
        self.acknowledged.lock().len()
    }
}

/// A slot may have two containers only if one is on the hung node, whose daemon could not stop it.
fn check_duplicates(
    samples: &[Sample],
    slots: &BTreeMap<String, String>,
    hang: &Hang,
    hung: &Host,
) {
    let mut last = None;
    for sample in samples {
        let doubled = sample.duplicate_slots(slots);
        for (slot, hosts) in &doubled {
            assert_eq!(hosts.len(), 2, "{slot} on {hosts:?}");
            assert!(hosts.iter().any(|host| host == hung.name()), "{slot} on {hosts:?}");
            assert!(sample.at > hang.from, "{slot} on {hosts:?} while nothing hung");
            last = Some(sample.at);
        }
    }
    let last = last.expect("the tasks of the host that hung ran elsewhere, and there too");
    let surplus = last.saturating_duration_since(hang.to);
    assert!(surplus < SURPLUS_MAX, "a slot ran twice for {surplus:?} after the host went on");
    println!("{} samples; twice for {surplus:?} after going on", samples.len());
}

/// The containers of the other hosts ran in each sample: nobody stopped or replaced them.
fn check_others_undisturbed(samples: &[Sample], before: &[Task], hung: &Host) {
    for task in before.iter().filter(|task| task.node != hung.name()) {
        let is_missing = |sample: &&Sample| !sample.tasks[&task.node].contains(&task.id);
        let missing: Vec<&Sample> = samples.iter().filter(is_missing).collect();
        assert!(
            missing.is_empty(),
            "{task:?} did not run all along: not in {} of {} samples, first {:?}, last {:?}",
            missing.len(),
            samples.len(),
            missing.first(),
            missing.last()
        );
    }
}

/// Checks that every manager, including the one that hung, has all acknowledged services and none
/// of the removed ones.
fn check_kept(lab: &Lab, acknowledged: &BTreeSet<String>) {
    for host in lab.hosts() {
        let what = format!("all that was acknowledged on {}", host.name());
        eventually(&what, SHORT, || {
            let names = host.shoal(&["service", "ls", "--format", "{{.Name}}"])?.lines()?;
            let names: BTreeSet<String> = names.into_iter().collect();
            let lost: Vec<&String> = acknowledged.difference(&names).collect();
            ensure!(lost.is_empty(), "lost: {lost:?}");
            ensure!(names.contains("web") && !names.contains("gone"), "{names:?}");
            Ok(true)
        })
        .unwrap();
    }
    println!("{} acknowledged writes are there", acknowledged.len());
}

#[test]
fn nodes_follow_a_new_leader_without_waiting_for_their_session_to_time_out() {
    let lab = joined(3, 0).unwrap();
    // A session then only times out after ten minutes.
    lab.host(1).run("swarm update --dispatcher-heartbeat 200s").unwrap();
    let name = lab.host(1).leader().unwrap();
    let (leader, others): (Vec<_>, Vec<_>) = lab.hosts().iter().partition(|it| it.name() == name);
    let create = |service: &str| {
        let placement = format!("--mode global --constraint node.hostname!={name}");
        let command = format!("service create -d --name {service} {placement} {IMAGE}");
        eventually("a leader", LONG, || others[0].run(&command).map(|_| true)).unwrap();
        others[0].wait_for_running(service, 2, LONG).unwrap();
    };
    create("before");
    leader[0].freeze().unwrap();
    eventually("another leader", LONG, || Ok(others[0].leader()? != name)).unwrap();
    create("after");
    leader[0].thaw().unwrap();
}
