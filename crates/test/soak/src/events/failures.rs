//! Hosts that lose power, disks that fill up or go back in time, and a job that hangs.

use std::fs;

use anyhow::{Context, Result, ensure};

use super::Cost::{MaxLoss, RolledBack};
use super::Event;
use crate::checks::{expect_service, recover};
use crate::machine::Machine;
use crate::plan::Shape;
use crate::shop;
use crate::world::{World, shell};

pub(super) const EVENTS: &[Event] = &[
    Event::new("primary-loses-power", primary_loses_power).only(Shape::has_workers).costs(MaxLoss),
    Event::new("brief-power-loss", brief_power_loss).costs(MaxLoss),
    Event::new("standby-loses-power", standby_loses_power).only(Shape::has_workers),
    Event::new("leader-loses-power", leader_loses_power).only(Shape::has_spare_managers),
    Event::new("all-lose-power", all_lose_power).costs(MaxLoss),
    Event::new("primary-stays-off", primary_stays_off).only(Shape::has_workers).costs(MaxLoss),
    Event::new("manager-is-off", manager_is_off).only(|it| it == Shape::OneManager).exclusive(),
    Event::new("new-address", new_address).only(|shape| shape == Shape::OneNode),
    Event::new("primary-disk-full", primary_disk_full).only(Shape::has_workers),
    Event::new("full-disk-and-power-loss", full_disk_and_power_loss).costs(MaxLoss),
    Event::new("disk-rollback", disk_rollback).only(Shape::has_workers).costs(RolledBack),
    Event::new("job-hangs", job_hangs).exclusive(),
];

/// Keeps a host off until the application has recovered without it.
pub(super) fn lose(machine: Machine<'_>) -> Result<()> {
    machine.power_off()?;
    machine.world.pause(20)?;
    recover(machine.world)?;
    machine.power_on()
}

fn primary_loses_power(world: &World) -> Result<()> {
    lose(world.dispensable_primary()?)
}

/// The primary returns before, during or after the failover.
fn brief_power_loss(world: &World) -> Result<()> {
    let primary = world.primary()?;
    primary.power_off()?;
    world.pause(1 + world.random_below(25))?;
    primary.power_on()
}

/// Returns the standby, after making sure that the cluster keeps its leader without it.
pub(super) fn dispensable_standby(world: &World) -> Result<Machine<'_>> {
    world.retry(60, || {
        let standby = world.standby()?;
        let is_vital = standby.is_manager() && world.plan.shape.has_lone_manager();
        ensure!(!is_vital, "the only manager stays the standby, although a worker is free");
        Ok(standby)
    })
}

fn standby_loses_power(world: &World) -> Result<()> {
    let standby = dispensable_standby(world)?;
    let web = world.manager()?.host().running_tasks("shop_web")?;
    if web.iter().all(|task| task.node == standby.host().name()) {
        return lose(standby);
    }

    standby.power_off()?;
    expect_service(world, 30)?;
    standby.power_on()
}

fn leader_loses_power(world: &World) -> Result<()> {
    let leader = world.leader()?;
    world.place_database(|node| node != leader)?;
    let name = format!("audited-{}", world.random_below(1 << 32));
    world.run(&format!("token create {name} --role view"))?;
    lose(leader)?;

    let actions = world.query(&format!("audit --object {name} --format {{{{.Action}}}}"))?;
    crate::checks::expect_effect(actions.trim() == "create", "the audit trail lacks a change")?;
    world.run(&format!("token rm {name}")).map(drop)
}

fn all_lose_power(world: &World) -> Result<()> {
    world.nodes().try_for_each(Machine::power_off)?;
    world.pause(3)?;
    world.nodes().try_for_each(Machine::power_on)
}

fn primary_stays_off(world: &World) -> Result<()> {
    let primary = world.dispensable_primary()?;
    world.nodes().try_for_each(Machine::power_off)?;
    world.nodes().filter(|node| *node != primary).try_for_each(Machine::power_on)?;
    recover(world)?;
    primary.power_on()
}

/// The two workers have to keep the database's lease alive between them.
fn manager_is_off(world: &World) -> Result<()> {
    world.dispensable_primary()?;
    let standby = dispensable_standby(world)?;
    world.run("service rebalance shop_web")?;
    world.node(1).power_off()?;
    expect_service(world, 20)?;

    standby.stop_daemon()?;
    standby.start_daemon()?;
    expect_service(world, 30)?;
    world.node(1).power_on()
}

fn new_address(world: &World) -> Result<()> {
    let node = world.node(1);
    node.power_off()?;
    if !world.renumbered.lock().remove(&node.number) {
        world.renumbered.lock().insert(node.number);
    }
    shop::update_dns(world)?;
    node.power_on()
}

fn primary_disk_full(world: &World) -> Result<()> {
    let _full = world.fill_disk(world.dispensable_primary()?)?;
    // PostgreSQL only notices when one of its files has to grow.
    world.pause(45)?;
    recover(world)
}

fn full_disk_and_power_loss(world: &World) -> Result<()> {
    let primary = world.primary()?;
    let _full = world.fill_disk(primary)?;
    world.pause(5)?;
    primary.power_off()?;
    primary.power_on()?;
    world.pause(15)
}

/// The primary's volumes go back to a snapshot while the standby, which has newer data, is off.
fn disk_rollback(world: &World) -> Result<()> {
    let primary = world.dispensable_primary()?;
    let data = primary.host().data_dir();
    let snapshot = primary.host().folder().join("snapshot");
    primary.power_off()?;
    shell("cp -a $1/volumes $2", &[&data, &snapshot])?;
    primary.power_on()?;
    recover(world)?;

    let standby = dispensable_standby(world)?;
    world.pause(15)?;
    standby.power_off()?;
    primary.power_off()?;
    shell("rm -r --one-file-system $1/volumes && mv $2 $1/volumes", &[&data, &snapshot])?;
    primary.power_on()?;
    world.pause(45)?;
    standby.power_on()
}

fn job_hangs(world: &World) -> Result<()> {
    fs::write(world.path("witness/hang"), "")?;
    let overdue = world.retry(180, || {
        let mut problems = world.manager()?.problems()?.into_iter();
        problems.find(|it| it.kind == "job-overdue").context("a job that hangs is not reported")
    })?;

    fs::remove_file(world.path("witness/hang"))?;
    let before = shop::job_runs(world).len();
    overdue.commands().try_for_each(|command| world.run(command).map(drop))?;
    world.retry(90, || {
        ensure!(shop::job_runs(world).len() > before, "the job doesn't run again");
        Ok(())
    })
}
