//! Panics in a daemon. A release build has no fault injection, so its daemon is killed instead.

use anyhow::{Context, Result, ensure};

use super::Cost::MaxLoss;
use super::Event;
use crate::checks::{expect_service, recover};
use crate::machine::Machine;
use crate::world::World;

pub(super) const EVENTS: &[Event] = &[
    Event::new("loop-panics", loop_panics).costs(MaxLoss).exclusive(),
    Event::new("volume-worker-panics", volume_worker_panics).costs(MaxLoss).exclusive(),
    Event::new("objects-set-aside", objects_set_aside).costs(MaxLoss).exclusive(),
];

const ESSENTIAL_LOOPS: [&str; 6] =
    ["deciders", "dispatcher", "raft-core", "agent", "volumes", "network-repair"];

/// Kills the daemon, and starts it with fault injection. Returns `false` if its build has none.
fn restart_with_faults(machine: Machine<'_>) -> Result<bool> {
    machine.world.note(&format!("{machine} kills and restarts its daemon"));
    machine.host().kill()?;
    let has_injection = machine.host().start_with_faults()?;
    if !has_injection {
        machine.world.note("skipping the panic, because this build has no fault injection");
    }

    machine.unlock()?;
    recover(machine.world)?;
    Ok(has_injection)
}

fn loop_panics(world: &World) -> Result<()> {
    let manager = world.leader()?;
    let name = ESSENTIAL_LOOPS[world.random_below(ESSENTIAL_LOOPS.len() as u64) as usize];
    if !restart_with_faults(manager)? {
        return Ok(());
    }

    world.note(&format!("loop {name} panics on {manager}"));
    manager.host().inject(&format!("panic {name}"))?;
    world.retry(60, || manager.host().exit_status()?.context("the daemon is still running"))?;
    manager.start_daemon()
}

fn volume_worker_panics(world: &World) -> Result<()> {
    let primary = world.primary()?;
    if !restart_with_faults(primary)? {
        return Ok(());
    }

    primary.host().inject("panic volume\npanic volume-jobs\npanic task")?;
    world.pause(3)?;
    ensure!(primary.is_running(), "a volume's panic has ended the daemon");
    primary.host().inject("")
}

/// The application must keep working while the leader can decide nothing about it.
fn objects_set_aside(world: &World) -> Result<()> {
    let managers: Vec<_> = world.running_managers().collect();
    for manager in &managers {
        if !restart_with_faults(*manager)? {
            return Ok(());
        }
    }

    let faults = "panic orchestrator shop_web\npanic volumes cluster";
    managers.iter().try_for_each(|manager| manager.host().inject(faults))?;
    world.run("service update -d --label-add soak.bug=1 shop_web")?;
    world.retry(30, || {
        let problems = world.manager()?.problems()?;
        let count = problems.iter().filter(|it| it.kind == "set-aside").count();
        ensure!(count == 2, "{count} of 2 objects are reported as set aside");
        Ok(())
    })?;
    expect_service(world, 20)?;

    managers.iter().try_for_each(|manager| manager.host().inject(""))?;
    world.run("service update -d --label-rm soak.bug shop_web").map(drop)
}
