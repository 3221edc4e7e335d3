//! Planned changes to the application and the cluster. None of them may lose a write.

use anyhow::{Context, Result, ensure};
use integration::program;
use integration::steps::own_ca::{Cfssl, KeyPair, NODE_USAGES, P384_SEC1, RSA_PKCS1};

use super::failures::dispensable_standby;
use super::{Event, routine};
use crate::checks::{expect_effect, expect_service, recover};
use crate::machine::Machine;
use crate::plan::Shape;
use crate::world::World;

pub(super) const EVENTS: &[Event] = &[
    Event::new("deploy-and-roll-back", deploy_and_roll_back).exclusive(),
    Event::new("start-first-database", start_first_database).exclusive(),
    Event::new("stop-and-start-database", stop_and_start_database).exclusive(),
    Event::new("move-database", move_database).only(Shape::has_workers),
    Event::new("drain-primary", drain_primary).only(Shape::has_workers),
    Event::new("drain-standby", drain_standby).only(Shape::has_workers),
    Event::new("drain-and-switch-off", drain_and_switch_off).only(Shape::has_workers),
    Event::new("reboot-primary", reboot_primary).only(Shape::has_workers),
    Event::new("reboot-standby", reboot_standby).only(Shape::has_workers),
    Event::new("reboot-each-host", reboot_each_host),
    Event::new("reboot-manager", reboot_manager).only(Shape::has_lone_manager),
    Event::new("stop-primary-daemon", stop_primary_daemon).only(Shape::has_workers),
    Event::new("restart-leader", restart_leader),
    Event::new("demote-leader", demote_leader).only(Shape::has_spare_managers),
    Event::new("rotate-ca", rotate_ca),
    Event::new("use-own-ca", use_own_ca),
    Event::new("use-external-ca", use_external_ca),
    Event::new("replace-nodes", replace_nodes).only(Shape::has_workers),
    Event::new("upgrade", upgrade),
];

fn deploy_and_roll_back(world: &World) -> Result<()> {
    routine::deploy(world)?;
    let results = world.run("stack history --format {{.Result}} shop")?;
    ensure!(results.starts_with("succeeded"), "the history doesn't show the deploy: {results}");

    let removal = world.run("stack rm --dry-run shop")?;
    ensure!(removal.contains("- service shop_db"), "the preview lacks the database: {removal}");

    let preview = world.run("stack rollback --dry-run shop")?;
    let (_, pinned) = preview.rsplit_once("run: shoal ").context("the preview has no command")?;
    world.run(&format!("{} -q", pinned.trim()))?;
    world.release.lock().version -= 1;
    routine::expect_release(world)
}

fn start_first_database(world: &World) -> Result<()> {
    world.release.lock().database_starts_first = true;
    let updated = routine::update_database(world);
    if world.plan.has_external_volume || !world.plan.shape.has_workers() {
        return updated;
    }

    ensure!(updated.is_err(), "a stack file with start-first and shoal.copies was accepted");
    world.release.lock().database_starts_first = false;
    routine::update_database(world)
}

/// The new task is requested while the old one is still shutting down.
fn stop_and_start_database(world: &World) -> Result<()> {
    world.run("service scale -d shop_db=0")?;
    world.run("service scale shop_db=1").map(drop)
}

fn move_database(world: &World) -> Result<()> {
    let primary = world.primary()?;
    world.place_database(|node| node != primary).map(drop)
}

fn drain_primary(world: &World) -> Result<()> {
    let primary = world.primary()?;
    primary.drain()?;
    primary.activate()
}

fn drain_standby(world: &World) -> Result<()> {
    let standby = dispensable_standby(world)?;
    standby.drain()?;
    standby.activate()
}

fn drain_and_switch_off(world: &World) -> Result<()> {
    let primary = world.dispensable_primary()?;
    primary.drain()?;
    primary.power_off()?;
    expect_service(world, 25)?;

    primary.power_on()?;
    primary.activate()
}

fn reboot(machine: Machine<'_>, seconds_off: u64) -> Result<()> {
    machine.shut_down()?;
    machine.world.pause(seconds_off)?;
    machine.power_on()
}

fn reboot_primary(world: &World) -> Result<()> {
    reboot(world.dispensable_primary()?, 30)
}

/// The reboot takes longer than `shoal.max-loss`.
fn reboot_standby(world: &World) -> Result<()> {
    let standby = dispensable_standby(world)?;
    reboot(standby, 35)?;
    expect_effect(world.standby()? == standby, "the standby was replaced during its reboot")
}

fn reboot_each_host(world: &World) -> Result<()> {
    world.nodes().try_for_each(|node| reboot(node, 3).and_then(|()| recover(world)))
}

fn reboot_manager(world: &World) -> Result<()> {
    reboot(world.node(1), 25)
}

fn stop_primary_daemon(world: &World) -> Result<()> {
    let primary = world.dispensable_primary()?;
    primary.stop_daemon()?;
    world.pause(30)?;
    primary.start_daemon()
}

fn restart_leader(world: &World) -> Result<()> {
    for _ in 0..3 {
        let leader = world.leader()?;
        leader.stop_daemon()?;
        leader.start_daemon()?;
        world.pause(3)?;
    }
    Ok(())
}

fn demote_leader(world: &World) -> Result<()> {
    let leader = world.leader()?;
    let other = world.any_node(|node| node.is_manager() && node != leader)?;
    other.run(&format!("node demote {leader}"))?;
    let role = other.run(&format!("node inspect -f {{{{.Spec.Role}}}} {leader}"))?;
    expect_effect(role == "worker", "the node is still a manager")?;

    world.pause(3)?;
    other.run(&format!("node promote {leader}"))?;
    world.retry(60, || leader.host().leader()).map(drop)
}

pub(super) fn rotate_ca(world: &World) -> Result<()> {
    let before = world.query("swarm ca")?;
    world.run("swarm ca --rotate -q")?;
    expect_effect(world.query("swarm ca")? != before, "the CA is the same")?;
    world.turn_on_autolock()
}

fn use_own_ca(world: &World) -> Result<()> {
    let ca = KeyPair::ca(world.path("own-ca").as_ref(), RSA_PKCS1, None)?;
    world.run(&format!("swarm ca --rotate -q {}", ca.options()))?;
    expect_ca(world, &ca)
}

/// The cluster returns to a generated CA after the external one has gone.
fn use_external_ca(world: &World) -> Result<()> {
    let ca = KeyPair::ca(world.path("external-ca").as_ref(), P384_SEC1, None)?;
    let server = Cfssl::start(world.lab.client(), &ca, NODE_USAGES, &[])?;
    let KeyPair { certificate, .. } = &ca;
    world.run(&format!(
        "swarm ca --rotate -q --ca-cert {certificate} --external-ca {}",
        server.spec
    ))?;
    expect_ca(world, &ca)?;

    drop(server);
    rotate_ca(world)
}

fn expect_ca(world: &World, ca: &KeyPair) -> Result<()> {
    let has_ca = world.nodes().all(|node| ca.check_node(node.host()).is_ok());
    expect_effect(has_ca, "a node still has another CA")
}

/// Replaces every node that the cluster can do without, one by one.
fn replace_nodes(world: &World) -> Result<()> {
    for node in world.nodes().skip(usize::from(world.plan.shape.has_lone_manager())) {
        let manager = world.any_node(|other| other.is_manager() && other != node)?;
        node.drain()?;
        if node.is_manager() {
            manager.run(&format!("node demote {node}"))?;
        }
        node.power_off()?;
        manager.run(&format!("node rm --force {node}"))?;

        node.erase_disk()?;
        node.power_on()?;
        node.join()?;
    }
    Ok(())
}

/// Restarts each daemon with the binary under test, managers first.
fn upgrade(world: &World) -> Result<()> {
    for node in world.nodes() {
        node.stop_daemon()?;
        node.host().set_program(program("shoal", "SHOAL_BIN", false)?);
        node.start_daemon()?;
        recover(world)?;
    }
    Ok(())
}
