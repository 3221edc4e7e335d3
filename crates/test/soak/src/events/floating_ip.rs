//! Faults of the floating IP's owner. The first of these events adds the address, and from then on
//! every event must leave it with exactly one owner.

use anyhow::{Context, Result, ensure};
use integration::steps::floating_ip::{has_address, listed_owner, sole_holder};
use integration::steps::web::get_json;

use super::Cost::MaxLoss;
use super::Event;
use crate::checks::{Violation, blame, expect_effect, recover};
use crate::machine::Machine;
use crate::plan::Shape;
use crate::shop::HOST_NAME;
use crate::world::World;

pub(super) const EVENTS: &[Event] = &[
    Event::new("floating-ip-is-added-again", is_added_again),
    Event::new("floating-owner-restarts", owner_restarts),
    Event::new("floating-owner-is-drained", owner_is_drained).only(can_move),
    Event::new("floating-owner-loses-power", owner_loses_power).only(can_move).costs(MaxLoss),
    Event::new("floating-owner-is-cut-off", owner_is_cut_off).only(can_move).costs(MaxLoss),
];

const ADDRESS: &str = "10.254.0.50";

fn can_move(shape: Shape) -> bool {
    shape.nodes() - shape.home_nodes() > 1
}

/// Checks the address, if the cluster has it. No rehearsal on the spare host may hold it either.
pub(crate) fn check_owner(world: &World) -> Result<()> {
    let swarm = world.retry(60, || get_json(world.manager()?.host(), "/swarm"))?;
    if swarm["Spec"]["Labels"]["shoal.floating-ips"] == ADDRESS {
        wait_for_owner(world, |_| true)?;
    }
    Ok(())
}

/// Waits until exactly one running host has the address, is listed with it, and serves the shop.
fn wait_for_owner(world: &World, fits: impl Fn(Machine<'_>) -> bool) -> Result<Machine<'_>> {
    let found = world.retry(45, || {
        let running = world.nodes().chain([world.spare()]).filter(|it| it.is_running());
        let name = sole_holder(running.map(Machine::host), ADDRESS)?.name();
        let owner = world.nodes().find(|node| node.host().name() == name && fits(*node));
        let owner = owner.with_context(|| format!("{name} has the address"))?;

        let mut listed = world.running_managers().flat_map(|it| listed_owner(it.host(), ADDRESS));
        ensure!(listed.any(|it| it == name), "`node ls` doesn't show the address on {name}");

        // The proxy redirects this itself, so the result doesn't depend on the database.
        let target = format!("::{ADDRESS}:");
        let url = format!("http://{HOST_NAME}/");
        world.lab.client().inside("curl", &["-sSfm2", "--connect-to", &target, &url])?.ok()?;
        Ok(owner)
    });
    blame(found, Violation::NoSoleOwner)
}

fn add(world: &World) -> Result<Machine<'_>> {
    world.run(&format!("swarm update --floating-ip {ADDRESS}"))?;
    let holder = sole_holder(world.nodes().map(Machine::host), ADDRESS);
    expect_effect(holder.is_ok(), "the floating IP is not on exactly one node")?;
    wait_for_owner(world, |_| true)
}

fn is_added_again(world: &World) -> Result<()> {
    let owner = add(world)?;
    world.run(&format!("swarm update --floating-ip-rm {ADDRESS}"))?;
    expect_effect(!has_address(owner.host(), ADDRESS)?, "a node keeps a removed floating IP")?;
    add(world).map(drop)
}

/// An address that has just been added is on a worker, so the cluster survives its owner.
fn worker_owner(world: &World) -> Result<Machine<'_>> {
    is_added_again(world)?;
    wait_for_owner(world, |node| !node.is_manager())
}

fn owner_restarts(world: &World) -> Result<()> {
    let owner = add(world)?;
    owner.stop_daemon()?;
    world.pause(4)?;
    owner.start_daemon()?;
    wait_for_owner(world, |node| node == owner).map(drop)
}

fn owner_is_drained(world: &World) -> Result<()> {
    let owner = worker_owner(world)?;
    owner.drain()?;
    wait_for_owner(world, |node| node != owner)?;
    owner.activate()
}

fn owner_loses_power(world: &World) -> Result<()> {
    let owner = worker_owner(world)?;
    owner.power_off()?;
    let next = wait_for_owner(world, |node| node != owner)?;
    recover(world)?;
    owner.power_on()?;
    wait_for_owner(world, |node| node == next).map(drop)
}

/// ARP still passes, so the owner has no session when it sees its successor's announcement.
fn owner_is_cut_off(world: &World) -> Result<()> {
    let owner = worker_owner(world)?;
    let _cut = world.block(owner, world.nodes())?;
    wait_for_owner(world, |node| node != owner).map(drop)
}
