//! `swarm upgrade` and `node reboot --all`, with the test in the role of systemd.
//!
//! Orders may fail, because the only database task pauses with its daemon, and restarts when it
//! moves. The replicated web tier must keep responding.

use std::fs;
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::Duration;

use anyhow::{Result, ensure};
use integration::{BackgroundCommand, CommandOutput, FakeSystemd};

use super::Event;
use crate::checks::{Violation, expect_effect};
use crate::machine::Machine;
use crate::world::World;

pub(super) const EVENTS: &[Event] = &[
    Event::new("swarm-upgrade", |world| while_serving(world, 0, swarm_upgrade)).exclusive(),
    Event::new("swarm-upgrade-broken", |world| while_serving(world, 0, broken_upgrade)).exclusive(),
    Event::new("node-reboot-all", |world| while_serving(world, 1, reboot_all)).exclusive(),
];

const VIEW_PERIOD: Duration = Duration::from_millis(250);

/// Stops the viewers even after a panic, because their scope waits for them.
struct StopOnDrop<'a>(&'a AtomicBool);

impl Drop for StopOnDrop<'_> {
    fn drop(&mut self) {
        self.0.store(true, Ordering::Relaxed);
    }
}

/// Runs an event that reboots each host `reboots` times. A reboot causes one outage on its own
/// host, so any further outage is a failure.
fn while_serving(world: &World, reboots: usize, event: fn(&World) -> Result<()>) -> Result<()> {
    let is_over = &AtomicBool::new(false);
    std::thread::scope(|scope| {
        let stop = StopOnDrop(is_over);
        let mut viewers = Vec::new();
        for node in world.nodes().filter(|node| !node.is_at_home()) {
            viewers.push((node, scope.spawn(move || count_outages(node, is_over))));
        }

        event(world)?;
        drop(stop);

        for (node, viewer) in viewers {
            let outages = viewer.join().expect("viewers don't panic");
            ensure!(outages <= reboots, Violation::WebInterrupted(node.to_string()));
        }
        Ok(())
    })
}

/// An outage is an unbroken series of failed requests through the node.
fn count_outages(node: Machine<'_>, is_over: &AtomicBool) -> usize {
    let world = node.world;
    let mut outages = 0;
    let mut was_serving = true;
    while !is_over.load(Ordering::Relaxed) && world.pause(0).is_ok() {
        let result = world.client.view_page(&node.address());
        if was_serving && let Err(error) = &result {
            world.note(&format!("{node} stops serving pages: {error:#}"));
            outages += 1;
        }

        was_serving = result.is_ok();
        std::thread::sleep(VIEW_PERIOD);
    }
    outages
}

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
