//! Hosts that are paused, and disks that stall. A healthy task may only stop if its lease
//! has expired, or if a working leader couldn't reach its node.
//!
//! The web tier moves whenever it is rebalanced, so these events watch services of their own.

use std::time::{Duration, Instant};

use anyhow::{Result, ensure};
use integration::{LONG, Task, containers};

use super::Cost::MaxLoss;
use super::Event;
use crate::checks::Violation;
use crate::machine::Machine;
use crate::plan::Shape;
use crate::world::World;

pub(super) const EVENTS: &[Event] = &[
    Event::new("leader-is-paused", leader_is_paused).only(Shape::has_workers).exclusive(),
    Event::new("worker-is-paused", worker_is_paused).only(Shape::has_workers).exclusive(),
    Event::new("all-are-paused", all_are_paused).costs(MaxLoss).exclusive(),
    Event::new("leader-disk-stalls", leader_disk_stalls).only(Shape::has_workers).exclusive(),
    Event::new("follower-disk-stalls", follower_disk_stalls)
        .only(Shape::has_spare_managers)
        .exclusive(),
    Event::new("primary-disk-hangs", primary_disk_hangs)
        .only(Shape::has_workers)
        .costs(MaxLoss)
        .exclusive(),
];

const DATABASE: &str = "shop_db";
const NO_LEASE: &str = "no-lease";
const LONG_LEASE: &str = "long-lease";
/// Every stall outlasts this service's lease.
const SHORT_LEASE: &str = "short-lease";
/// Exits every few seconds, so that the managers have reports to store.
const RESTARTING: &str = "restarting";

fn leader_is_paused(world: &World) -> Result<()> {
    let shape = world.plan.shape;
    let leader = world.leader()?;
    move_database_off(leader)?;

    // Without a leader, only the standby renews the database's lease, and NAT may need a relay.
    let is_database_alone = world.standby()? == leader || shape.has_nat();
    let may_stop = |task: &Task| match shape.has_spare_managers() {
        true => is_on(task, leader),
        false => is_of(task, SHORT_LEASE) || is_of(task, DATABASE) && is_database_alone,
    };
    expect_tasks_to_stay(world, may_stop, || pause_hosts(world, [leader]))
}

fn worker_is_paused(world: &World) -> Result<()> {
    let worker = world.any_node(|node| !node.is_manager())?;
    move_database_off(worker)?;
    expect_tasks_to_stay(world, |task| is_on(task, worker), || pause_hosts(world, [worker]))
}

fn all_are_paused(world: &World) -> Result<()> {
    let is_replicated = world.plan.shape.has_workers();
    let may_stop = |task: &Task| is_of(task, SHORT_LEASE) || is_of(task, DATABASE) && is_replicated;
    expect_tasks_to_stay(world, may_stop, || pause_hosts(world, world.nodes()))
}

fn leader_disk_stalls(world: &World) -> Result<()> {
    disk_stalls(world.leader()?)
}

fn follower_disk_stalls(world: &World) -> Result<()> {
    let leader = world.leader()?;
    disk_stalls(world.any_node(|node| node.is_manager() && node != leader)?)
}

fn disk_stalls(manager: Machine<'_>) -> Result<()> {
    let world = manager.world;
    move_database_off(manager)?;

    // The manager's own agent waits for the same disk, so it may fall silent.
    let has_other_leader = world.plan.shape.has_spare_managers();
    let may_stop = |it: &Task| is_on(it, manager) && (has_other_leader || is_of(it, SHORT_LEASE));
    expect_tasks_to_stay(world, may_stop, || {
        let seconds = stall_seconds(world);
        world.note(&format!("the disk of {manager} stalls for {seconds} s"));
        let _stalled = manager.host().stall_disk()?;
        world.pause(seconds)
    })
}

/// The disk only returns after the failover. Until then, its node is down and keeps its old routes,
/// so requests through that node fail.
fn primary_disk_hangs(world: &World) -> Result<()> {
    let primary = world.place_database(|node| !node.is_manager())?;
    world.standby()?;
    world.note(&format!("the disk of {primary} hangs"));
    let _stalled = primary.host().stall_disk()?;

    world.retry(180, || {
        let tasks = world.manager()?.host().running_tasks(DATABASE)?;
        ensure!(tasks.iter().any(|task| !is_on(task, primary)), "the volume hasn't failed over");
        Ok(())
    })?;
    world.pause(10)
}

/// A primary that was paused during a failover runs until its shim has resumed too, which the test
/// would count as a second writer.
fn move_database_off(machine: Machine<'_>) -> Result<()> {
    machine.world.place_database(|node| node != machine).map(drop)
}

fn pause_hosts<'a>(world: &World, machines: impl IntoIterator<Item = Machine<'a>>) -> Result<()> {
    let seconds = stall_seconds(world);
    *world.paused_until.lock() = Some(Instant::now() + Duration::from_secs(seconds));

    let pause = |machine: Machine<'_>| {
        world.note(&format!("{machine} is paused for {seconds} s"));
        machine.host().pause()
    };
    let _paused: Vec<_> = machines.into_iter().map(pause).collect();
    world.pause(seconds)
}

fn stall_seconds(world: &World) -> u64 {
    20 + world.random_below(21)
}

fn expect_tasks_to_stay(
    world: &World,
    may_stop: impl Fn(&Task) -> bool,
    stall: impl FnOnce() -> Result<()>,
) -> Result<()> {
    start_services(world)?;
    let before = running_tasks(world)?;

    stall()?;
    // A leader may give up on a node as late as one grace period after the stall.
    world.pause(20)?;

    let after = world.retry(60, || running_tasks(world))?;
    for node in world.nodes() {
        let running = containers(node.host())?;
        for task in before.iter().filter(|task| is_on(task, node) && !may_stop(task)) {
            let has_stayed = running.contains(&task.id) && after.iter().any(|it| it.id == task.id);
            ensure!(has_stayed, Violation::HealthyTaskStopped(format!("{} on {node}", task.name)));
        }
    }
    world.run(&format!("service rm {NO_LEASE} {LONG_LEASE} {SHORT_LEASE} {RESTARTING}")).map(drop)
}

fn start_services(world: &World) -> Result<()> {
    let create = |name: &str, options: &str, lifetime: &str| {
        world.run(&format!(
            "service create -d --name {name} {options} --init \
             --mount type=bind,source=/usr,target=/usr,readonly shop/base /bin/sleep {lifetime}"
        ))
    };
    let count = world.plan.shape.nodes();
    let on_each_node = |name: &str, options: &str| {
        create(name, &format!("--replicas {count} {options}"), "1d")?;
        world.manager()?.host().wait_for_running(name, count, LONG)
    };

    on_each_node(NO_LEASE, "")?;
    on_each_node(LONG_LEASE, "--isolation-stop 10m")?;
    on_each_node(SHORT_LEASE, "--isolation-stop 15s")?;
    create(RESTARTING, "--mode global --restart-delay 1s", "3")?;
    world.pause(2)
}

fn running_tasks(world: &World) -> Result<Vec<Task>> {
    let mut tasks = Vec::new();
    for service in [NO_LEASE, LONG_LEASE, SHORT_LEASE, DATABASE] {
        let listed = world.manager()?.host().tasks(service)?;
        world.note(&format!("{listed:?}"));
        tasks.extend(listed.into_iter().filter(Task::is_running));
    }
    Ok(tasks)
}

fn is_on(task: &Task, machine: Machine<'_>) -> bool {
    task.node == machine.host().name()
}

fn is_of(task: &Task, service: &str) -> bool {
    task.name.split('.').next() == Some(service)
}
