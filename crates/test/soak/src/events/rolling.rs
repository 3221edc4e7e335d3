//! `swarm upgrade` and `node reboot --all`, with the test in the role of systemd.

use std::fs;

use anyhow::Result;
use integration::{BackgroundCommand, CommandOutput, FakeSystemd};

use super::Event;
use crate::checks::expect_effect;
use crate::world::World;

pub(super) const EVENTS: &[Event] = &[
    Event::new("swarm-upgrade", swarm_upgrade).exclusive(),
    Event::new("swarm-upgrade-broken", broken_upgrade).exclusive(),
    Event::new("node-reboot-all", reboot_all).exclusive(),
];

fn swarm_upgrade(world: &World) -> Result<()> {
    let (output, restarts) = upgrade(world, &world.random_below(u64::from(u32::MAX)).to_string())?;
    output.ok()?;
    expect_effect(restarts == world.nodes().count(), "not every daemon has restarted once")
}

fn broken_upgrade(world: &World) -> Result<()> {
    let (output, restarts) = upgrade(world, "broken")?;
    expect_effect(output.code == 1 && restarts == 1, "the upgrade didn't stop at the first node")?;
    world.run("swarm upgrade --abort").map(drop)
}

fn upgrade(world: &World, content: &str) -> Result<(CommandOutput, usize)> {
    let file = world.path(&format!("shoal-next-linux-{}.tar.gz", std::env::consts::ARCH));
    fs::write(&file, content)?;
    run(world, &format!("swarm upgrade {file}"))
}

/// The first command dies with its own host, which goes last. The second one completes the run.
fn reboot_all(world: &World) -> Result<()> {
    let (_, reboots) = run(world, "node reboot --all")?;
    world.leader()?;
    let (output, more) = run(world, "node reboot --all")?;
    output.ok()?;

    expect_effect(reboots == world.nodes().count() && more == 0, "not every host rebooted once")?;
    let availability = world.query("node ls --format {{.Availability}}")?;
    expect_effect(!availability.contains("Drain"), "a node is still drained")
}

/// Returns the command's output, and the number of restarts that it has caused.
fn run(world: &World, command: &str) -> Result<(CommandOutput, usize)> {
    let manager = world.manager()?;
    let key = fs::read_to_string(world.path("unlock.key")).unwrap_or_default();
    let line = format!("{command} --force --parallel 2 --wait-timeout 4m");
    world.note(&format!("{manager}$ shoal {line}"));

    let mut restarts = 0;
    let output = BackgroundCommand::start(manager.host(), &line, &key)?.finish(|| {
        for node in world.nodes() {
            let systemd = FakeSystemd::of(node.host());
            if systemd.wants_restart() {
                restarts += 1;
                world.note(&format!("{node} restarts its daemon"));
                systemd.restart_daemon()?;
            } else if systemd.take_reboot() {
                restarts += 1;
                node.shut_down()?;
                node.boot()?;
                // The command unlocks every manager but the one that it dies with.
                if node == manager {
                    node.unlock()?;
                }
            }
        }
        world.pause(0)
    })?;

    world.note(&format!("exit {}: {}{}", output.code, output.out, output.err));
    Ok((output, restarts))
}
